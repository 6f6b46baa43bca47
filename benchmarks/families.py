"""Lists the families of benchmarks, and runs each in a process of its own.

A family leaves servers running and changes the environment, so none may see what another has left.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Optional

from benchmarks import age, copies, crdt, diff, following, importing, library, live, locks, steady, verify
from benchmarks.life import family as life
from benchmarks.life import first_share, records, stock_client, through_library, triggers, used
from benchmarks.memory import ROOT
from benchmarks.real_size import family as real_size
from benchmarks.results import Goal, Row, number
from benchmarks.web import busy_host, downloads, far_uploads, guests, query, readers, streaming, uploads


class Family(NamedTuple):
    """Holds the names of some rows, and the function that measures them, given a folder and the
    entries of the run."""

    names: Sequence[str]
    measure: Callable[[Path, int], Iterator[Row]]
    goals: Mapping[str, Goal]


FAMILIES: Mapping[str, Family] = {
    "life": Family(life.NAMES, life.measure, life.GOALS),
    "life.attachments": Family(life.NAMES_ATTACHMENTS, life.measure_attachments, {}),
    "life.records": Family(records.NAMES, records.measure, records.GOALS),
    "life.single": Family(life.NAMES_SINGLE, life.measure_single, life.GOALS),
    "used": Family(used.NAMES, used.measure, used.GOALS),
    "real_size": Family(real_size.NAMES, real_size.measure, real_size.GOALS),
    "live": Family(live.NAMES, live.measure, live.GOALS),
    "steady": Family(steady.NAMES, steady.measure, steady.GOALS),
    "locks": Family(locks.NAMES, locks.measure, locks.GOALS),
    "age": Family(age.NAMES, age.measure, age.GOALS),
    "first_share": Family(first_share.NAMES, first_share.measure, first_share.GOALS),
    "stock_client": Family(stock_client.NAMES, stock_client.measure, {}),
    "triggers": Family(triggers.NAMES, triggers.measure, {}),
    "diff": Family(diff.NAMES, diff.measure, diff.GOALS),
    "query": Family(query.NAMES, query.measure, query.GOALS),
    "readers": Family(readers.NAMES, readers.measure, readers.GOALS),
    "readers.facets": Family(readers.NAMES_FACETS, readers.measure_facets, readers.GOALS),
    "downloads.speed": Family(downloads.NAMES_SPEED, downloads.measure_speed, downloads.GOALS),
    "downloads.memory": Family(downloads.NAMES_MEMORY, downloads.measure_memory, downloads.GOALS),
    "downloads.limited": Family(downloads.NAMES_LIMITED, downloads.measure_limited, downloads.GOALS),
    "streaming": Family(streaming.NAMES, streaming.measure, streaming.GOALS),
    "uploads": Family(uploads.NAMES, uploads.measure, uploads.GOALS),
    "uploads.far": Family(far_uploads.NAMES, far_uploads.measure, far_uploads.GOALS),
    "copies": Family(copies.NAMES, copies.measure, copies.GOALS),
    "verify": Family(verify.NAMES, verify.measure, verify.GOALS),
    "import": Family(importing.NAMES, importing.measure, importing.GOALS),
    "follow": Family(following.NAMES, following.measure, following.GOALS),
    "guests": Family(guests.NAMES, guests.measure, guests.GOALS),
    "busy_host": Family(busy_host.NAMES, busy_host.measure, busy_host.GOALS),
    "crdt": Family(crdt.NAMES, crdt.measure, crdt.GOALS),
    "library": Family(library.NAMES, library.measure, library.GOALS),
    "library.life": Family(through_library.NAMES, through_library.measure, through_library.GOALS),
}
GOALS: Mapping[str, Goal] = {name: goal for family in FAMILIES.values() for name, goal in family.goals.items()}


def is_missed(row: Row) -> bool:
    return row.name in GOALS and not GOALS[row.name].met(row.value)


def verdict(row: Row) -> str:
    """Returns the goal of a row and whether it is met, or "" if it has none."""
    goal = GOALS.get(row.name)
    return f"{goal}: {'**missed**' if is_missed(row) else 'met'}" if goal else ""


def measure(name: str, parent: Optional[Path], entries: int) -> Optional[list[Row]]:
    """Returns the rows of a family, or None if it fails. Its process prints each row at once, or
    the error."""
    with (
        tempfile.TemporaryDirectory(dir=parent) as directory,
        tempfile.NamedTemporaryFile("r", encoding="utf-8") as rows,
    ):
        command = [sys.executable, "-m", __name__, name, str(Path(directory).resolve()), str(entries), rows.name]
        if subprocess.run(command, cwd=ROOT, check=False).returncode:
            return None
        return [Row(*row) for row in json.load(rows)]


def _main(name: str, directory: str, entries: str, result: str) -> None:
    rows = []
    for row in FAMILIES[name].measure(Path(directory), int(entries)):
        print(f"{row.name}: {number(row.value)} {row.what}{verdict(row) and f' (goal {verdict(row)})'}", flush=True)
        rows.append(row)
    Path(result).write_text(json.dumps(rows), encoding="utf-8")


if __name__ == "__main__":
    _main(*sys.argv[1:])
