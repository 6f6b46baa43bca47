"""Tests of the runner of background jobs. All but the last run on virtual time."""

import asyncio
import logging
import threading
from contextlib import closing

import pytest

from nsync.errors import CharterChanged, ConfigError
from nsync.instance import jobs
from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from tests.support.simulator import virtual

ON_ERROR = ErrorPolicy("not done", Pause(7))


def times_of_steps(outcomes, on_error=ON_ERROR, woken_s=None):
    """Runs a job whose steps return or raise `outcomes`, until a last step finds a new charter."""
    times, left = [], [*outcomes, CharterChanged("new")]

    async def main():
        loop, woken = asyncio.get_running_loop(), asyncio.Event()

        async def step():
            woken.clear()
            times.append(round(loop.time()))
            outcome = left.pop(0)
            if isinstance(outcome, Exception):
                raise outcome
            return outcome

        if woken_s is not None:
            loop.call_later(woken_s, woken.set)
        await asyncio.wait_for(jobs.repeat(Job(step, on_error, woken)), 1000)

    with pytest.raises(CharterChanged):
        virtual.run(main())
    return times


@pytest.mark.parametrize(("woken_s", "next_s"), [(None, 111), (5, 11), (50, 51)])
def test_waking_shortens_only_the_wait(woken_s, next_s):
    assert times_of_steps([Pause(rest_s=10, wait_s=100, settle_s=1)], woken_s=woken_s) == [0, next_s]


def test_a_failing_job_goes_on_and_warns_once_until_it_works(caplog):
    noted = []
    outcomes = [OSError("a"), OSError("b"), Pause(1), OSError("c")]

    assert times_of_steps(outcomes, ON_ERROR._replace(note=noted.append)) == [0, 7, 14, 15, 22]
    assert caplog.messages == ["not done: a", "not done: c"]
    assert list(map(str, noted)) == ["a", "b", "c"]


def test_each_error_is_logged_and_only_a_bug_with_its_traceback(caplog):
    times_of_steps([ConfigError("a"), KeyError("b")], ON_ERROR._replace(level=logging.ERROR))

    assert [bool(record.exc_info) for record in caplog.records] == [False, True]


def test_running_once_raises_the_error_of_a_job():
    async def fail():
        raise OSError

    virtual.run(jobs.run_once([Job(fail, ON_ERROR)]))
    with pytest.raises(OSError):
        virtual.run(jobs.run_once([Job(fail, ON_ERROR, once=fail)]))


def test_no_job_waits_for_the_thread_of_another():
    all_running = threading.Barrier(9, timeout=60)

    async def main():
        with closing(JobThreads()) as threads:
            await asyncio.gather(threads.write(all_running.wait), *(threads.run(all_running.wait) for _ in range(8)))

    asyncio.run(main())
