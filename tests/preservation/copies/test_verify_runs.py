"""Tests what `nsync verify` checks, where it goes on, what it signs, and what it takes for no
damage."""

from __future__ import annotations

import time

import pytest
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.common import failpoints
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.preservation.verify import local_copies, pages, plan, scan, signed_results, verification
from tests.support.bridge import storage
from tests.support.bridge.held_files import content, exchange, holders, mirrored
from tests.support.databases.instances import settle
from tests.support.scenarios.daemons import as_rucio

DAY_MS = 86_400_000


@pytest.fixture
def pair(federation):
    with holders(federation[:2]) as made:
        yield made


@pytest.fixture
def small_pages(monkeypatch):
    monkeypatch.setattr(pages, "PAGE_FILES", 3)
    monkeypatch.setattr(scan, "AHEAD_PER_THREAD", 1)


def read_files(holder):
    found = [name for method, _, name in holder.shelf.asked if method == "GET"]
    holder.shelf.asked.clear()
    return found


def killed_after(holder, count):
    left = [None] * count

    def watch(point):
        if point == "verify-page" and (left.pop() or not left):
            raise SystemExit

    with failpoints.watched(watch), pytest.raises(SystemExit):
        holder.verify(threads=1)


@pytest.mark.long
def test_a_killed_run_goes_on_within_a_dataset(either_pair, small_pages):
    with holders(either_pair) as (atlas, cms):
        small, large = atlas.publish("a", 2), atlas.publish("b", 10)
        exchange(atlas, cms)
        atlas.damage(large[1])
        killed_after(atlas, 3)
        read_files(atlas)
        atlas.instance.now_ms += DAY_MS
        stopped = atlas.status()["verify-stopped"]
        assert "'nsync verify --threads=1'" in stopped
        assert "24 h" in stopped
        report = atlas.verify()
        assert set(read_files(atlas)) == {large[1], *large[6:]}
        assert (report.files, report.right, report.bad_files) == (12, 11, 1)
        assert list(atlas.status()) == ["bad-file"]
        assert (atlas.signed("a").files, atlas.signed("b").files, atlas.signed("b").bad_files) == (2, 10, 1)

        killed_after(atlas, 3)
        read_files(atlas)
        assert atlas.verify(restart=True).files == 12
        assert set(read_files(atlas)) == {*small, *large}


@pytest.mark.long
def test_a_result_is_signed_when_it_changes_or_after_a_month_and_retracted_when_it_ends(pair):
    atlas, cms = pair
    atlas.publish("d", 2)
    exchange(atlas, cms)
    atlas.shelf.has_checksums = True
    assert atlas.verify(by_reading=False).by_checksum
    assert read_files(atlas) == []
    first = atlas.signed("d")
    assert (first.method, first.files, first.bytes) == ("checksum", 2, 2 * len(content("d.f00")))
    atlas.instance.now_ms += signed_results.AGAIN_MS - DAY_MS
    assert atlas.verify(by_reading=False).right == 2
    assert atlas.signed("d") == first
    atlas.instance.now_ms += DAY_MS
    assert atlas.verify(by_reading=False).right == 2
    assert atlas.signed("d").checked_ms > first.checked_ms
    assert not atlas.verify().by_checksum
    assert atlas.signed("d").method == "read"

    for is_shared in (None, True):
        storage.set_attribute(atlas.instance, "OpenData", is_shared)
        exchange(atlas, cms)
        assert atlas.verify().right == 2
        assert (atlas.signed("d") is not None) == bool(is_shared)
    atlas.instance.set_open_data("atlas", "d", state=OpenDataDIDState.SUSPENDED)
    exchange(atlas, cms)
    assert (atlas.verify().files, atlas.signed("d")) == (2, None)


@pytest.mark.parametrize(("status", "cause"), [(503, "down"), (403, "refused")])
def test_storage_that_fails_is_reported_and_no_damage(pair, status, cause):
    atlas, cms = pair
    mirrored(atlas, cms, count=20)
    atlas.verify()
    before = (atlas.rucio_rows(), atlas.signed("d"))
    atlas.shelf.status = status
    report = atlas.verify()
    assert (report.files, report.bad, [one[:3] for one in report.unchecked]) == (0, (), [("SE", cause, 20)])
    assert str(status) in atlas.status()["unchecked-storage"]
    assert (atlas.rucio_rows(), atlas.signed("d")) == before
    atlas.shelf.status = None
    assert atlas.verify().right == 20
    assert atlas.status() == {}


def test_a_replica_that_is_deleted_or_written_meanwhile_is_no_damage(pair):
    atlas, cms = pair
    deleted, written, moved, _ = mirrored(atlas, cms)
    changes = {
        deleted: "UPDATE replicas SET state = 'B' WHERE name = :name AND lock_cnt > 0",
        moved: "UPDATE replicas SET updated_at = '2030-01-01 00:00:00' WHERE name = :name AND lock_cnt > 0",
    }
    atlas.lose(deleted, written, moved)
    atlas.shelf.on_request = lambda name: name in changes and atlas.instance.edit(changes.pop(name), name=name)
    with failpoints.watched(lambda _: atlas.shelf.files.update({("SE", written): content(written)})):
        report = atlas.verify()
    assert (report.bad, [one[:3] for one in report.unchecked]) == ((), [("SE", "changed", 1)])
    assert atlas.query("SELECT * FROM bad_replicas") == []
    assert cms.shelf.asked == []


