"""Tests which replica a download takes, and that transfers outlast storage that fails a while."""

import re
import sys
from collections import Counter

import pytest

from nsync.cli import progress
from nsync.client.download import speeds
from nsync.client.filesystem import NsyncFileSystem
from nsync.client.storage import ReplicaFailed, Retries, StorageClient, retries
from tests.support import cli
from tests.support.waiting import wait_until
from tests.support.web.downloading import download, here
from tests.support.web.made_up_members import Said, members  # noqa: F401 - a fixture

LARGE = bytes(range(256)) * 8000
FAILURES = {"429": Said(429), "500": Said(500), "503": Said(503), "broken": Said(body=b"data", cut_at=0)}


@pytest.fixture
def world(members, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setenv("NSYNC_FROM", members.ska.url)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("NSYNC_PATIENCE")
    monkeypatch.setattr(retries, "PAUSE_S_MIN", 0.001)
    return members


def fail_at_first(server, said, times=5):
    asked = Counter()

    def fault(route, query):
        asked[route] += 1
        return said if route.startswith("/data") and asked[route] <= times else None

    server.fault = fault


@pytest.mark.parametrize("failure", FAILURES)
def test_a_download_outlasts_a_failure(failure, world):
    world.publish("s:d", {f"f{number}": b"data" for number in range(8)})
    world.cms.stored.clear()
    fail_at_first(world.atlas, FAILURES[failure])
    done = cli.run("download", "s:d")
    assert done.returncode == 0
    assert len(here()) == len(done.stdout.splitlines()) == 8
    assert "trying again for up to 120 s" in done.stderr


@pytest.mark.parametrize("failure", FAILURES)
def test_streaming_outlasts_a_failure(failure, world):
    world.publish("s:d", {"part": b"data", "whole": b"data"})
    world.cms.stored.clear()
    fail_at_first(world.atlas, FAILURES[failure])
    try:
        files = NsyncFileSystem()
        assert (files.cat_file("s:part", 1, 3), files.cat_file("s:whole")) == (b"at", b"data")
    finally:
        NsyncFileSystem.clear_instance_cache()


@pytest.mark.parametrize(("failure", "requests"), [("500", 1), ("503", 3), ("broken", 3)])
def test_the_client_of_verify_has_no_patience(failure, requests, world):
    replica = world.publish("s:d", {"f": b"data"})["f"]["replicas"][0]
    fail_at_first(world.atlas, FAILURES[failure])
    with StorageClient(is_strict=True, retries=Retries(0, backs_off=False)) as storage, pytest.raises(ReplicaFailed):
        list(storage.read(replica))
    assert world.atlas.asked("/data/f") == requests


def test_a_failed_file_waits_behind_the_others_and_is_given_up(world):
    world.publish("s:d", {"a": b"1", "b": b"2"})
    world.atlas.fault = world.cms.fault = lambda route, _: Said(500) if route == "/data/a" else None
    said = download("s:d", "--parallel", "1", "--patience", "0.05", code=1)
    assert [(name, file["problem"]) for name, file in said.items()] == [("b", None), ("a", "refused")]


def test_a_busy_storage_is_not_waited_for_beside_a_free_one(world):
    world.publish("s:d", {"a": b"1", "b": b"2"})
    fail_at_first(world.atlas, Said(429, headers={"Retry-After": "60"}))
    done = cli.run("download", "s:d", "--parallel", "1")
    assert done.returncode == 0
    assert "trying again" not in done.stderr
    assert world.atlas.asked("/data/a", "/data/b") == 1


@pytest.fixture
def seconds_per_chunk(monkeypatch):
    """Provides a dict that says how long each RSE seems to take."""
    seconds, add = {}, speeds.RseSpeeds.add
    monkeypatch.setattr(speeds.RseSpeeds, "add", lambda self, rse, size, _: add(self, rse, size, seconds[rse]))
    return seconds


@pytest.mark.parametrize(
    ("atlas_s", "cms_s", "requests"),
    [(10, 0.01, (1, 3)), (10, 10, (3, 1)), (10, 100, (4, 1)), (0.01, 0.001, (3, 0))],
    ids=["the other is fast", "both are slow", "the other is slower", "the first is fast enough"],
)
def test_a_slow_replica_is_left_for_a_faster_one(atlas_s, cms_s, requests, seconds_per_chunk, world):
    world.publish("s:d", dict.fromkeys("abc", LARGE))
    seconds_per_chunk.update(ATLAS_DISK=atlas_s, CMS_DISK=cms_s)
    download("s:d", "--parallel", "1")
    assert (world.atlas.asked(*world.atlas.stored), world.cms.asked(*world.cms.stored)) == requests
    assert all("Range" in headers for headers in world.cms.headers[:1])


def test_a_slow_replica_is_better_than_none(seconds_per_chunk, world):
    world.publish("s:d", dict.fromkeys("ab", LARGE))
    world.cms.stored.clear()
    seconds_per_chunk.update(ATLAS_DISK=10)
    download("s:d")
    assert here() == {"d/a": LARGE, "d/b": LARGE}


def test_only_the_chosen_rse_is_read(world):
    world.publish("s:d", {"a": b"1", "b": b"2"})["b"]["replicas"].pop()
    for options in (["--dry-run"], []):
        said = download("s:d", "--rse", "CMS_DISK", *options, code=1)
        assert said["a"]["rses"] == ["CMS_DISK"]
        assert said["b"]["problem"] == "no-replica"
        assert re.findall(r"\w+_DISK", said["b"]["reason"]) == [
            "CMS_DISK",
            "ATLAS_DISK",
        ]
    assert here() == {"d/a": b"1"}
    assert not world.atlas.asked(*world.atlas.stored)
    download("s:d", "--rse", "CMS_DISK|ATLAS_DISK")


def test_a_limit_takes_the_first_files_that_pass_the_filter(world):
    world.publish("s:d", dict.fromkeys(("a.txt", "b.root", "c.root", "d.root"), b"1"))
    done = cli.run("download", "s:d", "--limit", "2", "--filter-name", "*.root")
    assert done.returncode == 0
    assert "2 files, 2 B: 2 fetched; --limit leaves out 1 more" in done.stderr
    assert set(here()) == {"d/b.root", "d/c.root"}


def test_progress_is_shown_without_a_terminal_while_storage_is_silent(world, monkeypatch):
    line = "Progress: 1 of 2 files, 1 B of 3 B, after"

    def hold_back(route, query):
        if route == "/data/b":
            wait_until(lambda: line in sys.stderr.getvalue(), "the progress is shown")

    monkeypatch.setattr(progress, "LINE_EVERY_S", 0.01)
    world.publish("s:d", {"a": b"1", "b": b"22"})
    world.atlas.fault = hold_back
    done = cli.run("download", "s:d")
    assert done.returncode == 0
    assert line in done.stderr
    assert "Progress" not in done.stdout
