"""Holds the state of an instance: its node, its peers, and what the checks have found.

Pure: ages are passed in.
"""

from __future__ import annotations

from typing import NamedTuple, Optional

from nsync import exit_codes
from nsync.core.log.heads import PeerWord
from nsync.store.comparisons import Tally


class Problem(NamedTuple):
    """Describes something that an operator should know."""

    code: str
    """Says what it is, for programs: the code of its check."""
    text: str
    """Says what is wrong, with the names and the reason."""
    command: str
    """Holds the command that fixes it, or shows how."""
    things: int = 1
    """Says how many things of this kind there are."""
    who: str = ""
    """Holds the other instance that must act; empty if this one must."""
    is_rest: bool = False
    """Tells whether it only counts the things that are not named one by one."""


class PeerSummary(NamedTuple):
    """Says how the exchange with one peer goes."""

    name: str
    answers: bool = True
    failing_s: Optional[int] = None
    """For how long each exchange with it has failed; None if the last one worked, or there was
    none."""
    reason: str = ""
    """Says why it fails."""
    has_all: bool = True
    """Tells whether it has everything that is here, by its last report."""
    unreached: str = ""
    """Says why it cannot reach this node; empty if it can."""
    is_old: bool = False
    """Tells whether it runs nsync 0.2.0, which does not compare."""
    compared: Optional[PeerWord] = None
    """Says what it has found, if it has applied the same logs as this instance and compared all."""
    parked: Optional[tuple[str, str]] = None
    """Holds the newest batch of this instance that it has parked, with the reason."""


class InstanceSummary(NamedTuple):
    """Holds what the sentence is made of."""

    runs: bool
    """Tells whether a node runs."""
    seen_s: Optional[int]
    """Says how long ago a node was seen; None if there never was one."""
    peers: tuple[PeerSummary, ...]
    datasets: int
    """Says how many public datasets this Rucio has."""
    waiting: int
    """Says how many ops and captured rows are still to be fetched, applied or published here."""
    problems: tuple[Problem, ...] = ()
    """Says what the checks have found, the most serious things first."""
    notes: tuple[Problem, ...] = ()
    """Says what they have found that needs no attention."""
    tally: Tally = Tally()
    """Says how the public collections here compare with what their homes hold."""
    has_left: bool = False
    """Tells that this instance has left the federation, or was expelled."""
    uncounted: int = 0
    """Says how many own datasets and containers wait for a count, if `copies_min` is set."""

    @property
    def exit_code(self) -> int:
        """Returns the exit code of 'nsync status'."""
        if self.problems:
            return exit_codes.ATTENTION
        return exit_codes.UNFINISHED if self.is_behind else 0

    @property
    def is_cut_off(self) -> bool:
        """Tells whether there are peers, and all of them are silent."""
        return bool(self.peers) and all(not peer.answers and peer.failing_s is not None for peer in self.peers)

    @property
    def is_behind(self) -> bool:
        """Tells whether this instance has something left to do, as far as it knows."""
        reachable = [peer for peer in self.peers if peer.failing_s is None]
        may_state = any(not peer.is_old and peer.compared is None for peer in reachable)
        is_comparing = self.tally.due or (self.tally.unstated and may_state)
        return bool(self.waiting or is_comparing or self.uncounted) or any(not peer.answers for peer in reachable)
