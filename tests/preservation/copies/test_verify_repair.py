"""Tests that `nsync verify` has Rucio repair bad files, and that it never causes a loss. Rucio's
own daemons judge."""

from __future__ import annotations

import threading

import pytest
from rucio.common.config import get_config
from rucio.core import distance, rule
from rucio.core.rse import get_rse_id
from rucio.db.sqla.constants import RSEType

from nsync.common import failpoints
from nsync.core.namespace.checks import BadFile
from nsync.core.namespace.keys import Did, Rse
from nsync.core.namespace.ops import encode_revoke
from nsync.preservation.releasing.outside import AddressedCopy, Outside
from nsync.preservation.verify import local_copies, repair
from nsync.preservation.verify.request import VerifyWatcher
from nsync.store import restores
from tests.support.bridge import backups, counts, mirrors, storage
from tests.support.bridge.curating import settle_and_compare
from tests.support.bridge.held_files import content, exchange, holders, mirrored
from tests.support.bridge.taking_back import change, taking, withdraw
from tests.support.scenarios import daemons


@pytest.fixture
def pair(federation):
    with holders(federation[:2]) as made:
        yield made


def at_point(name, action):
    """Does `action` when the point `name` is reached for the first time."""
    left = [action]
    return failpoints.watched(lambda point: point == name and left and left.pop()())


def assert_nothing_is_lost(holder, files):
    daemons.run(holder.instance, "necromancer", "judge-evaluator")
    assert daemons.reaper(holder.instance) == []
    assert holder.instance.children("atlas", "d") == set(files)
    assert holder.query("SELECT name FROM dids WHERE availability = 'L'") == []
    assert holder.query("SELECT count(*) FROM locks") == [(len(files),)]


@pytest.mark.long
def test_after_a_failed_transfer_all_copies_are_read_again(pair):
    atlas, cms = pair
    file = mirrored(atlas, cms)[0]
    atlas.damage(file)
    assert atlas.verify().bad[0].declared
    storage.update(atlas.instance, "CMS_SE", availability_read=False)
    assert atlas.fetch() == []
    assert atlas.query("SELECT state FROM rules") == [("S",)]
    storage.update(atlas.instance, "CMS_SE", availability_read=True)
    assert "could not fetch it: CMS_SE has an intact copy" in (why := atlas.verify().bad[0].why)
    assert "--boost-rule" in why

    del cms.shelf.files["SE", file]
    assert "no other intact copy was found (at CMS_SE it is missing too)" in atlas.verify().bad[0].why
    atlas.shelf.files["SE", file] = content(file)  # from a backup
    report = atlas.verify()
    assert (report.right, report.bad, atlas.status()) == (4, (), {})
    assert atlas.query("SELECT locks_ok_cnt, locks_stuck_cnt FROM rules") == [(4, 0)]


def test_a_file_that_nobody_has_is_no_problem_once_it_is_detached_as_advised(pair):
    atlas, cms = pair
    file = mirrored(atlas, cms)[0]
    for holder in pair:
        del holder.shelf.files["SE", file]
    assert "detaches it from its datasets" in atlas.verify().bad[0].why
    assert "bad-file" in atlas.status()
    change(atlas.instance, Did("atlas", "d"), detach=[Did("atlas", file)])
    exchange(atlas, cms)
    assert atlas.status() == {}


def test_a_mirror_whose_grant_is_revoked_is_no_reason_to_declare(pair):
    atlas, cms = pair
    atlas.damage(mirrored(atlas, cms)[0])
    bridge = atlas.instance.bridge
    with bridge.database.quick_read() as tx:
        revocations = [encode_revoke(one.revoke) for one in tx.branches.grants_of(tx.charter.organisation("atlas"))]
    bridge.publish_ops(revocations, atlas.instance.now_ms)
    before = atlas.rucio_rows()
    (bad,) = atlas.verify().bad
    assert "its replica grant is revoked" in bad.why
    assert "by hand" not in bad.why
    assert atlas.rucio_rows() == before


