"""Tests that many small datasets travel in sheets, with the same rows as fact by fact, and without
an SQL statement for each (rucio_bridge.outgoing.new_files, store.update.sheet_check)."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import event

from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import decode_op
from nsync.node import follow_up
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.outgoing import new_files
from nsync.store.comparisons import COMPLETE
from nsync.store.sql.transactions import writing
from nsync.wiring import EXTENSIONS
from tests.support.bridge.curating import compare
from tests.support.bridge.parking import left_by_a_pilot
from tests.support.bridge.small_datasets import add_all_cases, add_small_datasets, files_of, make_public
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import Instance, settle
from tests.support.databases.prepared import Prepared

SHARED, UNSHARED = "atlas", "atlas.private"


def packed(instance: Instance) -> set[str]:
    return {name for (name,) in instance.query("SELECT name FROM nsync_did WHERE branch IS NOT NULL")}


@pytest.mark.parametrize(
    ("kind", "scope"),
    [
        ("sqlite", UNSHARED),
        pytest.param("sqlite", SHARED, marks=pytest.mark.long),
        pytest.param("postgresql", SHARED, marks=[pytest.mark.postgres, pytest.mark.long]),
        pytest.param("postgresql", UNSHARED, marks=[pytest.mark.postgres, pytest.mark.long]),
    ],
)
@pytest.mark.usefixtures("untimed_turns")
def test_small_datasets_end_the_same_with_sheets_and_without(
    kind: str, scope: str, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepared: Prepared = request.getfixturevalue(f"prepared_{kind}")
    found = []
    for least in (10, 1 << 30):
        monkeypatch.setattr(new_files, "FILES_MIN", least)
        (tmp_path / str(least)).mkdir()
        with prepared.copied(tmp_path / str(least)) as (atlas, cms, _):
            atlas.add_did(scope, "withdrawn")
            atlas.publish_dataset(scope, "first", 1)
            make_public(atlas, scope, ["withdrawn"])
            atlas.work()
            withdraw(atlas, Did(scope, "withdrawn"))
            add_all_cases(atlas, scope)
            atlas.set_open(scope, "withdrawn", True)
            atlas.attach(scope, "withdrawn", [(scope, "d007.f0")])
            settle([atlas, cms])
            files = {name for number in range(0 if scope == SHARED else 1, 9) for name in files_of(number)}
            assert files <= cms.names(scope)
            if scope == SHARED:
                files.remove("d007.f0")  # the scope alone does not decide on a link to a withdrawn dataset
            assert packed(cms) == (files - {"d006.f0", "d008.f1"} if least == 10 else set())
            assert ("d000" in cms.names(scope)) is (scope == SHARED)
            assert "withdrawn" not in cms.names(scope)
            withheld = sorted(atlas.query("SELECT code, reason FROM nsync_withheld"))
            found.append((cms.rows(), cms.parked(), cms.conflicts().keys(), withheld))
    assert found[0] == found[1]


def test_files_that_come_into_something_public_travel_in_sheets(either_pair: list[Instance]) -> None:
    """Those that come into a dataset that is only shown, or are detached again, stay private."""
    atlas, cms = either_pair
    atlas.add_did(UNSHARED, "all", DIDType.CONTAINER)
    for name in ("inside", "suspended"):
        atlas.add_did(UNSHARED, name)
    atlas.attach(UNSHARED, "all", [(UNSHARED, "inside")])
    make_public(atlas, UNSHARED, ["all", "suspended"])
    atlas.work()
    atlas.set_open_data(UNSHARED, "suspended", state=OpenDataDIDState.SUSPENDED)
    atlas.work()
    atlas.add_files(UNSHARED, ["f1", "f2", "f3", "detached", "secret"])
    atlas.attach(UNSHARED, "inside", [(UNSHARED, name) for name in ("f1", "f2", "f3", "detached")])
    atlas.detach(UNSHARED, "inside", [(UNSHARED, "detached")])
    columns = "scope, child_scope, did_type, child_type, bytes, adler32, created_at, updated_at"
    atlas.edit(
        f"INSERT INTO contents (name, child_name, {columns})"
        f" SELECT 'suspended', 'secret', {columns} FROM contents WHERE child_name = 'f1'"
    )
    settle([atlas, cms])
    assert packed(cms) == cms.children(UNSHARED, "inside") == {"f1", "f2", "f3"}
    assert cms.names(UNSHARED) == {"all", "inside", "suspended", "f1", "f2", "f3"}


def test_shared_files_in_a_dataset_that_becomes_public_are_stated_once(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    atlas.add_files(SHARED, ["f1", "f2"])
    atlas.add_did(UNSHARED, "data")
    atlas.attach(UNSHARED, "data", [(SHARED, "f1"), (SHARED, "f2")])
    make_public(atlas, UNSHARED, ["data"])
    settle([atlas, cms])
    stated = [
        one.key for (raw,) in cms.query("SELECT raw FROM nsync_op") for one in decode_op(raw) if hasattr(one, "key")
    ]
    assert stated.count(Did(SHARED, "f1")) == 1
    assert packed(cms) == cms.children(UNSHARED, "data") == {"f1", "f2"}


def test_one_misfit_among_many_small_datasets_is_named(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    cms.add_files(SHARED, ["d004.f1"], size=1)
    left_by_a_pilot(cms, "d004.f1")
    add_small_datasets(atlas, SHARED, 8)
    settle([atlas, cms])
    causes = [str(fact) for fact, reason in cms.parked().items() if "exists here as file of 1 bytes" in reason]
    assert causes == ["atlas:d004.f1"]
    assert cms.names(SHARED) == {"d004.f1"}
    cms.delete_replicas(SHARED, ["d004.f1"])
    cms.bridge.retry_parked(cms.now_ms + 60_000)
    assert cms.parked() == {}
    assert cms.rows() == atlas.rows()


def test_a_value_that_does_not_fit_is_found_in_any_of_many_sheets(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    add_small_datasets(atlas, SHARED, 6)
    atlas.edit("UPDATE dids SET datatype = 'AOD' WHERE name LIKE 'd00_.f_' AND name <> 'd001.f0'")
    atlas.edit(f"UPDATE dids SET datatype = '{'x' * 60}' WHERE name = 'd004.f1'")  # SQLite would take it
    settle([atlas, cms])
    assert [str(fact) for fact, reason in cms.parked().items() if "60 characters" in reason] == ["atlas:d004.f1"]


def statements_of(instance: Instance, work: Callable[[], object]) -> int:
    sent: list[None] = []

    def count(*_: object) -> None:
        sent.append(None)

    event.listen(instance.engine, "before_cursor_execute", count)
    work()
    event.remove(instance.engine, "before_cursor_execute", count)
    return len(sent)


@pytest.mark.long
@pytest.mark.parametrize("scope", [SHARED, UNSHARED])
def test_no_statement_is_sent_for_each_dataset(scope: str, sqlite_pair: list[Instance]) -> None:
    """In the shared scope, the datasets are closed after they were published."""
    atlas, cms = sqlite_pair
    counts = []
    for prefix, count in (("first", 2), ("few", 12), ("many", 24)):  # above 8 DIDs, their sizes are read first
        names = add_small_datasets(atlas, scope, count, prefix)
        if scope == SHARED:
            settle([atlas, cms])
        make_public(atlas, scope, names)
        sent = statements_of(atlas, atlas.work)
        cms.fetch(atlas)
        received = statements_of(cms, cms.work)
        with writing(atlas.engine) as connection:
            audit.request(connection, audit.PERIODIC)
        counts.append((sent, received, statements_of(atlas, atlas.work)))
        assert packed(cms) >= {name for number in range(count) for name in files_of(number, prefix)}
    assert all(many < few + 12 for few, many in zip(counts[1], counts[2])), counts


def test_comparing_and_counting_send_no_statement_for_each_dataset(sqlite_pair: list[Instance]) -> None:
    """Both members have a hidden DID, so that they must look for what is parked."""
    atlas, cms = pair = sqlite_pair
    for home, other in (pair, reversed(pair)):
        home.add_files(home.name, ["hidden"])
        settle(pair)
        other.bridge.hide(Did(home.name, "hidden"), other.now_ms)
    counts = []
    for prefix, count in (("first", 2), ("few", 4), ("many", 16)):
        make_public(atlas, UNSHARED, add_small_datasets(atlas, UNSHARED, count, prefix))
        atlas.work()
        at_home = statements_of(atlas, lambda: follow_up.read(atlas.bridge, EXTENSIONS))
        assert compare(atlas)
        settle(pair)
        counts.append((at_home, statements_of(cms, lambda: follow_up.read(cms.bridge, EXTENSIONS))))
        assert compare(cms)
    # What the query cache still holds varies a little. One statement for each dataset would add 12.
    assert all(many <= few + 3 for few, many in zip(counts[1], counts[2])), counts
    assert cms.query("SELECT state, count(*) FROM nsync_comparison GROUP BY state") == [(COMPLETE, 22)]
