"""Tests of drift: each edit of another instance's rows is found by entry and field, and repaired on
request (R7.5)."""

from __future__ import annotations

import random
from typing import Any, NamedTuple

import pytest
from rucio.db.sqla.constants import DIDType
from sqlalchemy import text

from nsync.rucio_access.tables.rows import matches
from nsync.rucio_bridge.diagnosis.drift import repair
from nsync.rucio_bridge.diagnosis.drift.compare import (
    OUTRULED,
    PARKED,
    UNHEARD,
    UNPUBLISHED,
    Comparison,
    compare_fields,
)
from nsync.rucio_bridge.status import parked
from nsync.store.parked_codes import Reason, ReasonCode
from tests.support.bridge.drift import diff, repair_all
from tests.support.databases.filled import (
    AT_CMS,
    insert_attachment,
    insert_constituent,
    insert_open_data,
    insert_replica,
)
from tests.support.databases.instances import Instance, settle
from tests.support.plugins.repetitions import seeds

# ---- the edits

AT = "WHERE scope = 'atlas' AND name ="
RSE = "rse_id = (SELECT id FROM rses WHERE rse = 'ATLAS_DISK')"
RSE_FACT = "RSE DISK of atlas"


class Edit(NamedTuple):
    """Describes an edit of atlas' rows at cms, and what must be found then."""

    sql: tuple[str, ...]
    finds: frozenset[tuple[str, str]]
    on: str = "both"


def _edit(*sql: str, finds: set[tuple[str, str]], on: str = "both") -> Edit:
    return Edit(sql, frozenset(finds), on)


EDITS = (
    _edit(f"UPDATE dids SET project = 'other' {AT} 'd1.f0'", finds={("atlas:d1.f0", "project")}),
    _edit(
        f"UPDATE dids SET campaign = 'new', run_number = NULL {AT} 'open'",
        finds={("atlas:open", "campaign"), ("atlas:open", "run_number")},
    ),
    _edit(
        f"UPDATE dids SET hidden = FALSE, monotonic = TRUE {AT} 'd1.f0'",
        finds={("atlas:d1.f0", "hidden"), ("atlas:d1.f0", "monotonic")},
    ),
    _edit(
        f"UPDATE dids SET bytes = 11, adler32 = '0000ffff' {AT} 'd1.f1'",
        finds={("atlas:d1.f1", "bytes"), ("atlas:d1.f1", "adler32")},
    ),
    _edit(f"UPDATE dids SET is_open = TRUE {AT} 'd2'", finds={("atlas:d2", "closed")}),
    _edit(f"UPDATE dids SET is_open = FALSE {AT} 'box'", finds={("atlas:box", "closed")}),
    _edit(
        f"DELETE FROM contents {AT} 'd2' AND child_name = 'd2.f0'", finds={("atlas:d2.f0 in atlas:d2", "missing row")}
    ),
    _edit(
        insert_attachment("'atlas', 'open', 'cms.private', 'secret', 'D', 'F'"),
        finds={("cms.private:secret in atlas:open", "row too much")},
    ),
    _edit(
        f"UPDATE replicas SET path = '/else/where' {AT} 'd2.f1' AND {RSE}",
        finds={(f"replica of atlas:d2.f1 at {RSE_FACT}", "path")},
    ),
    _edit(
        f"UPDATE replicas SET state = 'B' {AT} 'd2.f2' AND {RSE}",
        finds={(f"replica of atlas:d2.f2 at {RSE_FACT}", "state")},
    ),
    _edit(
        f"UPDATE replicas SET bytes = 12 {AT} 'zip' AND {RSE}", finds={(f"replica of atlas:zip at {RSE_FACT}", "bytes")}
    ),
    _edit(
        f"DELETE FROM replicas {AT} 'alone' AND {RSE}", finds={(f"replica of atlas:alone at {RSE_FACT}", "missing row")}
    ),
    _edit(
        insert_replica(f"'cms', 'c1.f0', 10, 'A', 0, '/x' {AT_CMS}"),
        finds={(f"replica of cms:c1.f0 at {RSE_FACT}", "row too much")},
    ),
    _edit(f"UPDATE rse_protocols SET hostname = 'elsewhere' WHERE {RSE}", finds={(RSE_FACT, "protocols")}),
    _edit(
        f"UPDATE rse_attr_map SET value = 'False' WHERE key = 'OpenData' AND {RSE}", finds={(RSE_FACT, "attributes")}
    ),
    _edit(f"UPDATE dids_opendata SET state = 'D' {AT} 'd1'", finds={("atlas:d1", "opendata")}),
    _edit(
        f"DELETE FROM dids_opendata_doi {AT} 'd2'",
        f"DELETE FROM dids_opendata {AT} 'd2'",
        finds={("atlas:d2", "opendata"), ("atlas:d2", "doi")},
    ),
    _edit(
        insert_open_data("'atlas', 'box'", "state", "'P'"),
        finds={("atlas:box", "opendata")},
    ),
    _edit(f"UPDATE dids_opendata_doi SET doi = '10.5072/CMS.X' {AT} 'd1'", finds={("atlas:d1", "doi")}),
    _edit(f"UPDATE dids_opendata_record SET record_id = 8 {AT} 'd1'", finds={("atlas:d1", "record")}),
    _edit(
        "DELETE FROM archive_contents WHERE child_name = 'inside'",
        finds={("atlas:inside in archive atlas:zip", "missing row")},
    ),
    _edit(
        insert_constituent("'atlas', 'alone', 'atlas', 'zip', 10, 1"),
        finds={("atlas:alone in archive atlas:zip", "row too much")},
    ),
    _edit(
        f"UPDATE did_meta SET meta = '{{\"a\": 2, \"b\": [1]}}' {AT} 'open'",
        finds={("atlas:open", "json.a"), ("atlas:open", "json.b")},
        on="postgresql",
    ),
    _edit(f"DELETE FROM did_meta {AT} 'open'", finds={("atlas:open", "json.a")}, on="postgresql"),
    _edit(
        f"UPDATE dids_opendata_meta SET meta = '{{\"t\": \"y\"}}' {AT} 'd1'",
        finds={("atlas:d1", "opendata_meta")},
        on="postgresql",
    ),
)


