"""Breaks the headline of `nsync status` down into one row for each instance: for the dashboard.

Both are made from the same summary by the same functions, so they agree. What is not known at the
moment is never shown as good: nothing of a silent peer, and nothing of any peer while the node here
does not run, or is late.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from nsync.common.wording import age
from nsync.instance.state import InstanceSummary, PeerSummary
from nsync.monitoring import headline
from nsync.monitoring.checks.table import CHECKS
from nsync.store.comparisons import COMPLETE, INCOMPLETE

GOOD, WAITS, BAD, UNKNOWN = "good", "waits", "bad", "unknown"

COLUMNS = ("instance", "node", "changes", "public data", "must act on")

LATE_S = 15
"""After how long without a record the node's values are old. It writes one every 10 s."""

_STOP_CHANGES = ("stalled", "rolled-back", "unknown-schema", "not-captured", "clock", "closed-key", "refused-log")
"""Lists the problems with which changes do not arrive here, or do not leave."""


class Cell(NamedTuple):
    """A text, and how it is to be judged."""

    text: str
    tone: str


class InstanceRow(NamedTuple):
    """Describes one instance, by COLUMNS."""

    name: str
    node: Cell
    changes: Cell
    data: Cell
    to_do: Cell


_NOT_KNOWN = Cell("not known", UNKNOWN)


def is_late(here: InstanceSummary) -> bool:
    """Tells whether the node counts as running, although it has missed a report."""
    return here.runs and (here.seen_s or 0) > LATE_S


def rows(me: str, here: InstanceSummary, to_do: Mapping[str, int]) -> list[InstanceRow]:
    """Returns the row of the instance `me`, and then those of its peers. `to_do` has the number of
    problems on which each instance must act."""
    node = Cell("running", GOOD) if here.runs else Cell("stalled" if here.is_stalled else "not running", BAD)
    if is_late(here):
        node = Cell(f"no report for {age(here.seen_s or 0)}", WAITS)
        here = here._replace(runs=False)  # so nothing that it has reported counts as current
    cells = {
        me: (node, _own_changes(here), _own_data(here)),
        **{peer.name: _of_peer(here, peer) for peer in here.peers},
    }
    return [InstanceRow(name, *row, _to_do(to_do.get(name, 0))) for name, row in cells.items()]


def _to_do(count: int) -> Cell:
    if not count:
        return Cell("nothing", UNKNOWN)
    return Cell("1 problem" if count == 1 else f"{count} problems", BAD)


# ---- this instance


def _own_changes(here: InstanceSummary) -> Cell:
    if stop := next((problem for problem in here.problems if problem.code in _STOP_CHANGES), None):
        return Cell(CHECKS[stop.code].describe(stop.things), BAD)
    if here.waiting:
        return Cell("1 waits" if here.waiting == 1 else f"{here.waiting} wait", WAITS)
    return Cell("up to date", GOOD) if _is_connected(here) else _NOT_KNOWN


def _own_data(here: InstanceSummary) -> Cell:
    """Returns the state of the public data here. A fault is shown even while the node is behind."""
    lacks = headline.not_complete(here)
    if lacks == headline.NOT_ALL_COMPLETE:
        return Cell(_count_faults(here) or lacks, BAD)
    if here.waiting:
        return Cell(headline.CATCHING_UP, WAITS)
    if here.is_behind and _is_connected(here):
        return Cell("comparing" if here.tally.due else headline.CATCHING_UP, WAITS)
    if lacks is not None:
        return Cell(lacks, WAITS)
    if not _is_connected(here):
        return Cell(f"complete as of the last {'exchange' if here.runs else 'run'}", UNKNOWN)
    return _complete(here)


def _count_faults(here: InstanceSummary) -> str:
    """Says how many collections are incomplete, and how many facts are parked; empty for none."""
    faults = []
    if here.tally.faulty:
        faults.append(f"{here.tally.faulty} {INCOMPLETE}")
    if parked := sum(problem.things for problem in (*here.problems, *here.notes) if problem.code == "parked"):
        faults.append("1 entry blocked" if parked == 1 else f"{parked} entries blocked")
    return ", ".join(faults)


def _is_connected(here: InstanceSummary) -> bool:
    return here.runs and not here.is_cut_off


def _complete(here: InstanceSummary) -> Cell:
    return Cell(COMPLETE if here.datasets or here.tally.total else "none", GOOD)


# ---- its peers


def _of_peer(here: InstanceSummary, peer: PeerSummary) -> tuple[Cell, Cell, Cell]:
    if not here.runs:
        return _NOT_KNOWN, _NOT_KNOWN, _NOT_KNOWN
    if peer.failing_s is not None:
        return Cell(f"{'failing' if peer.answers else 'silent'} for {age(peer.failing_s)}", BAD), _NOT_KNOWN, _NOT_KNOWN
    if not peer.answers:
        return Cell("no answer yet", WAITS), _NOT_KNOWN, _NOT_KNOWN
    node = Cell("answers, but cannot reach this node", BAD) if peer.unreached else Cell("answers", GOOD)
    return node, Cell("up to date", GOOD) if peer.has_all else Cell("behind", WAITS), _peer_data(here, peer)


def _peer_data(here: InstanceSummary, peer: PeerSummary) -> Cell:
    state = headline.data_at(peer)
    if state != INCOMPLETE:
        return _complete(here) if state == COMPLETE else Cell(state, WAITS)
    counted = [f"{peer.compared.incomplete} incomplete"] if peer.compared and peer.compared.incomplete else []
    if peer.parked is not None:
        counted.append("data blocked")
    return Cell(", ".join(counted), BAD)
