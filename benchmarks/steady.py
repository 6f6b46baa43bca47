"""Measures how many small changes a second one member can publish for minutes, without a growing
lag at its peer, and how many of them Rucio's own core can make.

The nodes and changes are those of the family `live`. Each member has one core, for its node, its
database sessions and its users. The rate begins at Rucio's, and doubles in short turns for as long
as the peer keeps up. Then the last good rate must hold for the whole time, or it is halved.

It stops at 16 times Rucio's rate, so the result is a lower bound. The lag does not grow if the
median of the last quarter is within 1 s of that of the second. It ends when the peer has the rows,
before it has compared them. Rucio's core shares its CPU with its database session, and has no
triggers, HTTP or memcached.
"""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from benchmarks import instances, live
from benchmarks.live import Member
from benchmarks.results import Goal, Row, say

NAMES = ("steady_vs_core", "steady_lag_at_core_rate_s")
GOALS = {"steady_vs_core": Goal(least=1)}

TIMES_CORE = (1, 2, 4, 8, 16)
LAG_S_MAX, GROWTH_S_MAX = 10, 1
"""The peer keeps up if its lag stays below the first, and the median of the last quarter exceeds
that of the second quarter by less than the second."""
CORE_CHANGES = 200


class Turn(NamedTuple):
    """Holds the changes a second that were committed, and the lag in each second."""

    rate: float
    lags_s: list[float]

    @property
    def quarters_s(self) -> list[float]:
        count = len(self.lags_s)
        return [statistics.median(self.lags_s[count * at // 4 : count * (at + 1) // 4]) for at in range(4)]

    @property
    def keeps_up(self) -> bool:
        _, second, _, last = self.quarters_s
        return max(self.lags_s) < LAG_S_MAX and last - second < GROWTH_S_MAX


def measure(directory: Path, entries: int) -> Iterator[Row]:
    short_s, long_s = (20, 180) if entries > 100_000 else (8, 16)
    home_core, peer_core, *_ = sorted(os.sched_getaffinity(0))
    with live.server_with_rucio() as (server, template):
        os.sched_setaffinity(0, {home_core})
        core_rate = _rate_of_rucio(server, template, home_core)
        files = int(core_rate * sum(TIMES_CORE) * (short_s + long_s)) + 1000
        with live.federation_of(server, template, directory / "two", live.EIGHT[:2], files) as (home, peer):
            writer = _Writer(home, peer, (home_core, peer_core))
            turns = [writer.turn(core_rate, short_s)]
            while turns[-1].keeps_up and len(turns) < len(TIMES_CORE):
                turns.append(writer.turn(core_rate * TIMES_CORE[len(turns)], short_s))
            held = writer.turn(max((turn.rate for turn in turns if turn.keeps_up), default=core_rate), long_s)
            while not held.keeps_up:
                held = writer.turn(held.rate / 2, long_s)
    figures = {"ours": held.rate, "rival": core_rate, "seconds": long_s, "lag": max(held.lags_s)}
    medians = ", ".join(f"{lag:.1f}" for lag in held.quarters_s)
    what = f"times the {core_rate:.0f} changes a second of Rucio's core; the median lag of each quarter: {medians} s"
    yield Row(NAMES[0], held.rate / core_rate, what, figures)
    yield Row(NAMES[1], statistics.median(turns[0].lags_s), "s of lag at the rate of Rucio's core, median")


def _rate_of_rucio(server: Any, template: str, core: int) -> float:
    """Makes the same changes with Rucio's functions, without triggers, HTTP and permissions."""
    from tests.support.databases.rucio_postgres import PostgresInstance

    with server.database(template) as url:
        rucio = PostgresInstance(url, "atlas")
        instances.remove_triggers(rucio)
        rucio.add_scope("atlas")
        rucio.add_did("atlas", "steady")
        for number in range(-live.PUBLIC_EACH, CORE_CHANGES):  # the first ones compile SQL
            if number == 0:
                _pin([pid for (pid,) in rucio.query(_SESSIONS)], core)
                began = time.monotonic()
            if number % live.PUBLIC_EACH == 0:
                rucio.publish_dataset("atlas", f"steady.{number}", files=1)
            else:
                rucio.add_files("atlas", [f"file.{number}"])
                rucio.attach("atlas", "steady", [("atlas", f"file.{number}")])
        rate = CORE_CHANGES / (time.monotonic() - began)
        rucio.close()
    return rate


_SESSIONS = "SELECT pid FROM pg_stat_activity WHERE datname = current_database()"


def _pin(pids: list[int], core: int) -> None:
    for pid in pids:
        with suppress(psutil.NoSuchProcess, ProcessLookupError):
            for thread in psutil.Process(pid).threads():
                os.sched_setaffinity(thread.id, {core})


class _Writer:
    """Commits changes at the home, and watches the peer."""

    def __init__(self, home: Member, peer: Member, cores: tuple[int, int]) -> None:
        self._home, self._peer, self._cores = home, peer, cores
        self._commits: list[float] = []
        live.publish(home, [peer], 0)

    def turn(self, rate: float, seconds: int) -> Turn:
        """Writes at `rate`, or as fast as it can. Then it waits until the peer shows everything."""
        first, began, lags_s = len(self._commits), time.monotonic(), []
        for second in range(1, seconds + 1):
            for member, core in zip((self._home, self._peer), self._cores):  # sessions come and go
                _pin([member.pid, *(pid for (pid,) in member.connection.execute(_SESSIONS))], core)
            while time.monotonic() < began + second:
                time.sleep(max(0, began + (len(self._commits) - first) / rate - time.monotonic()))
                self._home.connection.execute(live.small_change(self._home.scope, len(self._commits)))
                self._commits.append(time.monotonic())
            lags_s.append(self._lag_s())
            if lags_s[-1] > LAG_S_MAX:
                break
        turn = Turn((len(self._commits) - first) / (time.monotonic() - began), lags_s)
        say(f"{turn.rate:.0f} changes a second; lag: {' '.join(f'{lag:.1f}' for lag in lags_s)}")
        while lag_s := self._lag_s():
            assert lag_s < live.ARRIVAL_S_MAX, "the peer does not catch up"
            time.sleep(0.2)
        assert self._peer.connection.execute(live.SHOWN).fetchall() == [(len(self._commits),)], "a file is missing"
        return turn

    def _lag_s(self) -> float:
        return live.oldest_unshown_s([self._peer], {self._home.scope: self._commits})