def edits_for(one: Instance) -> list[Edit]:
    return [edit for edit in EDITS if edit.on in ("both", one.engine.dialect.name)]


def escape_colons(sql: str) -> str:
    """Escapes the colons of JSON, which SQLAlchemy would take for parameters."""
    return sql.replace('": ', '"\\: ')


# ---- what is found and repaired


def test_where_nobody_edited_anything_nothing_is_found(cms: Instance) -> None:
    found = diff(cms)
    assert found.differences == []
    assert not any(found.counts.values())


@pytest.mark.long
def test_each_edit_is_found_by_entry_and_field_fixed_and_then_not_found(cms: Instance) -> None:
    before = cms.rows()
    for one in edits_for(cms):
        cms.edit(*map(escape_colons, one.sql))
        cms.work()
        found = diff(cms)
        assert found.drifts == one.finds, one.sql
        assert {difference.owner for difference in found.differences} == {"atlas"}
        repaired = repair_all(cms)
        assert repaired.left == {}, one.sql
        assert {str(fact) for fact in repaired.written} == {about for about, _ in one.finds}, one.sql
        assert diff(cms).differences == [], one.sql
        assert cms.rows() == before, one.sql
        assert cms.work() == 0, "a repair is not published"


@pytest.mark.parametrize("seed", seeds(2, 9))
def test_random_edits_are_all_found_and_fixed_at_once(cms: Instance, seed: int) -> None:
    """Of edits that touch the same field, only one is done."""
    rng, before = random.Random(seed), cms.rows()
    chosen = edits_for(cms)
    rng.shuffle(chosen)
    done: set[tuple[str, str]] = set()
    for one in chosen:
        touched = {(about, field.split(".")[0]) for about, field in one.finds}
        if touched & {(about, field.split(".")[0]) for about, field in done}:
            continue
        cms.edit(*map(escape_colons, one.sql), unheard=rng.random() < 0.5)
        done |= one.finds
    found = diff(cms)
    assert found.drifts == done
    repaired = repair_all(cms)
    assert repaired.left == {}
    assert diff(cms).differences == []
    assert cms.rows() == before


