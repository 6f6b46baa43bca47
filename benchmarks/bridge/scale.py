"""Measures the bridge with much data: a namespace that is published for the first time, a changeset
of a million files, and a node that has nothing to do beside a million rows.

Each measurement has a process of its own, so that nothing else was in its memory:

    python -m benchmarks.bridge.scale publish DATABASE           # shares a full scope and publishes
                                                                 # all of it; then has nothing to do
    python -m benchmarks.bridge.scale send DATABASE STREAM       # publishes a changeset, and writes
                                                                 # the log to a file
    python -m benchmarks.bridge.scale receive DATABASE STREAM    # stores and applies it
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from benchmarks import instances
from benchmarks.instances import SCOPE, count, fill, make_seed, settle_disk
from benchmarks.memory import in_own_process, resident_bytes_max
from benchmarks.results import Row

NAMES_PUBLISH = (
    "first_publish_rows_per_s",
    "first_publish_rows_per_s_sqlite",
    "first_publish_rss_mib",
    "idle_cycle_ms",
)
NAMES_RECEIVE = ("rss_mib_1m_file_changeset", "rss_mib_1m_replica_changeset")

ROWS_A_FILE = 3
ROWS_MAX, ROWS_MIN = 1_000_000, 3000
RECEIVED_MAX, RECEIVED_MIN = 1_000_000, 1000
IDLE_TURNS = 200
MIB = 1 << 20


# ---- a namespace that was there before


def measure_publish(directory: Path, entries: int) -> Iterator[Row]:
    n = max(ROWS_MIN, min(entries // 10, ROWS_MAX)) // ROWS_A_FILE
    with instances.on_postgres("atlas") as atlas:
        on_postgres = _published(atlas, n)
    yield _publish_row(NAMES_PUBLISH[0], n, on_postgres)
    with instances.on_sqlite(directory, "atlas") as atlas:
        on_sqlite = _published(atlas, n)
    yield _publish_row(NAMES_PUBLISH[1], n, on_sqlite)
    peak = max(on_postgres["rss"], on_sqlite["rss"]) / MIB
    yield Row(
        NAMES_PUBLISH[2],
        peak,
        f"MiB at most, of the process that published them; it began with {on_postgres['rss_before'] / MIB:.0f}",
    )
    (worse, name), (better, _) = sorted(
        ((on_postgres["idle_ms"], "PostgreSQL"), (on_sqlite["idle_ms"], "SQLite")), reverse=True
    )
    what = f"ms for a look with nothing to do, {n * ROWS_A_FILE:,} rows shared, on {name}; on the other {better:.3g}; medians of {IDLE_TURNS}"
    yield Row(NAMES_PUBLISH[3], worse, what)


def _publish_row(name: str, n: int, found: Mapping[str, float]) -> Row:
    what = f"rows of Rucio a second, {n:,} files of {ROWS_A_FILE} that were there before their scope was shared, {found['changesets']:.0f} changesets"
    return Row(name, n * ROWS_A_FILE / found["s"], what)


def _published(atlas: Any, n: int) -> dict[str, float]:
    make_seed(atlas)
    atlas.work()
    fill(atlas, instances.files(n))
    settle_disk(atlas)
    found = in_own_process("benchmarks.bridge.scale", "publish", _place(atlas))
    shown = atlas.query("SELECT count(*) FROM nsync_did WHERE type = 'F'")[0][0]
    assert shown > n, f"{shown} of {n} files are shown"
    return dict(found)


def _place(instance: Any) -> str:
    if instance.engine.dialect.name == "sqlite":
        instance.checkpoint()
        return str(instance.path)
    return str(instances.server().url(instance.engine.url.database))


def _publish(place: str) -> dict[str, float]:
    atlas, before = instances.open_existing(place, "atlas"), resident_bytes_max()
    began, done = time.perf_counter(), 0
    atlas.bridge.share([SCOPE])
    while atlas.query("SELECT count(*) FROM nsync_audit") != [(0,)] or not done:
        done += atlas.work()
    seconds, peak = time.perf_counter() - began, resident_bytes_max()
    turns = []
    for _ in range(IDLE_TURNS):
        atlas.now_ms += 1000
        looked = time.perf_counter()
        assert atlas.bridge.work(atlas.now_ms).idle
        turns.append((time.perf_counter() - looked) * 1000)
    return {"s": seconds, "changesets": done, "rss": peak, "rss_before": before, "idle_ms": statistics.median(turns)}


# ---- one changeset


def measure_receive(directory: Path, entries: int) -> Iterator[Row]:
    """Sends new files, which go in sheets, and then a second replica of each, which does not."""
    n = max(RECEIVED_MIN, min(entries // 10, RECEIVED_MAX))
    with instances.on_postgres("atlas", [SCOPE]) as atlas, instances.on_postgres("cms") as cms:
        from rucio.core.rse import add_rse, add_rse_attribute

        make_seed(atlas)
        with atlas.session() as session:
            second = add_rse("SECOND", session=session)
            add_rse_attribute(second, "OpenData", True, session=session)
        atlas.work()
        fill(atlas, instances.files(n))
        row = _sent(NAMES_RECEIVE[0], atlas, cms, directory / "stream", n, "files")
        assert count(cms) == n, f"{count(cms)} files are there"
        yield row
        columns = "scope, name, bytes, adler32, state, lock_cnt, created_at, updated_at"
        atlas.edit(f"INSERT INTO replicas (rse_id, {columns}) SELECT '{second}', {columns} FROM replicas")
        row = _sent(NAMES_RECEIVE[1], atlas, cms, directory / "stream", n, "replicas of known files")
        assert count(cms) == 2 * n, f"{count(cms)} replicas are there"
        yield row


def _sent(name: str, atlas: Any, cms: Any, stream: Path, n: int, things: str) -> Row:
    """Publishes and receives one changeset, each in a process of its own."""
    settle_disk(atlas)
    published = in_own_process("benchmarks.bridge.scale", "send", _place(atlas), stream)
    received = in_own_process("benchmarks.bridge.scale", "receive", _place(cms), stream)
    sides = {"published": published, "received": received}
    worst = max(sides, key=lambda side: sides[side]["rss"])
    parts = (
        f"{side} with {found['rss'] / MIB:.0f}, {n / found['s']:,.0f} files a second" for side, found in sides.items()
    )
    what = f"MiB at most, of the process that {worst} one changeset of {n:,} {things} on PostgreSQL: {'; '.join(parts)}"
    return Row(name, sides[worst]["rss"] / MIB, what)


def _send(place: str, path: str) -> dict[str, float]:
    """Publishes what the outbox has, and writes the log to a file."""
    from benchmarks.streams import LENGTH

    atlas = instances.open_existing(place, "atlas")
    began = time.perf_counter()
    assert atlas.work() == 1
    found = {"s": time.perf_counter() - began, "rss": resident_bytes_max()}
    with Path(path).open("wb") as file:
        for frame in atlas.frames():
            file.write(LENGTH.pack(len(frame)) + frame)
    return found


def _receive(place: str, path: str) -> dict[str, float]:
    from benchmarks.streams import batches

    cms = instances.open_existing(place, "cms")
    began = time.perf_counter()
    for frames in batches(Path(path)):
        assert not cms.bridge.peer_log.receive(frames, "atlas").refusals
    cms.work()
    return {"s": time.perf_counter() - began, "rss": resident_bytes_max()}


def main(what: str, *arguments: str) -> None:
    parts: Mapping[str, Callable[..., dict[str, float]]] = {"publish": _publish, "send": _send, "receive": _receive}
    print(json.dumps(parts[what](*arguments)))


if __name__ == "__main__":
    main(*sys.argv[1:])
