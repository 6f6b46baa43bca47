"""Measures how much longer local users wait while others are at their limit and a peer is silent.

The host is a testbed's server: one process with four threads, on the loopback address. In place of
its peer, a socket takes connections and never answers. Quiet and busy turns alternate.

The limits are the default ones. A local user reads a DID every 20 ms. In the busy turns a guest has
used up her burst, and four local users query the silent peer each second.
"""

from __future__ import annotations

import socket
import statistics
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import NamedTuple

from benchmarks.results import Goal, Row, say

LOOPBACK, DID, TOKEN = "127.0.0.1", "/dids/atlas.common/d", "X-Rucio-Auth-Token"
ROUNDS, TURN_S, REQUESTS_MAX = 3, 3.0, 2000


class Sender(NamedTuple):
    """Sends one request again and again, with a pause after each, whatever the answer says."""

    path: str
    headers: Mapping[str, str]
    pause_s: float


GOALS = {
    name: Goal(most=2) for name in ("own_time_beside_guest", "own_time_beside_stock_guest", "own_time_beside_readers")
}
GUESTS = {
    "own_time_beside_guest": (4, "curl", 0.07, "4 connections that ignore Retry-After"),
    "own_time_beside_stock_guest": (2, "rucio-clients", 0.0, "2 connections as the stock client, without a pause"),
    "own_time_beside_flood": (8, "curl", 0.0, "8 connections without a pause"),
}
"""Gives for each row the guest's connections, her user agent, her pause, and a description."""
READER = Sender("/nsync/public/records?text=muon", {}, 0.07)
NAMES = (*GUESTS, "own_time_beside_readers")


def measure(directory: Path, entries: int) -> Iterator[Row]:
    """Measures the rows. They do not depend on `entries`."""
    from nsync.testbed import control, layout, stock
    from nsync.testbed.status import answers

    directory.chmod(0o711)  # the user of PostgreSQL has a directory below
    control.start_detached(directory / "bed", ["--instances=2", "--share=atlas=atlas.common"], say)
    try:
        bed = layout.load(directory / "bed")
        atlas, cms = bed.instances
        stock.rucio(atlas, "scope", "add", "atlas.common", "--account", "root")
        stock.rucio(atlas, "did", "add", "--type", "dataset", "atlas.common:d")
        own, guest = _log_in(atlas.server_port, ""), _log_in(cms.server_port, "/nsync/at/atlas/alice")
        control.kill(bed, cms.name, "server")
        until = time.monotonic() + 120
        while answers(cms.server_url) or _get(atlas.server_port, DID, guest).status != 200:
            assert time.monotonic() < until, "the server of cms goes on, or atlas refuses its guest"
            time.sleep(0.5)
        with socket.create_server((LOOPBACK, cms.server_port), backlog=1000):
            user, queries = Sender(DID, own, 0.02), [Sender("/nsync/dids?instance=cms", own, 1.0)] * 4
            for name, (connections, agent, pause_s, what) in GUESTS.items():
                guests = [Sender(DID, {**guest, "User-Agent": agent}, pause_s)] * connections
                yield _row(name, f"the guest has {what}", atlas.server_port, user, guests, queries)
            what = "a reader searches on 4 connections that ignore Retry-After"
            yield _row(NAMES[-1], what, atlas.server_port, user, [READER] * 4, queries)
    finally:
        control.down(layout.load(directory / "bed"))


def _row(name: str, what: str, port: int, user: Sender, guests: Sequence[Sender], queries: Sequence[Sender]) -> Row:
    quiet: list[float] = []
    busy: list[float] = []
    statuses: Counter[int] = Counter()
    for _ in range(ROUNDS):
        for times, senders in ((quiet, [user]), (busy, [user, *guests, *queries])):
            if times is busy:
                _reach_the_limit(port, guests[0])
            own, *others = _turn(port, senders)
            assert {status for status, _ in own} == {200}
            times += [spent_ms for _, spent_ms in own]
            statuses.update(status for one in others[: len(guests)] for status, _ in one)
    with_, without = statistics.median(busy), statistics.median(quiet)
    rates = ", ".join(f"{count / ROUNDS / TURN_S:.0f} × {status}" for status, count in sorted(statuses.items()))
    found = f"{with_:.1f} and {without:.1f} ms; {what}, and gets {rates} a second"
    return Row(name, with_ / without, f"times a local user's usual latency: {found}", {"ours": with_, "rival": without})


def _reach_the_limit(port: int, guest: Sender) -> None:
    """Uses up what the guest has saved during a quiet turn."""
    for _ in range(REQUESTS_MAX):
        if _get(port, guest.path, {**guest.headers, "User-Agent": "curl"}).status == 429:
            return
    raise AssertionError(f"{REQUESTS_MAX} requests in a row were admitted")


def _turn(port: int, senders: Sequence[Sender]) -> list[list[tuple[int, float]]]:
    """Returns the status and the milliseconds of each request of each sender."""
    is_over = threading.Event()

    def send(sender: Sender) -> list[tuple[int, float]]:
        found = []
        while not is_over.wait(sender.pause_s):
            began = time.perf_counter()
            found.append((_get(port, sender.path, sender.headers).status, (time.perf_counter() - began) * 1000))
        return found

    with ThreadPoolExecutor(len(senders)) as pool:
        sent = pool.map(send, senders)
        try:
            time.sleep(TURN_S)
        finally:
            is_over.set()
        return list(sent)


def _log_in(port: int, prefix: str) -> dict[str, str]:
    from nsync.testbed.site import PASSWORD

    login = {"X-Rucio-Account": "alice", "X-Rucio-Username": "alice", "X-Rucio-Password": PASSWORD}
    return {TOKEN: _get(port, f"{prefix}/auth/userpass", login).headers[TOKEN]}


def _get(port: int, path: str, headers: Mapping[str, str]) -> HTTPResponse:
    with closing(HTTPConnection(LOOPBACK, port, timeout=60)) as connection:
        connection.request("GET", path, headers=headers)
        answer = connection.getresponse()
        answer.read()
        return answer
