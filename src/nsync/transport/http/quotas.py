"""Limits what one peer may cost this instance, so that the others are served, too.

Each peer has budgets, which are refilled all the time:

    budget      a second   at once   what is charged
    requests          60       300   each request of a member
    signatures      2000     20000   segments that brought nothing: refused, or known already
    cpu_ms           250      2000   CPU time of threads that work for the peer
    body_bytes    16 MiB    64 MiB   bodies, as sent

New segments cost no signatures and no CPU time, because every instance needs them. A budget is
checked before a request is answered, and charged when the cost is known. So one request, which
other limits bound, can overdraw it. Then the peer waits until the debt is paid.

Each request also reserves memory, and frees it at its end:

    reserved    per peer   in all    for
    bytes         24 MiB   48 MiB    the body, as far as it has come, until it is answered; the
                                     segments in it, until they are durable
    segments       32768             the segments, until they are durable

The bytes that have arrived count, not the length that was announced. The first 64 KiB of a request
are always granted, so that large pushes never keep out a small request.

Only the names given at the start have budgets, so nothing here grows with what unauthenticated
clients do. Pure: the time is passed in.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple, Optional, Protocol

from nsync.errors import TransportError

REQUESTS, SIGNATURES, CPU_MS, BODY_BYTES = "requests", "signatures", "cpu_ms", "body_bytes"
"""The names of the budgets."""
BYTES, SEGMENTS = "bytes", "segments"
"""The names of the limits on reserved memory."""

PEER_BYTES_MAX = 24 << 20
"""How many bytes one peer may reserve: two pushes of one batch that cannot be compressed, each
as sent and as decompressed."""
BYTES_MAX = 48 << 20
"""How many bytes all peers may reserve."""
SMALL_BYTES = 64 << 10
"""How many bytes each request may reserve, whatever all others have reserved."""
PEER_SEGMENTS_MAX = 32_768
"""How many segments of one peer may be on their way into the database."""
RETRY_S_MAX = 60
"""The longest time that a peer is asked to wait."""

BODY_GRACE_S = 5.0
"""The time in which a body may come at any rate."""
BODY_BYTES_PER_S_MIN = 16 << 10
"""The slowest rate of a body after BODY_GRACE_S: 128 kbit/s are enough for the new segments
of any federation."""


class Budget(NamedTuple):
    """Says how fast an allowance is refilled, and how much of it can be saved."""

    per_s: float
    burst: float


PEER_BUDGETS = {
    REQUESTS: Budget(60, 300),
    SIGNATURES: Budget(2000, 20_000),
    CPU_MS: Budget(250, 2000),
    BODY_BYTES: Budget(16 << 20, 64 << 20),
}

REFUSAL_LOG_BUDGET = Budget(0.2, 20)
"""How many refused requests of one caller are logged. Unauthenticated clients can cause any
number of them."""


class LimitReached(TransportError):
    """Reports that a limit is reached. The caller may try again after `retry_s`."""

    def __init__(self, text: str, limit: str, retry_s: int = 1) -> None:
        super().__init__(text)
        self.limit = limit
        self.retry_s = retry_s


class Reserve(Protocol):
    """Reserves memory for one request, piece by piece. Raises LimitReached."""

    def __call__(self, size: int, segments: int = 0) -> None: ...


class Bucket:
    """Holds what is left of an allowance (a token bucket)."""

    def __init__(self, budget: Budget, now_ms: int) -> None:
        self._budget = budget
        self._left = budget.burst
        self._at_ms = now_ms

    def wait_ms(self, now_ms: int) -> int:
        """Returns how long until something is left again; 0 if something is."""
        self._refill(now_ms)
        return 0 if self._left > 0 else math.floor(-self._left * 1000 / self._budget.per_s) + 1

    def charge(self, amount: float, now_ms: int) -> None:
        """Takes `amount`, also when less is left."""
        self._refill(now_ms)
        self._left -= amount

    def _refill(self, now_ms: int) -> None:
        passed_ms = max(0, now_ms - self._at_ms)  # a clock that was set back gives nothing
        self._left = min(self._budget.burst, self._left + passed_ms * self._budget.per_s / 1000)
        self._at_ms = now_ms


class PeerQuotas:
    """Keeps the budgets and the reserved memory of all peers."""

    def __init__(self, names: Iterable[str], now_ms: int, budgets: Optional[Mapping[str, Budget]] = None) -> None:
        given = (budgets or PEER_BUDGETS).items()
        self._buckets = {name: {limit: Bucket(budget, now_ms) for limit, budget in given} for name in names}
        self._reserved: dict[str, Counter[str]] = {name: Counter() for name in self._buckets}

    def admit(self, name: str, now_ms: int) -> None:
        """Begins one request of the peer `name`. Raises LimitReached while one of its budgets is
        overdrawn."""
        for limit, bucket in self._buckets[name].items():
            wait_ms = bucket.wait_ms(now_ms)
            if wait_ms:
                retry_s = min(RETRY_S_MAX, math.ceil(wait_ms / 1000))
                raise LimitReached(f"{name} has used up its {limit}; it may retry in {retry_s} s", limit, retry_s)
        self.charge(name, REQUESTS, 1, now_ms)

    def charge(self, name: str, limit: str, amount: float, now_ms: int) -> None:
        """Charges the peer `name` for what it has used."""
        self._buckets[name][limit].charge(amount, now_ms)

    @contextmanager
    def reservation(self, name: str) -> Iterator[Reserve]:
        """Gives a function that reserves memory for one request of the peer `name`. Frees all of it
        at the end."""
        total, own = self._reserved[name], Counter[str]()

        def reserve(size: int, segments: int = 0) -> None:
            if total[BYTES] + size > PEER_BYTES_MAX:
                raise LimitReached(f"{name} has {total[BYTES]} bytes in flight; {PEER_BYTES_MAX} is the limit", BYTES)
            if total[SEGMENTS] + segments > PEER_SEGMENTS_MAX:
                raise LimitReached(
                    f"{name} has {total[SEGMENTS] + segments} segments in flight; {PEER_SEGMENTS_MAX} is the limit",
                    SEGMENTS,
                )
            if self.reserved_bytes + size > BYTES_MAX and own[BYTES] + size > SMALL_BYTES:
                raise LimitReached(
                    f"busy with {self.reserved_bytes} bytes of all peers; {BYTES_MAX} is the limit", BYTES
                )
            for counter in (total, own):
                counter.update({BYTES: size, SEGMENTS: segments})

        try:
            yield reserve
        finally:
            total.subtract(own)

    @property
    def reserved_bytes(self) -> int:
        """Returns how many bytes all peers have reserved."""
        return sum(reserved[BYTES] for reserved in self._reserved.values())


def body_s_max(received: int, s_max: float) -> float:
    """Returns how many seconds after its beginning a body may still be incomplete, if `received`
    bytes of it have arrived. It is at most `s_max`."""
    return min(s_max, BODY_GRACE_S + received / BODY_BYTES_PER_S_MIN)
