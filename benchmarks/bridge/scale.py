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
        found = _published(atlas, n)
    what = f"rows a second when a scope of {n:,} files is first shared, {ROWS_A_FILE} rows a file, in {found['changesets']:.0f} changesets"
    yield Row(NAMES_PUBLISH[0], n * ROWS_A_FILE / found["s"], what)
    what = f"MiB at most, of the process that published them; it began with {found['rss_before'] / MIB:.0f}"
    yield Row(NAMES_PUBLISH[1], found["rss"] / MIB, what)
    what = f"ms for a round of the bridge with nothing to do, beside these rows; median of {IDLE_TURNS}"
    yield Row(NAMES_PUBLISH[2], found["idle_ms"], what)


def _published(atlas: Any, n: int) -> dict[str, float]:
    make_seed(atlas)
    atlas.work()
    fill(atlas, instances.files(n))
    settle_disk(atlas)
    found = in_own_process("benchmarks.bridge.scale", "publish", _url(atlas))
    shown = atlas.query("SELECT count(*) FROM nsync_did WHERE type = 'F'")[0][0]
    assert shown > n, f"{shown} of {n} files are shown"
    return dict(found)


def _url(instance: Any) -> str:
    return str(instances.server().url(instance.engine.url.database))


def _publish(url: str) -> dict[str, float]:
    atlas, before = instances.open_existing(url, "atlas"), resident_bytes_max()
    began, done = time.perf_counter(), 0
    atlas.bridge.share([SCOPE])
    while atlas.query("SELECT count(*) FROM nsync_audit") != [(0,)] or not done:
        done += atlas.work()
    seconds, peak = time.perf_counter() - began, resident_bytes_max()
    turns = []
    for _ in range(IDLE_TURNS):
        atlas.now_ms += 1000
        polled = time.perf_counter()
        assert atlas.bridge.work(atlas.now_ms).idle
        turns.append((time.perf_counter() - polled) * 1000)
    return {"s": seconds, "changesets": done, "rss": peak, "rss_before": before, "idle_ms": statistics.median(turns)}


# ---- one changeset


def measure_receive(directory: Path, entries: int) -> Iterator[Row]:
    """Sends new files, which go in sheets, and then a second replica of each, which does not."""
    n = max(RECEIVED_MIN, min(entries // 10, RECEIVED_MAX))
    with instances.on_postgres("atlas", [SCOPE]) as atlas, instances.on_postgres("cms") as cms:
        make_seed(atlas)
        second = instances.add_shared_rse(atlas)
        atlas.work()
        fill(atlas, instances.files(n))
        row = _sent(NAMES_RECEIVE[0], atlas, cms, directory / "stream", n, "new files")
        assert count(cms) == n, f"{count(cms)} files are there"
        yield row
        instances.copy_replicas(atlas, second)
        row = _sent(NAMES_RECEIVE[1], atlas, cms, directory / "stream", n, "second replicas")
        assert count(cms) == 2 * n, f"{count(cms)} replicas are there"
        yield row


def _sent(name: str, atlas: Any, cms: Any, stream: Path, n: int, things: str) -> Row:
    """Publishes and receives one changeset, each in a process of its own."""
    settle_disk(atlas)
    published = in_own_process("benchmarks.bridge.scale", "send", _url(atlas), stream)
    received = in_own_process("benchmarks.bridge.scale", "receive", _url(cms), stream)
    sides = {"sender": published, "receiver": received}
    parts = (f"{side} {one['rss'] / MIB:.0f} MiB and {n / one['s']:,.0f} files a second" for side, one in sides.items())
    what = f"MiB at most for one changeset of {n:,} {things}: {'; '.join(parts)}"
    return Row(name, max(one["rss"] for one in sides.values()) / MIB, what)


def _send(url: str, path: str) -> dict[str, float]:
    """Publishes what the outbox has, and writes the log to a file."""
    from benchmarks.streams import LENGTH

    atlas = instances.open_existing(url, "atlas")
    began = time.perf_counter()
    assert atlas.work() == 1
    found = {"s": time.perf_counter() - began, "rss": resident_bytes_max()}
    with Path(path).open("wb") as file:
        for frame in atlas.frames():
            file.write(LENGTH.pack(len(frame)) + frame)
    return found


def _receive(url: str, path: str) -> dict[str, float]:
    from benchmarks.streams import batches

    cms = instances.open_existing(url, "cms")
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
