"""Tests that an exchange goes on after a node was killed, and when a link works in one direction
only. Nothing is lost, and little is sent twice.

The nodes are real processes with real sockets (tests.support.network.bare_federation). The network
between them counts the bytes.
"""

from __future__ import annotations

import asyncio
import random
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.network.bare_federation import BareFederation, Process
from tests.support.network.proxy import Faults
from tests.support.waiting import until

SEED = 20_250_602
SETTLE_S_MAX = 60.0
NAMES = ("atlas", "cms", "belle2")

BIG_OPS, BIG_BYTES = 3, 50_000
"""How many ops a large segment has, and how many bytes each op. It can hardly be compressed, so
about 115 kB are sent."""
SEGMENTS = 14
SLOW = Faults({"slow": 1.0}, latency_s=(0.0, 0.0), bytes_per_s=115_000.0)
"""A link that carries about one segment a second. So a kill interrupts a segment on its way."""
LEGS_SEGMENTS = (4.0, 5.0)
"""How many segments are carried before the first kill, and between two kills."""
KILLS = 2

RECEIVING = {
    # failpoint: at which pass the process is killed
    "receive-verified": 1,
    "intake-headers-written": 1,
    "intake-ops-written": 1,
    "log-segment-stored": 1,
    "receive-before-commit": 1,
    "receive-after-commit": 1,
    "work-locked": 2,
    "log-slots-joined": 1,
    "log-head-advanced": 2,
    "log-catalogue-shown": 1,
    "work-before-commit": 2,
    "work-after-commit": 2,
}
SENDING = {
    # the first transaction of a process finds nothing to do
    "publish-signed": 1,
    "log-head-advanced": 1,
    "work-before-commit": 2,
    "work-after-commit": 2,
    "serve-batch": 1,
}
DURABLE = 2
"""At how many of these failpoints the changeset is committed already."""
CHANGESETS = 3
"""How many changesets wait for the process that will be killed."""

Stored = set[tuple[Any, ...]]


def stored(state: dict[str, Any]) -> Stored:
    """Returns the segments in a state. None of them may be there twice."""
    found = [tuple(row) for row in state["stored"]]
    places = {(author, first) for author, first, _, _ in found}
    assert len(places) == len(found), "a segment is stored twice"
    return set(found)


async def publish_big(process: Process, segments: int) -> None:
    for _ in range(segments):
        await process.ask("publish", big_ops=BIG_OPS, size=BIG_BYTES)


# ---- killed at random moments

EXCHANGES = [
    pytest.param("cms", 3.0, id="receiver", marks=pytest.mark.long),
    pytest.param("atlas", 2.5, id="sender", marks=pytest.mark.long),
]
"""Which process is killed, and how many segments may come again after each kill."""


@pytest.mark.parametrize(("victim", "again_max"), EXCHANGES)
def test_an_exchange_whose_end_is_killed_resumes(tmp_path: Path, victim: str, again_max: float) -> None:
    """`atlas` has much that `cms` lacks. After a kill, the segment that was on its way comes again.
    One more segment may come again: the receiver was about to store it, or the sender pushes it
    before `cms` notices that `atlas` is back."""
    asyncio.run(_kill(tmp_path, victim, again_max))


async def _kill(directory: Path, victim: str, again_max: float) -> None:
    rng = random.Random(SEED)
    async with BareFederation(directory, NAMES, SEED) as federation:
        federation.proxy.set(SLOW, [("atlas", "cms"), ("cms", "atlas")])
        await federation.start("atlas")
        await publish_big(federation["atlas"], SEGMENTS)
        segment_bytes = await _undisturbed_bytes(federation, "atlas", "belle2") / SEGMENTS
        await federation.start("cms")
        kept: Stored = set()
        for _ in range(KILLS):
            end = federation.proxy.carried["atlas", "cms"] + rng.uniform(*LEGS_SEGMENTS) * segment_bytes
            await until(partial(_has_carried, federation, end), federation.said, pause_s=0.05)
            federation.proxy.sever(victim)
            await federation[victim].kill()
            await federation.start(victim)
            now = stored(await federation["cms"].ask("state"))
            assert kept < now, f"{len(kept - now)} of {len(kept)} stored segments are lost, or none is new"
            kept = now
        atlas, _ = await federation.settled(SETTLE_S_MAX, "atlas", "cms")
        assert len(stored(atlas)) == SEGMENTS
        again = federation.proxy.carried["atlas", "cms"] / segment_bytes - SEGMENTS
        assert again <= KILLS * again_max, f"{again:.1f} segments came twice\n{federation.said()}"


