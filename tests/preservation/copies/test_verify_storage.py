"""Tests how `nsync verify` tells the fault of a file from that of its storage, when it repairs, and
what it covers beside public data."""

from __future__ import annotations

import pytest
from rucio.common.utils import construct_non_deterministic_pfn
from rucio.db.sqla import models
from rucio.db.sqla.constants import OpenDataDIDState
from sqlalchemy import update

from nsync.core.namespace import checks
from nsync.core.namespace.keys import Did, Rse
from nsync.preservation.verify import pages, repair, scan
from nsync.preservation.verify.request import VerifyWatcher
from nsync.rucio_bridge.copies import count
from tests.support.bridge import storage
from tests.support.bridge.curating import set_open_data
from tests.support.bridge.held_files import content, exchange, holders, mirrored

HOUR_MS = 3_600_000


@pytest.fixture
def pair(federation):
    with holders(federation[:2]) as made:
        yield made


def found(report):
    return [(bad.did.name, bad.finding, bad.declared) for bad in report.bad]


def test_an_unreadable_file_is_named_signed_not_counted_and_repaired_in_time(pair):
    atlas, cms = pair
    first, second, *_ = mirrored(atlas, cms)
    atlas.shelf.has_checksums = True
    atlas.shelf.statuses[first] = 500
    assert found(atlas.verify(by_reading=False)) == [(first, "unreadable", False)]
    assert cms.shelf.asked == []
    exchange(atlas, cms)
    signed = cms.signed("d")
    assert (signed.method, signed.is_opened, signed.unreadable) == ("checksum", True, 1)
    as_released = checks.result_in(checks.result_value(signed)[:9])
    assert count.bad_at({Rse("atlas", "SE"): as_released}) == {Did("atlas", first): {Rse("atlas", "SE")}}

    atlas.instance.now_ms += 6 * HOUR_MS
    atlas.shelf.statuses[second] = 403
    assert found(atlas.verify()) == [(first, "unreadable", True), (second, "unreadable", False)]
    assert found(atlas.verify(has_consent=True))[1] == (second, "unreadable", True)


@pytest.mark.long
def test_a_run_reaches_the_files_behind_many_that_fail(pair, monkeypatch):
    monkeypatch.setattr(pages, "PAGE_FILES", 3)
    monkeypatch.setattr(scan, "AHEAD_PER_THREAD", 1)
    atlas, cms = pair
    files = atlas.publish("d", 16)
    exchange(atlas, cms)
    atlas.shelf.statuses = dict.fromkeys(files[:14], 503)
    report = atlas.verify(threads=1)
    assert (report.right, report.bad_files, report.unchecked) == (2, 14, ())
    assert report.stopped


def test_no_file_is_declared_while_one_that_was_right_is_missing_too(pair):
    atlas, cms = pair
    (other,), (file,) = atlas.publish("other", 1), mirrored(atlas, cms, count=1)
    atlas.verify()
    atlas.lose(file, other)
    assert "the storage may be down" in atlas.verify("atlas:d").bad[0].why
    atlas.shelf.files["SE", other] = content(other)
    assert found(atlas.verify("atlas:d")) == [(file, "missing", True)]


def test_a_file_whose_row_is_only_touched_still_speaks_for_the_storage(pair, monkeypatch):
    atlas, cms = pair
    (other,), (file,) = atlas.publish("other", 1), mirrored(atlas, cms, count=1)
    atlas.verify()
    atlas.lose(file, other)
    real_repair = repair.Repairer.repair

    def repair_after_a_lock(repairer, rse, files):
        with atlas.instance.engine.begin() as connection:
            replicas = models.RSEFileAssociation
            connection.execute(update(replicas).where(replicas.name == other).values(lock_cnt=7))
        real_repair(repairer, rse, files)

    monkeypatch.setattr(repair.Repairer, "repair", repair_after_a_lock)
    assert found(atlas.verify("atlas:d")) == [(file, "missing", False)]


def test_a_file_that_rucio_is_replacing_says_nothing_about_the_storage(pair, monkeypatch):
    monkeypatch.setattr(repair, "AT_ONCE", 1)
    atlas, cms = pair
    damaged, missing = mirrored(atlas, cms, count=2)
    atlas.damage(damaged)
    atlas.lose(missing)

    class Conveyor(VerifyWatcher):
        def found(self, bad):
            atlas.shelf.files.pop(("SE", bad.did.name), None)  # a transfer first deletes its target

    assert found(atlas.verify(watcher=Conveyor())) == [(damaged, "damaged", True), (missing, "missing", True)]


def test_a_file_that_was_cut_says_nothing_about_the_storage(pair, monkeypatch):
    monkeypatch.setattr(repair, "AT_ONCE", 1)
    atlas, cms = pair
    missing, cut = mirrored(atlas, cms, count=2)
    atlas.lose(missing)
    atlas.shelf.files["SE", cut] = content(cut)[:5]
    assert found(atlas.verify()) == [(missing, "missing", True), (cut, "damaged", True)]


