"""Tests that a change of many files that no sheet can hold is published and applied in parts, and
yet is one changeset."""

from __future__ import annotations

from pathlib import Path

import pytest
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.core.catalogue import derive
from nsync.core.log import segment
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.rucio_bridge.outgoing import new_files
from nsync.store.catalogue import changes
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql import fact_set
from nsync.store.update import affected, deriver
from tests.support.databases.instances import Instance, cycle, settle
from tests.support.databases.prepared import Prepared

PRIVATE, PART = "atlas.private", 6
NAMES = [f"f{number:02}" for number in range(5 * PART)]


@pytest.fixture(autouse=True)
def without_sheets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(new_files, "FILES_MIN", 1 << 30)


def make_public(atlas: Instance) -> None:
    atlas.add_files(PRIVATE, NAMES)
    atlas.add_did(PRIVATE, "release")
    atlas.attach(PRIVATE, "release", [(PRIVATE, name) for name in NAMES])
    atlas.set_open(PRIVATE, "release", False)
    atlas.add_open_data(PRIVATE, "release")
    atlas.set_open_data(PRIVATE, "release", state=OpenDataDIDState.PUBLIC)


def test_the_size_of_the_parts_changes_no_op(
    prepared_sqlite: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    logs = []
    for size in (1, 1 << 30):
        monkeypatch.setattr(fact_set, "PART_FACTS", size)
        (tmp_path / str(size)).mkdir()
        with prepared_sqlite.copied(tmp_path / str(size)) as (atlas, _, _):
            make_public(atlas)
            assert [atlas.work() for _ in cycle(atlas, "atlas", 1)] == [1, 1, 1]
            logs.append(atlas.query("SELECT raw FROM nsync_op ORDER BY branch, seq"))
    assert logs[0] == logs[1]


def test_neither_side_holds_all_files_at_once(either_pair: list[Instance], monkeypatch: pytest.MonkeyPatch) -> None:
    atlas, cms = either_pair
    limits = {fact_set: "PART_FACTS", changes: "PART_FACTS", derive: "CHANGED_KEYS_MAX"}
    limits |= {deriver: "PART_LINKS", affected: "PART_OPS"}
    for module, limit in limits.items():
        monkeypatch.setattr(module, limit, PART)
    held, entries = list[int](), Catalogue.entries
    monkeypatch.setattr(Catalogue, "entries", lambda self, facts: held.append(len(facts)) or entries(self, facts))
    make_public(atlas)
    settle([atlas, cms])
    assert cms.children(PRIVATE, "release") == set(NAMES)
    atlas.edit(*(f"DELETE FROM {table} WHERE name = 'release'" for table in ("contents", "dids_opendata", "dids")))
    settle([atlas, cms])
    assert max(held) < len(NAMES)
    assert cms.names(PRIVATE) == set()
    assert atlas.names(PRIVATE) == set(NAMES)


def test_what_is_too_much_for_one_changeset_makes_several(
    sqlite_pair: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    atlas, cms = sqlite_pair
    monkeypatch.setattr(segment, "OPS_BYTES_MAX", 1000)
    monkeypatch.setattr(segment, "CHANGESET_SEGMENTS_MAX", 2)
    make_public(atlas)
    assert atlas.work() > 1
    settle([atlas, cms])
    assert cms.children(PRIVATE, "release") == set(NAMES)
    assert cms.rows() == atlas.rows()


def test_a_full_temporary_directory_is_named() -> None:
    facts = fact_set.FactSet(Did("atlas", f"few{i}") for i in range(fact_set.FEW_FACTS + 1))
    facts._database.execute("PRAGMA max_page_count = 3")
    with pytest.raises(ConfigError, match=r"disk is full.*TMPDIR"):
        facts.update(Did("atlas", str(number)) for number in range(1000))
