"""Measures how fast a dataset comes from one Rucio to another: from its publication at atlas until
it is visible at cms. It is compared with writing the same rows without nsync (baseline.py), and
with copying by Rucio's own client (client.py).

CPU seconds count, those of Python and of the database, since both work in turn. Only the client is
compared by the clock, because it waits for its servers.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

from benchmarks.bridge import baseline
from benchmarks import instances
from benchmarks.bridge.capture import SQLITE_BATCH, core_writes
from benchmarks.instances import SCOPE, SEED, count, fill, make_seed, settle_disk, timed
from benchmarks.results import Row, Spent, median

NAMES_PG = ("end_to_end_vs_floor_pg", "receive_vs_floor_pg", "end_to_end_files_per_s_pg")
NAMES_SQLITE = (
    "end_to_end_vs_floor_sqlite",
    "receive_vs_floor_sqlite",
    "end_to_end_files_per_s_sqlite",
    "end_to_end_vs_rucio_core_sqlite",
)
NAMES_CLIENT = ("end_to_end_vs_client_copy_pg",)
NAMES_SIZE = ("bytes_on_disk_per_file", "wire_bytes_per_file")
NAMES_UPDATE = ("late_update_vs_before",)
ROUNDS = 5
CLIENT_FILES_MAX, CORE_FILES_MAX, UPDATED_FILES_MAX = 5000, 5000, 10_000
FILES_PER_UPDATE = 200
RANDOM_BYTES = 4 + 16
"""How many bytes of a file are random, its checksum and its GUID. No compression makes them
fewer."""

Opener = Callable[[str, Sequence[str], Any], AbstractContextManager[Any]]
"""Opens an instance, given its name, its shared scopes, and the database to copy (None: a new
one)."""

Timed = Callable[[Any, Callable[[], object]], Spent]


def measure_pg(directory: Path, entries: int) -> Iterator[Row]:
    yield from _against_floors(NAMES_PG, instances.files_of(entries), _postgres)


def measure_sqlite(directory: Path, entries: int) -> Iterator[Row]:
    n = instances.files_of(entries)
    rows = list(
        _against_floors(NAMES_SQLITE, n, lambda name, shared, like: instances.on_sqlite(directory, name, shared, like))
    )
    yield from rows
    with instances.on_sqlite(directory, "cms") as core:
        m = min(n, CORE_FILES_MAX)
        theirs = m / sum(spent.cpu_s for spent in core_writes(core, instances.files(m), SQLITE_BATCH))
    ours = rows[-1].value
    assert ours is not None
    what = f"times its rate in CPU seconds: {ours:,.0f} files a CPU second"
    yield Row(NAMES_SQLITE[3], ours / theirs, what, f"Rucio's core, which writes them once: {theirs:,.0f}")


def measure_client(directory: Path, entries: int) -> Iterator[Row]:
    from benchmarks.bridge.client import copied_per_s

    n, m = instances.files_of(entries), max(instances.FILES_MIN, min(entries // 50, CLIENT_FILES_MAX))
    turns, copies = [], []
    for turn in range(ROUNDS):
        with stored_dataset(n, _postgres) as (published, ready), _postgres("cms", (), ready) as cms:
            turns.append(n / (published.wall_s + apply(cms, n).wall_s))
        copies.append(copied_per_s(directory / str(turn), m))
    ours, theirs = statistics.median(turns), statistics.median(copies)
    what = f"times its rate by the clock: {ours:,.0f} of {n:,} files a second, from the outbox to visible at another"
    beside = f"the stock client between two servers, 1000 of {m:,} files a call: {theirs:,.0f} a second"
    yield _paired(NAMES_CLIENT[0], turns, copies, what, beside)


def measure_size(directory: Path, entries: int) -> Iterator[Row]:
    from nsync.transport.protocol.compression import compressor

    n = instances.files_of(entries)
    with ExitStack() as opened:
        atlas, cms = (opened.enter_context(_postgres(name, shared, None)) for name, shared in _FEDERATION)
        introduce(atlas, cms)
        before, frames = _nsync_bytes(cms), len(cms.frames())
        fill(atlas, instances.files(n))
        atlas.work()
        cms.fetch(atlas)
        cms.work()
        assert count(cms) == n
        on_disk = (_nsync_bytes(cms) - before) / n
        zstd = compressor()
        sent = sum(len(zstd.compress(frame)) for frame in cms.frames()[frames:]) + len(zstd.flush())
    yield Row(NAMES_SIZE[0], on_disk, f"bytes of nsync's tables and indexes a file, {n:,} files on PostgreSQL")
    what = f"bytes a file between peers, beside {RANDOM_BYTES} of its checksum and GUID, which are random"
    yield Row(NAMES_SIZE[1], sent / n - RANDOM_BYTES, what)


def measure_update(directory: Path, entries: int) -> Iterator[Row]:
    """Changes one file after the other. In one federation they came in sheets, and in the other one
    by one. Neither side has the sheet in its memory."""
    instances.home()  # Rucio reads its configuration during its import
    from nsync.core.namespace.sheets import _read_columns
    from nsync.rucio_bridge.capture import new_files

    n = min(instances.files_of(entries), UPDATED_FILES_MAX)
    spent: dict[int, list[float]] = {}
    with ExitStack() as opened:
        pairs = {}
        for least in (new_files.FILES_MIN, n + 1):
            pairs[least] = [opened.enter_context(_postgres(name, shared, None)) for name, shared in _FEDERATION]
            with mock.patch.object(new_files, "FILES_MIN", least):
                introduce(*pairs[least])
                fill(pairs[least][0], instances.files(n))
                _exchange(*pairs[least])
        for file in instances.files(n)[::FILES_PER_UPDATE]:
            for least, (atlas, cms) in pairs.items():
                atlas.edit(f"UPDATE dids SET datatype = 'RAW' WHERE name = '{file.name}'")
                _read_columns.cache_clear()
                published = timed(atlas, atlas.work)
                _read_columns.cache_clear()
                received = timed(cms, lambda: (cms.fetch(atlas), cms.work()))  # noqa: B023
                spent.setdefault(least, []).append(published.cpu_s + received.cpu_s)
    packed, single = (statistics.median(its) * 1000 for its in spent.values())
    what = f"times the CPU seconds of a change at both sides: {packed:.1f} ms, one of {n:,} files that came in sheets"
    beside = f"the same if they came one by one: {single:.1f} ms"
    yield _paired(NAMES_UPDATE[0], spent[new_files.FILES_MIN], spent[n + 1], what, beside)


_FEDERATION = (("atlas", (SCOPE,)), ("cms", ()))


def _postgres(name: str, shared: Sequence[str], like: Any) -> AbstractContextManager[Any]:
    return instances.on_postgres(name, shared, like or "rucio")


def _nsync_bytes(instance: Any) -> int:
    """Returns how many bytes nsync's tables take, with their indexes."""
    query = "SELECT sum(pg_total_relation_size(oid)) FROM pg_class WHERE relname LIKE 'nsync_%' AND relkind = 'r'"
    return int(instance.query(query)[0][0])


