"""Decides which logs lag, for a node and for a program with a database of its own (R7.21).

    known ops ──noticed──► a lag with a fixed target ──applied, or out of patience──► states written

A target does not move, so a steady writer does not prolong the wait. Patience runs out only for
what others owe: ops, their dependencies, or a right clock. Time that is lost here does not count,
nor does that of a slow or broken network: it runs only while a peer answers that has no more.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, Optional

from nsync.core.log.heads import Head
from nsync.store.backlog import Lag, StoredBacklog, applied_seqs
from nsync.store.logs.branches import Branches

LOG = logging.getLogger(__name__)

STALLED_MS_MAX = 60_000
"""How long an idle node waits for a log of which nothing more can be had or applied."""
WAITED_MS_MAX = 600_000
"""How long it waits in all for one target that may not exist, while the log keeps growing."""


class _Position(NamedTuple):
    """How far a log is here."""

    applied: int = 0
    stored: int = 0


class _Patience(NamedTuple):
    """How long the node has had nothing to do while one log lagged."""

    position: _Position
    stalled_ms: int = 0
    """Since the log has been at that position."""
    waited_ms: int = 0

    @property
    def left_ms(self) -> int:
        return min(STALLED_MS_MAX - self.stalled_ms, WAITED_MS_MAX - self.waited_ms)


class LagWatch:
    """Follows the lags of one database. `lags_before` and `lags_after` enclose the changesets of a
    transaction, and the caller stores the result."""

    def __init__(self) -> None:
        self.announced: Sequence[Head] = ()
        """The heads that peers have reported. The caller sets them before each step."""
        self.offers: Optional[Sequence[Sequence[Head]]] = None
        """The heads of each peer whose last exchange has worked; None without a network."""
        self.patient_until_ms = math.inf
        """When it gives up on the next log, if nothing arrives."""
        self._is_starting = True
        self._patience: dict[bytes, _Patience] = {}
        self._given_up: dict[bytes, _Position] = {}
        """The logs for which nothing waits until they move again."""
        self._idle_since_ms: Optional[int] = None

    def lags_now(self, branches: Branches) -> dict[bytes, Lag]:
        """Returns the logs that are known to go on, and for which the node still waits."""
        positions, lags = _positions(branches), {}
        for author, target in _known_seqs(positions, self.announced).items():
            position = positions.get(author, _Position())
            is_given_up = self._given_up.get(author) == position
            if position.applied < target and not is_given_up and not branches.is_finished(author):
                lags[author] = Lag(position.applied, target)
        return lags

    def note_local_failure(self) -> None:
        """Notes that this node could not store or apply segments since its last transaction."""
        self._idle_since_ms = None

    def lags_before(
        self, stored: StoredBacklog, branches: Branches, now_ms: int, is_failing: bool = False
    ) -> StoredBacklog:
        """Returns the backlog with the logs that lag now. `is_failing`: a changeset has failed
        here, on which any stored one may depend."""
        positions, lags = _positions(branches), stored.lagging(branches)
        if not self._has_all_of_a_peer(lags, positions):
            self._idle_since_ms = None
        self._count_idle_time(branches, positions, now_ms, is_failing)
        for author, lag in self.lags_now(branches).items():
            if author not in lags:
                lags[author] = lag
            elif self._is_starting:  # the peers have gone on while this node was off
                lags[author] = lags[author]._replace(target=max(lag.target, lags[author].target))
        for author in [author for author in lags if self._given_up.get(author) == positions.get(author, _Position())]:
            del lags[author]
        if self._is_starting or not stored.lags:
            stored = stored._replace(began_ms=now_ms, began_ops=sum(applied_seqs(branches).values()))
        return stored._replace(lags=lags)

    def lags_after(self, before: StoredBacklog, branches: Branches, now_ms: int, is_busy: bool) -> StoredBacklog:
        """Returns the backlog with the logs that still lag. `is_busy`: more can be applied at
        once."""
        lags, positions = before.lagging(branches), _positions(branches)
        self._patience = {author: self._patience_at(author, positions) for author in lags}
        self._idle_since_ms = None if is_busy or not self._has_all_of_a_peer(lags, positions) else now_ms
        self.patient_until_ms = now_ms + min((left.left_ms for left in self._patience.values()), default=math.inf)
        return before._replace(lags=lags)

    def committed(self) -> None:
        """Notes that the transaction has been committed."""
        self._is_starting = False

    def _has_all_of_a_peer(self, lags: Mapping[bytes, Lag], positions: Mapping[bytes, _Position]) -> bool:
        """Tells whether a working peer has no more of the lagging logs than is stored here. Only
        then may the rest not exist, and giving up shows no older state than that peer has."""
        if self.offers is None:
            return True
        stored = {author: positions.get(author, _Position()).stored for author in lags}
        return any(all(head.seq <= stored.get(head.author, head.seq) for head in heads) for heads in self.offers)

    def _count_idle_time(
        self, branches: Branches, positions: Mapping[bytes, _Position], now_ms: int, is_failing: bool
    ) -> None:
        """Gives up on the logs for which the node has waited too long. The time in which it applies
        other logs does not count."""
        idle_ms = 0 if self._idle_since_ms is None else max(0, now_ms - self._idle_since_ms)
        self._idle_since_ms = None
        for author, before in self._patience.items():
            position = positions.get(author, _Position())
            if is_failing and position.applied < position.stored:
                continue
            waited = before._replace(stalled_ms=before.stalled_ms + idle_ms, waited_ms=before.waited_ms + idle_ms)
            self._patience[author] = waited
            patience = self._patience[author] = self._patience_at(author, positions)
            if patience.left_ms <= 0:
                self._given_up[author] = patience.position
                LOG.warning(
                    "the log of %s is incomplete here, and the rest does not arrive or cannot be applied; what it "
                    "has made PUBLIC so far is given out now",
                    branches.charter.name_of(author),
                )

    def _patience_at(self, author: bytes, positions: Mapping[bytes, _Position]) -> _Patience:
        """Returns the patience with a log. Its stalled time begins again if the log has moved."""
        position = positions.get(author, _Position())
        patience = self._patience.get(author, _Patience(position))
        return patience if patience.position == position else patience._replace(position=position, stalled_ms=0)


def _positions(branches: Branches) -> dict[bytes, _Position]:
    """Returns how far each log is here. A refused branch counts as far as it is applied."""
    positions: dict[bytes, _Position] = {}
    for branch in branches.by_id.values():
        before = positions.get(branch.author, _Position())
        stored = branch.applied if branch.refused else branch.last
        positions[branch.author] = _Position(max(before.applied, branch.applied), max(before.stored, stored))
    return positions


def _known_seqs(positions: Mapping[bytes, _Position], announced: Iterable[Head]) -> dict[bytes, int]:
    """Returns the last op of each log that is stored here, or that a peer has announced."""
    last_seqs = {author: position.stored for author, position in positions.items()}
    for head in announced:
        last_seqs[head.author] = max(last_seqs.get(head.author, 0), head.seq)
    return last_seqs