def test_a_disk_that_goes_after_many_right_files_stops_it_too(pair, small_pages, monkeypatch):
    monkeypatch.setattr(scan, "WINDOW_FILES", 6)
    monkeypatch.setattr(scan, "SAMPLE_FILES_MIN", 6)
    atlas, cms = pair
    files = mirrored(atlas, cms, count=30)
    atlas.lose(files[1], *files[17:])
    report = atlas.verify(bad_share=0.4)
    assert report.stopped
    assert [one.did.name for one in report.bad if one.declared] == [files[1]]
    assert (report.files, report.bad_files, report.unchecked) == (30, 14, ()), "it still reaches every file"
    assert atlas.verify(has_consent=True).bad_files == 14
    assert atlas.fetch() == [files[1], *files[17:]]


def test_it_checks_what_is_named_and_all_of_a_plan_that_is_cut(pair, monkeypatch):
    monkeypatch.setattr(plan, "JOBS_MAX", 2)
    atlas, cms = pair
    files = [atlas.publish(name, 1)[0] for name in "abcde"]
    atlas.put(["private"])
    exchange(atlas, cms)
    assert atlas.verify("atlas:b").files == 1
    assert read_files(atlas) == [files[1]]
    assert atlas.verify(threads=1).files == 5
    assert read_files(atlas) == [files[0], *files[2:], files[1]]
    for names, wanted, words in (
        (["atlas:a"], {}, "no selected RSE has a copy"),
        ([], {"rses": ("ATLAS_SE",)}, "is not an RSE of this instance"),
    ):
        with pytest.raises(ConfigError, match=words):
            cms.verify(*names, **wanted)
    assert cms.query("SELECT * FROM nsync_verify_run") == []


def test_it_keeps_to_the_rate(pair):
    atlas, cms = pair
    size = sum(len(content(name)) for name in atlas.publish("d", 8))
    exchange(atlas, cms)
    began = time.monotonic()
    assert atlas.verify(bytes_per_s=size).right == 8
    assert time.monotonic() - began >= 0.7


@pytest.mark.long
def test_a_continuous_run_checks_what_is_due_and_outlasts_its_storage(pair, monkeypatch):
    monkeypatch.setattr(verification, "LOOK_S", 0)
    monkeypatch.setattr(verification, "PLANNING_SHARE", 1000)
    atlas, cms = pair
    files = mirrored(atlas, cms, count=10)
    with atlas.rounds(every_s=86_400) as rounds:
        assert [next(rounds).files for _ in range(2)] == [10, 0]
        atlas.publish("new", 1)
        exchange(atlas, cms)
        assert next(rounds).files == 1
        atlas.instance.now_ms += DAY_MS
        atlas.shelf.status = 503
        assert next(rounds).unchecked
        assert atlas.shelf.asked
        atlas.shelf.asked.clear()
        assert next(rounds).unchecked
        assert not atlas.shelf.asked
        atlas.shelf.status = None
        atlas.damage(files[3])
        atlas.instance.now_ms += verification.HALTED_MS
        assert [one.declared for one in next(rounds).bad] == [True]
        atlas.fetch()
        assert (next(rounds).bad, atlas.signed("d").bad_files, atlas.status()) == ((), 0, {})
        rounds.close()
    assert atlas.query("SELECT * FROM nsync_verify_run") == []


def test_the_addresses_are_those_that_rucio_lists(sqlite_pair):
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "d", 2)
    schemes = ("davs", "root", "https", "srm", "gsiftp")
    for name, folder, more in (("A", None, {}), ("B", "kept", {"deterministic": False}), ("C", None, {})):
        ranked = (storage.protocol(one, rank, prefix=f"/{name}/") for rank, one in enumerate(schemes, 1))
        storage.add_rse(atlas, *ranked, name=name, **more)
        storage.copy(atlas, name=name, folder=folder)
    storage.set_attribute(atlas, "lfn2pfn_algorithm", "by_rse", "C")
    settle([atlas, cms])
    for at, start in ((atlas, ""), (cms, "ATLAS_")):
        with as_rucio(at), at.bridge.database.reading() as tx:
            rows = local_copies.of_files(tx.session, [Did("atlas", "d.f0")]).values()
            copies = local_copies.with_addresses(tx.session, list(rows))
            found = {tx.rows.rses([one.rse_id])[one.rse_id].name: one.pfns for one in copies}
        for name in (start + one for one in "ABC"):
            _, listed = storage.addresses(at, {name: name}, schemes=list(schemes))["d.f0"]
            assert len(listed) == len(schemes)
            assert found[name] == tuple(pfn for pfn, *_ in listed)