def test_a_mirror_with_a_bad_file_is_not_called_done(pair):
    atlas, cms = pair
    file = mirrored(atlas, cms)[0]
    mirrors.add(cms.instance, "atlas:d", rse_expression="SE")
    assert mirrors.problems(cms.instance) == {}
    for one in pair:
        one.damage(file)
    cms.verify()
    problem = mirrors.problems(cms.instance)["bad-file"]
    assert not problem.is_note
    assert problem.text.startswith("1 ")
    assert f"atlas:{file}" in problem.text


def test_a_damaged_and_a_missing_file_come_back_from_the_mirror(either):
    with holders(either[:2]) as (atlas, cms):
        files = mirrored(atlas, cms)
        atlas.damage(files[0])
        atlas.lose(files[2])
        report = atlas.verify()
        assert (report.files, report.right, report.unchecked, report.stopped) == (4, 2, (), None)
        found = [(one.did.name, one.rse, one.finding, one.declared) for one in report.bad]
        assert found == [(files[0], "SE", "damaged", True), (files[2], "SE", "missing", True)]
        assert list(atlas.status()) == ["file-in-repair"]
        exchange(atlas, cms)
        assert (cms.signed("d").bad_files, cms.signed("d").undeclared) == (2, 0)
        assert atlas.verify().bad == report.bad
        assert atlas.query("SELECT count(*) FROM requests") == [(2,)]

        assert atlas.fetch() == [files[0], files[2]]
        assert atlas.status() == {}
        assert atlas.query("SELECT state FROM bad_replicas") == [("R",), ("R",)]
        assert atlas.query("SELECT state, locks_ok_cnt FROM rules") == [("O", 4)]
        assert (atlas.verify().right, atlas.signed("d").bad, atlas.query("SELECT * FROM nsync_bad_copy")) == (4, (), [])


def test_a_sidecar_declares_nothing_although_rucio_could_repair(pair, monkeypatch):
    atlas, cms = pair
    atlas.damage(mirrored(atlas, cms)[0])
    before = atlas.rucio_rows()
    monkeypatch.setitem(get_config()["nsync"], "sidecar", "0a1b")
    (bad,) = atlas.verify().bad
    assert "a sidecar cannot declare" in bad.why
    assert not bad.declared
    assert atlas.rucio_rows() == before


def test_no_row_changes_unless_rucio_can_repair(pair):
    atlas, cms = pair
    files, at = mirrored(atlas, cms), atlas.instance
    atlas.damage(files[0])

    def assert_refused(words):
        before = atlas.rucio_rows()
        (bad,) = atlas.verify().bad
        assert words in bad.why
        assert not bad.declared
        assert atlas.rucio_rows() == before
        assert words in atlas.status()["bad-file"]
        assert atlas.signed("d").undeclared == 1

    for status in (503, 403):
        cms.shelf.status = status
        assert_refused(str(status))
        assert atlas.signed("d").bad[0].also_bad == ()
    cms.shelf.status = None
    for name, column, words in (
        ("CMS_SE", "read", "closed for reading"),
        ("SE", "write", "closed for writing"),
    ):
        storage.update(at, name, **{f"availability_{column}": False})
        assert_refused(words)
        storage.update(at, name, **{f"availability_{column}": True})
    for name, words in (("CMS_SE", "set [nsync] fts"), ("SE", "SE has no FTS server")):
        storage.set_attribute(at, "fts", None, name)
        assert_refused(words)
        daemons.allow_transfers(at)
    with at.session() as session:
        distance.delete_distances(*(get_rse_id(name, session=session) for name in ("CMS_SE", "SE")), session=session)
    assert_refused("distance set CMS_SE SE")
    daemons.allow_transfers(at)
    at.edit("UPDATE rse_protocols SET third_party_copy_write = NULL WHERE prefix = '/SE/'")
    assert_refused("no protocol for third-party copies")
    at.edit("UPDATE rules SET expires_at = '2020-01-01 00:00:00.000000'")
    assert_refused("no rule locks it")
    daemons.judge_cleaner(at)
    assert_refused("rucio rule add atlas:d.f00 --copies 1 --rses SE")

    atlas.shelf.files.update(cms.shelf.files)
    assert (atlas.verify().right, atlas.status(), atlas.signed("d").bad_files) == (4, {}, 0)