def test_a_deleted_did_is_written_anew_with_all_that_hung_on_it(cms: Instance) -> None:
    before = cms.rows()
    cms_sql = [f"DELETE FROM contents {AT} 'd2'"]
    cms_sql += [f"DELETE FROM {table} {AT} 'd2'" for table in ("dids_opendata_doi", "dids_opendata")]
    cms_sql += [f"DELETE FROM dids {AT} 'd2'"]
    cms.edit(*cms_sql)
    assert diff(cms).drifts == {
        ("atlas:d2", "missing row"),
        *((f"atlas:d2.f{i} in atlas:d2", "missing row") for i in range(3)),
    }
    assert repair_all(cms).left == {}
    assert diff(cms).differences == []
    assert cms.rows() == before


def test_one_scope_is_looked_at_alone(cms: Instance) -> None:
    cms.edit(
        f"UPDATE dids SET project = 'other' {AT} 'd1.f0'", f"UPDATE replicas SET path = '/else' {AT} 'd2.f1' AND {RSE}"
    )
    assert len(diff(cms, "atlas").drifts) == 2
    assert diff(cms, "cms").drifts == set()
    cms.edit(
        insert_attachment("'atlas', 'open', 'atlas', 'd1.f1', 'D', 'F'"),
    )
    assert ("atlas:d1.f1 in atlas:open", "row too much") in diff(cms, "atlas").drifts


def test_private_rows_are_never_told(cms: Instance) -> None:
    cms.add_did("cms.private", "other")
    cms.attach("cms.private", "other", [("cms.private", "secret"), ("atlas", "d1.f0")])
    cms.delete_did("cms.private", "mine")
    cms.add_open_data("cms.private", "other")
    with cms.session() as session:
        session.execute(text(insert_replica("'atlas', 'd1.f0', 10, 'A', 0, NULL FROM rses WHERE rse = 'DISK'")))
    assert diff(cms).differences == []
    cms.work()
    assert diff(cms).differences == []
    assert repair_all(cms).written == ()


# ---- what is no drift


def test_what_is_not_published_yet_is_told_apart(cms: Instance) -> None:
    cms.publish_dataset("cms", "c2")
    cms.edit(
        "UPDATE dids SET project = 'p' WHERE scope = 'cms' AND name = 'c1'", f"UPDATE dids SET project = 'p' {AT} 'd1'"
    )
    found = diff(cms)
    assert found.drifts == {("atlas:d1", "project")}
    assert found.counts[UNPUBLISHED] > 5
    assert UNHEARD not in found.counts
    cms.work()
    found = diff(cms)
    assert found.drifts == {("atlas:d1", "project")}
    assert found.counts[UNPUBLISHED] == 0


def test_own_data_that_were_changed_unseen_are_published_by_an_audit_and_not_repaired(cms: Instance) -> None:
    cms.edit("UPDATE dids SET project = 'p' WHERE scope = 'cms' AND name = 'c1'", unheard=True)
    (one,) = diff(cms).differences
    assert (one.standing, one.owner, one.field, one.row) == (
        UNHEARD,
        "cms",
        "project",
        "p",
    )
    assert "bridge audit" in one.resolve
    assert repair_all(cms).written == ()
    assert cms.query("SELECT project FROM dids WHERE scope = 'cms' AND name = 'c1'") == [("p",)]
    cms.edit("INSERT INTO nsync_audit (reason) VALUES ('asked')")
    assert [one.standing for one in diff(cms).differences] == [UNPUBLISHED]
    cms.now_ms += 10**9
    assert cms.work() == 1
    assert diff(cms).differences == []


