"""Tests that further parents, JSON keys and second replicas leave files in sheets and runs, and
that these publish no value which a drain would keep back (rucio_bridge.outgoing.unchanged_files,
rucio_bridge.outgoing.bulk_values)."""

from __future__ import annotations

import json
from collections.abc import Sequence

import pytest

from nsync.core.namespace import runs
from nsync.core.namespace.keys import Did, Fact, anchor_of
from nsync.core.namespace.ops import OP_BYTES_MAX, checked_op
from nsync.core.namespace.sheets import encode_sheet, make_sheet
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.incoming import run_rows
from nsync.rucio_bridge.outgoing.drain import Drain
from nsync.store.catalogue import run_index
from nsync.store.catalogue.catalogue import Catalogue
from tests.support.bridge.curating import keep_private, signed, withheld_at
from tests.support.bridge.taking_back import publish, withdraw
from tests.support.databases.instances import Instance, common_rows, settle
from tests.support.scenarios import bulk_histories as bulk
from tests.support.scenarios.steps import add_tape
from tests.support.scenarios.user_actions import TAPE

SCOPE = "atlas.private"
NAMES = [f"f{number:02}" for number in range(14)]
FILES = [Did(SCOPE, name) for name in NAMES]
V1, V2 = Did(SCOPE, "v1"), Did(SCOPE, "v2")


