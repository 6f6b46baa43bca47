"""Tests that the same change of many packed files is published and written as a run, with the same
result as fact by fact (rucio_bridge.outgoing.runs)."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from nsync.core.namespace import runs
from nsync.core.namespace.keys import Attribute, Did, Replica, Rse
from nsync.core.namespace.ops import Assert, encode_op
from nsync.rucio_bridge.outgoing import new_files
from nsync.rucio_bridge.outgoing.runs import outbox
from nsync.store.update import deriver, run_check, updater
from tests.support.bridge.curating import causes, keep_private, settle_and_compare, signed, withheld_at
from tests.support.bridge.drift import diff
from tests.support.databases.instances import Instance, common_rows, settle
from tests.support.databases.prepared import EACH_KIND, Prepared
from tests.support.scenarios import bulk_histories as bulk
from tests.support.scenarios.bulk_histories import NAMES, BulkHistory, ops_in_runs, packed, seen
from tests.support.scenarios.user_actions import TAPE

KINDS = ["sqlite", pytest.param("postgresql", marks=pytest.mark.postgres)]
SCOPE = "atlas.private"
FIRST = Did(SCOPE, NAMES[0])
ALONE = {str(seed): ("postgresql", seed) for seed in (1001, 1006)}
"""The histories that must find planted faults (tests/models/planted)."""


@pytest.fixture
def sites(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[list[Instance]]:
    """Provides three instances with two public datasets of atlas, which cms may mirror."""
    prepared: Prepared = request.getfixturevalue(f"prepared_{getattr(request, 'param', 'sqlite')}")
    with prepared.copied(tmp_path) as made:
        bulk.begin(made, [SCOPE])
        yield made


def entries(at: Instance) -> int:
    return len(at.query("SELECT key FROM nsync_entry WHERE kind <> 5"))


@pytest.mark.long
@pytest.mark.parametrize("sites", EACH_KIND, indirect=True)
def test_files_stay_packed_through_their_whole_life(sites: list[Instance]) -> None:
    atlas, cms, belle2 = sites
    before = entries(belle2)
    for change in (
        lambda: bulk.add_replicas(atlas, TAPE, SCOPE),
        lambda: bulk.add_replicas(cms, "DISK", SCOPE),
        lambda: bulk.delete_replicas(atlas, "DISK", SCOPE),
        lambda: bulk.set_column(atlas, "datatype", "AOD", SCOPE),
        lambda: bulk.set_column(atlas, "datatype", None, SCOPE),
        lambda: bulk.delete_replicas(cms, "DISK", SCOPE),
    ):
        listed = ops_in_runs(belle2)
        change()
        settle(sites)
        assert ops_in_runs(belle2) == listed + 1
        assert common_rows(*sites)
    assert [packed(one) for one in sites] == [len(NAMES)] * 3
    assert entries(belle2) == before
    published = signed(atlas), signed(cms)
    for one in sites:
        bulk.request_audit(one)
        assert one.bridge.rebuild(one.now_ms) == 0
    settle(sites)
    assert (signed(atlas), signed(cms)) == published
    assert packed(belle2) == len(NAMES)
    assert not any(diff(one).differences for one in sites)


@pytest.mark.postgres
@pytest.mark.parametrize("sites", ["postgresql"], indirect=True)
def test_json_keys_come_and_go_as_runs_and_local_and_private_ones_stay(sites: list[Instance]) -> None:
    pair = atlas, cms = sites[:2]
    bulk.set_json(cms, '{"local": 1}', SCOPE)
    for keys in ({"a": 1, "b": [2]}, {"b": "x"}):
        bulk.set_json(atlas, json.dumps(keys), SCOPE)
        settle(pair)
        assert cms.query("SELECT DISTINCT meta FROM did_meta") == [({"local": 1, **keys},)]
    assert packed(atlas) == packed(cms) == len(NAMES)
    assert ops_in_runs(cms) == 4
    keep_private(atlas, "secret")
    settle(pair)
    bulk.set_json(atlas, '{"secret": 1}', SCOPE)
    settle(pair)
    assert cms.query("SELECT DISTINCT meta FROM did_meta") == [({"local": 1},)]


def test_a_run_of_json_fits_a_rucio_without_json_and_a_long_value_needs_the_rules(sites: list[Instance]) -> None:
    atlas, cms, _ = sites
    for value, still_packed in (("1", len(NAMES)), (json.dumps("x" * runs.JSON_CHARS_MAX), 0)):
        ((_, run),) = runs.ops_of_run(runs.RunTopic(SCOPE, column="json.a"), dict.fromkeys(NAMES, value))
        atlas.bridge.publish_ops([run], atlas.now_ms)
        settle([atlas, cms])
        assert cms.catalogue()[FIRST].meta == (("json.a", value),)
        assert packed(cms) == still_packed
        assert not cms.parked()


def test_an_audit_finds_a_change_back_and_the_lost_replicas_of_a_mirror(sites: list[Instance]) -> None:
    atlas, cms, belle2 = sites
    bulk.set_column(atlas, "datatype", "AOD", SCOPE)
    bulk.add_replicas(cms, "DISK", SCOPE)
    settle(sites)
    bulk.set_column(atlas, "datatype", None, SCOPE, NAMES, True)
    bulk.delete_replicas(cms, "DISK", SCOPE, NAMES[:1], True)
    assert len(diff(atlas).differences) == len(NAMES)
    bulk.request_audit(atlas), bulk.request_audit(cms)
    settle(sites)
    assert not belle2.query("SELECT name FROM dids WHERE datatype IS NOT NULL")
    assert Replica(FIRST, Rse("cms", "DISK")) not in belle2.catalogue()
    assert common_rows(*sites)


def test_nothing_is_said_of_a_file_that_leaves_in_the_same_drain(sites: list[Instance]) -> None:
    atlas, _, belle2 = sites
    bulk.add_replicas(atlas, TAPE, SCOPE)
    bulk.set_column(atlas, "datatype", "AOD", SCOPE)
    atlas.edit("DELETE FROM contents WHERE child_name = :name", name=FIRST.name)
    settle(sites)
    with belle2.bridge.database.reading() as tx:
        assert not tx.catalogue.slots([Attribute(FIRST, "datatype")])
        assert all(
            slot.retract for its in tx.catalogue.slots([Replica(FIRST, Rse("atlas", TAPE))]).values() for slot in its
        )
    assert packed(belle2) == len(NAMES) - 1
    assert common_rows(*sites)


def test_a_value_that_no_peer_accepts_is_withheld_and_the_others_come(sites: list[Instance]) -> None:
    atlas, _, belle2 = sites
    bulk.set_column(atlas, "events", 7, SCOPE)
    bulk.set_column(atlas, "events", -1, SCOPE, NAMES[:1])
    settle(sites)
    assert [(one.fact, one.field) for one in withheld_at(atlas)] == [(FIRST, "events")]
    assert len(belle2.query("SELECT name FROM contents WHERE events = 7")) == len(NAMES) - 1


@pytest.mark.long
def test_a_run_makes_the_collections_of_its_files_due(sites: list[Instance]) -> None:
    atlas, dataset = sites[0], Did(SCOPE, "d1")
    settle_and_compare(sites)
    bulk.set_column(atlas, "datatype", "AOD", SCOPE)
    settle(sites)
    assert sites[2].catalogue()[dataset].inventory is None
    settle_and_compare(sites)
    assert causes(sites, dataset) == [""] * 3
    bulk.delete_replicas(atlas, "DISK", SCOPE)
    settle_and_compare(sites)
    assert all(causes(sites, dataset))


def test_a_column_and_a_later_flag_of_one_changeset_are_both_written(
    sites: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    atlas, _, belle2 = sites
    monkeypatch.setattr(updater, "PART_STATEMENTS", 1)
    monkeypatch.setattr("nsync.core.log.segment.OPS_MAX", 1)
    ((_, run),) = runs.ops_of_run(runs.RunTopic(SCOPE, column="datatype"), dict.fromkeys(NAMES, "AOD"))
    flag = encode_op([Assert(Attribute(FIRST, "hidden"), True)])
    atlas.bridge.publish_ops([run, flag], atlas.now_ms)
    settle(sites)
    assert belle2.query("SELECT datatype FROM dids WHERE hidden") == [("AOD",)]
    assert common_rows(*sites)
    assert packed(belle2) == len(NAMES) - 1


def test_a_rebuild_writes_nothing_of_files_that_stay_packed(sites: list[Instance]) -> None:
    atlas = sites[0]
    bulk.delete_replicas(atlas, "DISK", SCOPE)
    settle(sites)
    bulk.set_column(atlas, "adler32", "00000002", SCOPE, NAMES[-1:])
    settle(sites)
    assert atlas.conflicts()
    assert packed(atlas) == len(NAMES)
    assert atlas.bridge.rebuild(atlas.now_ms) == 0
    assert not atlas.parked()


def test_a_rebuild_writes_only_what_changes_of_a_file_that_it_unpacks(sites: list[Instance]) -> None:
    atlas = sites[0]
    bulk.set_column(atlas, "datatype", "AOD", SCOPE, NAMES[:1])
    assert atlas.bridge.rebuild(atlas.now_ms) == 1
    assert packed(atlas) == len(NAMES) - 1


def test_no_column_of_a_run_is_written_if_one_file_does_not_fit(sites: list[Instance]) -> None:
    atlas, _, belle2 = sites
    bulk.set_column(belle2, "adler32", "00000003", SCOPE, NAMES[:1], True)
    bulk.set_column(atlas, "datatype", "AOD", SCOPE)
    settle(sites)
    assert len(belle2.parked()) == len(NAMES)
    assert not belle2.query("SELECT name FROM dids WHERE datatype = 'AOD'")


def test_an_audit_finds_that_a_single_replica_of_a_packed_file_is_no_longer_available(sites: list[Instance]) -> None:
    atlas, _, belle2 = sites
    bulk.add_replicas(atlas, TAPE, SCOPE, NAMES[:1])
    settle(sites)
    atlas.edit("UPDATE replicas SET state = 'C' WHERE path IS NOT NULL", unheard=True)
    bulk.request_audit(atlas)
    settle(sites)
    assert Replica(FIRST, Rse("atlas", TAPE)) not in belle2.catalogue()


def test_the_home_does_not_derive_the_replicas_of_a_mirror_again(
    sites: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    atlas, cms, _ = sites
    bulk.add_replicas(cms, "DISK", SCOPE)
    settle(sites)
    derived, derive = [], deriver.derive
    monkeypatch.setattr(deriver, "derive", lambda *given: derived.extend(given[2]) or derive(*given))
    atlas.add_did("atlas", "later")
    settle(sites)
    assert derived
    assert not [key for key in derived if isinstance(key, Replica)]


@pytest.mark.parametrize(
    ("kind", "seed"),
    [
        ("sqlite", 8),  # it has a release, further versions and an undo
        *(pytest.param("sqlite", seed, marks=pytest.mark.long) for seed in range(120) if seed != 8),
        *(
            pytest.param("postgresql", seed, marks=[pytest.mark.long, pytest.mark.postgres])
            for seed in range(1000, 1030)
        ),
    ],
)
def test_any_history_ends_the_same_with_runs_and_without(
    kind: str,
    seed: int,
    request: pytest.FixtureRequest,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    untimed_turns: None,
) -> None:
    prepared: Prepared = request.getfixturevalue(f"prepared_{kind}")
    if seed % 3 == 0:
        monkeypatch.setattr(outbox, "PART_FILES", 5)
        monkeypatch.setattr(run_check, "PART_OPS", 1)
    ends: list[set[tuple[str, str, str]]] = []
    for least in (1 + seed % 2, 1 << 30):
        monkeypatch.setattr(runs, "STATEMENTS_MIN", least)
        for limit in ("FILES_MIN", "COUNTED_FILES_MIN"):  # tests/models/planted runs this test without small_sheets
            monkeypatch.setattr(new_files, limit, 2)
        (tmp_path / str(least)).mkdir()
        with prepared.copied(tmp_path / str(least)) as made:
            history = BulkHistory(made, seed)
            # The first files are packed both times. The second time, the rest goes fact by fact.
            monkeypatch.setattr(new_files, "FILES_MIN", least)
            history.run()
            assert least < 3 or not ops_in_runs(made[2])
            ends.append({(one.name, *line) for one in made for line in seen(one)})
    assert (sorted(ends[0] - ends[1]), sorted(ends[1] - ends[0])) == ([], []), "only with runs, and only without"
