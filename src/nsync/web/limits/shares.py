"""Decides which requests get a thread of this process.

    who                             at once                          in a second
    one guest                                                        guest_requests_per_s
    the guests of one instance      guest_requests_at_once           twice that
    the readers at one address                                       public_requests_per_s
    all readers                     public_requests_at_once          twice that
    all guests and readers          all threads but one
    questions to other instances    half of the threads

A question waits for a thread of another server. If questions could take all threads, two servers
would wait for each other. So they take the last free thread only if no other question has one.

A process of Rucio's image has four threads. Instances are limited as well as guests, because an
instance can sign tokens for any name. Slow requests count several times. A request can be refused
before its token is verified, but counts only afterwards, so a forged token uses nobody's allowance.

Each process counts in its memory, so a site's limits grow with its processes, and each finds a
silent instance by itself. A shared counter would cost a query for each refusal, and Rucio's pods
share no memcached.

Rucio's own client aborts at 429, and `rucio upload` exceeds any safe rate. So that client is
delayed, or gets 503, which it retries.
"""

from __future__ import annotations

import threading
from collections import Counter
from typing import NamedTuple

from nsync.instance.server_limits import ServerLimits

BURST_S = 10
"""After a pause, a guest can send the requests of so many seconds without one."""
REQUEST_S, COUNTS_MAX = 0.025, 10
"""A long request counts once for each REQUEST_S, up to COUNTS_MAX times. So guests get less
when their requests are expensive, and when the server is slow."""
NAMES_MAX = 10_000
"""Above this number, the guests whose requests no longer count are forgotten."""


READERS = "all readers"
"""Stands for the instance of readers, which no instance can be named. Their account is their IP
address."""


class GuestName(NamedTuple):
    """Names a guest, or a reader."""

    instance: str
    account: str


COPIES = GuestName(READERS, "copies")
"""Stands for the readers who get the copy of a page. They take a thread, and no part of a rate."""


class OverLimit(Exception):
    """A request gets no thread now. It can be sent again after `wait_s`."""

    def __init__(self, text: str, wait_s: float = 0) -> None:
        super().__init__(text)
        self.wait_s = wait_s


class ThreadShares:
    """Counts the requests of guests and the questions of one process. Threads can share it."""

    def __init__(self, limits: ServerLimits) -> None:
        self._limits, self._lock = limits, threading.Lock()
        self._guests: Counter[str] = Counter()
        self._questions = 0
        self._paid_s: dict[GuestName, float] = {}
        """When the requests so far would have ended at the allowed rate (the generic cell rate
        algorithm). An instance as a whole has the account "*", which no user can have."""

    def check(self, caller: GuestName, now_s: float, can_wait: bool) -> None:
        """Raises OverLimit as `enter` would, and counts nothing."""
        with self._lock:
            self._wait_s(caller, now_s, can_wait)

    def enter(self, caller: GuestName, now_s: float, can_wait: bool) -> float:
        """Gives a thread to a guest until `leave`, or raises OverLimit.

        A request that comes too early is admitted only if it `can_wait`. Returns for how long.
        """
        with self._lock:
            wait_s = self._wait_s(caller, now_s, can_wait)
            if len(self._paid_s) > NAMES_MAX:
                self._paid_s = {who: paid_s for who, paid_s in self._paid_s.items() if paid_s > now_s}
            for who, rate in self._rates(caller):
                self._paid_s[who] = max(now_s, self._paid_s.get(who, now_s)) + 1 / rate
            self._guests[caller.instance] += 1
            return wait_s

    def leave(self, caller: GuestName, took_s: float = 0) -> None:
        """Takes the thread of a guest back. `took_s` is the time of the work, without the wait."""
        extra_requests = min(max(took_s / REQUEST_S, 1), COUNTS_MAX) - 1
        with self._lock:
            for who, rate in self._rates(caller):
                if who in self._paid_s:
                    self._paid_s[who] += extra_requests / rate
            self._guests[caller.instance] -= 1

    def begin_question(self) -> None:
        """Gives a thread to a question until `end_question`, or raises OverLimit."""
        threads = self._limits.server_threads
        with self._lock:
            is_last = self._questions + sum(self._guests.values()) >= threads - 1
            if self._questions and (self._questions >= threads // 2 or is_last):
                raise OverLimit("too many users query other instances at this moment; try again")
            self._questions += 1

    def end_question(self) -> None:
        """Takes the thread of a question back."""
        with self._lock:
            self._questions -= 1

    def _rates(self, caller: GuestName) -> list[tuple[GuestName, int]]:
        """Returns who pays for a request, each with its rate: the caller, and its instance as a
        whole."""
        if caller == COPIES:
            return []
        rate = self._limits.public_requests_per_s if caller.instance == READERS else self._limits.guest_requests_per_s
        return [(caller, rate), (GuestName(caller.instance, "*"), 2 * rate)]

    def _wait_s(self, caller: GuestName, now_s: float, can_wait: bool) -> float:
        """Returns how long a request must wait for its turn. Raises OverLimit if it gets no
        thread."""
        wait_s = max([0, *(self._paid_s.get(who, now_s) - now_s - BURST_S for who, _ in self._rates(caller))])
        is_reader, limits = caller.instance == READERS, self._limits
        who = "readers" if is_reader else "users of your instance"
        at_once = limits.public_requests_at_once if is_reader else limits.guest_requests_at_once
        if wait_s and not can_wait:
            raise OverLimit(f"you or other {who} send too many requests; try again", wait_s)
        if self._guests[caller.instance] >= at_once:
            raise OverLimit(f"{who} send too many requests at once; try again", wait_s)
        if sum(self._guests.values()) >= max(1, limits.server_threads - 1):
            raise OverLimit("readers and users of other instances send too many requests at once; try again", wait_s)
        return wait_s