@pytest.mark.long
def test_a_continuous_run_waits_for_a_server_and_keeps_to_its_limit(pair):
    atlas, cms = pair
    back, *lost, _ = mirrored(atlas, cms)
    atlas.lose(back, *lost)

    def declared_after(hours):
        """Starts the service anew, so all that it knows is from the database."""
        atlas.instance.now_ms += hours * HOUR_MS
        with atlas.rounds(every_s=7 * 86_400, bad_share=0.5, repair_bytes=len(content(back))) as rounds:
            return sorted(bad.declared for bad in next(rounds).bad)

    assert declared_after(0) == [False] * 3
    assert atlas.signed("d").undeclared == 3
    atlas.shelf.files["SE", back] = content(back)
    assert declared_after(5) == [False, False]
    assert cms.shelf.asked == []
    assert declared_after(1) == declared_after(23) == [False, True]
    assert "--repair-limit" in atlas.status()["bad-file"]
    assert declared_after(2) == [True, True]


def test_kept_and_suspended_data_are_checked_and_nothing_is_signed_about_them(pair):
    atlas, cms = pair
    kept, suspended = mirrored(atlas, cms, count=2)[0], mirrored(atlas, cms, "old", 2)[0]
    atlas.instance.set_open_data("atlas", "old", state=OpenDataDIDState.SUSPENDED)
    atlas.instance.set_open("atlas", "d", True)
    atlas.instance.detach("atlas", "d", [("atlas", kept)])
    atlas.instance.set_open("atlas", "d", False)
    exchange(atlas, cms)
    cms.damage(kept, suspended)
    report = cms.verify()
    assert (report.files, [bad.did.name for bad in report.bad]) == (4, [kept, suspended])
    assert report.bad[1].declared
    for name, file in (("d", kept), (kept, kept), ("old", suspended)):
        assert [bad.did.name for bad in cms.verify(f"atlas:{name}").bad] == [file]
    assert cms.signed("old", "cms") is None
    assert not any(b"nsync.kept" in frame for frame in cms.instance.frames())

    atlas.instance.set_open_data("atlas", "old", state=OpenDataDIDState.PUBLIC)
    exchange(atlas, cms)
    cms.verify()
    assert cms.signed("old", "cms").bad_files == 1


@pytest.mark.postgres
@pytest.mark.parametrize("either", ["postgresql"], indirect=True)
def test_the_suspended_parts_of_a_named_record_are_checked(either):
    with holders(either[:2]) as (atlas, cms):
        atlas.publish("top", 1)
        (file,) = mirrored(atlas, cms, "part", 1)
        parts = [{"type": "hasPart", "did": did} for did in ("atlas:part", "atlas:unknown")]
        set_open_data(atlas.instance, Did("atlas", "top"), meta={"relations": parts})
        cms.damage(file)
        for name in ("part", "top"):
            atlas.instance.set_open_data("atlas", name, state=OpenDataDIDState.SUSPENDED)
            exchange(atlas, cms)
            watcher, warnings = VerifyWatcher(), []
            watcher.warn = warnings.append
            assert [bad.did.name for bad in cms.verify("atlas:top", watcher=watcher).bad] == [file]
            assert "this leaves out 1 part (atlas:unknown)" in warnings[0]


def test_a_repair_keeps_the_published_address_or_says_what_to_put_where(pair):
    atlas, cms = pair
    imported, transferred = mirrored(atlas, cms, count=2)
    paths = {imported: f"record/{imported}", transferred: construct_non_deterministic_pfn("d", "atlas", transferred)}
    atlas.instance.edit("UPDATE rses SET deterministic = FALSE WHERE rse = 'SE'")
    for name, path in paths.items():
        atlas.instance.edit(
            "UPDATE replicas SET path = :path WHERE name = :name AND lock_cnt > 0", name=name, path=path
        )
    atlas.damage(imported, transferred)
    by_hand, by_rucio = atlas.verify().bad
    assert by_rucio.declared
    assert not by_hand.declared
    assert f"copy http://127.0.0.1:{cms.shelf.server_port}/SE/" in by_hand.why
    assert f"/{imported} to http://127.0.0.1:{atlas.shelf.server_port}/SE/record/{imported} and" in by_hand.why
    atlas.shelf.files["SE", imported] = content(imported)
    assert atlas.verify().bad == (by_rucio,)


def test_nobody_is_advised_to_overwrite_the_file_that_corrects_another(pair):
    atlas, cms = pair
    old, new = atlas.publish("d", 2)
    exchange(atlas, cms)
    cms.put([old, new])
    exchange(atlas, cms)
    atlas.instance.edit(
        "UPDATE replicas SET path = :path WHERE rse_id IN (SELECT id FROM rses WHERE rse = 'SE')", path=new
    )
    (bad,) = atlas.verify().bad
    assert bad.did.name == old
    assert not bad.declared
    assert f"{new} has the same address" in bad.why
    assert "by hand" not in bad.why


def test_no_rule_is_advised_at_an_rse_that_cannot_be_written(pair):
    atlas, cms = pair
    files = atlas.publish("d", 2)
    exchange(atlas, cms)
    cms.put(files)
    exchange(atlas, cms)
    storage.update(atlas.instance, "SE", availability_write=False)
    atlas.lose(files[0])
    (bad,) = atlas.verify().bad
    assert "by hand, copy http" in bad.why
    assert "'rucio " not in bad.why
