"""Tests of the watch of the outbox: a commit of Rucio wakes the node.

A commit that leaves the outbox empty does not wake it. A watch that has failed starts again.
"""

from __future__ import annotations

import asyncio
import logging

import pytest
from sqlalchemy import Engine, text

from nsync.common.clocks import wait_for_event
from nsync.rucio_bridge.capture.outbox_watch import ALERT_LOOK_S, ALERT_S, LOOK_S, look_s
from tests.support.bridge.outbox import LONG_S, in_thread, watched
from tests.support.databases.instances import Instance
from tests.support.waiting import until


def test_a_commit_of_rucio_wakes(sqlite_pair: list[Instance]) -> None:
    asyncio.run(_wakes(sqlite_pair[0]))


async def _wakes(atlas: Instance) -> None:
    async with watched(atlas.engine) as news:
        for name in ("d1", "d2", "d3"):
            await in_thread(lambda: atlas.add_did("atlas", name))  # noqa: B023
            assert await news.comes(), f"nobody was woken for {name}"
            await in_thread(atlas.work)
            await asyncio.sleep(LONG_S)
            news.clear()


def test_what_the_node_commits_itself_does_not_wake(sqlite_pair: list[Instance]) -> None:
    asyncio.run(_sleeps(*sqlite_pair))


async def _sleeps(atlas: Instance, cms: Instance) -> None:
    atlas.add_did("atlas", "d1")
    atlas.work()
    cms.work()
    async with watched(cms.engine) as news:
        assert not await wait_for_event(news, LONG_S)
        await in_thread(lambda: cms.fetch(atlas))
        await in_thread(cms.work)
        assert not await wait_for_event(news, LONG_S), "the bridge writes rows of Rucio, which are not captured"


def test_a_watch_that_broke_is_taken_up_again(sqlite_pair: list[Instance], caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, "nsync.rucio_bridge.capture.outbox_watch"):
        asyncio.run(_broken(sqlite_pair[0], caplog))


async def _broken(atlas: Instance, caplog: pytest.LogCaptureFixture) -> None:
    atlas.work()
    async with watched(atlas.engine) as news:
        assert not await wait_for_event(news, LONG_S)
        await in_thread(lambda: rename(atlas.engine, "nsync_outbox", "away"))
        await until(lambda: "finds changes later" in caplog.text, "the watch has failed")
        assert not await news.comes()
        await in_thread(lambda: rename(atlas.engine, "away", "nsync_outbox"))
        await in_thread(lambda: atlas.add_did("atlas", "d1"))
        assert await news.comes(), "the watch works again"
        assert "watches Rucio's tables again" in caplog.text
        assert caplog.text.count("finds changes later") == 1


def test_it_looks_more_often_only_for_a_while_after_a_change() -> None:
    assert [look_s(empty_s) for empty_s in (0, ALERT_S / 2, ALERT_S)] == [LOOK_S, ALERT_LOOK_S, LOOK_S]


def rename(engine: Engine, old: str, new: str) -> None:
    with engine.begin() as connection:
        connection.execute(text(f"ALTER TABLE {old} RENAME TO {new}"))
