"""Tests that a dry run names what the next run signs, and is in nobody's way (R7.23)."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import text

from nsync.common import failpoints
from nsync.core.log.segment import decode_frame
from nsync.core.namespace.keys import Attribute, Did, Replica
from nsync.core.namespace.ops import Assert, Retract, decode_op
from nsync.rucio_bridge.capture import audit, stale
from nsync.rucio_bridge.node import dry_run as dry_runs
from nsync.rucio_bridge.node.dry_run import dry_run
from nsync.store.sql import giving_way, transactions
from tests.models.reference.bridge import below, names, records
from tests.support.bridge.curating import authors, causes, end_pattern, keep_private, set_meta, set_open_data
from tests.support.databases.instances import Instance, everything, settle
from tests.support.databases.polled import ask_for_audit
from tests.support.histories import facts
from tests.support.histories.acts import HOME
from tests.support.histories.members import template_for
from tests.support.histories.search import Search
from tests.support.histories.verdicts import require_none
from tests.support.histories.worlds import STARTS, WALKED, WORLDS
from tests.support.plugins.repetitions import times
from tests.support.waiting import wait_until

SCOPE = "atlas.private"


def tried(at, **more):
    scopes = [scope for (scope,) in at.query("SELECT scope FROM nsync_shared_scope")]
    return dry_run(at.bridge, scopes, {}, at.now_ms + 1000, **more)


@pytest.fixture
def members(prepared_postgresql, tmp_path):
    with prepared_postgresql.copied(tmp_path) as made:
        yield made


def test_it_names_records_scopes_and_rses_and_changes_nothing(either_pair):
    atlas = either_pair[0]
    atlas.publish_dataset(SCOPE, "d", files=40)
    atlas.add_files(SCOPE, ["secret"])
    atlas.add_files("atlas", ["loose"], size=7)
    atlas.add_did(SCOPE, "again")
    atlas.attach(SCOPE, "again", [(SCOPE, "d.f0"), ("atlas", "loose")])
    atlas.add_did(SCOPE, "all", DIDType.CONTAINER)
    atlas.attach(SCOPE, "all", [(SCOPE, "d"), (SCOPE, "again")])
    atlas.set_open(SCOPE, "all", False)
    atlas.add_open_data(SCOPE, "all")
    atlas.set_open_data(SCOPE, "all", OpenDataDIDState.PUBLIC)
    atlas.bridge.grants.option = ("cms",)
    before = everything(atlas)
    found = tried(atlas)
    assert everything(atlas) == before
    assert found.is_all
    assert list(found.preview.records()) == [(f"{SCOPE}:all", "PUBLIC", 41, 407), (f"{SCOPE}:d", "PUBLIC", 40, 400)]
    assert [scope[:4] for scope in found.preview.scopes()] == [("atlas", 0, 1, 7), (SCOPE, 3, 40, 400)]
    assert ("cms", SCOPE, ("replica",)) in [(grant.to, grant.scope, grant.verbs) for grant in found.preview.grants]
    (disk,) = found.preview.rses()
    assert (disk.rse, disk.replicas) == ("DISK", 41)
    assert disk.addresses[0].endswith(atlas.query("SELECT prefix FROM rse_protocols")[0][0])

    atlas.work()
    atlas.attach(SCOPE, "again", [(SCOPE, "secret")])
    assert list(tried(atlas).preview.records()) == [(f"{SCOPE}:all", "PUBLIC", 1, 10)]


@pytest.mark.postgres
def test_it_names_each_key_with_the_value_that_looks_personal_and_no_private_one(members):
    atlas, record = members[0], Did(SCOPE, "d")
    keep_private(atlas, "internal_*")
    atlas.publish_dataset(SCOPE, "d", files=40)
    atlas.edit("UPDATE dids SET campaign = CASE name WHEN 'd.f7' THEN 'ann@example.org' ELSE 'mc' END")
    set_meta(atlas, Did(SCOPE, "d.f3"), {"shift": {"crew": [{"phone": "+41 22 000 00 00"}]}, "internal_note": "hush"})
    people = [*authors(2000), {"name": "x" * 300 + " /CN=Ann"}]  # a large value, which travels in parts
    set_open_data(atlas, record, meta={"authors": people, "internal_remark": "hush", "notes": []})
    set_meta(atlas, record, {"k" * 300: "its key is too long"})
    set_meta(atlas, record, {"contact": "bob@example.org"})
    for released in ("campaign", "shift"):
        end_pattern(atlas, released)
    found = tried(atlas)
    keys = {(key.kind, key.key): key[2:6] for key in found.preview.metadata()}
    assert keys == {
        ("column", "campaign"): (41, "ann@example.org", f"{SCOPE}:d.f7", True),
        ("json", "shift.crew[].phone"): (1, "+41 22 000 00 00", f"{SCOPE}:d.f3", True),
        ("document", "authors[].name"): (1, f"…{'x' * 48} /CN=Ann", f"{SCOPE}:d", True),
        ("document", "authors[].affiliation"): (1, "Some Institute of Physics", f"{SCOPE}:d", False),
        ("document", "notes"): (1, "[]", f"{SCOPE}:d", False),
    }
    assert {key.key for key in found.preview.metadata() if key.has_other_values} == {"campaign", "authors[].name"}
    assert found.private_keys == ("internal_*",)
    assert sorted((row["did"], row["code"]) for _, row in found.preview.withheld()) == [
        (f"{SCOPE}:d", "doubtful"),
        (f"{SCOPE}:d", "name"),
    ]
    assert "bob@" not in repr(list(found.preview.withheld()))


@pytest.mark.postgres
def test_it_finishes_beside_an_open_transaction_and_users_who_never_rest(members):
    atlas, made = members[0], []
    atlas.publish_dataset(SCOPE, "d")
    atlas.edit("DELETE FROM nsync_outbox")
    ask_for_audit(atlas)

    def write(point):
        if point == "publish-drained":
            made.append(f"new{len(made)}")
            atlas.add_did("atlas", made[-1])
            set_meta(atlas, Did(SCOPE, "d"), {"campaign": made[-1]})

    with atlas.engine.begin() as slow, failpoints.watched(write):
        slow.execute(text("UPDATE dids SET accessed_at = now() WHERE name = 'd.f0'"))
        found = tried(atlas)
    assert made
    assert found.is_all
    assert list(found.preview.records()) == [(f"{SCOPE}:d", "PUBLIC", 3, 30)]


@pytest.mark.postgres
def test_a_record_is_not_called_edited_while_the_first_audit_waits(members):
    atlas, record = members[0], Did(SCOPE, "d")
    atlas.publish_dataset(*record.names)
    atlas.edit("DELETE FROM nsync_outbox")
    ask_for_audit(atlas)
    with atlas.bridge.database.writing_rucio() as tx:
        stale.renew_all(tx)
    with atlas.engine.begin() as slow:
        slow.execute(text("UPDATE accounts SET email = 'x'"))
        assert causes([atlas], record) == [None]
    assert causes([atlas], record) == [""]


def migrate(at):
    at.edit("SET LOCAL lock_timeout = 0", "LOCK TABLE contents")


def end_an_import(at):
    with at.engine.begin() as connection:
        transactions.begin_writing_late(connection)


@pytest.mark.postgres
@pytest.mark.parametrize("other", [migrate, end_an_import])
def test_it_ends_for_any_session_that_waits_while_it_collects_its_lists(members, other, monkeypatch):
    monkeypatch.setattr(giving_way, "LOOK_EVERY_S", 0)
    monkeypatch.setattr(giving_way, "IDLE_S_MAX", 60)
    atlas, others = members[0], []
    atlas.publish_dataset(SCOPE, "d")
    waits = (
        "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event IN ('relation', 'PgSleep')"
    )

    def begin_other(progress):
        if " 0 new ones" in progress:
            return
        others.append(pool.submit(other, atlas))
        wait_until(lambda: atlas.query(waits), lambda: "a session that waits")

    with ThreadPoolExecutor(1) as pool:
        found = tried(atlas, tell_progress=begin_other)
    assert [one.result() for one in others] == [None]
    assert "needed one of its locks" in found.incomplete


def test_only_applying_has_a_time_limit_except_on_sqlite(either_pair, monkeypatch):
    atlas, cms = either_pair
    atlas.publish_dataset(SCOPE, "d")
    cms.add_did("cms", "theirs")
    cms.work()
    atlas.fetch(cms)
    assert tried(atlas).applied == {"did": 1}
    monkeypatch.setattr(dry_runs, "S_MAX", 0)
    found = tried(atlas)
    assert "0 s were over" in found.incomplete
    assert not found.applied
    assert found.published["did"] == (0 if atlas.engine.dialect.name == "sqlite" else 4)


@pytest.mark.postgres
def test_a_held_foreign_row_leaves_the_own_lists_whole(members):
    atlas, cms, _ = members
    cms.add_did("cms", "theirs")
    settle(members)
    set_meta(cms, Did("cms", "theirs"), {"campaign": "x"})
    cms.work()
    atlas.fetch(cms)
    atlas.publish_dataset(SCOPE, "d")
    with atlas.engine.begin() as slow:
        slow.execute(text("UPDATE dids SET accessed_at = now() WHERE name = 'theirs'"))
        found = tried(atlas)
    assert "All local changes are listed" in found.incomplete
    assert found.published["did"] == 4


# ---- in random histories


def require_the_same(found, stated, shown):
    """Compares a dry run with the statements in the log, and the namespace after them."""
    kinds = Counter(type(one.key).__name__.lower() + " removed" * isinstance(one, Retract) for one in stated)
    assert {kind: count for kind, count in found.published.items() if kind != "acknowledgement"} == kinds
    asserts = [one for one in stated if isinstance(one, Assert)]
    sizes = {str(one.key): one.value.size for one in asserts if isinstance(one.key, Did)}
    assert sum(scope.collections + scope.files for scope in found.preview.scopes()) == len(sizes)
    listed = {record.did: record for record in found.preview.records()}
    for did in records(shown):
        new = [sizes[name] for name in below({did}, shown, names(shown)) if sizes.get(name) is not None]
        assert (listed[did][2:] if did in listed else (0, 0)) == (len(new), sum(new)), did
    values = [one for one in asserts if isinstance(one.key, Attribute)]
    assert {str(one.key.fact) for one in values if one.key.field == "opendata"} <= listed.keys()
    fields = Counter(one.key.field for one in values)
    keys = {key.key: key.dids for key in found.preview.metadata()}
    for key, field in {"campaign": "campaign", "doi": "doi", "colour": "json.colour", "title": "opendata_meta"}.items():
        assert keys.get(key, 0) == fields[field], key
    replicas = Counter(one.key.rse.rse for one in asserts if isinstance(one.key, Replica))
    assert {rse.rse: rse.replicas for rse in found.preview.rses() if rse.replicas} == replicas


@pytest.mark.parametrize("is_bulk", times([True], [False, True]))
@pytest.mark.parametrize("world", times(["two-scopes", "documents"], [*STARTS, *WALKED]))
def test_in_random_histories_it_equals_what_the_next_run_signs(world, is_bulk, request, monkeypatch):
    work, compared = Instance.work, []

    def work_after_a_dry_run(at):
        if at.name != HOME:
            return work(at)
        if WORLDS[world].is_polled:
            ask_for_audit(at)
        found, before = tried(at), set(at.frames())
        with transactions.writing(at.engine) as connection:  # a dry run includes an audit that still pauses
            audit.end_pauses(connection)
        done = work(at)
        ops = [op for frame in at.frames() if frame not in before for op in decode_frame(frame).ops]
        stated = [part for op in ops for part in decode_op(op)]
        assert found.is_all == (HOME not in found.changesets)
        if found.is_all:
            require_the_same(found, stated, facts.shape_of(at.catalogue()))
        compared.extend(stated)
        return done

    monkeypatch.setattr(Instance, "work", work_after_a_dry_run)
    with Search(world, template_for(WORLDS[world], request), is_bulk) as search:
        require_none(map(search.walk, range(times(1, 3))))
    assert compared
