"""Measures the bytes of a file on the wire and in nsync's tables: when it is new, and after each of
three changes. No time is measured, so the load of the machine does not matter."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks import instances
from benchmarks.bridge.end_to_end import exchange, two_instances
from benchmarks.instances import SEED_FILE, count, fill
from benchmarks.results import Row

NAMES = (
    "wire_bytes_per_file",
    "bytes_on_disk_per_file",
    "bytes_on_disk_second_replica",
    "bytes_on_disk_column_changed",
    "bytes_on_disk_replica_deleted",
)
CHANGED_FILES_MAX = 10_000
RANDOM_BYTES = 4 + 16
"""Counts the random bytes of a file, its checksum and its GUID. No compression makes them fewer."""


def measure(directory: Path, entries: int) -> Iterator[Row]:
    n = instances.files_of(entries)
    yield from _new(n)
    yield from _changed(min(n, CHANGED_FILES_MAX))


def _new(n: int) -> Iterator[Row]:
    from nsync.transport.protocol.compression import compressor

    with two_instances() as (atlas, cms):
        before, frames = _sizes(cms), len(cms.frames())
        fill(atlas, instances.files(n))
        exchange(atlas, cms)
        assert count(cms) == n
        zstd = compressor()
        sent = sum(len(zstd.compress(frame)) for frame in cms.frames()[frames:]) + len(zstd.flush())
        what = f"bytes a new file between peers, beside the {RANDOM_BYTES} random ones of its checksum and GUID"
        yield Row(NAMES[0], sent / n - RANDOM_BYTES, what)
        yield _grown(NAMES[1], cms, before, n, "as they were published")


def _changed(n: int) -> Iterator[Row]:
    with two_instances() as (atlas, cms):
        second = instances.add_shared_rse(atlas)
        exchange(atlas, cms)
        before = _sizes(cms)
        fill(atlas, instances.files(n))
        exchange(atlas, cms)

        instances.copy_replicas(atlas, second)
        exchange(atlas, cms)
        assert count(cms) == 2 * n
        yield _grown(NAMES[2], cms, before, n, "after each got a second replica")

        atlas.edit(f"UPDATE dids SET datatype = 'RAW' WHERE did_type = 'F' AND name <> '{SEED_FILE}'")
        exchange(atlas, cms)
        assert cms.query("SELECT count(*) FROM dids WHERE datatype = 'RAW'") == [(n,)]
        yield _grown(NAMES[3], cms, before, n, "after one column of each has changed too")

        atlas.edit(f"DELETE FROM replicas WHERE rse_id = '{second}'")
        exchange(atlas, cms)
        assert count(cms) == n
        yield _grown(NAMES[4], cms, before, n, "after the second replicas were deleted again")


def _grown(name: str, instance: Any, before: tuple[int, int], n: int, when: str) -> Row:
    ours, rucios = ((now - then) / n for now, then in zip(_sizes(instance), before))
    return Row(name, ours, f"bytes a file in nsync's tables, {n:,} files {when}; Rucio's own take {rucios:,.0f}")


def _sizes(instance: Any) -> tuple[int, int]:
    """Returns the bytes of nsync's tables and those of Rucio's, with their indexes. VACUUM runs
    first, as autovacuum would, so that the next step can use the room of dead rows."""
    with instance.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.exec_driver_sql("VACUUM ANALYZE")
    query = (
        "SELECT starts_with(relname, 'nsync_'), sum(pg_total_relation_size(oid)) FROM pg_class"
        " WHERE relkind = 'r' AND relpersistence <> 't' AND relnamespace <> 'pg_catalog'::regnamespace GROUP BY 1"
    )
    found = dict(instance.query(query))
    return int(found[True]), int(found[False])