@pytest.mark.long
def test_both_holders_are_told_if_both_copies_are_bad(pair):
    atlas, cms = pair
    files = mirrored(atlas, cms)
    cms.shelf.has_checksums = True  # which do not see the damage
    assert cms.verify().right == 4
    exchange(atlas, cms)
    atlas.lose(files[1])
    cms.damage(files[1])
    before = [one.rucio_rows() for one in pair]
    assert "at CMS_SE it is damaged too" in atlas.verify().bad[0].why
    exchange(atlas, cms)
    assert cms.signed("d").bad == (BadFile("atlas", files[1], "missing", False, (("cms", "SE"),)),)
    assert {"atlas", "atlas:d.f01", "atlas:d"} <= set(cms.status()["reported-file"].split())

    cms.shelf.asked.clear()
    assert [(one.did.name, one.also_bad) for one in cms.verify().bad] == [(files[1], (("atlas", "SE"),))]
    assert cms.shelf.asked[1] == ("GET", "SE", files[1])
    exchange(atlas, cms)
    assert [list(one.status()) for one in pair] == [["bad-file"], ["bad-file"]]
    assert [one.rucio_rows() for one in pair] == before
    signed = [atlas.signed("d", by) for by in ("atlas", "cms")]
    for one in (*pair, *pair):  # neither answers the other without end
        assert one.verify().bad_files == 1
        exchange(atlas, cms)
    assert [atlas.signed("d", by) for by in ("atlas", "cms")] == signed


@pytest.mark.long
def test_a_report_ends_when_the_holder_finds_its_file_right(pair):
    atlas, cms = pair
    files = mirrored(atlas, cms)
    cms.verify()
    exchange(atlas, cms)
    for one in pair:
        one.damage(files[0])
    atlas.verify()
    exchange(atlas, cms)
    cms.shelf.files["SE", files[0]] = content(files[0])
    assert list(cms.status()) == ["reported-file"]
    assert cms.verify().right == 4
    exchange(atlas, cms)
    assert cms.status() == {}
    assert atlas.verify().bad[0].declared


def test_two_holders_that_declare_at_the_same_time_lose_nothing(pair):
    """Each has seen the other's file right. The second necromancer comes when that one is gone."""
    atlas, cms = pair
    files = mirrored(atlas, cms)
    atlas.damage(files[0])
    assert atlas.verify().bad[0].declared
    atlas.shelf.files.update(cms.shelf.files)
    cms.damage(files[0])
    assert cms.verify().bad[0].declared
    for one in pair:
        daemons.necromancer(one.instance)
        exchange(atlas, cms)
    for one in pair:
        assert len(one.query("SELECT * FROM replicas WHERE name = 'd.f00'")) == 1
        assert one.fetch() == []
        assert_nothing_is_lost(one, files)
        assert "STUCK rule" in one.status()["bad-file"]


ALONE = {what: (what,) for what in ("rule", "source", "replica")}
"""Holds the arguments with which tests/models/planted calls each case."""


@pytest.mark.parametrize("what", ALONE)
def test_the_transaction_that_declares_tests_the_conditions_again(what, pair):
    atlas, cms = pair
    files = mirrored(atlas, cms)
    atlas.damage(files[0])

    def change():
        if what == "rule":
            with atlas.instance.session() as session:
                rule.delete_rule(atlas.query("SELECT id FROM rules")[0][0], session=session)
        elif what == "source":
            daemons.declare_bad(cms.instance, "atlas", files[0], "SE")
            exchange(atlas, cms)
        else:
            atlas.instance.edit("UPDATE replicas SET updated_at = '2030-01-01 00:00:00' WHERE name = 'd.f00'")

    with at_point("verify-found-right", change):
        assert [one.declared for one in atlas.verify().bad] == [False]
    assert atlas.query("SELECT * FROM bad_replicas") == atlas.query("SELECT * FROM requests") == []


def test_a_second_run_and_a_crash_leave_one_declaration(pair):
    atlas, cms = pair
    files = mirrored(atlas, cms)
    atlas.damage(files[0])
    before = atlas.rucio_rows()

    def crash():
        raise SystemExit

    with at_point("verify-declared", crash), pytest.raises(SystemExit):
        atlas.verify()
    assert atlas.rucio_rows() == before
    assert "run 'nsync verify'" in atlas.status()["bad-file"]
    with at_point("verify-found-right", atlas.verify):
        assert [one.declared for one in atlas.verify().bad] == [True]
    assert atlas.query("SELECT state FROM bad_replicas") == [("B",)]
    assert atlas.fetch() == [files[0]]