def _has_carried(federation: BareFederation, end: float) -> bool:
    return federation.proxy.carried["atlas", "cms"] >= end


async def _undisturbed_bytes(federation: BareFederation, author: str, newcomer: str) -> int:
    """Returns how many bytes it takes to send everything to a newcomer that is not killed."""
    await federation.start(newcomer)
    await federation.settled(SETTLE_S_MAX, author, newcomer)
    await federation[newcomer].stop()
    return federation.proxy.carried[author, newcomer]


# ---- killed at failpoints


@pytest.mark.long
def test_a_receiver_killed_between_any_two_steps_goes_on(tmp_path: Path) -> None:
    asyncio.run(_kill_receiver(tmp_path))


async def _kill_receiver(directory: Path) -> None:
    """Each process begins with what the one before has left. It is killed while it takes what waits
    for it."""
    async with BareFederation(directory, NAMES[:2], SEED) as federation:
        await federation.start("atlas")
        for place, count in RECEIVING.items():
            for _ in range(CHANGESETS):
                await federation["atlas"].ask("publish")
            await federation["cms"].start(f"{place}:{count}")
            await federation["cms"].killed()
        await federation.start("cms")
        atlas, _ = await federation.settled(SETTLE_S_MAX)
        assert len(stored(atlas)) >= CHANGESETS * len(RECEIVING)


@pytest.mark.long
def test_a_sender_killed_between_any_two_steps_goes_on(tmp_path: Path) -> None:
    asyncio.run(_kill_sender(tmp_path))


async def _kill_sender(directory: Path) -> None:
    """cms gets everything that atlas had committed before it was killed. The log of atlas goes on
    without a second branch."""
    async with BareFederation(directory, NAMES[:2], SEED) as federation:
        await federation.start("cms")
        durable: Stored = set()
        for place, count in SENDING.items():
            await federation["atlas"].start(f"{place}:{count}")
            await federation["atlas"].ask_or_killed("publish")
            await federation["atlas"].killed()
            await federation.start("atlas")
            durable |= stored(await federation["atlas"].ask("state"))
            await federation.settled(SETTLE_S_MAX)
            await federation["atlas"].stop()
        await federation.start("atlas")
        said = await federation["atlas"].ask("publish")
        atlas, cms = await federation.settled(SETTLE_S_MAX)
        assert durable < stored(cms)
        assert atlas["waits"] == []
        assert len(durable) == DURABLE
        assert max(last for author, _, last, _ in stored(cms) if author == said["author"]) >= said["last"]


# ---- links that work in one direction


@pytest.mark.long
def test_who_is_not_heard_is_heard_through_a_third(tmp_path: Path) -> None:
    asyncio.run(_one_way(tmp_path))


async def _one_way(directory: Path) -> None:
    """cms gets nothing that atlas sends, whoever has opened the connection. The other direction
    works, and so do all links of belle2."""
    async with BareFederation(directory, NAMES, SEED) as federation:
        federation.proxy.lost.add(("atlas", "cms"))
        await federation.start()
        for _ in range(3):
            for name in NAMES:
                await federation[name].ask("publish")
        states = await federation.settled(SETTLE_S_MAX)
        assert len({author for author, *_ in stored(states[0])}) == len(NAMES)
        assert federation.proxy.carried["atlas", "cms"] == 0
        assert federation.proxy.struck["lost"]
        assert federation.proxy.carried["belle2", "cms"], "it must have come through belle2"
