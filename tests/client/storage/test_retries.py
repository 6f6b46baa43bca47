"""Tests how long failing storage is tried, with a clock that only the pauses move."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from nsync.client.storage.failures import (
    AccessRefused,
    FileAbsent,
    ReplicaFailed,
    ServerError,
    StorageBusy,
    StorageDown,
)
from nsync.client.storage.retries import FAILURES_MAX, FORGOTTEN_S, PAUSE_S_MAX, Retries, configured_s
from nsync.errors import ConfigError

REPLICA = ("DISK", "https://127.0.0.1/f")


class Waiting:
    """Holds a patience of 100 s, and its clock."""

    def __init__(self):
        self.pauses = []
        self.retries = Retries(100, self.now_s, self.pauses.append)

    def now_s(self):
        return sum(self.pauses)

    def gets_file(self, failure, until_s=10_000, meanwhile=lambda: None, position=int):
        def read(replica):
            meanwhile()
            if self.now_s() < until_s:
                raise failure
            return True

        with suppress(ReplicaFailed):
            return self.retries.retry({REPLICA: failure}, read, position)
        return False


@pytest.mark.parametrize("kind", [StorageBusy, StorageDown, ServerError])
def test_the_pauses_grow_and_many_files_wait_only_once(kind, caplog):
    waiting = Waiting()
    assert not any(waiting.gets_file(kind()) for _ in range(1000))
    assert 100 <= waiting.now_s() <= 100 + PAUSE_S_MAX
    assert waiting.pauses[0] < 1
    assert len(waiting.pauses) < 20
    assert caplog.text.count("trying again for up to 100 s") == 2


@pytest.mark.parametrize("kind", [FileAbsent, AccessRefused, ReplicaFailed])
def test_a_final_answer_is_not_waited_for(kind):
    waiting = Waiting()
    assert not waiting.gets_file(kind())
    assert waiting.pauses == []


@pytest.mark.parametrize(("kind", "arrives"), [(StorageBusy, True), (ServerError, False)])
def test_while_other_files_arrive_only_a_busy_storage_gets_more_time(kind, arrives):
    waiting = Waiting()
    assert waiting.gets_file(kind(), 500, lambda: waiting.retries.note_delivery("DISK")) == arrives


def test_a_file_that_grows_is_not_given_up():
    waiting = Waiting()
    assert waiting.gets_file(StorageDown(), 200, lambda: waiting.retries.note_delivery("DISK"), waiting.now_s)


def test_a_later_outage_gets_its_own_time():
    waiting = Waiting()
    assert not waiting.gets_file(StorageDown())
    waiting.pauses.append(FORGOTTEN_S + 1)
    assert waiting.gets_file(StorageDown(), waiting.now_s() + 90)


def test_repeated_tries_go_one_at_a_time():
    paused, reading = threading.Barrier(2, timeout=60), threading.Barrier(2, timeout=0.1)
    retries = Retries(100, sleep=lambda seconds: paused.wait())

    def read(replica):
        with pytest.raises(threading.BrokenBarrierError):
            reading.wait()

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda _: retries.retry({REPLICA: StorageBusy()}, read), range(2)))


@pytest.mark.parametrize(("failure", "asked_at"), [(StorageBusy("", 4), [0, 5]), (StorageDown(), list(range(7)))])
def test_only_retry_after_keeps_a_repeated_try_from_storage(failure, asked_at):
    now_s, asked = 0, []
    retries = Retries(0, lambda: now_s)
    for second in range(7):
        now_s = second
        retries.end_pauses("DISK")
        with pytest.raises(type(failure)), retries.asking("DISK", "storage"):
            asked.append(second)
            now_s += 1
            raise failure
    assert asked == asked_at


@pytest.mark.parametrize("text", ["-1", "nan", "2m"])
def test_a_wrong_variable_is_refused(text, monkeypatch):
    monkeypatch.setenv("NSYNC_PATIENCE", text)
    with pytest.raises(ConfigError, match="should be a number of seconds"):
        configured_s()


def test_the_last_replica_is_asked_although_its_storage_is_avoided():
    waiting, asked = Waiting(), []

    def read(replica):
        with waiting.retries.asking("DISK", "storage"):
            asked.append(replica)
            if len(asked) <= FAILURES_MAX:
                waiting.pauses.append(30)  # a time-out, for which the storage is avoided for 300 s
                raise StorageDown

    for _ in range(FAILURES_MAX + 1):
        with pytest.raises(StorageDown):
            read(REPLICA)
    assert len(asked) == FAILURES_MAX
    waiting.retries.retry({REPLICA: StorageDown()}, read)
    assert len(asked) == FAILURES_MAX + 1
