"""Tests that the gossip stays cheap and complete while all members write all the time."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from nsync.transport import relay
from nsync.transport.exchange import Exchange
from nsync.transport.ports import AsyncLog
from tests.support.network.in_process import MemoryLog, bare, converged, federation, on_a_loop
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    for name, seconds in (("RELAY_S_MAX", 0.01), ("RELAY_PAUSE_S_MIN", 0.1), ("RELAY_PAUSE_S_MAX", 0.4)):
        monkeypatch.setattr(relay, name, seconds)


def publish(node):
    node.log.append(node.me.author)
    node.gossip.wake()


async def write_steadily(nodes, rounds):
    for _ in range(rounds):
        for node in nodes:
            publish(node)
        await asyncio.sleep(0.03)


@on_a_loop
async def test_changesets_are_only_pushed_while_others_write_too(monkeypatch) -> None:
    whole, run = [], Exchange.run
    monkeypatch.setattr(Exchange, "run", lambda *given: whole.append(1) or run(*given))
    async with federation("abc", interval_s=3600) as nodes:
        await until(lambda: all(one.gossip.all_met.is_set() for one in nodes), "met")
        await write_steadily(nodes, 10)
        before = len(whole)
        await write_steadily(nodes, 30)
        await until(converged(*nodes), "all have all")
        assert len(whole) - before < 90, "there were 180 changesets to push"


@pytest.mark.parametrize("interval_s", [pytest.param(3600, id="relay"), pytest.param(0.4, id="anti-entropy")])
@on_a_loop
async def test_steady_writes_reach_a_peer_that_their_author_cannot_reach(interval_s) -> None:
    async with federation("abc", interval_s=interval_s, start=False) as (a, b, c):
        a.charter = bare([a.me, b.me])
        for node in (b, c, a):
            await node.start()
        await until(lambda: a.met("b") and b.met("c"), "met")
        await write_steadily((a, b), 40)
        await until(converged(a, b, c), "c has the last changeset too")


@on_a_loop
async def test_a_peer_that_has_lost_what_was_pushed_gets_it_again() -> None:
    async with federation("ab", interval_s=3600) as (a, b):
        await until(lambda: a.met("b") and b.met("a"), "met")
        await write_steadily((a, b), 10)
        await until(converged(a, b), "both have all")
        b.log.segments[a.me.author].pop()
        publish(a)
        await until(converged(a, b), "the gap is filled")


@on_a_loop
async def test_questions_are_answered_while_segments_wait_for_the_write_lock() -> None:
    log, is_free = MemoryLog(), threading.Event()
    receive = log.receive
    log.receive = lambda *given: is_free.wait(30) and receive(*given)
    with ThreadPoolExecutor(1) as reading, ThreadPoolExecutor(1) as storing:
        shared = AsyncLog(log, reading, storing=storing)
        stored = asyncio.ensure_future(shared.receive([], "a"))
        await asyncio.sleep(0)
        assert await shared.heads() == []
        assert not stored.done()
        is_free.set()
        assert (await stored).stored == 0
