"""Tests that a guest's lifetime is judged as a removal, and that `status` names what a lifetime
will take from open data (R9.8).

Rucio's daemons are the oracle: all lifetimes end, and they run.
"""

from __future__ import annotations

import random
from contextlib import contextmanager
from shlex import split

import pytest
from rucio.common.types import InternalAccount, InternalScope
from rucio.core import did as core_did
from rucio.core import rule as core_rule
from rucio.core.account_limit import set_local_account_limit
from rucio.core.rse import get_rse_id
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.common.clocks import wall_ms
from nsync.core.namespace.ops import Grant, encode_grant
from nsync.instance.checks import Subject
from nsync.monitoring.checks.table import CHECKS
from nsync.preservation import expiring
from nsync.web.guests import expiring_locks
from tests.support.bridge.held_copies import settings_of
from tests.support.databases.bulk_rows import load_datasets
from tests.support.databases.instances import ROOT, Instance
from tests.support.databases.read_rows import OF_RUCIO, counting
from tests.support.fixed_keys import GRANTS
from tests.support.plugins.repetitions import times
from tests.support.scenarios import daemons
from tests.support.web.guest_server import ask, guest_token, serving

SCOPE, GUEST, DAY = "atlas.shared", "guest-cms", 86400


def named(*names):
    return [{"scope": SCOPE, "name": name} for name in names]


def rule(lifetime=None):
    return {"account": GUEST, "copies": 1, "rse_expression": "DISK", "grouping": "NONE", "lifetime": lifetime}


class Site:
    """Holds atlas, whose PUBLIC `record` has two files without a rule, and a guest with `write`."""

    def __init__(self, atlas, client):
        self.atlas, self._client, self._token = atlas, client, guest_token("cms", "atlas")
        self.ask("GET", f"/accounts/{GUEST}")
        with atlas.session() as session:
            set_local_account_limit(InternalAccount(GUEST), get_rse_id("DISK", session=session), 10**6, session=session)

    def ask(self, method, path, body=None):
        answer = ask(self._client, self._token, method, path, body)
        assert answer.status_code < 500, answer.text
        return answer.status_code

    def store(self, name):
        files = [{**named(name)[0], "bytes": 10, "adler32": "00000001"}]
        return self.ask("POST", "/replicas", {"rse": "DISK", "files": files})

    def add_rule(self, name, lifetime=None):
        return self.ask("POST", "/rules/", {**rule(lifetime), "dids": named(name)})

    def remove_rule(self, name):
        found = self.atlas.query("SELECT id FROM rules WHERE name = :name ORDER BY expires_at", name=name)
        return self.ask("DELETE", f"/rules/{found[0][0]}", {}) if found else 404

    def add(self, name, *children, kind="DATASET", lifetime=None, rules=()):
        body = {"type": kind, "lifetime": lifetime, "rules": list(rules), "dids": named(*children)}
        return self.ask("POST", f"/dids/{SCOPE}/{name}", body)

    def attach(self, name, child):
        return self.ask("POST", f"/dids/{SCOPE}/{name}/dids", {"dids": named(child)})

    def detach(self, name, child):
        return self.ask("DELETE", f"/dids/{SCOPE}/{name}/dids", {"dids": named(child)})

    def set_lifetime(self, name, lifetime=DAY):
        return self.ask("POST", f"/dids/{SCOPE}/{name}/meta/lifetime", {"value": lifetime})

    def publish(self, name):
        """Lets the operator publish a dataset that has content."""
        is_open = self.atlas.query("SELECT 1 FROM dids WHERE name = :name AND is_open", name=name)
        if is_open and self.atlas.children(SCOPE, name):
            self.atlas.set_open(SCOPE, name, False)
            self.atlas.add_open_data(SCOPE, name)
            self.atlas.set_open_data(SCOPE, name, OpenDataDIDState.PUBLIC)

    def records(self):
        """Returns the files of each record that have a replica."""
        stored = {name for (name,) in self.atlas.query("SELECT name FROM replicas")}
        public = self.atlas.query("SELECT name FROM dids_opendata WHERE state = 'P'")
        return {name: self.atlas.children(SCOPE, name) & stored for (name,) in public}

    def end_lifetimes(self):
        daemons.judge_evaluator(self.atlas)
        with self.atlas.engine.begin() as connection:
            for table, column in (("rules", "expires_at"), ("dids", "expired_at")):
                connection.exec_driver_sql(
                    f"UPDATE {table} SET {column} = '2001-01-01 00:00:00.0' WHERE {column} > '1'"
                )
        daemons.run(self.atlas, "judge-cleaner", "undertaker", "judge-evaluator", "undertaker")
        daemons.reaper(self.atlas)


def notes(at, is_thorough=False, code="expiring"):
    at.work()
    with at.engine.connect() as connection:
        subject = Subject(connection, wall_ms(), settings_of(at))
        subject.is_thorough = is_thorough
        return CHECKS[code].run(subject)


