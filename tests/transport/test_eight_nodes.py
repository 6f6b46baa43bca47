"""Tests that eight nodes converge and lose nothing, though their network has every kind of fault.

The nodes are real processes with real sockets.
"""

from __future__ import annotations

import asyncio
import random
import re
import time
from collections.abc import Iterable, Sequence
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from tests.support.network.bare_federation import EIGHT, BareFederation, Process
from tests.support.network.in_process import on_a_loop
from tests.support.network.proxy import Faults, Link
from tests.support.plugins.repetitions import times

SEED = 20_250_601
FAULTS_S = times(5, 60)
PAUSE_S = 0.25
"""The time between two publications."""
SETTLE_S_MAX = 120.0
"""The longest time to converge after the faults. Mostly it takes some seconds, but a peer that was
silent is given up only after 30 s."""
VISIBLE_S_MAX = 30.0

LINKS: Sequence[Link] = tuple(permutations(EIGHT, 2))
MIXTURE = Faults({"slow": 0.25, "cut": 0.25, "half-open": 0.04, "reset": 0.15, "overtaken": 0.1})
KINDS = {*MIXTURE.shares, "lost"}
CUT_OFF = Faults({"reset": 1.0})
CUT_OFF_S = 4.0

EXPECTED_LINES = (
    r"INFO nsync\.",
    r"WARNING nsync\.transport\.gossip: peer (?P<peer>\w+): (?P=peer) \(http://[\d.:]+/nsync/v1/\w+\)"
    r" (could not be reached|did not answer in time|is not able to answer now: (408|429|503))",
)
"""The lines that a log may have. If an exchange has failed, the line says with which peer and
why."""


def unexpected_lines(processes: Iterable[Process]) -> list[str]:
    """Returns the lines of the logs that do not match EXPECTED_LINES."""
    lines = (f"{process.name}: {line}" for process in processes for line in process.said().splitlines())
    return [line for line in lines if not any(re.match(r"\w+: " + expected, line) for expected in EXPECTED_LINES)]


def whole(states: Sequence[dict[str, Any]]) -> dict[str, int]:
    """Returns the last seq of each author. Fails if a segment is missing or is stored twice."""
    ends: dict[str, int] = {}
    for author, first, last, _ in states[0]["stored"]:
        assert first == ends.get(author, 0) + 1, (
            f"after seq {ends.get(author, 0)} of {author} comes a segment that begins at {first}"
        )
        ends[author] = last
    return ends


async def publish(federation: BareFederation, rng: random.Random, seconds: float) -> dict[str, int]:
    """Lets random instances publish for some seconds. Returns the last seq that each author has
    published."""
    ends: dict[str, int] = {}
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        size = {"big_ops": rng.randint(1, 3), "size": 20_000} if rng.randrange(4) == 0 else {}
        said = await federation[rng.choice(EIGHT)].ask("publish", **size)
        ends[said["author"]] = said["last"]
        await asyncio.sleep(PAUSE_S)
    return ends


async def faults(federation: BareFederation, rng: random.Random, seconds: float) -> None:
    """Gives random links random faults for some seconds, and changes them again and again. Then
    cuts the federation into two halves."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        federation.proxy.heal()
        federation.proxy.set(MIXTURE, rng.sample(LINKS, len(LINKS) * 3 // 4))
        federation.proxy.lost.update(rng.sample(LINKS, 3))
        await asyncio.sleep(rng.uniform(1, 3))
    half = set(rng.sample(EIGHT, len(EIGHT) // 2))
    federation.proxy.set(CUT_OFF, [(one, other) for one, other in LINKS if (one in half) != (other in half)])
    await asyncio.sleep(CUT_OFF_S)


@pytest.mark.long
@pytest.mark.timeout(300 + 2 * FAULTS_S)
def test_eight_nodes_converge_after_every_kind_of_fault(tmp_path: Path) -> None:
    asyncio.run(_converge(tmp_path))


async def _converge(directory: Path) -> None:
    rng = random.Random(SEED)
    async with BareFederation(directory, EIGHT, SEED) as federation:
        await federation.start()
        _, ends = await asyncio.gather(
            faults(federation, random.Random(SEED + 1), FAULTS_S), publish(federation, rng, FAULTS_S + CUT_OFF_S)
        )
        assert len({str(state["stored"]) for state in await federation.states()}) > 1, (
            "all nodes have the same before the faults end, so this test shows nothing"
        )
        federation.proxy.heal()
        states = await federation.settled(SETTLE_S_MAX)
        found = whole(states)
        assert {author: found.get(author, 0) >= end for author, end in ends.items()} == dict.fromkeys(ends, True)
        assert set(federation.proxy.struck) == KINDS, "some kind of fault has never happened"
        for process in federation.all:
            await process.stop()
        assert unexpected_lines(federation.all) == []


@pytest.mark.long
@on_a_loop
async def test_a_push_becomes_visible_everywhere(tmp_path: Path) -> None:
    async with BareFederation(tmp_path, EIGHT, SEED, interval_s=1000.0) as federation:
        await federation.start()
        for name in EIGHT[:3]:
            said = await federation[name].ask("publish")
            await asyncio.wait_for(_visible(federation, said["author"], said["last"]), VISIBLE_S_MAX)


async def _visible(federation: BareFederation, author: str, last: int) -> None:
    for process in federation.all:
        while not any(seen[0] == author and seen[1] >= last for seen in (await process.ask("visible"))["visible"]):
            await asyncio.sleep(0.05)
