"""Tests that writing rows costs no more than the rows: in statements, and in the work of
PostgreSQL's plans, whatever statistics it has."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import event

from nsync.rucio_bridge.drain import new_files
from nsync.rucio_bridge.materialise.materialise import Materialise
from tests.support.databases.bulk_rows import load_files
from tests.support.databases.instances import Instance, settle
from tests.support.databases.prepared import Prepared

FILES = 200
ATTACH = (
    "INSERT INTO contents (scope, name, child_scope, child_name, did_type, child_type, created_at, updated_at)"
    " SELECT scope, 'd', scope, name, 'D', 'F', created_at, updated_at FROM dids WHERE did_type = 'F'"
)
CHANGES = (
    ATTACH,
    "UPDATE dids SET events = 7, datatype = 'RAW' WHERE did_type = 'F'",
    "UPDATE replicas SET state = 'T'",
    "DELETE FROM replicas",
    "DELETE FROM contents",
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


@pytest.mark.postgres
@pytest.mark.parametrize(
    "before", [pytest.param((), id="none"), pytest.param(("ANALYZE",), id="of empty tables", marks=pytest.mark.long)]
)
def test_no_plan_compares_each_row_with_each_without_statistics(
    prepared_postgresql: Prepared, tmp_path: Path, before: tuple[str, ...]
) -> None:
    found: set[str] = set()

    def explain(cursor: Any, statement: str, values: Any, _: object) -> None:
        if any(rows_handled(node) > 10 * FILES for node in plan_of(cursor, statement, values)):
            found.add(" ".join(statement.split()))

    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        cms.edit(*before)
        load_files(atlas, "atlas", FILES)
        atlas.add_did("atlas", "d")
        settle([atlas, cms])
        for change in CHANGES:
            atlas.edit(change)
            with while_materialising(cms, "do_execute", explain):
                settle([atlas, cms])
        assert cms.names("atlas") == {"d"} and not cms.parked()
    assert not found, "\n\n".join(sorted(found))


@pytest.mark.postgres
def test_few_statements_write_one_public_dataset_and_as_few_write_several(
    prepared_postgresql: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(new_files, "FILES_MIN", 1000)
    sent: list[str] = []

    def note(_: object, __: object, statement: str, values: Any, ___: object, many: bool) -> None:
        if "nsync_comparison (" not in statement and "nsync_dataset (" not in statement:  # see `bulk_insert`
            sent.extend([statement] * (len(values) if many else 1))

    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        atlas.publish_dataset("atlas", "first")
        settle([atlas, cms])
        counts = []
        for names in ("a", "bcde"):
            for name in names:
                atlas.publish_dataset("atlas", name)
            atlas.work()
            with while_materialising(cms, "before_cursor_execute", note):
                settle([atlas, cms])
            counts.append(len(sent) - sum(counts))
        assert counts[1] <= counts[0] <= 30, sent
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
