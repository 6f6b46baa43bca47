"""Tests that `nsync diff` finds the same with sheets as fact by fact, and that only files that
differ are compared fact by fact (rucio_bridge.diagnosis.drift.packed_rows)."""

from __future__ import annotations

import random
from collections import Counter
from contextlib import suppress
from itertools import product
from typing import Any, Optional

import pytest
from rucio.common.types import InternalScope
from rucio.core.did import attach_dids
from rucio.core.rse import add_rse, add_rse_attribute
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError

from nsync.core.namespace.keys import anchor_of
from nsync.rucio_bridge.capture import triggers
from nsync.rucio_bridge.diagnosis.drift import compare, packed_rows, unexpected_rows
from nsync.rucio_bridge.diagnosis.drift.compare import PARKED, Comparison
from tests.support.bridge.curating import keep_private
from tests.support.bridge.drift import diff, repair_all
from tests.support.databases.filled import insert_attachment, insert_constituent, insert_into, insert_open_data
from tests.support.databases.instances import ROOT, Instance, settle
from tests.support.plugins.repetitions import times

NAMES = [f"{'fF'[number % 2]}{number:02}" for number in range(36)]
"""Many databases order these otherwise than Python."""
SCOPES = {"atlas": ("atlas", "atlas.private"), "cms": ("atlas", "far")}
"""Holds the names of the two scopes with files at each instance."""

FILE, CHILD = "scope = :scope AND name = :name", "child_scope = :scope AND child_name = :name"
REPLICA = f"{FILE} AND rse_id = :rse"
COLUMNS = (
    *("bytes = 11", "bytes = NULL", "did_type = 'D'", "availability = 'L'", "availability = NULL"),
    *("adler32 = '0000ffff'", "adler32 = NULL", "adler32 = 'A1'", "adler32 = 'no'", f"md5 = '{7:032x}'", "md5 = NULL"),
    *("events = 1", "events = NULL", f"guid = '{99:032x}'", "guid = NULL", "datatype = 'RAW'", "datatype = NULL"),
    *("campaign = ''", "run_number = 0", "phys_group = 'top'", "phys_group = NULL"),
    *("transient = true", "transient = NULL", "hidden = true", "hidden = NULL", "monotonic = true", "obsolete = true"),
)
OF_REPLICAS = (
    *("state = 'B'", "state = 'C'", "state = 'T'", "bytes = 12", "bytes = NULL"),
    *("path = 'else/where'", "path = '/' || path", "path = NULL", "path = ''"),
)
JSON = ('{"energy": 8}', '{"internal_note": 1}', "{}")
EDITS = (
    *([f"UPDATE dids SET {change} WHERE {FILE}"] for change in COLUMNS),
    *([f"UPDATE replicas SET {change} WHERE {REPLICA}"] for change in OF_REPLICAS),
    *([insert_into("did_meta", "scope, name, meta", f":scope, :name, '{one}'")] for one in JSON),
    *([insert_open_data(":scope, :name", "state", state)] for state in ("'P'", "'D'")),
    *([insert_attachment(f":scope, '{dataset}', :scope, :name, 'D', 'F'")] for dataset in ("all", "some")),
    [insert_constituent(":scope, :name, 'atlas', 'a.zip', 10, 1")],
    [insert_into("replicas", "rse_id, scope, name, bytes, state, path", ":rse, :scope, :name, 10, 'A', 'x'")],
    [insert_into("dids", "scope, name, account, did_type, bytes", ":scope, :name || 'x', 'root', 'F', 1")],
    [f"DELETE FROM replicas WHERE {REPLICA}"],
    [f"DELETE FROM contents WHERE {CHILD}"],
    [f"DELETE FROM archive_contents WHERE {CHILD}"],
    [f"DELETE FROM contents WHERE {CHILD}", *(f"DELETE FROM {table} WHERE {FILE}" for table in ("replicas", "dids"))],
    [f"UPDATE dids SET bytes = 12 WHERE {FILE}", f"UPDATE replicas SET bytes = 12 WHERE {FILE}"],
)
OF_MANY = (
    "UPDATE dids SET phys_group = 'top'",
    "UPDATE replicas SET path = 'else/where'",
    "DELETE FROM nsync_lent",
    "UPDATE rses SET deleted = true WHERE id = :rse",
    insert_into("rse_attr_map", "rse_id, key, value", ":rse, 'lfn2pfn_algorithm', 'identity'"),
)


