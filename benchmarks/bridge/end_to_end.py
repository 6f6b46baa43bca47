"""Measures how fast a dataset comes from one Rucio to another: from the outbox of atlas until it is
visible at cms. It is compared with writing the same rows without nsync (baseline.py), and with
copying by Rucio's own client (client.py).

The baseline is compared in CPU seconds, those of Python and of the database, since both work in
turn. The client is compared by the clock, because it waits for its servers.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

from benchmarks import instances
from benchmarks.bridge import baseline
from benchmarks.instances import SCOPE, SEED, count, fill, make_seed, settle_disk, timed
from benchmarks.results import Row, Spent, median

NAMES_PG = ("end_to_end_files_per_s_pg", "end_to_end_vs_baseline_pg", "receive_vs_baseline_pg")
NAMES_CLIENT = ("end_to_end_vs_client_copy_pg",)
NAMES_UPDATE = ("one_change_cpu_ms",)
ROUNDS = 5
CLIENT_FILES_MAX, UPDATED_FILES_MAX = 5000, 10_000
FILES_PER_UPDATE = 200

Opener = Callable[[str, Sequence[str], Any], AbstractContextManager[Any]]
"""Opens an instance, given its name, its shared scopes, and the database to copy (None: a new
one)."""

Timed = Callable[[Any, Callable[[], object]], Spent]


def measure_pg(directory: Path, entries: int) -> Iterator[Row]:
    """Publishes and applies a dataset with the bridge, and writes the same rows without it, in
    turn. Each time this happens in new copies of the same databases."""
    n = instances.files_of(entries)
    whole: list[Spent] = []
    received: list[float] = []
    bare: dict[str, list[float]] = {way: [] for way in baseline.WAYS}
    for _ in range(ROUNDS):
        with stored_dataset(n, _postgres) as (published, ready):
            with _postgres("cms", (), ready) as cms:
                applied = apply(cms, n)
                rows = baseline.exported(cms)
            whole.append(Spent(*map(sum, zip(published, applied))))
            received.append(applied.cpu_s)
            for way in bare:
                with _postgres("cms", (), ready) as plain:
                    baseline.remove_triggers(plain)
                    bare[way].append(baseline.write(plain, rows, way).cpu_s)
                    assert count(plain) == n
    what = f"new files a second from Rucio to Rucio, in a dataset of {n:,}; {n / median(whole).cpu_s:,.0f} a CPU second"
    yield Row(NAMES_PG[0], n / median(whole).wall_s, what)
    bare_s, way = min((statistics.median(spent), way) for way, spent in bare.items())
    what = f"of the baseline's rate in CPU seconds, which is {n / bare_s:,.0f} files by {way}"
    yield _paired(NAMES_PG[1], bare[way], [one.cpu_s for one in whole], what)
    yield _paired(NAMES_PG[2], bare[way], received, "the same for applying at the receiver alone")


def measure_client(directory: Path, entries: int) -> Iterator[Row]:
    from benchmarks.bridge.client import copied_per_s

    n, m = instances.files_of(entries), max(instances.FILES_MIN, min(entries // 50, CLIENT_FILES_MAX))
    turns, copies = [], []
    for turn in range(ROUNDS):
        with stored_dataset(n, _postgres) as (published, ready), _postgres("cms", (), ready) as cms:
            turns.append(n / (published.wall_s + apply(cms, n).wall_s))
        copies.append(copied_per_s(directory / str(turn), m))
    ours, theirs = statistics.median(turns), statistics.median(copies)
    what = f"times the rate of the stock client: {ours:,.0f} of {n:,} files a second, and {theirs:,.0f} of {m:,}"
    yield _paired(NAMES_CLIENT[0], turns, copies, what)


def measure_update(directory: Path, entries: int) -> Iterator[Row]:
    """Changes one file after the other. Neither side has the sheet of the file in its memory."""
    instances.home()  # Rucio reads its configuration during its import
    from nsync.core.namespace.sheets import _read_columns

    n = min(instances.files_of(entries), UPDATED_FILES_MAX)
    spent = []
    with two_instances() as (atlas, cms):
        fill(atlas, instances.files(n))
        exchange(atlas, cms)
        for file in instances.files(n)[::FILES_PER_UPDATE]:
            atlas.edit(f"UPDATE dids SET datatype = 'RAW' WHERE name = '{file.name}'")
            _read_columns.cache_clear()
            published = timed(atlas, atlas.work)
            _read_columns.cache_clear()
            spent.append(published.cpu_s + timed(cms, lambda: (cms.fetch(atlas), cms.work())).cpu_s)
    what = f"ms of CPU at both sides together, when one column of one of {n:,} files changes; median of {len(spent)}"
    yield Row(NAMES_UPDATE[0], statistics.median(spent) * 1000, what)


def _postgres(name: str, shared: Sequence[str], like: Any) -> AbstractContextManager[Any]:
    return instances.on_postgres(name, shared, like or "rucio")


def _paired(name: str, above: Sequence[float], below: Sequence[float], what: str) -> Row:
    """Returns the median of the ratios of all rounds, with their range. The speed
    of a shared machine changes from minute to minute."""
    ratios = sorted(one / other for one, other in zip(above, below))
    spread = f"{ratios[0]:.3g} to {ratios[-1]:.3g} in {len(ratios)} rounds"
    return Row(name, statistics.median(ratios), f"{what}; {spread}")


@contextmanager
def two_instances(opened: Opener = _postgres) -> Iterator[tuple[Any, Any]]:
    """Opens atlas and cms. Both know the scope, the accounts and the RSE, as after an earlier
    dataset."""
    with opened("atlas", (SCOPE,), None) as atlas, opened("cms", (), None) as cms:
        make_seed(atlas)
        exchange(atlas, cms)
        assert count(cms, SEED) == 1
        yield atlas, cms


def exchange(atlas: Any, cms: Any) -> None:
    atlas.work()
    cms.fetch(atlas)
    cms.work()


@contextmanager
def stored_dataset(n: int, opened: Opener, timed: Timed = timed) -> Iterator[tuple[Spent, Any]]:
    """Lets atlas publish a dataset of `n` files, and cms store it without applying it. Gives the
    time that this took, and the database of cms to copy."""
    with two_instances(opened) as (atlas, cms):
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
