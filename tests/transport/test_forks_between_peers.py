"""Tests of logs with several branches, between peers with real stores and real sockets.

All branches of a log reach every peer. A restored database signs at once, and gets its own log back
(R4.5). A peer that lies about its heads is asked once, and then not for a while.
"""

from __future__ import annotations

import random
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from nsync.core.log import segment as segments
from nsync.core.log.heads import Head, RefusalCode, StoredSegment
from nsync.store.logs.read import ANSWER_SEGMENTS_MAX
from nsync.transport.protocol import sync_plan
from tests.support.network.in_process import Node, members, on_a_loop, running
from tests.support.network.store_log import NOW_MS, History, StoreLog
from tests.support.waiting import until


class Trio:
    """Holds the nodes a and b, and what c has signed. c itself is down."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.charter, self.keys = members("abc")
        self.nodes = [self.node(index, StoreLog) for index in range(2)]
        self.c = self.charter.instances[2].author

    def node(self, index: int, log: type[StoreLog], file: str = "") -> Node[StoreLog]:
        me = self.charter.instances[index]
        store = log(self.directory / (file or f"{me.name}.db"), self.charter, me.author)
        return Node(self.charter, me, self.keys[index], store, 3600)

    def history(self) -> History:
        return History(self.charter, self.c, self.keys[2])


@asynccontextmanager
async def serving(*nodes: Node[StoreLog], gossip: bool = False) -> AsyncIterator[None]:
    async with running(nodes, gossip):
        yield
    for node in nodes:
        node.log.close()


async def sync(node: Node[StoreLog], peer: str) -> tuple[int, int, str]:
    """Does one exchange. Returns how many segments were pulled, how many were pushed, and the text
    of the error."""
    (report,) = [report for report in await node.gossip.sync_once() if report.peer == peer]
    return report.pulled, report.pushed, report.error


@pytest.fixture
def trio(tmp_path: Path) -> Trio:
    return Trio(tmp_path)


# ---- branches


@pytest.mark.parametrize(
    ("shared", "one", "other"), [(0, 1, 1), (1, 1, 1), (3, 2, 2), (3, 1, 7), (20, 1, 40), (7, 90, 2)]
)
@on_a_loop
async def test_peers_with_different_branches_have_both_after_one_exchange(
    trio: Trio, shared: int, one: int, other: int
) -> None:
    a, b = trio.nodes
    first = trio.history().write(shared)
    second = first.copy().write(other, content=2)
    a.log.receive(first.write(one, content=1).frames, "c")
    b.log.receive(second.frames, "c")
    async with serving(a, b):
        assert await sync(a, "b") == (other, one, "")
        assert (
            sorted(a.log.heads())
            == sorted(b.log.heads())
            == sorted(Head(trio.c, h.tip.seq, h.tip.hash) for h in (first, second))
        )
        for _ in range(2):
            assert await sync(a, "b") == (0, 0, "")


@on_a_loop
async def test_a_fork_two_hundred_segments_back_is_found_with_one_question(trio: Trio) -> None:
    a, b = trio.nodes
    first = trio.history().write(150)
    second = first.copy().write(200, content=2)
    a.log.receive(first.write(200, content=1).frames, "c")
    b.log.receive(second.frames, "c")
    async with serving(a, b):
        a.log.frames = a.log.located = 0
        assert await sync(a, "b") == (200, 200, "")
    assert a.log.located == 1
    assert a.log.frames < 2 * 200, "fewer segments come for nothing than are new"
    assert len(a.log.locator(trio.c)) < 30


@on_a_loop
async def test_a_newcomer_gets_a_long_log_and_its_branches_each_after_what_it_continues(trio: Trio) -> None:
    a, b = trio.nodes
    trunk = trio.history().write(3 * ANSWER_SEGMENTS_MAX)
    branches = [trunk.copy().write(count, content=count) for count in (1, 5, ANSWER_SEGMENTS_MAX + 1)]
    for history in branches:
        assert b.log.receive(history.frames, "c").refusals == ()
    async with serving(a, b):
        assert await sync(a, "b") == (3 * ANSWER_SEGMENTS_MAX + 1 + 5 + ANSWER_SEGMENTS_MAX + 1, 0, "")
    assert sorted(a.log.heads()) == sorted(b.log.heads())
    assert len(a.log.heads()) == 3
    assert all(receipt.refusals == () for receipt in a.log.received)


@pytest.mark.parametrize("who_calls", ["a", "b"])
@on_a_loop
async def test_a_fork_within_a_long_changeset_passes_whole(
    trio: Trio, monkeypatch: pytest.MonkeyPatch, who_calls: str
) -> None:
    """The branches have the beginning of the changeset in common. It is stored once, and not sent
    again."""
    monkeypatch.setattr(segments, "OPS_MAX", 1)
    a, b = trio.nodes
    ops = [bytes([0x93, 0x64, i % 100, i // 100]) for i in range(2 * ANSWER_SEGMENTS_MAX)]
    first = trio.history().write(2)
    second = first.copy()
    first.sign([*ops, bytes([0x92, 0x64, 1])])
    second.sign([*ops, bytes([0x92, 0x64, 2])])
    for history in (first, second):
        assert b.log.receive(history.frames, "c").refusals == ()
    a.log.receive(first.frames, "c")
    async with serving(a, b):
        a.log.frames = 0
        assert await (sync(a, "b") if who_calls == "a" else sync(b, "a")) == (
            (1, 0, "") if who_calls == "a" else (0, 1, "")
        )
        assert sorted(a.log.heads()) == sorted(b.log.heads())
        assert a.log.frames == 1


# ---- a restored database


@pytest.mark.parametrize("who_calls", ["a", "b"])
@on_a_loop
async def test_a_restored_node_signs_at_once_and_gets_its_log_back(trio: Trio, who_calls: str) -> None:
    a, b = trio.nodes
    a.log.publish(a.key.sign)
    a.log.close()
    shutil.copy(a.log.path, trio.directory / "backup.db")
    a.log.publish(a.key.sign, 2)
    async with serving(a, b):
        assert await sync(a, "b") == (0, 3, "")
    restored = trio.node(0, StoreLog, "backup.db")
    with pytest.MonkeyPatch.context() as later:
        later.setattr("tests.support.network.store_log.NOW_MS", NOW_MS + 5)
        restored.log.publish(restored.key.sign)
    b = trio.node(1, StoreLog)
    restored.port, b.port = a.port, trio.nodes[1].port
    async with serving(restored, b):
        caller, callee = (restored, "b") if who_calls == "a" else (b, "a")
        assert sum((await sync(caller, callee))[:2]) == 3
        assert restored.log.heads() == b.log.heads()
        assert [head.seq for head in b.log.heads()] in ([2, 3], [3, 2])
        for _ in range(2):
            assert await sync(caller, callee) == (0, 0, "")


@on_a_loop
async def test_a_restored_node_that_signs_nothing_has_what_the_others_have(trio: Trio) -> None:
    """In the restored database, what comes back is a branch of its own. At b it is on the only
    branch. The heads are the same."""
    a, b = trio.nodes
    a.log.publish(a.key.sign)
    a.log.close()
    shutil.copy(a.log.path, trio.directory / "backup.db")
    a.log.publish(a.key.sign, 2)
    async with serving(a, b):
        await sync(a, "b")
    restored, b = trio.node(0, StoreLog, "backup.db"), trio.node(1, StoreLog)
    async with serving(restored, b):
        assert await sync(restored, "b") == (2, 0, "")
        assert restored.log.heads() == b.log.heads()
        assert len(b.log.heads()) == 1


# ---- peers that lie


class LyingLog(StoreLog):
    """Tells peers other heads than it has."""

    lie = ""
    victim = b""

    def heads(self) -> list[Head]:
        heads = super().heads()
        others = [head for head in heads if head.author != self.victim]
        (true,) = [head for head in heads if head.author == self.victim] or [Head(self.victim, 0, bytes(16))]
        hash_ = random.Random(self.lie).randbytes(16)
        told = {"more": [Head(self.victim, true.seq + 5, hash_)], "other": [true._replace(hash=hash_)], "fewer": []}
        told["branches"] = [true, *(Head(self.victim, true.seq + i, hash_) for i in range(60))]
        return sorted([*others, *told[self.lie]])


@pytest.mark.long
@pytest.mark.parametrize("whose", ["c", "a"])
@pytest.mark.parametrize(
    ("lie", "reason"),
    [
        ("more", "did not come"),
        ("other", "did not come"),
        ("branches", "did not come"),
        ("fewer", "announces less than it has"),
    ],
)
@on_a_loop
async def test_a_peer_that_lies_about_its_heads_costs_one_question_and_is_backed_off(
    trio: Trio, lie: str, reason: str, whose: str
) -> None:
    a = trio.nodes[0]
    b = trio.node(1, LyingLog)
    assert isinstance(b.log, LyingLog)
    history = trio.history().write(3 * ANSWER_SEGMENTS_MAX)
    a.log.publish(a.key.sign, 3)
    own = [stored.frame for stored in a.log.segments_after({a.me.author: []}, 1 << 20)]
    for log in (a.log, b.log):
        log.receive([*history.frames, *own], "c")
        log.received.clear()
        log.asked = 0
    b.log.lie, b.log.victim = lie, trio.c if whose == "c" else a.me.author
    async with running([b], gossip=False), running([a]):
        await until(lambda: a.peer("b").failures == 1, "a has noticed the lie")
        assert reason in a.peer("b").reason
        assert a.peer("b").pause_ms(a.peer("b").next_try_ms - 100) == 100
    assert b.log.asked == (lie != "fewer")
    assert not a.log.received, "there is one pull, and it brings nothing"
    assert len(b.log.received) == (lie == "fewer"), "there is one push, and b knows everything in it"
    for log in (a.log, b.log):
        log.close()


class WithholdingLog(StoreLog):
    """Serves the log of c without its first segment."""

    def segments_after(self, have: sync_plan.Have, bytes_max: int) -> list[StoredSegment]:
        return [
            stored
            for stored in super().segments_after(have, bytes_max)
            if stored.author == self._me or stored.first > 1
        ]


@on_a_loop
async def test_a_gap_is_no_fault_and_the_rest_passes(trio: Trio) -> None:
    a, b = trio.nodes[0], trio.node(1, WithholdingLog)
    b.log.receive(trio.history().write(3).frames, "c")
    b.log.publish(b.key.sign, 2)
    async with serving(a, b):
        pulled, pushed, error = await sync(a, "b")
    assert (pulled, pushed) == (2, 0)
    assert "announced segments" in error
    assert "refused" not in error
    assert [refusal.code for refusal in a.log.received[0].refusals] == [RefusalCode.GAP]
