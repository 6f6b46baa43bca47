"""Tests that a stored cursor misses no change, or is told to read all again."""

from __future__ import annotations

import math
import shutil
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from sqlalchemy import text

from nsync import Did, Namespace, SigningKey, attach, dataset, file, grant, revoke, trial_charter
from nsync.store import feed
from tests.support.waiting import wait_until

KEYS = {name: SigningKey(name.encode().ljust(32)) for name in ("atlas", "cms")}
CHARTER = trial_charter(KEYS)


def opened(url="sqlite://", name="atlas", charter=CHARTER):
    return Namespace.open(url, charter, KEYS[name])


def told(namespace, cursor):
    return [(change.read_all, sorted(did.name for did, _ in change.dids())) for change in namespace.changes(cursor)]


def test_a_cursor_goes_on_after_a_restart_and_sheets_take_no_room(store_url):
    with opened(store_url) as atlas:
        atlas.publish(dataset("atlas:d"))
        (first,) = atlas.changes()
        assert first.read_all
        assert dict(first.dids()) == dict(atlas.dids())
        name = atlas.publish((file(f"atlas:f{n}", n), attach("atlas:d", f"atlas:f{n}")) for n in range(5000))
    with opened(store_url) as atlas:
        (change,) = atlas.changes(f"{first.cursor}\r\n")
        assert (change.name, change.instance, change.read_all) == (name, "atlas", False)
        assert len(list(change.dids())) == 5001
        assert list(dict(change.dids("dataset"))) == [Did("atlas", "d")]
        assert told(atlas, change.cursor) == []
        with atlas.log.engine.connect() as connection:
            assert connection.execute(text("SELECT max(length(body)) FROM nsync_feed")).scalar() < 100


def test_a_restored_database_does_not_know_a_later_cursor(tmp_path):
    url = f"sqlite:///{tmp_path}/db"
    opened(url).close()
    shutil.copyfile(tmp_path / "db", tmp_path / "backup")
    with opened(url) as atlas:
        atlas.publish(dataset("atlas:a"))
        cursor = atlas.cursor()
    shutil.copyfile(tmp_path / "backup", tmp_path / "db")
    with opened(url) as atlas:
        assert told(atlas, cursor) == [(True, [])]
        atlas.publish(dataset("atlas:b"))  # its record has the same number
        assert told(atlas, cursor) == [(True, ["b"])]


def test_the_feed_is_bounded_and_says_so(store_url, monkeypatch):
    monkeypatch.setattr(feed, "FEED_BYTES_MAX", 300)
    monkeypatch.setattr(feed, "PRUNE_EVERY_BYTES", 1)
    with opened(store_url) as atlas:
        cursors = []
        for name in "abcde":
            cursors.append(atlas.cursor())
            atlas.publish(dataset(f"atlas:{name}"))
        assert told(atlas, cursors[0]) == told(atlas, cursors[1]) == [(True, list("abcde"))]
        monkeypatch.setattr(feed, "RECORD_BYTES_MAX", 1)
        atlas.publish(dataset("atlas:f"))
        assert told(atlas, cursors[4]) == [(False, ["e"]), (True, list("abcdef"))]


def test_what_a_revocation_makes_void_is_told():
    with opened() as atlas, opened(name="cms") as cms:
        atlas.publish(grant("cms", "atlas", "write"))
        cms.pull(atlas)
        cms.publish(dataset("atlas:late"))
        cursor = cms.cursor()
        atlas.publish(revoke("cms", "atlas"))
        cms.pull(atlas)
        assert [dict(change.dids()) for change in cms.changes(cursor)] == [{Did("atlas", "late"): None}]


def test_another_given_charter_is_applied_and_told(tmp_path):
    url, (home, other) = f"sqlite:///{tmp_path}/db", CHARTER.organisations
    with opened(url) as atlas, pytest.warns(UserWarning, match="no member owns"):
        atlas.publish(dataset("mc:d"), strict=False)
        cursor = atlas.cursor()
    wider = replace(CHARTER, hash=bytes(16), organisations=(replace(home, scopes=("atlas", "mc")), other))
    with opened(url, charter=wider) as atlas:
        assert told(atlas, cursor) == [(True, ["d"])]


def test_a_waiting_reader_gets_each_change_and_ends_with_the_namespace():
    got = []
    with ThreadPoolExecutor(1) as thread, opened() as atlas:
        reader = thread.submit(got.extend, atlas.changes(atlas.cursor(), wait=math.inf))
        names = [atlas.publish(dataset(f"atlas:{name}")) for name in "ab"]
        wait_until(lambda: len(got) == 2, "two changes")
    assert reader.result() is None
    assert [change.name for change in got] == names