def share_files(atlas: Instance, cms: Instance) -> None:
    """Lets atlas publish files in a shared and a private scope. cms has another name for the second
    one."""
    with atlas.session() as session:
        add_rse_attribute(add_rse("TAPE", deterministic=False, session=session), "OpenData", True, session=session)
    for one in (atlas, cms):
        keep_private(one, "internal_*", "phys_group")
    cms.bridge.map_scopes({"atlas.private": "far"})
    for scope in SCOPES["atlas"]:
        release(atlas, scope)
    atlas.add_files("atlas", ["a.zip"])
    with atlas.session() as session:
        inside = [{"scope": InternalScope("atlas"), "name": name, "bytes": 10} for name in NAMES[:4]]
        attach_dids(InternalScope("atlas"), "a.zip", inside, ROOT, session=session)
    atlas.edit(
        f"UPDATE dids SET md5 = '{1:032x}', transient = true WHERE name LIKE '_1_'",
        "UPDATE dids SET phys_group = 'higgs' WHERE name LIKE '_2_'",
        to_tape("name LIKE '_0_'"),
    )
    settle([atlas, cms])


def release(at: Instance, scope: str) -> None:
    """Makes a PUBLIC dataset, and one that has every fifth of its files."""
    at.add_files(scope, NAMES, adler32="000000a1")
    for dataset, names in (("all", NAMES), ("some", NAMES[::5])):
        at.add_did(scope, dataset)
        at.attach(scope, dataset, [(scope, name) for name in names])
    for number, name in enumerate(NAMES):
        values = f"datatype = 'AOD', events = {100 + number}, guid = '{scope.count('.')}{number:031x}'"
        at.edit(f"UPDATE dids SET {values} WHERE {FILE}", scope=scope, name=name)
    at.set_open(scope, "all", False)
    at.edit(insert_open_data(f"'{scope}', 'all'", "state", "'P'"))


def to_tape(where: str) -> str:
    values = (
        "(SELECT id FROM rses WHERE rse = 'TAPE'), scope, name, bytes, 'A', 0, '/t/' || name, created_at, updated_at"
    )
    columns = "rse_id, scope, name, bytes, state, lock_cnt, path, created_at, updated_at"
    return f"INSERT INTO replicas ({columns}) SELECT {values} FROM dids WHERE did_type = 'F' AND {where}"


def change_in_bulk(atlas: Instance, cms: Instance) -> None:
    """Publishes second replicas, deleted replicas and a changed column."""
    for statement in (
        to_tape("name LIKE '_2_' OR name LIKE '_3_'"),
        "DELETE FROM replicas WHERE name LIKE '_3_' AND path IS NULL",
        "UPDATE dids SET datatype = 'DAOD' WHERE name LIKE '_1_' OR name LIKE '_2_'",
    ):
        atlas.edit(statement)
        settle([atlas, cms])


def findings(tx: Any, scope: Optional[str] = None) -> tuple[Counter[str], Counter[str], int]:
    finder = Comparison(tx)
    return Counter(map(repr, finder.differences(scope))), +finder.counts, finder.compared