@pytest.fixture
def singly(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Collects the files that a drain compares fact by fact."""
    names, statements = set[str](), Drain._statements

    def noting(drain: Drain, facts: Sequence[Fact]) -> object:
        names.update(name for _, *of_anchor in map(anchor_of, facts) if (name := of_anchor[-1]) in NAMES)
        return statements(drain, facts)

    monkeypatch.setattr(Drain, "_statements", noting)
    return names


def keys_at(at: Instance) -> dict[str, object]:
    return dict(at.query("SELECT name, meta FROM did_meta WHERE meta <> '{}'"))


@pytest.mark.postgres
def test_a_record_stays_in_bulk_through_its_release_an_undo_an_erratum_and_an_audit(
    pair: list[Instance], singly: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    atlas, cms = pair
    monkeypatch.setattr(run_index, "BLOCK_FILES", 4)  # so that returning files share no block with their old sheet
    monkeypatch.setattr(run_rows, "DOCUMENTS_MAX", 5)

    def settle_in_bulk() -> None:
        singly.clear()
        with monkeypatch.context() as patch:
            patch.setattr(Catalogue, "expand_sheets", lambda _: pytest.fail("the sheets are taken apart"))
            settle(pair)
        assert singly == set()
        assert bulk.packed(atlas) == bulk.packed(cms) == len(NAMES)
        assert common_rows(*pair)

    add_tape(atlas)
    atlas.add_files(SCOPE, NAMES)
    bulk.add_replicas(atlas, TAPE, SCOPE, NAMES[:6])
    keys = {f"key{number}": [number] for number in range(10)}
    bulk.set_json(atlas, json.dumps(keys), SCOPE, NAMES[3:])
    publish(atlas, V1, FILES)
    settle_in_bulk()
    assert keys_at(cms) == dict.fromkeys(NAMES[3:], keys)

    withdraw(atlas, V1)
    settle(pair)
    bulk.set_json(atlas, '{"key0": "later"}', SCOPE, NAMES[:5])
    singly.clear()
    withdraw(atlas, V1, undo=True)
    assert singly == set()
    settle_in_bulk()
    assert keys_at(cms) == {name: {"key0": "later"} for name in NAMES[:5]} | dict.fromkeys(NAMES[5:], keys)

    for name in NAMES[6:8]:  # one by one, so no run has them
        bulk.add_replicas(atlas, TAPE, SCOPE, [name])
        settle(pair)
    publish(atlas, V2, FILES)
    settle_in_bulk()
    assert cms.children(*V2.names) == set(NAMES)

    before = signed(atlas)
    bulk.request_audit(atlas)
    settle_in_bulk()
    assert signed(atlas) == before
    assert cms.bridge.rebuild(cms.now_ms) == 0

    bulk.set_json(atlas, None, SCOPE, NAMES[:1], True)
    bulk.add_replicas(atlas, TAPE, SCOPE, NAMES[-1:], True)
    atlas.edit("UPDATE replicas SET path = 'moved' WHERE name = 'f06' AND path IS NOT NULL", unheard=True)
    atlas.edit("UPDATE replicas SET state = 'B' WHERE name = 'f07' AND path IS NOT NULL", unheard=True)
    bulk.request_audit(atlas)
    settle(pair)
    assert singly == {"f00", "f06", "f07", "f13"}
    assert common_rows(*pair)


@pytest.mark.postgres
@pytest.mark.parametrize("are_new", [True, False], ids=["in sheets", "in runs"])
def test_no_value_passes_in_bulk_that_a_drain_keeps_back(pair: list[Instance], singly: set[str], are_new: bool) -> None:
    atlas, cms = pair
    keep_private(atlas, "owner", "project", "internal_note")
    atlas.add_files(SCOPE, NAMES)
    if not are_new:
        publish(atlas, V1, FILES)
    settle(pair)
    singly.clear()

    bulk.set_column(atlas, "project", "secret-column", SCOPE, NAMES)
    bulk.set_json(atlas, '{"lumi": 1, "owner": "secret-key"}', SCOPE, NAMES)
    for names, odd in (
        (NAMES[0:2], {"contact": "secret@example.org"}),
        (NAMES[2:4], {"internalNote": "secret-slip"}),
        (NAMES[9:11], {"run": {"owner": "secret-within"}}),
        (NAMES[4:6], {"k" * 300: "secret-refused"}),
    ):
        bulk.set_json(atlas, json.dumps({"lumi": 1, **odd}), SCOPE, names)
    bulk.set_column(atlas, "campaign", "/home/secret/run", SCOPE, NAMES[6:8])
    bulk.set_column(atlas, "events", 7, SCOPE, NAMES)
    bulk.set_column(atlas, "events", -1, SCOPE, NAMES[8:9])
    if are_new:
        publish(atlas, V1, FILES)
    settle(pair)

    assert "secret" not in signed(cms)
    assert keys_at(cms) == {name: {"lumi": 1} for name in NAMES}
    assert {row.did.name for row in withheld_at(atlas)} == singly == set(NAMES[:11])
    assert bulk.packed(cms) == 3


def test_new_links_of_packed_files_wait_while_an_option_is_misread(
    sqlite_pair: list[Instance], singly: set[str]
) -> None:
    atlas, cms = sqlite_pair
    atlas.add_files("atlas", NAMES)
    atlas.add_did("atlas", "open")
    settle(sqlite_pair)
    keep_private(atlas, misread={"private_metadata": "a slip"})
    atlas.attach("atlas", "open", [("atlas", name) for name in NAMES[:6]])
    settle(sqlite_pair)
    with atlas.bridge.database.writing() as tx:
        audit.request_for_dids(tx.connection, [Did("atlas", "open")])
    settle(sqlite_pair)
    assert cms.children("atlas", "open") == set()

    keep_private(atlas)
    settle(sqlite_pair)
    singly.clear()
    atlas.attach("atlas", "open", [("atlas", name) for name in NAMES[6:]])
    settle(sqlite_pair)
    assert (cms.children("atlas", "open"), singly) == (set(NAMES), set())


def test_a_file_is_new_to_the_rows_although_a_run_unpacks_it_at_once(sqlite_pair: list[Instance]) -> None:
    """cms has an equal file, whose row gets all values, and not only those of the runs."""
    atlas, cms = sqlite_pair
    cms.add_files("atlas", NAMES[:1])
    columns = {"bytes": (10,), "adler32": (bytes([0, 0, 0, 1]),), "project": ("data24",)}
    ops = [encode_sheet(make_sheet("atlas", [], [], NAMES, columns))]
    for value in ("RAW", "AOD"):
        ops += [op for _, op in runs.ops_of_run(runs.RunTopic("atlas", column="datatype"), dict.fromkeys(NAMES, value))]
    atlas.bridge.publish_ops(ops, atlas.now_ms)
    cms.fetch(atlas)
    cms.work()
    assert cms.query("SELECT DISTINCT project, datatype FROM dids WHERE scope = 'atlas'") == [("data24", "AOD")]


def test_the_longest_values_of_a_run_fit_its_ops() -> None:
    values = {f"f{number}": json.dumps("é" * (runs.JSON_CHARS_MAX - 2), ensure_ascii=False) for number in range(64)}
    ops = list(runs.ops_of_run(runs.RunTopic(SCOPE, column="json.a"), values))
    assert [name for names, _ in ops for name in names] == list(values)
    assert all(len(op) <= OP_BYTES_MAX and len(checked_op(op)) == 1 + len(names) for names, op in ops)
