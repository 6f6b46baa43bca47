"""Tests that the workers of a run count each file once, whoever comes or dies.
tests/cli/test_verify.py kills a real one."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from nsync.common import failpoints
from nsync.core.namespace.keys import Did
from nsync.preservation.verify import pages, scan
from tests.support.bridge.held_files import content, exchange, holders

FILES = 12


@pytest.fixture
def atlas(federation, monkeypatch):
    monkeypatch.setattr(pages, "PAGE_FILES", 2)
    monkeypatch.setattr(scan, "AHEAD_PER_THREAD", 1)
    with holders(federation[:2]) as (home, peer):
        home.publish("d", FILES)
        exchange(home, peer)
        yield home


def one_round(holder, **wanted):
    with holder.rounds(every_s=86_400, threads=1, **wanted) as rounds:
        return next(rounds)


def with_a_pause(holder, meanwhile):
    """Runs a worker that pauses after its first page, when it has claimed the second. `meanwhile`
    runs in another thread, and so has a heartbeat of its own."""
    left = [meanwhile]

    def pause(point):
        if point == "verify-page" and left:
            with ThreadPoolExecutor(1) as thread:
                thread.submit(left.pop()).result()

    with failpoints.watched(pause):
        return one_round(holder)


def reads(holder):
    return sorted(name for method, _, name in holder.shelf.asked if method == "GET")


def test_two_workers_share_one_dataset_and_its_result_is_signed_once_it_is_whole(atlas):
    def second_worker():
        assert one_round(atlas).files == FILES - 2
        assert atlas.signed("d") is None

    atlas.damage("d.f02")
    with_a_pause(atlas, second_worker)
    signed = atlas.signed("d")
    assert (signed.files, signed.bytes) == (FILES, FILES * len(content("d.f00")))
    assert [bad.name for bad in signed.bad] == ["d.f02"]
    assert len([name for name in reads(atlas) if name != "d.f02"]) == FILES - 1
    assert atlas.query("SELECT * FROM heartbeats") == []


def test_a_worker_that_was_taken_for_dead_counts_nothing_twice(atlas):
    def second_worker():
        atlas.instance.edit("UPDATE heartbeats SET updated_at = '2020-01-01 00:00:00.000000'")
        assert one_round(atlas).files == atlas.signed("d").files == FILES

    atlas.damage("d.f00", "d.f11")
    assert with_a_pause(atlas, second_worker).files == FILES
    assert (atlas.signed("d").files, atlas.signed("d").bad_files, reads(atlas).count("d.f02")) == (FILES, 2, 2)


def test_a_single_run_beside_the_service_disturbs_neither(atlas):
    def operator():
        assert atlas.verify().right == FILES

    assert with_a_pause(atlas, operator).right == atlas.signed("d").files == FILES
    assert len(reads(atlas)) == 2 * FILES


def test_a_check_that_a_released_version_began_goes_on_and_is_not_called_opened(atlas):
    atlas.shelf.has_checksums = True  # so no file is read, which a weaker result would not replace
    assert atlas.verify(by_reading=False).by_checksum
    atlas.shelf.has_checksums = False
    released = [atlas.instance.now_ms, Did("atlas", "d.f09"), False, 10, 250, 0, True, []]
    atlas.instance.edit("UPDATE nsync_verified SET by_run = NULL, latest = :latest", latest=json.dumps(released))
    atlas.shelf.asked.clear()
    assert (one_round(atlas, by_reading=False).files, reads(atlas)) == (FILES, ["d.f10", "d.f11"])
    assert not atlas.signed("d").is_opened
