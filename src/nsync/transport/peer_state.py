"""Keeps what this instance knows about one peer: how the exchanges with it go (`PeerState`), and
what its requests and answers have shown (`Meter`). Together they give the `PeerRecord` that is
stored, and that `nsync peer list` shows.

Say that cms is down, so that each exchange of atlas with it fails. atlas then backs off.

After each failure in a row, the longest possible pause doubles, from BACKOFF_MS_FIRST to
BACKOFF_MS_MAX. The pause is a random time below that (full jitter), so the peers of cms do not all
come back at the same moment. A success ends the pause at once. Each event gives a new `PeerState`:

    event         failures   since        next try       reason
    answered      –          –            –              –          (last contact is noted)
    succeeded     0          none         now            ""
    failed        + 1        now if none  now + pause    as given
    called        –          –            now            –

cms has *called* when it sends a request to atlas. If it was silent before, it probably runs again,
so the back-off ends. That happens at most once in CALLED_MS_MIN: perhaps cms can reach atlas, but
atlas cannot reach cms. If cms had answered, and the exchange still failed, the back-off stays.

Pure: `now_ms` (of a clock that never jumps), `wall_ms` and `rng` are passed in.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Optional

from nsync.core.log.heads import Head, PeerStatusReport
from nsync.store.peers.peer_record import PeerRecord
from nsync.transport.peer_clocks import PeerClock

BACKOFF_MS_MIN = 100
"""The shortest pause: a peer that refuses connections must not be called in a loop."""

BACKOFF_MS_FIRST = 1_000
"""The longest possible pause after the first failure."""
BACKOFF_MS_MAX = 60_000
"""The longest possible pause. A peer that works again is found within a minute, even if it
cannot reach this instance."""

CALLED_MS_MIN = 10_000
"""The time between two tries of a peer that sends requests and does not answer any."""


@dataclass(frozen=True)
class PeerState:
    """Says how well exchanges with one peer go."""

    name: str
    last_contact_ms: Optional[int] = None
    failures: int = 0
    """The number of failures in a row."""
    since_ms: Optional[int] = None
    """When this row of failures began."""
    next_try_ms: int = 0
    reason: str = ""
    """The reason of the last failure; empty for a healthy peer."""
    refusal: str = ""
    """Why the peer refused a segment at the last failure; empty if it refused none."""
    silent: bool = False
    """Tells whether the peer gave no answer at all at the last failure."""
    called_ms: Optional[int] = None
    """When a request of this peer last ended a pause in this row of failures."""
    is_unreachable: bool = False
    """Tells whether the peer has called since these failures began, and gave no answer afterwards.
    So it runs, and its URL does not lead to it."""

    def answered(self, now_ms: int) -> PeerState:
        return replace(self, last_contact_ms=now_ms)

    def succeeded(self, now_ms: int) -> PeerState:
        return PeerState(self.name, last_contact_ms=self.last_contact_ms, next_try_ms=now_ms)

    def called(self, now_ms: int) -> PeerState:
        """Returns the state after a request of the peer; the same object unless that ends its
        back-off."""
        if not self.silent or (self.called_ms is not None and now_ms - self.called_ms < CALLED_MS_MIN):
            return self
        return replace(self, next_try_ms=now_ms, called_ms=now_ms)

    def failed(
        self, now_ms: int, reason: str, rng: random.Random, silent: bool = False, refusal: str = ""
    ) -> PeerState:
        """Returns the state after one more failure, with a random pause before the next try.
        `silent` says that the peer gave no answer at all."""
        ceiling_ms = min(BACKOFF_MS_MAX, BACKOFF_MS_FIRST << min(self.failures, 16))
        return replace(
            self,
            failures=self.failures + 1,
            since_ms=now_ms if self.since_ms is None else self.since_ms,
            next_try_ms=now_ms + rng.randint(BACKOFF_MS_MIN, ceiling_ms),
            reason=reason,
            refusal=refusal,
            silent=silent,
            is_unreachable=silent and self.called_ms is not None,
        )

    def pause_ms(self, now_ms: int) -> int:
        """Returns how long to wait before the next try."""
        return max(0, self.next_try_ms - now_ms)


@dataclass
class LastHello:
    """What a peer has said about itself in its last valid answer to the request `hello`, and since
    then. The next such answer replaces it whole."""

    version: Optional[str] = None
    """The release of nsync that the peer runs (PeerRecord.version)."""
    compared: Optional[PeerStatusReport] = None
    """The status report of the peer."""
    vouches: bool = True
    """Whether its heads tell what is missing here (R7.30). They do not if the peer says that it may
    be restored itself, or from `Gossip.meet_again` until its next answer."""
    later_version: Optional[str] = None
    """The release that the peer has named in a request since then. It counts while the peer does
    not answer, as a member without incoming connections never does."""


class Meter:
    """Holds the newest observations of one peer, whichever side sent the request.

    The gossip makes one for each peer, and shares it with the HTTP client and the server, which
    write into it. So it lasts as long as the gossip, and no failure resets it: while cms is down,
    atlas still knows its last heads. Use it on one event loop.
    """

    def __init__(self) -> None:
        self.bytes_in = 0
        self.bytes_out = 0
        self.clock = PeerClock()
        self.hello = LastHello()
        self.heads: Optional[tuple[Head, ...]] = None
        """The heads that the peer last reported; None if it never did."""
        self._heads_ms = 0
        """When it reported them."""
        self.called_ms: Optional[int] = None
        """When the peer last sent a signed request."""
        self.unreached = ""
        """Why the peer cannot reach this instance; empty if it can. It is no part of `hello`,
        because a refusal also reports it, and a request of the peer ends it."""

    def count_bytes(self, received: int, sent: int) -> None:
        """Adds bytes that came from the peer and bytes that went to it."""
        self.bytes_in += received
        self.bytes_out += sent

    def note_heads(self, heads: Sequence[Head], now_ms: int) -> None:
        """Notes the heads that the peer reports."""
        self.heads = tuple(heads)
        self._heads_ms = now_ms

    def record(self, state: PeerState, now_ms: int, wall_ms: int) -> PeerRecord:
        """Returns all that is known of the peer, with wall times, for the database."""

        def wall(steady_ms: Optional[int]) -> Optional[int]:
            return None if steady_ms is None else steady_ms - now_ms + wall_ms

        version = self.hello.version
        if state.failures and self.hello.later_version:
            version = self.hello.later_version
        return PeerRecord(
            name=state.name,
            written_ms=wall_ms,
            contact_ms=wall(state.last_contact_ms),
            round_trip_ms=self.clock.round_trip_ms,
            offset_ms=self.clock.offset_ms(now_ms, wall_ms),
            heads=self.heads,
            heads_ms=wall(self._heads_ms) if self.heads is not None else None,
            bytes_in=self.bytes_in,
            bytes_out=self.bytes_out,
            failures=state.failures,
            since_ms=wall(state.since_ms),
            next_try_ms=wall(state.next_try_ms) if state.failures else None,
            reason=state.reason,
            refusal=state.refusal,
            unreached=self.unreached,
            version=version,
            compared=self.hello.compared,
            # Only of a failing peer: that it calls shows that it runs. To store the time for the
            # others would take a write for nearly each record.
            called_ms=wall(self.called_ms) if state.failures else None,
            vouches=self.hello.vouches,
        )

    def restore(self, record: PeerRecord, now_ms: int, wall_ms: int) -> PeerState:
        """Takes over the record of an earlier process, and returns the state in it. The peer's
        clock is measured again. A record does not say whether the peer was silent, so a call of the
        peer does not end the restored pause.

        `vouches` is not stored, and begins as True. These old heads still end no suspicion of a
        restore: a new process that finds one calls `Gossip.meet_again` before it acts on it
        (`node.restores`).
        """

        def steady(then_ms: Optional[int]) -> Optional[int]:
            # A stored time that lies in the future counts as now.
            return None if then_ms is None else min(then_ms - wall_ms, 0) + now_ms

        self.bytes_in, self.bytes_out = record.bytes_in, record.bytes_out
        self.clock.round_trip_ms = record.round_trip_ms
        self.hello.version, self.hello.compared = record.version, record.compared
        self.heads, self._heads_ms = record.heads, steady(record.heads_ms) or 0
        self.called_ms, self.unreached = steady(record.called_ms), record.unreached
        # The wall clock may have been set back since, and that must not make the pause longer.
        pause_ms = max(0, min((record.next_try_ms or 0) - wall_ms, BACKOFF_MS_MAX))
        return PeerState(
            record.name,
            last_contact_ms=steady(record.contact_ms),
            failures=record.failures,
            since_ms=steady(record.since_ms),
            next_try_ms=now_ms + pause_ms,
            reason=record.reason,
            refusal=record.refusal,
        )