def test_a_private_rse_is_checked_repaired_and_a_source_and_never_named(pair):
    atlas, cms = pair
    files = atlas.publish("d", 4)
    for name, more in (("HIDDEN", {}), ("VAULT", {"rse_type": RSEType.TAPE})):
        atlas.add_rse(name, is_shared=False, **more)
        atlas.put(files, name)
    for name in ("SE", "HIDDEN"):
        atlas.protect("d", name)
    daemons.allow_transfers(atlas.instance)
    exchange(atlas, cms)
    atlas.damage(files[0], files[2])
    atlas.lose(files[1], files[2], rse="HIDDEN")
    report = atlas.verify()
    assert {(one.did.name, one.rse): one.declared for one in report.bad} == {
        (files[0], "SE"): True,
        (files[1], "HIDDEN"): True,
        (files[2], "SE"): False,
        (files[2], "HIDDEN"): False,
    }
    assert [one[:3] for one in report.unchecked] == [("VAULT", "tape", 4)]
    assert "VAULT" not in {rse for _, rse, _ in atlas.shelf.asked}
    assert not any(name in frame for frame in atlas.instance.frames() for name in (b"HIDDEN", b"VAULT"))
    assert atlas.signed("d").bad_files == 2
    assert atlas.signed("d", rse="HIDDEN") is None


def test_too_many_bad_files_stop_it_before_any_is_declared(pair):
    atlas, cms = pair
    files = mirrored(atlas, cms, count=6)
    mounted, before = dict(atlas.shelf.files), atlas.rucio_rows()
    atlas.shelf.files.clear()
    for _ in range(2):
        assert "6 of the last 6 files at SE" in str(atlas.verify().stopped)
    assert [bad.is_postponed for bad in atlas.verify().bad] == [True] * 6
    assert atlas.rucio_rows() == before
    assert cms.shelf.asked == []
    assert list(atlas.status()) == ["verify-stopped"]
    assert atlas.signed("d").undeclared == 6
    atlas.shelf.files.update(mounted)
    assert (atlas.verify().right, atlas.status(), atlas.signed("d").bad_files) == (6, {}, 0)

    class Agreeing(VerifyWatcher):
        def offer(self, question):
            return "6 of the last 6" in question and atlas.rucio_rows() == before

    atlas.shelf.files.clear()
    report = atlas.verify(watcher=Agreeing())
    assert report.stopped is None
    assert [one.declared for one in report.bad] == [True] * 6
    assert atlas.fetch() == files
    assert atlas.verify().right == 6


def test_a_scope_with_another_name_here_is_repaired_and_signed_by_its_common_name(pair):
    atlas, cms = pair
    cms.instance.bridge.map_scopes({"atlas.far": "near"})
    atlas.instance.add_scope("atlas.far")
    files = atlas.publish("d", 3, "atlas.far")
    exchange(atlas, cms)
    cms.put(files, scope="near")
    cms.protect("d", scope="near")
    daemons.allow_transfers(cms.instance)
    cms.damage(files[1])
    assert [(str(one.did), one.declared) for one in cms.verify("near:d").bad] == [("atlas.far:d.f01", True)]
    assert "atlas.far:d.f01 of atlas.far:d" in cms.status()["file-in-repair"]
    assert cms.signed("d", "cms", scope="atlas.far").bad == (BadFile("atlas.far", files[1], "damaged", True),)
    assert cms.fetch() == [files[1]]
    assert cms.verify().right == 3


@pytest.mark.long
def test_a_declaration_waits_for_a_daemon_that_holds_the_rule(prepared_postgresql, tmp_path, monkeypatch):
    with prepared_postgresql.copied(tmp_path) as made, holders(made[:2]) as (atlas, cms):
        atlas.damage(mirrored(atlas, cms, count=1)[0])
        with atlas.instance.engine.connect() as daemon:
            daemon.exec_driver_sql("SELECT id FROM rules FOR UPDATE")
            before = atlas.rucio_rows()
            with monkeypatch.context() as patch:
                patch.setattr(repair, "BUSY_S_MAX", 0)
                assert "could not declare it just now" in atlas.verify().bad[0].why
                assert atlas.rucio_rows() == before
            ending = threading.Timer(0.7, daemon.rollback)
            with at_point("verify-found-right", ending.start):
                assert atlas.verify().bad[0].declared
            ending.join()


