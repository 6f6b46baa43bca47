"""Tests that no deletion is called complete while a transfer can bring the bytes back (R7.22)."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
from rucio.core import rse, rule, transfer

from nsync.core.namespace.keys import Did
from nsync.curation import listings, withdrawn_data
from nsync.rucio_bridge.withdrawal import deleting
from tests.support import cli
from tests.support.bridge import storage
from tests.support.bridge.curating import key
from tests.support.bridge.deleting import advice_in, delete, when_idle
from tests.support.bridge.deletion_worlds import PRIVATE, build, parse
from tests.support.databases.instances import ROOT
from tests.support.scenarios import daemons

D, F1, F2 = (Did(PRIVATE, name) for name in ("d", "f1", "f2"))


@pytest.fixture(autouse=True)
def cancelled(monkeypatch):
    """Provides the jobs that Rucio has asked FTS to cancel."""
    jobs = []
    fts = SimpleNamespace(cancel=lambda transfer_ids: jobs.extend(transfer_ids))
    monkeypatch.setattr(transfer, "FTS3Transfertool", lambda **_: fts)
    return jobs


def copying(instances, world, did=D):
    """Makes a world, and a rule for a copy at a second RSE. Returns atlas and that rule."""
    atlas = instances[0]
    build(*instances[:2], parse(world))
    storage.add_rse(atlas, storage.protocol("root", tpc=1), is_shared=False)
    with storage.changing(atlas, "DISK") as disk:
        rse.add_protocol(parameter=storage.protocol("root", tpc=1, prefix="/disk/"), **disk)
    daemons.allow_transfers(atlas)
    with atlas.session() as session:
        terms = {"ignore_account_limit": True, "session": session}
        (rule_id,) = rule.add_rule([key(did)], ROOT, 1, "SE", "NONE", None, None, False, None, **terms)
    return atlas, rule_id


def rules(at):
    with at.session() as session:
        return [row["id"] for row in rule.list_rules(session=session)]


def deleted(done):
    answer = json.loads(done.stdout)["deleted"]
    return done.returncode, answer["expired"], [transfer["url"] for transfer in answer["transfers"]]


def listed(at, monkeypatch):
    with at.bridge.database.reading() as tx:
        reports = withdrawn_data.report(tx, at.now_ms)
    monkeypatch.setattr(listings, "instance_name", lambda: at.name)
    monkeypatch.setattr(listings, "withdrawn_dids", lambda: (reports, []))
    return cli.run("did", "withdrawn").stdout


@pytest.mark.parametrize("scope", ["atlas", "atlas.private"], ids=["shared", "draft"])
def test_the_judge_cancels_and_each_run_names_the_destination(either_pair, cancelled, monkeypatch, scope):
    record = Did(scope, "d")
    atlas, rule_id = copying(either_pair, f"{scope}:f1; {scope}:d > f1, closed, ruled", record)
    (submitted,) = daemons.submitter(atlas)
    for _ in range(2):
        done = delete(atlas, record)
        assert (deleted(done), rules(atlas), cancelled) == ((1, [rule_id], [submitted.destination]), [rule_id], [])
        assert done.stderr.count(submitted.destination) == 2, "before the question, and at the end"
        assert json.loads(done.stdout)["deleted"]["kept_by"] == []

    assert (when_idle(atlas).stored, atlas.names(scope), len(cancelled)) == (set(), set(), 1)
    done = delete(atlas, record)
    assert (deleted(done), advice_in(done.stderr)) == ((1, [], [submitted.destination]), [])
    assert cancelled[0] in done.stderr
    assert submitted.destination in listed(atlas, monkeypatch)

    atlas.edit("UPDATE requests_history SET updated_at = '2001-01-01 00:00:00'")  # FTS gave it up long before
    assert deleted(delete(atlas, record)) == (0, [], [])


def test_a_transfer_that_ends_before_the_judge_comes_is_deleted_like_any_copy(sqlite_pair, monkeypatch):
    atlas, _ = copying(sqlite_pair, "f1; d > f1")
    (submitted,) = daemons.submitter(atlas)
    assert delete(atlas, D).returncode == 1
    daemons.finisher(atlas)
    daemons.judge_cleaner(atlas)
    assert atlas.query("SELECT count(*) FROM replicas WHERE tombstone < '1971-01-01'") == [(2,)]
    assert (deleted(delete(atlas, D)), when_idle(atlas).stored) == ((0, [], []), set())
    assert submitted.destination not in listed(atlas, monkeypatch)


def test_a_rule_that_the_judge_has_ended_meanwhile_is_not_said_to_wait(sqlite_pair, monkeypatch):
    atlas, _ = copying(sqlite_pair, "f1; d > f1")
    (submitted,) = daemons.submitter(atlas)
    delete_part = deleting.Deletion._delete_part

    def after_the_judge(deletion, part):
        daemons.judge_cleaner(atlas)
        return delete_part(deletion, part)

    monkeypatch.setattr(deleting.Deletion, "_delete_part", after_the_judge)
    assert deleted(delete(atlas, D)) == (1, [], [submitted.destination])


def test_a_transfer_that_is_submitted_during_the_question_counts(sqlite_pair, cancelled):
    atlas, rule_id = copying(sqlite_pair, "f1; d > f1")
    submitted = []
    done = delete(atlas, D, during_question=lambda: submitted.extend(daemons.submitter(atlas)))
    assert (deleted(done), cancelled) == ((1, [rule_id], [submitted[0].destination]), [])


def test_a_queued_request_ends_at_once_and_a_spared_file_keeps_its_transfer(sqlite_pair, cancelled):
    atlas, _ = copying(sqlite_pair, "f1; f2; d > f2; group:d9 > f2")
    assert daemons.submitter(atlas)
    atlas.attach(*D.names, [F1.names])
    daemons.judge_evaluator(atlas)
    assert deleted(delete(atlas, D)) == (0, [], [])
    assert (when_idle(atlas).stored, atlas.query("SELECT name FROM requests"), cancelled) == ({F2}, [("f2",)], [])


def test_a_moved_rule_with_a_transfer_expires_too(sqlite_pair):
    atlas, rule_id = copying(sqlite_pair, "f1; d > f1")
    assert daemons.submitter(atlas)
    successor = atlas.add_rule(*D.names)
    atlas.edit("UPDATE rules SET child_rule_id = (SELECT id FROM rules WHERE rse_expression = 'DISK')")
    atlas.edit("UPDATE rules SET child_rule_id = NULL WHERE rse_expression = 'DISK'")
    assert (deleted(delete(atlas, D))[:2], successor in rules(atlas)) == ((1, [rule_id]), False)
    assert (when_idle(atlas).stored, rules(atlas)) == (set(), [])


def test_a_rule_with_a_transfer_that_was_moved_to_a_locked_one_stops_nothing(sqlite_pair):
    atlas, rule_id = copying(sqlite_pair, "f1; d > f1")
    assert daemons.submitter(atlas)
    successor = atlas.add_rule(*D.names)
    atlas.edit("UPDATE rules SET child_rule_id = :id WHERE rse_expression = 'SE'", id=successor)
    atlas.edit("UPDATE rules SET locked = true WHERE rse_expression = 'DISK'")
    done = delete(atlas, D)
    assert (deleted(done)[:2], json.loads(done.stdout)["deleted"]["kept_by"]) == ((1, [rule_id]), [successor])