@contextmanager
def new_site(template, folder):
    atlas = Instance(template, folder, "atlas", [SCOPE], durable=False)
    atlas.add_scope(SCOPE)
    atlas.publish_dataset(SCOPE, "record", files=2)
    atlas.bridge.publish_ops(GRANTS[:1], atlas.now_ms)
    atlas.work()
    with serving(atlas) as client:
        yield Site(atlas, client)
    atlas.close()


@pytest.fixture
def site(template_database, tmp_path):
    with new_site(template_database, tmp_path) as site:
        yield site


def test_a_guest_puts_no_last_copy_of_open_data_under_a_rule_that_ends(site, monkeypatch):
    assert site.add_rule("record.f0", DAY) == 403
    assert site.add("a", "record.f0", rules=[rule(DAY)]) == 403
    assert site.add("a", "record.f0", lifetime=DAY, rules=[rule()]) == 403
    assert site.add("a", "record", kind="CONTAINER", rules=[rule(DAY)]) == 403

    assert site.add("ends", rules=[rule(DAY)]) == site.add("expires", lifetime=DAY, rules=[rule()]) == 201
    assert site.add("inner") == site.add("outer", "inner", kind="CONTAINER", rules=[rule(DAY)]) == 201
    assert [site.attach(name, "record.f0") for name in ("ends", "expires", "inner")] == [403] * 3

    # The judge has not locked the file yet.
    assert site.add("low") == site.add("high", "low", kind="CONTAINER", rules=[rule()]) == 201
    daemons.judge_evaluator(site.atlas)
    assert site.attach("low", "record.f1") == 201
    assert site.set_lifetime("high") == site.remove_rule("high") == 403

    monkeypatch.setattr(expiring_locks, "get_scratch_policy", lambda *_, **__: DAY)  # as at a scratch disk of ATLAS
    assert site.add_rule("record.f0") == 403
    assert notes(site.atlas) == []
    site.end_lifetimes()
    assert site.records() == {"record": {"record.f0", "record.f1"}}


def test_a_lifetime_is_admitted_beside_a_lasting_rule_and_temporary_uploads_expire(site):
    atlas = site.atlas
    owners_rule = atlas.add_rule(SCOPE, "record.f0")
    assert site.add_rule("record.f0", DAY) == 201
    assert site.store("scratch") == site.add_rule("scratch", DAY) == 201
    assert site.store("part") == site.add("temporary", "part", lifetime=DAY, rules=[rule()]) == 201
    assert notes(atlas) == []
    site.end_lifetimes()
    assert atlas.names(SCOPE) == {"record", "record.f0", "record.f1"}

    # A rule of another account that will expire is no reason to let her remove the one that lasts.
    assert site.add_rule("record.f0") == 201
    with atlas.session() as session:
        core_rule.update_rule(owners_rule, {"lifetime": DAY}, session=session)
    assert site.remove_rule("record.f0") == 403


def test_the_grant_remove_ends_no_last_copy_of_another_record(site):
    site.atlas.bridge.publish_ops([encode_grant(Grant("cms", SCOPE, "", ("remove",), None))], site.atlas.now_ms)
    assert site.store("a") == site.store("b") == site.add("work", "a", "b", rules=[rule()]) == 201
    assert site.add("result", "a") == 201
    site.publish("result")
    assert (site.detach("work", "a"), site.detach("work", "b")) == (403, 200)
    site.end_lifetimes()
    assert site.records()["result"] == {"a"}


@pytest.mark.parametrize("search", ["by date", "by catalogue", "in shared scopes"])
def test_status_names_what_is_published_later_and_its_advice_keeps_it(site, monkeypatch, search):
    atlas = site.atlas
    if search != "by date":
        monkeypatch.setattr(expiring, "SIZES", (0,))
    assert site.store("a") == site.add("expires", "a", lifetime=DAY) == 201
    assert site.store("b") == site.add_rule("b", DAY) == site.add("ruled", "b") == 201
    assert site.store("c") == site.add("hers", "c", lifetime=DAY, rules=[rule()]) == 201
    atlas.add_did(SCOPE, "ours")
    atlas.attach(SCOPE, "ours", [(SCOPE, "c")])
    for name in ("expires", "ruled", "ours"):
        site.publish(name)
    found = notes(atlas, is_thorough=search == "by catalogue")
    assert not CHECKS["expiring"].is_note
    assert bool(notes(atlas, code="unexamined-rules")) == (search != "by date")
    ((date,),) = atlas.query("SELECT substr(expired_at, 1, 10) FROM dids WHERE name = 'expires'")
    assert len(found) == 3
    for record in ("expires", "ruled", "ours"):
        (note,) = [note for note in found if f"{SCOPE}:{record}" in note.text]
        assert GUEST in note.text
        assert date in note.text
        with atlas.session() as session:
            words = split(note.command)
            if words[:3] == ["rucio", "rule", "update"]:
                core_rule.update_rule(words[3], {"lifetime": None}, session=session)
            else:
                core_did.set_metadata(InternalScope(SCOPE), words[4].split(":")[1], "lifetime", None, session=session)
    before = site.records()
    assert notes(atlas) == []
    site.end_lifetimes()
    assert site.records() == before