def test_damage_stays_known_through_a_withdrawal_and_its_undo(pair):
    atlas, cms = pair
    file, home, both = mirrored(atlas, cms)[0], atlas.instance, [atlas.instance, cms.instance]
    for holder in pair:
        holder.damage(file)
    atlas.verify()
    withdraw(home, counts.D)
    settle_and_compare(both)
    assert [len(holder.verify().bad) for holder in pair] == [1, 1]
    withdraw(home, counts.D, undo=True)
    assert [(held.is_whole, held.files) for held in counts.agreed(both).holdings] == [(False, 3)] * 2


@pytest.mark.parametrize("has_source", [True, False])
def test_a_withdrawn_file_is_neither_fetched_nor_to_be_put_back(pair, has_source):
    atlas, cms = pair
    file = mirrored(atlas, cms)[0]
    atlas.lose(file)
    if not has_source:
        cms.lose(file)
        assert "put an intact file" in atlas.verify().bad[0].why
    taking(atlas.instance, counts.D).withdraw("secret", with_content=True)
    if not has_source:
        assert "do not put it back" in atlas.status()["bad-file"]
    (bad,) = atlas.verify().bad
    assert (bad.declared, "do not put it back" in bad.why, atlas.fetch()) == (False, True, [])


@pytest.mark.postgres
def test_no_file_is_fetched_until_a_restored_database_has_caught_up(prepared_pair, tmp_path):
    with prepared_pair.copied(tmp_path) as instances, holders(instances) as (atlas, cms):
        file = mirrored(atlas, cms)[0]
        atlas.lose(file)
        backups.stamp(atlas.instance)
        backups.from_a_dump(atlas.instance)
        (bad,) = atlas.verify().bad
        assert (bad.declared, bad.why, atlas.fetch()) == (False, restores.WHY_WAIT, [])
        backups.stamp(atlas.instance)
        atlas.verify()
        assert atlas.fetch() == [file]


def test_repaired_files_count_as_verified_only_after_they_were_read(pair):
    atlas, cms = pair
    files = mirrored(atlas, cms, count=2)
    atlas.lose(*files)
    atlas.verify(has_consent=True)
    assert atlas.fetch() == files

    def at_atlas():
        exchange(atlas, cms)
        holding, _ = counts.agreed([atlas.instance, cms.instance]).holdings
        assert (holding.organisation, holding.is_whole) == ("atlas", True)
        return holding

    assert at_atlas().checked_ms is None
    atlas.verify()
    assert at_atlas().checked_ms is not None


def test_a_check_ends_with_its_replicas(pair):
    atlas, cms = pair
    mirrored(atlas, cms)
    both = [atlas.instance, cms.instance]
    set_state = "UPDATE replicas SET state = :state WHERE rse_id = (SELECT id FROM rses WHERE rse = 'SE')"
    cms.verify()
    assert counts.agreed(both).holdings[1].checked_ms is not None
    cms.instance.edit(set_state, state="B")  # the reaper deletes them
    assert counts.agreed(both).copies == 1
    cms.instance.edit(set_state, state="A")
    assert [(held.is_whole, held.checked_ms) for held in counts.agreed(both).holdings] == [(True, None)] * 2


def test_an_own_bad_file_that_another_command_finds_does_not_count(pair):
    atlas, cms = pair
    file, database = mirrored(atlas, cms)[0], cms.instance.bridge.database
    cms.damage(file)
    with daemons.as_rucio(cms.instance):
        with database.reading() as tx:
            rse = tx.rows.rse_of(Rse("cms", "SE"))
            (copy,) = local_copies.in_use_at(tx.session, rse.id, [Did("atlas", file)])
        with Outside(database).storages(lambda: None) as ask:
            assert "run 'nsync verify'" in ask([AddressedCopy(rse, copy)], True)[0]
    assert counts.agreed([atlas.instance, cms.instance]).copies == 1