def test_what_is_parked_is_counted_and_is_no_drift(cms: Instance) -> None:
    cms.edit(f"UPDATE dids SET project = 'p' {AT} 'd1'")
    with cms.sessions.begin() as session:
        (fact,) = [one.fact for one in diff(cms).differences]
        parked.park(
            session,
            parked.Batch("some changeset"),
            [fact],
            {fact: Reason(ReasonCode.LOCAL, "it does not fit")},
            cms.now_ms,
        )
    found = diff(cms)
    assert found.differences == []
    assert found.counts[PARKED] == 1


def test_what_was_said_here_and_waits_or_lost_is_no_drift(sqlite_pair: list[Instance]) -> None:
    """A grantee has closed a dataset, and its statement waits for the home."""
    atlas, cms = sqlite_pair
    atlas.add_did("atlas.shared", "d1")
    settle(sqlite_pair)
    cms.set_open("atlas.shared", "d1", False)
    assert cms.work() == 1
    (waits,) = diff(cms).differences
    assert (waits.standing, waits.field) == (OUTRULED, "closed")
    atlas.add_files("atlas.shared", ["f1", "f2"])
    settle(sqlite_pair)
    assert diff(cms).differences == []
    assert diff(atlas).differences == []


# ---- what a repair does not change


def test_what_local_rules_and_accounts_hold_is_not_touched(cms: Instance) -> None:
    cms.edit(insert_attachment("'atlas', 'open', 'cms', 'c1.f0', 'D', 'F'"))
    cms.add_rule("cms", "c1.f0")
    cms.add_did("atlas", "made.here")
    cms.edit(f"UPDATE dids SET project = 'other' {AT} 'd1.f0'")
    found = diff(cms)
    assert found.drifts == {
        ("cms:c1.f0 in atlas:open", "row too much"),
        ("atlas:made.here", "row too much"),
        ("atlas:d1.f0", "project"),
    }
    repaired = repair_all(cms)
    assert {str(fact) for fact in repaired.written} == {"atlas:d1.f0"}
    assert {str(fact) for fact in repaired.left} == {"cms:c1.f0 in atlas:open", "atlas:made.here"}
    assert all("local" in reason or "account 'root'" in reason for reason in repaired.left.values())
    assert len(diff(cms).drifts) == 2
    assert cms.parked() == {}


def test_a_replica_that_local_rules_lock_is_not_removed(cms: Instance) -> None:
    cms.edit(
        insert_replica(f"'cms', 'c1.f0', 10, 'A', 1, '/x' {AT_CMS}"),
    )
    (fact,) = repair_all(cms).left
    assert str(fact).startswith("replica of cms:c1.f0")
    assert len(cms.query("SELECT 1 FROM replicas WHERE path = '/x'")) == 1


def test_what_does_not_fit_is_left_and_the_rest_is_fixed(cms: Instance) -> None:
    cms.edit(
        f"DELETE FROM dids_opendata_doi {AT} 'd2'",
        insert_open_data("'cms.private', 'mine'", "state", "'D'"),
        insert_open_data("'cms.private', 'mine'", "doi", "'10.5072/ATLAS.D2'"),
        f"UPDATE dids SET project = 'other' {AT} 'd1.f0'",
    )
    repaired = repair_all(cms)
    assert {str(fact) for fact in repaired.written} == {"atlas:d1.f0"}
    assert cms.parked() == {}
    ((fact, reason),) = repaired.left.items()
    assert str(fact) == "atlas:d2"
    assert "10.5072/ATLAS.D2" in reason


# ---- small cases, which find the planted faults (tests/models/planted)


def share_a_dataset(federation: list[Instance]) -> tuple[Instance, Instance]:
    """Gives cms two datasets of atlas. Returns atlas and cms."""
    atlas, cms = federation[:2]
    atlas.publish_dataset("atlas", "d1")
    atlas.add_did("atlas", "open")
    cms.add_files("cms.private", ["secret"])
    settle(federation)
    return atlas, cms