# ---- the subject


def _against_floors(names: Sequence[str], n: int, opened: Opener) -> Iterator[Row]:
    """Publishes and applies `n` files with the bridge, and writes the same rows without it, in
    turn. Each time this happens in new copies of the same databases."""
    whole: list[Spent] = []
    received: list[float] = []
    bare: dict[str, list[float]] = {}
    for _ in range(ROUNDS):
        with stored_dataset(n, opened) as (published, ready):
            with opened("cms", (), ready) as cms:
                applied = apply(cms, n)
                rows = baseline.exported(cms)
            whole.append(Spent(*map(sum, zip(published, applied))))
            received.append(applied.cpu_s)
            for way in baseline.WAYS[cms.engine.dialect.name]:
                with opened("cms", (), ready) as floor:
                    baseline.remove_triggers(floor)
                    bare.setdefault(way, []).append(baseline.write(floor, rows, way).cpu_s)
                    assert count(floor) == n
    floor_s, way = min((statistics.median(spent), way) for way, spent in bare.items())
    beside = f"{way} of the rows: {n / floor_s:,.0f} files a CPU second"
    what = (
        f"of its rate in CPU seconds; {n:,} files of three rows, from the outbox through two logs to visible at another"
    )
    yield _paired(names[0], bare[way], [one.cpu_s for one in whole], what, beside)
    what = "of its rate in CPU seconds; log, catalogue, rows and COMMIT there"
    yield _paired(names[1], bare[way], received, what, beside)
    what = f"files a CPU second, both sides together; {n / median(whole).wall_s:,.0f} by the clock"
    yield Row(names[2], n / median(whole).cpu_s, what)


def _paired(name: str, above: Sequence[float], below: Sequence[float], what: str, beside: str) -> Row:
    """Returns the median of the ratios of all rounds, and tells how far apart they are. The speed
    of a shared machine changes from minute to minute."""
    ratios = sorted(one / other for one, other in zip(above, below))
    spread = f"{ratios[0]:.3g} to {ratios[-1]:.3g} in {len(ratios)} rounds"
    return Row(name, statistics.median(ratios), f"{what}; {spread}", beside)


def introduce(atlas: Any, cms: Any) -> None:
    """Lets both know the scope, the accounts and the RSE, as after an earlier dataset."""
    make_seed(atlas)
    _exchange(atlas, cms)
    assert count(cms, SEED) == 1


def _exchange(atlas: Any, cms: Any) -> None:
    atlas.work()
    cms.fetch(atlas)
    cms.work()


@contextmanager
def stored_dataset(n: int, opened: Opener, timed: Timed = timed) -> Iterator[tuple[Spent, Any]]:
    """Lets atlas publish a dataset of `n` files, and cms store it without applying it. Gives the
    time that this took, and the database of cms to copy."""
    with ExitStack() as stack:
        atlas, cms = (stack.enter_context(opened(name, shared, None)) for name, shared in _FEDERATION)
        introduce(atlas, cms)
        fill(atlas, instances.files(n))
        settle_disk(atlas)

        def publish() -> None:
            atlas.work()
            cms.fetch(atlas)

        yield timed(atlas, publish), instances.keep(cms)


def apply(cms: Any, n: int) -> Spent:
    """Applies what waits at `cms`, and returns the time."""
    settle_disk(cms)
    whole = timed(cms, cms.work)
    assert count(cms) == n and not cms.parked(), cms.parked()
    return whole
