"""Tests deletions beside other people's work, and at storage that cannot delete (R7.22)."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path

import pytest
from rucio.common.types import InternalAccount
from rucio.core import account, replica, rse, rule
from rucio.core import did as core_did
from rucio.db.sqla.constants import AccountType

from nsync.cli.withdraw import _print_withdrawals
from nsync.core.namespace.keys import Did
from nsync.curation import withdrawn_data
from nsync.rucio_bridge.withdrawal import deleting
from tests.support.bridge.curating import key
from tests.support.bridge.deleting import advice_in, delete, when_idle, withdraw
from tests.support.bridge.deletion_worlds import PRIVATE, build, parse
from tests.support.bridge.releasing import release
from tests.support.bridge.taking_back import publish
from tests.support.databases.instances import ROOT, settle

C, D, F1, F2, F3, ZIP = (Did(PRIVATE, name) for name in ("c", "d", "f1", "f2", "f3", "z.zip"))
THEIRS = Did("group", "d9")


def world(instances, text):
    build(*instances[:2], parse(text))
    return instances[0]


MEANWHILE = {
    "attached": (lambda at: at.attach(*THEIRS.names, [F2.names]), "f2 is also in group:d9", {F1, F2, F3}),
    "detached": (lambda at: at.detach(*D.names, [F2.names]), "f2 was detached", {F1, F2, F3}),
    "a new rule": (lambda at: at.add_rule(*F2.names), "these rules keep", {F2, F3}),
    "a new file": (lambda at: at.attach(*D.names, [F3.names]), f"had confirmed: {F3}", {F3}),
}


@pytest.mark.parametrize("case", MEANWHILE)
def test_no_more_is_done_than_the_question_has_shown(sqlite_pair, case):
    act, said, staying = MEANWHILE[case]
    atlas = world(sqlite_pair, "f1; f2; f3; group:d9; d > f1 f2, ruled")
    if case == "detached":
        atlas.add_rule(*F2.names)
    done = delete(atlas, D, during_question=lambda: act(atlas))
    assert (done.returncode, said in done.stderr.partition("the withdrawal is in effect")[2]) == (1, True)
    assert when_idle(atlas).stored == staying


@pytest.mark.parametrize(
    "rest",
    ["f2, ruled; d2 > f2", "f2; d2 > f2, ruled", "f2, packed; z > f2; d2 > z, ruled", "f2; d2 > f2"],
    ids=["file", "rule", "zip", "no rule"],
)
def test_each_part_checks_again(either_pair, monkeypatch, rest):
    atlas = world(either_pair, f"f1; d1 > f1, ruled; {rest}; c > d1 d2, SUSPENDED; group:d9")
    delete_part = deleting.Deletion._delete_part

    def then_attach(deletion, part):
        if marked := delete_part(deletion, part):
            monkeypatch.undo()
            atlas.attach(*THEIRS.names, [F2.names])
        return marked

    monkeypatch.setattr(deleting.Deletion, "_delete_part", then_attach)
    done = delete(atlas, C)
    assert done.returncode == 1
    assert f"since {F2} is also in {THEIRS}.\nReplicas are already marked for deletion, of: {F1}." in done.stderr
    assert (when_idle(atlas).readable - {ZIP}, atlas.children(*THEIRS.names)) == ({F2}, {"f2"})


KEPT_BY_STORAGE = {
    "switched off": "UPDATE rses SET availability_delete = false WHERE rse = 'DISK'",
    "no protocol": "UPDATE rse_protocols SET delete_wan = NULL",
    "staging area": "UPDATE rses SET staging_area = true WHERE rse = 'DISK'",
    "imported": "UPDATE replicas SET lock_cnt = 1",
    "TEMPORARY_UNAVAILABLE": "UPDATE replicas SET state = 'T'",
}


@pytest.mark.parametrize("cause", KEPT_BY_STORAGE)
def test_an_rse_that_cannot_delete_is_named(sqlite_pair, cause):
    atlas = world(sqlite_pair, "f1; d > f1")
    atlas.edit(KEPT_BY_STORAGE[cause])
    done = delete(atlas, D)
    (named,) = json.loads(done.stdout)["deleted"]["undeletable"]
    assert (done.returncode, named["rse"], cause in named["why"]) == (1, "DISK", True)
    assert done.stderr.count("cannot delete the files at DISK") == 2, "before the question, and at the end"
    assert cause == "staging area" or when_idle(atlas).stored == {F1}


def test_a_deleted_rse_is_named(sqlite_pair):
    atlas = world(sqlite_pair, "f1; d > f1")
    atlas.edit("UPDATE rses SET deleted = true WHERE rse = 'DISK'")
    assert [named["rse"] for named in json.loads(delete(atlas, D).stdout)["deleted"]["undeletable"]] == ["DISK"]


@pytest.mark.parametrize(("did", "state"), [(F1, "S"), (D, "P")], ids=["suspended", "public"])
def test_what_becomes_open_data_between_two_parts_stays(sqlite_pair, monkeypatch, did, state):
    atlas = world(sqlite_pair, "f1; d > f1, closed")
    delete_part = deleting.Deletion._delete_part

    def publishing_first(deletion, part):
        if part == [F1]:
            atlas.add_open_data(*did.names)
            atlas.edit("UPDATE dids_opendata SET state = :state", state=state)
        return delete_part(deletion, part)

    monkeypatch.setattr(deleting.Deletion, "_delete_part", publishing_first)
    done = delete(atlas, D)
    assert (done.returncode, f"{did} is open data" in done.stderr, when_idle(atlas).stored) == (1, True, {F1})


@pytest.mark.parametrize("is_locked_first", [True, False])
def test_a_locked_rule_is_neither_promised_to_end_nor_ended(sqlite_pair, is_locked_first):
    def lock():
        atlas.edit("UPDATE rules SET locked = true", "UPDATE replicas SET tombstone = '1970-01-01 00:00:00'")

    atlas = world(sqlite_pair, "f1; d > f1")
    rule_id = atlas.add_rule(*D.names)
    if is_locked_first:
        lock()
    done = delete(atlas, D, during_question=lock)
    answer, question = json.loads(done.stdout)["deleted"], done.stderr.partition("the withdrawal is in effect")[0]
    assert (answer["rules"], "these rules keep" in question) == (([], True) if is_locked_first else ([rule_id], False))
    assert (done.returncode, answer["kept_by"], answer["replicas"], answer["undeletable"]) == (1, [rule_id], 0, [])
    assert when_idle(atlas).stored == {F1}


@pytest.mark.parametrize(
    ("its_own", "the_datasets", "expected"),
    [(2090, 2095, 2095), (2095, 2090, 2095), (2090, None, None), (None, 2090, None), (2090, "moved", None)],
)
def test_the_rule_of_a_spared_file_lasts_as_long_as_either_did(sqlite_pair, its_own, the_datasets, expected):
    atlas = world(sqlite_pair, "f1; f2, ruled; d > f1 f2, ruled; group:d9 > f2")
    for name, year in (("f2", its_own), ("d", 2080 if the_datasets == "moved" else the_datasets)):
        atlas.edit("UPDATE rules SET expires_at = :at WHERE name = :name", name=name, at=year and f"{year}-01-01 00:00")
    if the_datasets == "moved":
        atlas.edit("UPDATE rules SET child_rule_id = (SELECT id FROM rules WHERE name = 'f2') WHERE name = 'd'")
    done = delete(atlas, D)
    assert (done.returncode, "these rules keep" in done.stderr) == (0, False)
    ((expires_at,),) = atlas.query("SELECT expires_at FROM rules")
    assert (expires_at and int(expires_at[:4])) == expected


def test_a_file_that_is_spared_no_longer_is_no_failure(sqlite_pair):
    atlas = world(sqlite_pair, "f1; f2; d > f1 f2; group:d9 > f2")
    done = delete(atlas, D, during_question=lambda: atlas.detach(*THEIRS.names, [F2.names]))
    assert (done.returncode, when_idle(atlas).stored) == (0, {F2})


def test_a_replica_that_comes_during_the_question_is_not_marked(sqlite_pair):
    atlas = world(sqlite_pair, "f1; f2, packed; z > f2; d > f1 f2 z")
    done = delete(atlas, D, during_question=lambda: atlas.add_files(PRIVATE, [F2.name]))
    assert (done.returncode, json.loads(done.stdout)["deleted"]["marked"]) == (1, [str(F1), str(ZIP)])


def test_a_copy_at_another_rse_that_comes_during_the_question_is_not_marked(sqlite_pair):
    def copy():
        with atlas.session() as session:
            row = {**key(F1), "bytes": 10, "adler32": "00000001"}
            replica.add_replicas(rse.get_rse_id("YOUR_RSE", session=session), [row], ROOT, session=session)

    atlas = world(sqlite_pair, "f1; d > f1")
    assert delete(atlas, D, during_question=copy).returncode == 1
    assert atlas.query("SELECT count(*) FROM replicas WHERE tombstone < '1971-01-01'") == [(1,)]


def test_the_replica_of_an_archive_at_its_home_is_no_failure(sqlite_pair):
    atlas = world(sqlite_pair, "atlas:f; cms:z > f, ruled")
    assert (delete(atlas, "atlas:f", "cms:z.zip").returncode, when_idle(atlas).stored) == (0, set())


def test_a_spared_file_gets_its_rule_without_quota_and_at_an_rse_that_takes_no_writes(sqlite_pair):
    atlas = world(sqlite_pair, "f1; f2; d > f1 f2, ruled; group:d9 > f2")
    with atlas.session() as session:
        account.add_account(alice := InternalAccount("alice"), AccountType.USER, "alice@example.org", session=session)
    atlas.edit("UPDATE rules SET account = :name", name=alice.internal)
    atlas.edit("UPDATE rses SET availability_write = false", "UPDATE rules SET expires_at = '2090-01-01 00:00:00'")
    assert (delete(atlas, D).returncode, when_idle(atlas).stored) == (0, {F2})
    assert atlas.query("SELECT name, substr(expires_at, 1, 4) FROM rules") == [("f2", "2090")]
    assert atlas.query("SELECT name FROM dids WHERE constituent") == []


def test_subscriptions_pass_over_what_goes_and_nothing_else(sqlite_pair):
    atlas = world(sqlite_pair, "f1; f2; d > f1 f2; group:d9 > f2")
    atlas.edit("UPDATE dids SET is_new = true")
    assert delete(atlas, D).returncode == 0
    assert sorted(atlas.query("SELECT name FROM dids WHERE is_new")) == [("d9",), ("f2",)]


def test_the_advice_continues_in_a_dataset_that_the_reaper_has_detached(sqlite_pair):
    atlas = world(sqlite_pair, "f1; f2, ruled; d > f1 f2, closed; c > d, closed")
    atlas.edit("UPDATE rules SET locked = true")
    (again,) = advice_in(delete(atlas, C).stderr)
    assert when_idle(atlas).stored == {F2}
    atlas.edit("UPDATE rules SET locked = false")
    assert (delete(atlas, *shlex.split(again)[3:]).returncode, when_idle(atlas).stored) == (0, set())


def test_a_spared_member_on_tape_gets_a_rule_like_the_one_that_has_ended(either_pair):
    atlas = world(either_pair, "f1; f2, packed; z > f1 f2; d > f1 z, ruled; group:d9 > f1")
    atlas.edit("UPDATE rses SET rse_type = 'TAPE' WHERE rse = 'DISK'")
    assert (delete(atlas, D).returncode, when_idle(atlas).stored) == (0, {F1})
    assert atlas.query("SELECT name, locked, expires_at FROM rules") == [("f1", False, None)]
    assert atlas.query("SELECT constituent FROM dids WHERE name = 'f1'") == [(True,)]


def test_a_rule_that_waits_for_the_judge_is_no_protection(sqlite_pair):
    atlas = world(sqlite_pair, "f1; f2; d > f1 f2, ruled; group:d9 > f1")
    with atlas.session() as session:
        rule.add_rule([key(F1)], ROOT, 1, "DISK", "NONE", None, None, False, None, asynchronous=True, session=session)
    assert "does not protect it yet" in delete(atlas, D).stderr
    assert when_idle(atlas).stored == {F1, F2}


@pytest.mark.parametrize("was_withdrawn", [False, True])
def test_the_bytes_at_a_grantee_are_named(sqlite_pair, was_withdrawn):
    atlas, cms = sqlite_pair
    dataset = Did("atlas.shared", "d")
    cms.add_files(dataset.scope, ["f"])
    cms.add_did(*dataset.names)
    cms.attach(*dataset.names, [(dataset.scope, "f")])
    settle(sqlite_pair)
    if was_withdrawn:
        withdraw(atlas, "--with-content", dataset)
        settle(sqlite_pair)
    done = delete(atlas, dataset)
    assert (done.returncode, json.loads(done.stdout)["deleted"]["elsewhere"]) == (0, ["cms"])
    assert ("also be copies at cms" in done.stderr, "to delete at" in done.stderr) == (True, False)


def test_a_dataset_is_named_that_loses_the_replica_of_a_grantee_until_the_undo(sqlite_pair):
    atlas, cms = world(sqlite_pair, "group:d9"), sqlite_pair[1]
    dataset, file = Did("atlas.shared", "d"), Did("atlas.shared", "f")
    cms.add_files(file.scope, [file.name])
    settle(sqlite_pair)
    atlas.add_did(*dataset.names)
    for parent in (dataset, THEIRS):
        atlas.attach(*parent.names, [file.names])
    settle(sqlite_pair)
    assert f"{THEIRS} loses" in delete(atlas, dataset).stderr
    assert when_idle(atlas).readable == set()
    withdraw(atlas, "--undo", dataset)
    settle(sqlite_pair)
    assert (when_idle(atlas).readable, atlas.children(*THEIRS.names)) == ({file}, {"f"})


def test_a_member_that_may_publish_a_file_does_not_hold_it_back(sqlite_pair):
    atlas, cms = world(sqlite_pair, "atlas.shared:f; atlas.shared:d > f"), sqlite_pair[1]
    file = Did("atlas.shared", "f")
    publish(cms, Did("cms", "theirs"), [file])
    settle(sqlite_pair)
    assert "stays shared, since it is also in cms:theirs" in withdraw(atlas, "--with-content", "atlas.shared:d").stdout
    done = delete(atlas, "atlas.shared:d")
    assert ("cms:theirs loses" in done.stderr, json.loads(done.stdout)["deleted"]["leaving"]) == (True, [str(file)])
    assert (file in atlas.catalogue(), when_idle(atlas).stored) == (False, set())


@pytest.mark.parametrize("is_reaped", [False, True])
def test_an_undo_says_which_files_are_gone(sqlite_pair, is_reaped):
    atlas = world(sqlite_pair, "f1; f2; d > f1 f2; c > d; group:d9 > f2")
    delete(atlas, C)
    if is_reaped:
        when_idle(atlas)
    assert f"wait for the reaper: {F1}\n" in withdraw(atlas, "--undo", C).stderr


def test_a_plain_withdrawal_names_the_archives_that_still_offer_the_bytes(sqlite_pair):
    atlas = world(sqlite_pair, "atlas:f1; z > f1; d > z, PUBLIC; group:z2 > f1; cms:z3 > f1")
    done = withdraw(atlas, "atlas:f1")
    assert done.returncode == 0
    for archive, rest in [
        (ZIP, f"; to withdraw it too, run: nsync did withdraw {ZIP}"),
        ("group:z2.zip", " to the users of this Rucio"),
        ("cms:z3.zip", "; ask the member that owns"),
    ]:
        assert f"the archive {archive} still offers the bytes of atlas:f1{rest}" in done.stderr
    assert "no bytes" not in withdraw(atlas, "--undo", "atlas:f1").stderr


def test_a_withdrawal_names_the_shared_member_that_loses_its_archive(sqlite_pair):
    atlas = world(sqlite_pair, "f1, packed; z > f1; d > z, PUBLIC; d2 > f1, PUBLIC")
    assert f"no longer read {F1} from the archive {ZIP}" in withdraw(atlas, D).stderr


def test_an_own_archive_is_in_the_way_that_a_grantee_has_filled_during_the_withdrawal(sqlite_pair):
    atlas, cms = world(sqlite_pair, "atlas.shared:f; atlas.shared:z"), sqlite_pair[1]
    file, archive = Did("atlas.shared", "f"), Did("atlas.shared", "z.zip")
    with cms.session() as session:
        member = {**key(file), "bytes": 10, "adler32": "00000001"}
        core_did.attach_dids(**key(archive), dids=[member], account=ROOT, session=session)
    cms.work()
    withdraw(atlas, file)
    settle(sqlite_pair)
    refusal = delete(atlas, file)
    assert (refusal.returncode, f"is also in {archive}" in refusal.stderr) == (1, True)
    *_, advice = advice_in(refusal.stderr)
    assert (delete(atlas, *shlex.split(advice)[3:]).returncode, when_idle(atlas).stored) == (0, set())
    assert delete(atlas, file).returncode == 0, "an archive that has gone is in nobody's way"


def test_of_other_scopes_only_an_archive_of_a_named_file_can_be_named(sqlite_pair):
    atlas = world(sqlite_pair, "f1; group:f2; group:z > f2; group:d9 > f1")
    for other in ("group:z.zip", THEIRS):
        assert "only the home" in delete(atlas, F1, other).stderr
    assert len(when_idle(atlas).stored) == 3


def test_a_local_rule_on_another_members_dataset_keeps_a_file_until_its_release(sqlite_pair):
    atlas = world(sqlite_pair, "atlas:f; cms:d > f, ruled")
    done = delete(atlas, "atlas:f")
    assert (done.returncode, "did release --last-copies" in done.stderr, len(when_idle(atlas).stored)) == (1, True, 1)
    release(atlas, "atlas:f", last_too=True)
    assert when_idle(atlas).stored == set()
    assert delete(atlas, "atlas:f").returncode == 0


def test_the_manual_finds_what_an_earlier_deletion_has_hit(either_pair):
    atlas = world(
        either_pair,
        "f1; f2, packed; z > f2; d > f1 z, SUSPENDED; group:d9 > f1, closed; d2 > f2, PUBLIC; atlas:f3; z2 > f3",
    )
    withdraw(atlas, "--with-content", D, "atlas:f3")
    atlas.delete_replicas(PRIVATE, [F1.name, ZIP.name])  # as 0.6.0 let the reaper do
    page = (Path(__file__).parents[3] / "CHANGELOG.md").read_text()
    query = page.partition("### Finding damage by 0.6.0")[2].partition("```sql")[2].partition("```")[0]
    assert {(row[1], row[2], row[4]) for row in atlas.query(query)} == {
        ("d9", "has lost", "f1"),
        ("d2", "has lost", "f2"),
        ("z2.zip", "still has", "f3"),
    }


def test_the_list_of_withdrawals_names_an_rse_until_its_reaper_has_deleted(sqlite_pair):
    def at_home():
        with atlas.bridge.database.reading() as tx:
            return [(report.stored_at, report.deleting_at) for report in withdrawn_data.report(tx, 0)]

    atlas = world(sqlite_pair, "f1; f2; d > f1 f2; group:d9 > f2")
    delete(atlas, D)
    assert at_home() == [(("DISK",), ("DISK",))]
    when_idle(atlas)
    assert at_home() == [(("DISK",), ())], "f2 is spared"


def test_the_list_of_withdrawals_advises_a_command_that_deletes_a_detached_file(sqlite_pair, capsys):
    atlas = world(sqlite_pair, "f1; f2; d > f1 f2")
    withdraw(atlas, D)
    atlas.detach(*D.names, [F2.names])
    delete(atlas, D)
    assert when_idle(atlas).stored == {F2}
    with atlas.bridge.database.reading() as tx:
        _print_withdrawals(withdrawn_data.report(tx, 0))
    (command,) = re.findall("run: nsync did withdraw (.*)", capsys.readouterr().out)
    assert withdraw(atlas, "--yes", *shlex.split(command)).returncode == 0
    assert when_idle(atlas).stored == set()


def test_the_advice_warns_before_it_unpacks_a_withdrawn_member(sqlite_pair):
    atlas = world(sqlite_pair, "f1, packed; f2, packed; z > f1 f2; d > z, PUBLIC")
    withdraw(atlas, F2)
    assert f"would store the withdrawn {F2} again" in delete(atlas, F1).stderr
    assert "nsync upload" not in delete(atlas, F1, F2).stderr


def test_the_advice_names_the_files_of_a_record_that_has_expired_during_the_question(sqlite_pair):
    atlas = world(sqlite_pair, "f1, ruled; d > f1, SUSPENDED; c > d, PUBLIC")
    atlas.detach(*C.names, [D.names])
    *_, again = advice_in(delete(atlas, D, during_question=lambda: atlas.delete_did(*D.names)).stderr)
    assert (delete(atlas, *shlex.split(again)[3:]).returncode, when_idle(atlas).stored) == (0, set())