def test_edits_of_foreign_rows_are_found_and_fixed(sqlite_pair: list[Instance]) -> None:
    _, cms = share_a_dataset(sqlite_pair)
    before = cms.rows()
    path = f"UPDATE replicas SET path = '/else' {AT} 'd1.f1' AND {RSE}"
    cms.edit(
        insert_attachment("'atlas', 'open', 'cms.private', 'secret', 'D', 'F'"),
        path,
        f"DELETE FROM contents {AT} 'd1' AND child_name = 'd1.f0'",
    )
    assert diff(cms).drifts == {
        ("cms.private:secret in atlas:open", "row too much"),
        ("atlas:d1.f0 in atlas:d1", "missing row"),
        (f"replica of atlas:d1.f1 at {RSE_FACT}", "path"),
    }
    assert len(repair_all(cms).written) == 3
    assert diff(cms).differences == []
    assert cms.rows() == before


def test_of_private_rows_nothing_is_told_and_of_parked_ones_only_how_many(sqlite_pair: list[Instance]) -> None:
    _, cms = share_a_dataset(sqlite_pair)
    cms.add_did("cms.private", "mine")
    cms.attach("cms.private", "mine", [("cms.private", "secret"), ("atlas", "d1.f0")])
    cms.add_open_data("cms.private", "mine")
    at_home = insert_replica("'atlas', 'd1.f0', 10, 'A', 0, NULL FROM rses WHERE rse = 'DISK'")
    cms.edit(at_home, f"UPDATE dids SET project = 'p' {AT} 'd1'")
    assert diff(cms).drifts == {("atlas:d1", "project")}
    (fact,) = [one.fact for one in diff(cms).differences]
    with cms.sessions.begin() as session:
        parked.park(
            session,
            parked.Batch("some changeset"),
            [fact],
            {fact: Reason(ReasonCode.LOCAL, "it does not fit")},
            cms.now_ms,
        )
    assert diff(cms).differences == []
    assert diff(cms).counts[PARKED] == 1


def test_own_rows_are_never_fixed_and_are_told_from_what_waits_for_the_node(sqlite_pair: list[Instance]) -> None:
    """One own row was changed without a trigger, so it needs an audit. Another one is in the
    outbox, so it waits for the node. A repair changes neither of them."""
    atlas, _ = share_a_dataset(sqlite_pair)
    atlas.edit(f"UPDATE dids SET project = 'p' {AT} 'd1'", unheard=True)
    atlas.edit(f"UPDATE dids SET campaign = 'c' {AT} 'd1.f0'")
    assert {(one.standing, one.field) for one in diff(atlas).differences} == {
        (UNHEARD, "project"),
        (UNPUBLISHED, "campaign"),
    }
    assert repair_all(atlas).written == ()
    assert atlas.query(f"SELECT project FROM dids {AT} 'd1'") == [("p",)]


def test_what_a_local_rule_holds_and_what_a_user_made_is_not_removed(sqlite_pair: list[Instance]) -> None:
    _, cms = share_a_dataset(sqlite_pair)
    cms.add_rule("cms.private", "secret")
    cms.add_did("atlas", "made.here")
    cms.edit(insert_attachment("'atlas', 'open', 'cms.private', 'secret', 'D', 'F'"))
    repaired = repair_all(cms)
    assert repaired.written == ()
    assert len(repaired.left) == 2 == len(diff(cms).drifts)
    assert cms.query(f"SELECT 1 FROM dids {AT} 'made.here'")
    assert cms.query("SELECT 1 FROM contents WHERE child_name = 'secret'")


