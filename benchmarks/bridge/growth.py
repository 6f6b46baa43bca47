"""Measures how fast one more dataset comes from one Rucio to another, with more and more files in
the namespace, and draws docs/developer/files_per_second.svg.

The same dataset is also written without nsync (baseline.py) and copied by Rucio's own client
(client.py). All of them work in the same two databases, so that nobody has to copy databases of
ten million files. What is written without nsync stays there, and nsync does not know of it.

    python -m benchmarks.bridge.growth [--most 1000000]    # ten million need 60 GB of disk
"""

from __future__ import annotations

import argparse
import json
import random
import tempfile
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks import instances, names
from benchmarks.bridge import baseline
from benchmarks.bridge.client import copied_between
from benchmarks.bridge.end_to_end import two_instances
from benchmarks.instances import count, fill, settle_disk, timed
from benchmarks.results import BASELINE, CLIENT, DOCUMENT, GROWTH, NSYNC, say, write_page

FILES, CLIENT_FILES, OLD_FILES = 10_000, 2000, 100_000
"""Counts the files of the measured datasets, of the one that the client copies, and at most of each
of the datasets that were there before."""
SIZES = (10_000, 100_000, 1_000_000, 10_000_000)
ROUNDS = 3
PICTURE = DOCUMENT.with_name("files_per_second.svg")


def measure(directory: Path, most: int) -> Iterator[tuple[int, Mapping[str, float]]]:
    """Yields the files a second of each way, by the size of the namespace."""
    source = names.atlas(random.Random(2), most + len(SIZES) * (ROUNDS * FILES + CLIENT_FILES))
    with two_instances() as (atlas, cms):
        there = 0
        for size in SIZES:
            if size > most:
                return
            _fill_up(atlas, cms, source, there, size)
            found = _at_this_size(atlas, cms, source, size)
            with _without_triggers(atlas), _without_triggers(cms):
                copied = instances.as_files(source, CLIENT_FILES)
                found[CLIENT] = copied_between(directory, atlas, cms, copied, f"client{size}")
            yield size, found
            there = size + ROUNDS * FILES


def _fill_up(atlas: Any, cms: Any, source: Iterator[names.File], there: int, size: int) -> None:
    """Lets atlas publish datasets until the namespace has `size` files. cms receives each of them
    while atlas makes the next one."""

    def receive(dataset: str, n: int) -> None:
        cms.fetch(atlas)
        cms.work()
        assert count(cms, dataset) == n
        say(f"{dataset} is there")

    with ThreadPoolExecutor(1) as other:
        received = other.submit(int)
        while there < size:
            n = min(OLD_FILES, size - there)
            fill(atlas, instances.as_files(source, n), f"old{there}")
            received.result()
            atlas.work()
            received = other.submit(receive, f"old{there}", n)
            there += n
        received.result()


def _at_this_size(atlas: Any, cms: Any, source: Iterator[names.File], size: int) -> dict[str, float]:
    spent: dict[str, list[float]] = {NSYNC: [], BASELINE: []}
    for turn in range(ROUNDS):
        dataset = f"new{size}.{turn}"
        fill(atlas, instances.as_files(source, FILES), dataset)
        settle_disk(atlas)
        published = timed(atlas, atlas.work)
        received = timed(cms, lambda: (cms.fetch(atlas), cms.work()))
        assert count(cms, dataset) == FILES
        spent[NSYNC].append(published.wall_s + received.wall_s)
        rows = baseline.exported(cms, dataset)
        with _without_triggers(cms):
            spent[BASELINE].append(baseline.write(cms, rows, baseline.INSERT_SELECT, renamed=True).wall_s)
    return {way: FILES / min(seconds) for way, seconds in spent.items()}


@contextmanager
def _without_triggers(instance: Any) -> Iterator[None]:
    """Lets nsync not notice what is written meanwhile."""
    found = instance.query("SELECT DISTINCT tgrelid::regclass::text FROM pg_trigger WHERE tgname LIKE 'nsync%'")
    assert found
    for change in "DISABLE", "ENABLE":
        for (table,) in found:
            instance.edit(f"ALTER TABLE {table} {change} TRIGGER USER")
        if change == "DISABLE":
            yield


def draw(found: Mapping[int, Mapping[str, float]]) -> None:
    from matplotlib import pyplot
    from matplotlib.ticker import FuncFormatter

    figure, axes = pyplot.subplots(figsize=(7, 4), layout="constrained")
    for way, marker in ((BASELINE, "s"), (NSYNC, "o"), (CLIENT, "^")):
        axes.loglog(list(found), [rates[way] for rates in found.values()], marker=marker, label=way)
    axes.set(xlabel="files in the namespace", ylabel="files a second, of one more dataset")
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.0f}"))
    axes.grid(alpha=0.3)
    axes.legend()
    figure.savefig(PICTURE, metadata={"Date": None})


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.bridge.growth")
    parser.add_argument("--most", type=int, default=SIZES[-1], help="how many files the namespace has at the end")
    options = parser.parse_args()
    found: dict[int, Mapping[str, float]] = {}
    with tempfile.TemporaryDirectory(prefix="nsync-growth-") as directory:
        for size, rates in measure(Path(directory), options.most):
            say(f"{size:,} files in the namespace: {rates}")
            found[size] = rates
            GROWTH.write_text(json.dumps(found, indent=2, ensure_ascii=False) + "\n")
            draw(found)
            write_page()


if __name__ == "__main__":
    main()
