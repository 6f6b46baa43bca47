"""Tests of waiting for an event: it ends when the event comes, when the time is over, or when the
caller is cancelled."""

from __future__ import annotations

import asyncio

from nsync.common.clocks import wait_for_event


def test_it_tells_whether_the_event_came() -> None:
    async def run() -> None:
        event = asyncio.Event()
        assert not await wait_for_event(event, 0.01)
        asyncio.get_running_loop().call_later(0.01, event.set)
        assert await wait_for_event(event, 30)
        assert await wait_for_event(event, 1)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(run())


def test_an_event_that_came_and_was_cleared_has_come() -> None:
    async def run() -> None:
        event = asyncio.Event()
        task = asyncio.ensure_future(wait_for_event(event, 30))
        await asyncio.sleep(0.01)
        event.set()
        event.clear()
        assert await task

    asyncio.run(run())


def test_who_is_cancelled_in_the_moment_of_the_event_ends() -> None:
    async def run() -> None:
        event = asyncio.Event()
        for turns in range(6):
            event.clear()
            task = asyncio.ensure_future(wait_for_event(event, 30))
            await asyncio.sleep(0.01)
            event.set()
            for _ in range(turns):
                await asyncio.sleep(0)
            returned = not task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            assert returned or task.cancelled(), f"cancelled {turns} turns of the loop after the event"

    asyncio.run(run())
