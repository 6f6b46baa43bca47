"""Tests that a small change costs little beside many rows: PostgreSQL reads no table, and no scope,
from end to end. It chooses other plans when it has statistics, so both are tried."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from rucio.common.types import InternalScope
from rucio.core.did import attach_dids
from sqlalchemy import event

from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.diagnosis.drift import packed_rows, unexpected_rows
from nsync.rucio_bridge.diagnosis.drift.compare import Comparison
from nsync.rucio_bridge.outgoing import new_files
from nsync.store.sql.transactions import writing
from tests.support.databases.bulk_rows import load_files
from tests.support.databases.instances import ROOT, Instance, cycle, settle
from tests.support.databases.prepared import Prepared

FILES = 10_000
READ = "SELECT sum(pg_stat_get_xact_tuples_returned(one)) FROM unnest(CAST(%s AS oid[])) one"
"""How many rows this session has read from some tables and indexes."""
LARGE = """
    SELECT unnest(ARRAY[indrelid, indexrelid]) FROM pg_index
    WHERE indrelid::regclass::text IN ('dids', 'contents', 'replicas', 'nsync_did', 'nsync_about')
    GROUP BY 1
    """


@contextmanager
def noting_long_reads(instance: Instance, found: set[str]) -> Iterator[None]:
    """Adds each statement to `found` that reads half as many rows as there are files."""
    large = [oid for (oid,) in instance.query(LARGE)]

    def execute(cursor: Any, statement: str, values: Any, _: object) -> bool:
        first = statement.split(";")[0]  # a query before the settings would take the snapshot too early
        if "FROM" not in first and "WHERE" not in first:
            return False  # SQLAlchemy runs it
        (before,) = cursor.connection.execute(READ, [large]).fetchone()
        cursor.execute(statement, values)
        (after,) = cursor.connection.execute(READ, [large]).fetchone()
        if after - before > FILES / 2:
            found.add(" ".join(statement.split()))
        return True

    event.listen(instance.engine, "do_execute", execute)
    try:
        yield
    finally:  # later tests use the same engine
        event.remove(instance.engine, "do_execute", execute)


@pytest.mark.long
@pytest.mark.postgres
def test_small_changes_read_few_rows(prepared_postgresql: Prepared, tmp_path: Path) -> None:
    found: set[str] = set()
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        load_files(atlas, "atlas", FILES)
        for number in range(FILES // 1000):
            atlas.add_did("atlas", f"old{number}")
        atlas.edit(
            "INSERT INTO contents (scope, name, child_scope, child_name, did_type, child_type, created_at, updated_at)"
            " SELECT scope, 'old' || substr(name, 6)::int / 1000, scope, name, 'D', 'F', created_at, updated_at"
            " FROM dids WHERE did_type = 'F'"
        )
        atlas.add_files("atlas", ["0.zip", "1.zip"])
        settle([atlas, cms])
        for number in range(2):
            with atlas.session() as session:
                inside = {"scope": InternalScope("atlas"), "name": f"in{number}", "bytes": 1, "adler32": "00000001"}
                attach_dids(InternalScope("atlas"), f"{number}.zip", [inside], ROOT, session=session)
            for _ in cycle(atlas, "atlas", number):
                with noting_long_reads(atlas, found), noting_long_reads(cms, found):
                    settle([atlas, cms])
            for one in (atlas, cms):
                one.edit("ANALYZE dids, contents, replicas, nsync_did")
        assert {"public0", "public1", "in1"} < cms.names("atlas")
    assert not found, "\n\n".join(sorted(found))


@pytest.mark.postgres
def test_each_part_of_an_audit_passes_few_private_rows(prepared_postgresql: Prepared, tmp_path: Path) -> None:
    found: set[str] = set()
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        load_files(atlas, "atlas.private", FILES)
        atlas.publish_dataset("atlas.private", "public")
        settle([atlas, cms])
        atlas.edit("UPDATE dids SET datatype = 'RAW' WHERE name = 'public.f0'", unheard=True)
        atlas.bridge.publisher._audit_rows = FILES // 5
        with writing(atlas.engine) as connection:
            audit.request(connection, "an operator asks")
        with noting_long_reads(atlas, found):
            settle([atlas, cms])
        assert cms.query("SELECT name FROM dids WHERE datatype = 'RAW' OR name LIKE 'bulk%'") == [("public.f0",)]
    assert not found, "\n\n".join(sorted(found))


@pytest.mark.postgres
def test_statistics_of_a_small_log_do_not_make_it_read_again_and_again(
    prepared_postgresql: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After some sheets, nearly all rows of the index are about the same RSE."""
    found: set[str] = set()
    monkeypatch.setattr(new_files, "FILES_MAX", 20)
    with prepared_postgresql.copied(tmp_path) as (atlas, _, _):
        load_files(atlas, "atlas", 1000)
        atlas.work()
        atlas.edit("ANALYZE nsync_about, nsync_op", "UPDATE dids SET datatype = 'RAW'")
        with noting_long_reads(atlas, found):
            assert atlas.work() == 1
    assert not found, "\n\n".join(sorted(found))


@pytest.mark.long
@pytest.mark.postgres
def test_a_diff_in_many_parts_reads_each_row_a_few_times(
    prepared_postgresql: Prepared, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Half of the files are in datasets whose names are mixed, so they are read by key. Each table
    has a row too much."""
    files = FILES // 2
    monkeypatch.setattr(packed_rows, "PART_FILES", 100)
    monkeypatch.setattr(unexpected_rows, "ROWS_MAX", 100)
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        load_files(atlas, "atlas", files)
        for number in range(10):
            atlas.add_did("atlas", f"d{number}")
        atlas.edit(
            "INSERT INTO contents (scope, name, child_scope, child_name, did_type, child_type, created_at, updated_at)"
            " SELECT scope, 'd' || right(name, 1), scope, name, 'D', 'F', created_at, updated_at"
            " FROM dids WHERE did_type = 'F' AND name < 'bulk.3'"
        )
        settle([atlas, cms])
        for one in (atlas, cms):
            large = [oid for (oid,) in one.query(LARGE)]
            one.add_files("atlas", ["more"])
            one.attach("atlas", "d1", [("atlas", "more")])
            for statement in ("DELETE FROM pg_statistic", "ANALYZE"):
                with one.bridge.database.reading() as tx:
                    tx.connection.exec_driver_sql(statement)
                    before = tx.connection.exec_driver_sql(READ, (large,)).scalar_one()
                    assert 2 <= len(list(Comparison(tx).differences())) <= 3
                    assert tx.connection.exec_driver_sql(READ, (large,)).scalar_one() - before < 20 * files