def test_the_last_rule_of_a_private_collection_or_archive_is_named_too(site, monkeypatch):
    atlas = site.atlas
    atlas.add_scope("user.bob")
    atlas.add_files("user.bob", ["all.zip"])
    atlas.add_did("user.bob", "inputs")
    atlas.attach("user.bob", "inputs", [(SCOPE, "record.f0")])
    with atlas.session() as session:
        packed = {"scope": InternalScope(SCOPE), "name": "packed", "bytes": 1, "adler32": "00000001"}
        core_did.attach_dids(InternalScope("user.bob"), "all.zip", [packed], ROOT, session=session)
    atlas.add_did(SCOPE, "unpacked")
    atlas.attach(SCOPE, "unpacked", [(SCOPE, "packed")])
    site.publish("unpacked")
    for rule_id in [atlas.add_rule("user.bob", name) for name in ("inputs", "all.zip")]:
        with atlas.session() as session:
            core_rule.update_rule(rule_id, {"lifetime": DAY}, session=session)
    found = notes(atlas)
    assert sorted(note.text.rpartition(":")[2] for note in found) == ["record", "unpacked"]

    monkeypatch.setattr(expiring, "SIZES", (0,))
    assert notes(atlas, is_thorough=True) == found
    (note,) = notes(atlas, code="unexamined-rules")
    assert "'nsync doctor'" in note.text


def random_step(site, rng):
    file, dataset = rng.choice(["record.f0", "record.f1", "a", "b"]), rng.choice(["d", "e"])
    lifetime, rules = rng.choice([None, DAY]), rng.choice([[], [rule()], [rule(DAY)]])
    step, *arguments = rng.choice(
        [
            *[(site.store, file), (site.add_rule, file, lifetime), (site.attach, dataset, file)] * 2,
            (lambda: site.add(dataset, lifetime=lifetime, rules=rules),),
            (lambda: site.add(dataset, file, lifetime=lifetime, rules=rules),),
            (lambda: site.add("c", kind="CONTAINER", lifetime=lifetime, rules=rules),),
            (site.attach, "c", rng.choice([dataset, "record"])),
            (site.detach, dataset, file),
            (site.set_lifetime, rng.choice([file, dataset, "c"]), lifetime),
            (site.remove_rule, rng.choice([file, dataset, "c"])),
            (site.publish, dataset),
            (daemons.judge_evaluator, site.atlas),
        ]
    )
    print(step.__name__, arguments, file, dataset, lifetime, rules, step(*arguments))


@pytest.mark.parametrize("seed", range(times(3, 150)))
def test_after_any_history_of_a_guest_each_record_is_whole_or_was_named(site, seed):
    """The record that was there before the guest must be whole in any case."""
    rng = random.Random(seed)
    for _ in range(25):
        random_step(site, rng)
    daemons.judge_evaluator(site.atlas)
    told, before = " ".join(note.text for note in notes(site.atlas)), site.records()
    site.end_lifetimes()
    after = site.records()
    assert after["record"] == before["record"] == {"record.f0", "record.f1"}
    for name, files in before.items():
        assert after.get(name) == files or f"{SCOPE}:{name}" in told, (name, told)


@pytest.mark.postgres
def test_the_note_costs_by_the_smaller_of_what_expires_and_what_is_shared(prepared_postgresql, tmp_path):
    with prepared_postgresql.copied(tmp_path) as (atlas, *_):
        atlas.add_scope("user.bob")
        atlas.publish_dataset("atlas.private", "record")
        atlas.edit("UPDATE dids SET expired_at = '2100-01-01' WHERE name = 'record'")
        atlas.work()

        def rows_read():
            atlas.work()
            with counting(atlas, [*OF_RUCIO, "nsync_did"]) as read:
                assert [note.text.split()[0] for note in notes(atlas)] == ["atlas.private:record"]
            return sum(read.values())

        load_datasets(atlas, "user.bob", "private", 1500)
        atlas.edit("UPDATE dids SET expired_at = '2100-01-01' WHERE scope = 'user.bob'")
        assert rows_read() < 1500
        atlas.edit("UPDATE dids SET expired_at = NULL WHERE scope = 'user.bob'")
        load_datasets(atlas, "atlas", "shared", 1500)
        rows_read()  # the index forgets the old versions of the rows
        assert rows_read() < 1500
