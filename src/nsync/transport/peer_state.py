"""Keeps the state of a peer: when it last answered, why it fails, when it is tried again, and what
was measured.

After each failure in a row the longest possible pause doubles, from BACKOFF_MS_FIRST to
BACKOFF_MS_MAX. The pause is a random time below that (full jitter). So the peers of a node that was
down do not all come back at the same moment. A success ends the pause at once.

    event         failures   since        next try       reason
    answered      –          –            –              –          (last contact is noted)
    succeeded     0          none         now            ""
    failed        + 1        now if none  now + pause    as given
    called        –          –            now            –

A peer has *called* when it sends a request to this instance. If it was silent before, its back-off
ends, but at most once in CALLED_MS_MIN: perhaps the peer can reach this instance, but this instance
cannot reach the peer. If the peer had answered, and the exchange still failed, the back-off stays.

`Meter` gathers what exchanges with a peer measure: bytes, round trip, the peer's clock, its heads.
The peer's clock is the median of its last answers. It is compared with a clock that never jumps. So
when a wrong wall clock here is corrected, the comparison is right at once.

Pure: `now_ms` (of a clock that never jumps), `wall_ms` and `rng` are passed in.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import median_low
from typing import Optional

from nsync.core.log.heads import Head, PeerStatusReport
from nsync.store.peers.peer_record import PeerRecord
from nsync.transport.peer_clocks import CLOCK_AGE_MS_MAX, CLOCK_MS_MAX, SAMPLES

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


class Meter:
    """Measures the exchanges with one peer, those that either side began. Use it on one event
    loop."""

    def __init__(self) -> None:
        self.bytes_in = 0
        self.bytes_out = 0
        self.round_trip_ms: Optional[int] = None
        self.heads: Optional[tuple[Head, ...]] = None
        self.unreached = ""
        """Why the peer cannot reach this instance, as it reported in its last answer; empty if
        it can."""
        self.version: Optional[str] = None
        """The release that the peer reported in its last answer to hello
        (PeerRecord.version)."""
        self.compared: Optional[PeerStatusReport] = None
        """What the peer reported of its comparisons in that answer."""
        self.called_ms: Optional[int] = None
        """When the peer last sent a signed request."""
        self.called_version: Optional[str] = None
        """The release that it has named in a request since its last answer. It counts while the
        peer does not answer, as a member without incoming connections never does."""
        self.vouches = True
        """Whether its heads tell what is missing here (PeerRecord.vouches)."""
        self._heads_ms = 0
        self._clock_ms = 0
        self._ahead_ms: deque[int] = deque(maxlen=SAMPLES)
        """The peer's wall time minus the steady time here, for each of the last answers."""

    def count_bytes(self, received: int, sent: int) -> None:
        """Adds bytes that came from the peer and bytes that went to it."""
        self.bytes_in += received
        self.bytes_out += sent

    def note_answer(self, asked_ms: int, now_ms: int, clock: str) -> None:
        """Notes the answer to a request of `asked_ms`. `clock` is the wall time that the peer
        reports."""
        self.round_trip_ms = now_ms - asked_ms
        if clock.isdecimal() and len(clock) <= 15 and int(clock) <= CLOCK_MS_MAX:
            self._ahead_ms.append(int(clock) - (asked_ms + now_ms) // 2)
            self._clock_ms = now_ms

    def note_heads(self, heads: Sequence[Head], now_ms: int) -> None:
        """Notes the heads that the peer reports."""
        self.heads = tuple(heads)
        self._heads_ms = now_ms

    def offset_ms(self, now_ms: int, wall_ms: int) -> Optional[int]:
        """Returns how far the peer's clock is ahead of the clock here, or None if it has not
        reported its time for CLOCK_AGE_MS_MAX."""
        if not self._ahead_ms or now_ms - self._clock_ms > CLOCK_AGE_MS_MAX:
            return None
        return median_low(self._ahead_ms) - (wall_ms - now_ms)

    def record(self, state: PeerState, now_ms: int, wall_ms: int) -> PeerRecord:
        """Returns all that is known of the peer, with wall times, for the database."""

        def wall(steady_ms: Optional[int]) -> Optional[int]:
            return None if steady_ms is None else steady_ms - now_ms + wall_ms

        return PeerRecord(
            name=state.name,
            written_ms=wall_ms,
            contact_ms=wall(state.last_contact_ms),
            round_trip_ms=self.round_trip_ms,
            offset_ms=self.offset_ms(now_ms, wall_ms),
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
            version=self.called_version if state.failures and self.called_version else self.version,
            compared=self.compared,
            called_ms=wall(self.called_ms) if state.failures else None,
            vouches=self.vouches,
        )

    def restore(self, record: PeerRecord, now_ms: int, wall_ms: int) -> PeerState:
        """Takes over the record of an earlier process, and returns the state in it. The peer's
        clock is measured again. A record does not say whether the peer was silent, so a call of the
        peer does not end the restored pause."""

        def steady(then_ms: Optional[int]) -> Optional[int]:
            return None if then_ms is None else min(then_ms - wall_ms, 0) + now_ms

        self.bytes_in, self.bytes_out = record.bytes_in, record.bytes_out
        self.round_trip_ms, self.heads, self.unreached = record.round_trip_ms, record.heads, record.unreached
        self.version, self.compared = record.version, record.compared
        self._heads_ms, self.called_ms = steady(record.heads_ms) or 0, steady(record.called_ms)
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