def assert_equal_findings(at: Instance, rng: random.Random, edits: list[list[str]]) -> Counter[str]:
    """Makes each edit at another file, compares in both ways, and undoes all. Returns the
    counts."""
    rses = [str(id) for (id,) in at.query("SELECT id FROM rses WHERE id IN (SELECT rse_id FROM replicas) ORDER BY rse")]
    rses += rses[:1] * 3  # all files are at the first one
    scope = None if len(edits) >= len(EDITS) else rng.choice((None, *SCOPES["atlas"]))
    with at.bridge.database.reading() as tx, pytest.MonkeyPatch.context() as patch:
        with triggers.not_captured(tx.connection):
            for statements, file in zip(edits, rng.sample([*product(SCOPES[at.name], NAMES)], len(edits))):
                values = {"scope": file[0], "name": file[1], "rse": rng.choice(rses)}
                with suppress(IntegrityError), tx.connection.begin_nested():
                    for sql in statements:
                        for key, value in values.items():
                            sql = sql.replace(f":{key}", f"'{value}'")
                        tx.connection.execute(text(sql))
        for module, limit in ((packed_rows, "PART_FILES"), (unexpected_rows, "ROWS_MAX"), (compare, "PART_FACTS")):
            patch.setattr(module, limit, rng.choice((25, 1000)))
        with_sheets = findings(tx, scope)
        patch.setattr(packed_rows, "BY_COLUMNS", False)
        assert with_sheets == findings(tx, scope), edits
        return with_sheets[1]


def test_random_drift_is_found_as_fact_by_fact(either_pair: list[Instance]) -> None:
    pair = atlas, cms = either_pair
    share_files(atlas, cms)
    found: Counter[str] = Counter()
    for at, statement in product(pair, OF_MANY[:3]):
        assert_equal_findings(at, random.Random(0), [[statement]])
    rounds = times(1, 60)
    for seed in range(rounds):
        rng = random.Random(seed)
        if seed == rounds // 2:
            change_in_bulk(atlas, cms)
            atlas.attach("atlas", "some", [("atlas", "F01")])
            keep_private(atlas, "internal_*", "phys_group", "events")
            cms.add_files("atlas", ["late1"], size=1)
            atlas.add_files("atlas", ["late1", "late2", "late3"])
            settle(pair)
        for at in pair:
            edits = rng.sample(EDITS, len(EDITS) if seed < 2 or seed % 2 == 0 else rng.randrange(30))
            found += assert_equal_findings(at, rng, edits + ([[rng.choice(OF_MANY)]] if seed % 4 == 3 else []))
    assert found["drift"]
    assert found["unheard"]
    assert found[PARKED]


@pytest.mark.long
def test_only_what_differs_is_compared_fact_by_fact(
    either_pair: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    atlas, cms = either_pair
    share_files(atlas, cms)
    singly: set[str] = set()

    def noting(original: Any) -> Any:
        def compared(self: Comparison, facts: Any, *more: Any) -> Any:
            singly.update(anchor_of(fact)[-1] for fact in facts)
            return original(self, facts, *more)

        return compared

    def files_at(at: Instance) -> tuple[set[str], int]:
        singly.clear()
        differences = diff(at).differences
        return singly & set(NAMES), len(differences)

    for method in ("_mismatches", "unexpected"):
        monkeypatch.setattr(Comparison, method, noting(getattr(Comparison, method)))
    assert files_at(atlas) == files_at(cms) == (set(), 0)
    change_in_bulk(atlas, cms)
    assert files_at(atlas) == files_at(cms) == (set(), 0)
    cms.edit(
        "UPDATE dids SET datatype = 'RAW' WHERE scope = 'far' AND name = 'f10'",
        insert_attachment("'atlas', 'some', 'atlas', 'f12', 'D', 'F'"),
        insert_into(
            "replicas",
            "rse_id, scope, name, bytes, state, lock_cnt",
            "id, 'far', 'f14', 10, 'A', 0 FROM rses WHERE rse = 'ATLAS_TAPE'",
        ),
    )
    assert files_at(cms) == ({"f10", "f12", "f14"}, 3)
    assert len(repair_all(cms).written) == 3
    assert files_at(cms) == (set(), 0)