def test_a_local_dataset_stays_attached_while_rules_above_lock_what_is_in_it(sqlite_pair: list[Instance]) -> None:
    """If a repair detached it, Rucio's judge would remove the locks, and its reaper would delete
    the files."""
    atlas, cms = share_a_dataset(sqlite_pair)
    atlas.add_did("atlas", "c", DIDType.CONTAINER)
    settle(sqlite_pair)
    cms.add_did("cms.private", "mine")
    cms.attach("cms.private", "mine", [("cms.private", "secret")])
    cms.edit(insert_attachment("'atlas', 'c', 'cms.private', 'mine', 'C', 'D'"))
    cms.add_rule("atlas", "c")
    assert cms.query("SELECT name FROM locks") == [("secret",)]
    assert cms.query("SELECT 1 FROM dataset_locks") == []
    ((fact, reason),) = repair_all(cms).left.items()
    assert str(fact) == "cms.private:mine in atlas:c"
    assert "local locks use" in reason
    assert cms.query("SELECT child_name FROM contents WHERE name = 'c'") == [("mine",)]


def test_an_unlocked_replica_goes_though_another_one_of_its_file_is_locked(cms: Instance) -> None:
    cms.add_rule("cms", "c1.f0")
    assert cms.query("SELECT lock_cnt FROM replicas WHERE name = 'c1.f0'") == [(1,)]
    cms.edit(insert_replica(f"'cms', 'c1.f0', 10, 'A', 0, '/x' {AT_CMS}"))
    assert repair_all(cms).left == {}
    assert cms.query("SELECT lock_cnt FROM replicas WHERE name = 'c1.f0'") == [(1,)]


def test_of_a_did_of_which_local_users_have_something_to_say_nothing_is_fixed(
    sqlite_pair: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A grantee can have the right to change one field of a DID and not another one. A repair of
    the second field must not overwrite what its users did to the first one."""
    _, cms = share_a_dataset(sqlite_pair)
    cms.edit(f"UPDATE dids SET project = 'p', campaign = 'c' {AT} 'd1'")
    of = Comparison.differences_of

    def granted(self: Comparison, facts: Any) -> Any:
        return (one._replace(standing=UNHEARD) if one.field == "campaign" else one for one in of(self, facts))

    monkeypatch.setattr(Comparison, "differences_of", granted)
    ((fact, reason),) = repair_all(cms).left.items()
    assert str(fact) == "atlas:d1"
    assert "nsync bridge audit" in reason
    assert cms.query(f"SELECT project, campaign FROM dids {AT} 'd1'") == [("p", "c")]


def test_a_repair_signs_nothing(sqlite_pair: list[Instance]) -> None:
    _, cms = share_a_dataset(sqlite_pair)
    cms.add_did("cms", "new")
    cms.edit(f"UPDATE dids SET project = 'p' {AT} 'd1'")
    before = cms.segments(cms.bridge.me.author)
    assert [str(fact) for fact in repair_all(cms).written] == ["atlas:d1"]
    assert cms.segments(cms.bridge.me.author) == before
    assert cms.work() == 1


def test_a_private_file_that_is_attached_to_foreign_open_data_stays_private(sqlite_pair: list[Instance]) -> None:
    _, cms = share_a_dataset(sqlite_pair)
    cms.edit(insert_attachment("'atlas', 'd1', 'cms.private', 'secret', 'D', 'F'"))
    cms.work()
    assert "cms.private:secret" not in set(map(str, cms.catalogue()))


def test_of_too_much_for_one_transaction_the_rest_is_fixed_by_the_next(
    sqlite_pair: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, cms = share_a_dataset(sqlite_pair)
    monkeypatch.setattr(repair, "FACTS_MAX", 2)
    cms.edit("UPDATE dids SET project = 'p', campaign = 'c' WHERE scope = 'atlas' AND name <> 'open'")
    first, second, third = repair_all(cms), repair_all(cms), repair_all(cms)
    assert [(len(one.written), one.more) for one in (first, second, third)] == [(2, True), (2, False), (0, False)]
    assert diff(cms).differences == []


# ---- two ways to compare agree


def test_compare_names_a_field_exactly_where_matches_sees_a_difference(cms: Instance) -> None:
    catalogue = cms.catalogue()
    rows = cms.written(catalogue)
    for fact, entry in catalogue.items():
        for row in rows.values():
            if type(row) is type(entry) or isinstance(row, type(entry)):
                assert bool(compare_fields(entry, row)) == (not matches(entry, row)), (fact, row)
