"""Measures `Namespace` on SQLite files, by CPU time: beside the bare rows, and beside pycrdt.

Two namespaces are in one process. One publishes a dataset from a generator, whose work counts, and
the other pulls it. The bare rows are a DID and an attachment for each file, written by `sqlite3`
into two files. The set and the map are those of the family `crdt`.
"""

from __future__ import annotations

import json
import sqlite3
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from benchmarks import crdt
from benchmarks.memory import in_own_process, resident_bytes_max
from benchmarks.results import Goal, Row, number, timed
from nsync import Namespace, SigningKey, attach, dataset, file, remove, set_metadata, trial_charter
from nsync.store import feed

NAMES = (
    *("library_bulk", "library_growth", "library_memory", "library_read", "library_feed"),
    *("library_set", "library_map"),
)
GOALS = {
    "library_bulk": Goal(most=4),
    "library_growth": Goal(most=1.3),
    "library_memory": Goal(most=512),
    "library_feed": Goal(most=5),
}
KEY = SigningKey.generate()
DATASET = "atlas.open:d"
SMALL_CHANGESETS = 200
READ_FILES_MAX = 100_000


def opened(directory: Path) -> Namespace:
    return Namespace.open(f"sqlite:///{tempfile.mkdtemp(dir=directory)}/db", trial_charter({"atlas": KEY}), KEY)


def files(count: int) -> Iterator[tuple[str, int, str]]:
    return ((f"DAOD_PHYSLITE.37019878._{index:07}.pool.root.1", index, f"{index:08x}") for index in range(count))


def bulk(directory: Path, count: int) -> dict[str, float]:
    """Returns the CPU microseconds for a file, and the most memory of this process."""

    def statements() -> Iterator[Any]:
        for name, size, adler32 in files(count):
            yield file(f"atlas.open:{name}", size, adler32)
            yield attach(DATASET, f"atlas.open:{name}")

    def read() -> None:
        assert sum(1 for _ in there.files(DATASET)) == count

    with opened(directory) as here, opened(directory) as there:
        spent = {"ours": timed(lambda: (here.publish(dataset(DATASET), statements()), there.pull(here)))}
        assert there.progress().applied == count + 1
        if count <= READ_FILES_MAX:
            spent["read"] = timed(read)
    mebibytes = resident_bytes_max() / (1 << 20)
    rows = list(files(count))
    spent["bare"] = timed(lambda: [bare_rows(directory, rows) for _ in ("here", "there")])
    return {"MiB": mebibytes, **{name: time.cpu_s / count * 1e6 for name, time in spent.items()}}


def bare_rows(directory: Path, rows: list[tuple[str, int, str]]) -> None:
    with closing(sqlite3.connect(f"{tempfile.mkdtemp(dir=directory)}/db")) as database, database:
        database.execute("CREATE TABLE dids (scope, name, bytes, adler32, PRIMARY KEY (scope, name))")
        database.execute("CREATE TABLE contents (parent, scope, name, PRIMARY KEY (parent, scope, name))")
        database.executemany("INSERT INTO dids VALUES ('atlas.open', ?, ?, ?)", rows)
        database.executemany("INSERT INTO contents VALUES ('d', 'atlas.open', ?)", ((name,) for name, _, _ in rows))


def feed_percent(directory: Path) -> float:
    """Returns the feed's share of the CPU for the smallest changesets, where it is greatest."""
    in_feed = []

    def measured(function: Any, *arguments: Any) -> Any:
        results = []
        in_feed.append(timed(lambda: results.append(function(*arguments))).cpu_s)
        return results[0]

    writers = {name: partial(measured, getattr(feed, name)) for name in ("row_of_changes", "append")}

    def work() -> None:
        for index in range(SMALL_CHANGESETS):
            here.publish(dataset(f"{DATASET}{index}"))
            there.pull(here)

    with opened(directory) as here, opened(directory) as there, patch.multiple(feed, **writers):
        total_s = timed(work).cpu_s
    return 100 * sum(in_feed) / total_s


class Stored:
    """Runs the steps of `benchmarks.crdt`. The set is that of the files, and the map gives each a
    value of its metadata."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.namespace = stack.enter_context(opened(directory))

    def write(self, items: Mapping[str, Any]) -> None:
        self.namespace.publish(
            (file(did, 0), set_metadata(did, "version", value) if value else ()) for did, value in items.items()
        )

    write_each = write

    def remove(self, keys: Iterable[str]) -> None:
        self.namespace.publish(map(remove, keys))

    def pull(self, sender: Stored) -> None:
        self.namespace.pull(sender.namespace)

    def shown(self) -> dict[str, Any]:
        return {str(did): entry.metadata.get("version") for did, entry in self.namespace.dids()}


def measure(directory: Path, entries: int) -> Iterator[Row]:
    count = min(max(entries // 10, 100), 10 * READ_FILES_MAX)
    small, large = (in_own_process(__name__, directory, size) for size in (count // 10, count))
    both = f"{number(large['ours'])} and {number(large['bare'])} µs"
    what = f"times the CPU of the bare rows to publish and pull a file, in a stream of {count:,}: {both}"
    figures = {"ours": large["ours"], "rival": large["bare"], "units": count}
    yield Row("library_bulk", large["ours"] / large["bare"], what, figures)
    yield Row("library_growth", large["ours"] / small["ours"], "times the CPU for a file as in a tenth of them")
    yield Row("library_memory", large["MiB"], f"MiB for both namespaces; {number(small['MiB'])} for a tenth")
    yield Row("library_read", small["read"], "µs of CPU to read a file of that tenth")
    yield Row(
        "library_feed", feed_percent(directory), "% of the CPU go to the feed, for changesets of one empty dataset"
    )
    size = max(entries // 1000, 100)
    for kind in ("set", "map"):
        with ExitStack() as stack:
            ours = crdt.steps_us(partial(Stored, directory, stack), kind, size)
        theirs = crdt.steps_us(crdt.PycrdtMap, kind, size)
        steps = "; ".join(f"{number(ours[step])} and {number(theirs[step])} µs {to}" for step, to in crdt.STEPS.items())
        ratio = (ours["write"] + ours["send"]) / (theirs["write"] + theirs["send"])
        what = f"times the CPU of pycrdt to write and send a {kind} of {size:,}: {steps}"
        figures = {"units": size}
        for step in crdt.STEPS:
            figures |= {step: ours[step], f"rival_{step}": theirs[step]}
        yield Row(f"library_{kind}", ratio, what, figures)


if __name__ == "__main__":
    print(json.dumps(bulk(Path(sys.argv[1]), int(sys.argv[2]))))
