"""Tests that writing rows costs no more than the rows: in statements, and in the work of
PostgreSQL's plans, whatever statistics it has."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import event

from nsync.rucio_bridge.incoming.materialise import Materialise
from nsync.rucio_bridge.outgoing import new_files
from tests.support.databases.bulk_rows import load_files
from tests.support.databases.instances import Instance, settle
from tests.support.databases.prepared import Prepared

FILES = 120
ATTACH = (
    "INSERT INTO contents (scope, name, child_scope, child_name, did_type, child_type, created_at, updated_at)"
    " SELECT scope, 'd', scope, name, 'D', 'F', created_at, updated_at FROM dids WHERE did_type = 'F'"
)
ONE_DATASET_EACH = (
    "INSERT INTO dids (scope, name, account, did_type, is_open, availability, created_at, updated_at)"
    " SELECT scope, 'of.' || name, account, 'D', TRUE, 'A', created_at, updated_at FROM dids WHERE did_type = 'F'; "
) + ATTACH.replace("'d'", "'of.' || name")
SMALL_SHEETS = (
    (
        "INSERT INTO dids (scope, name, account, did_type, bytes, adler32, availability, created_at, updated_at)"
        " SELECT scope, kind || name, account, 'F', 10, adler32, 'A', created_at, updated_at"
        " FROM dids, (VALUES ('a.'), ('b.')) kinds (kind) WHERE did_type = 'F'; "
    )
    + ATTACH.replace("'d'", "'of.' || substr(name, 3)")
    + " AND name NOT LIKE 'bulk%'"
)
CHANGES = (
    ATTACH,
    ONE_DATASET_EACH,
    SMALL_SHEETS,
    "UPDATE dids SET is_open = FALSE WHERE did_type = 'D'",
    "UPDATE dids SET events = 7, datatype = 'RAW' WHERE did_type = 'F'",
    "UPDATE replicas SET state = 'T'",
    "DELETE FROM replicas",
    "UPDATE dids SET is_open = TRUE WHERE did_type = 'D'; DELETE FROM contents",
    "DELETE FROM dids WHERE did_type = 'F'",
)


@contextmanager
def while_materialising(instance: Instance, name: str, listener: Any) -> Iterator[None]:
    """Lets `listener` hear an event of the engine, only while rows are written."""
    run, running = Materialise.run, []

    def noted(*arguments: Any) -> bool:
        running.append(True)
        try:
            return run(*arguments)
        finally:
            running.pop()

    def hear(*arguments: Any) -> None:
        if running:
            listener(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Materialise, "run", noted)
        event.listen(instance.engine, name, hear)
        yield
        event.remove(instance.engine, name, hear)


def plan_of(cursor: Any, statement: str, values: Any) -> Iterator[dict[str, Any]]:
    """Runs a statement and undoes it. Yields the nodes of its plan."""
    if statement.split()[0] in ("SELECT", "WITH", "INSERT", "UPDATE", "DELETE"):
        with cursor.connection.transaction(force_rollback=True):
            ((plan,),) = cursor.connection.execute(f"EXPLAIN (ANALYZE, FORMAT JSON) {statement}", values).fetchone()
        nodes = [plan["Plan"]]
        for node in nodes:
            nodes += node.get("Plans", ())
        yield from nodes


def rows_handled(node: dict[str, Any]) -> float:
    """Returns how many rows a node of a plan has yielded or thrown away."""
    each = node["Actual Rows"] + sum(count for key, count in node.items() if key.startswith("Rows Removed"))
    return each * node["Actual Loops"]


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.parametrize(
    "analysed_after",
    [
        pytest.param(ATTACH, id="of one dataset"),
        pytest.param(None, id="none", marks=pytest.mark.long),
        pytest.param("", id="of empty tables", marks=pytest.mark.long),
    ],
)
def test_no_plan_compares_each_row_with_each_whatever_the_statistics(
    prepared_postgresql: Prepared, tmp_path: Path, analysed_after: str | None
) -> None:
    found: set[str] = set()

    def explain(cursor: Any, statement: str, values: Any, _: object) -> None:
        if any(rows_handled(node) > 20 * FILES for node in plan_of(cursor, statement, values)):
            found.add(" ".join(statement.split()))

    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        if analysed_after == "":
            cms.edit("ANALYZE")
        load_files(atlas, "atlas", FILES)
        atlas.add_did("atlas", "d")
        settle([atlas, cms])
        for change in CHANGES:
            atlas.edit(*change.split("; "))
            with while_materialising(cms, "do_execute", explain):
                settle([atlas, cms])
            if change == analysed_after:
                cms.edit("ANALYZE")
        assert len(cms.names("atlas")) == 1 + FILES
        assert not cms.parked()
    assert not found, "\n\n".join(sorted(found))


@pytest.mark.postgres
def test_few_statements_write_one_public_dataset_and_as_few_write_several(
    prepared_postgresql: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(new_files, "FILES_MIN", 1000)
    sent: list[str] = []

    def note(_: object, __: object, statement: str, values: Any, ___: object, many: bool) -> None:
        sent.extend([statement] * (len(values) if many else 1))

    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        atlas.publish_dataset("atlas", "first")
        settle([atlas, cms])
        counts = []
        for names in ("a", "bcde", "f", "ghij"):
            for name in names:
                atlas.publish_dataset("atlas", name)
            atlas.work()
            with while_materialising(cms, "before_cursor_execute", note):
                settle([atlas, cms])
            counts.append(len(sent) - sum(counts))
        # A run can send a stray statement. One for each dataset would be in both runs.
        for_one, for_several = min(counts[0::2]), min(counts[1::2])
        assert for_one <= 37, Counter(sent)
        assert for_several <= for_one + 1, Counter(sent)  # it asks once for the sizes of many entries
        assert not [one for one in sent if "TEMPORARY" in one]


@pytest.mark.postgres
def test_a_small_dataset_beside_a_larger_one_needs_no_large_hash_table(
    prepared_postgresql: Prepared, tmp_path: Path
) -> None:
    """PostgreSQL makes one in advance, for as many rows as it expects of a recursion."""
    expected: list[int] = []

    def explain(cursor: Any, statement: str, values: Any, _: object) -> None:
        nodes = plan_of(cursor, statement, values) if "RECURSIVE" in statement else ()
        expected.extend(node["Plan Rows"] for node in nodes if node["Node Type"] == "Recursive Union")

    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        load_files(atlas, "atlas", FILES)
        atlas.add_did("atlas", "d")
        atlas.edit(ATTACH)
        settle([atlas, cms])
        cms.edit("ANALYZE dids, contents, archive_contents")
        atlas.publish_dataset("atlas", "small")
        with while_materialising(cms, "do_execute", explain):
            settle([atlas, cms])
    assert max(expected) < 10_000
