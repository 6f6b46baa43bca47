"""Runs the benchmarks, and prints each row with its goal.

    python -m benchmarks                      # every family, at full size
    python -m benchmarks --quick              # every family, with 100 000 entries
    python -m benchmarks bridge.pg upload     # families or rows whose names begin so
    python -m benchmarks --record bridge.pg   # also replaces its figures in the documentation

A family derives its own size from the entries: a dataset has a tenth as many files, within limits.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from benchmarks import copies, importing, push, rebuild, results
from benchmarks.bridge import capture, compare, end_to_end, scale, size
from benchmarks.results import Row, say
from benchmarks.web import busy_host, downloads, guests, query, readers, uploads

ENTRIES, QUICK_ENTRIES = 10_000_000, 100_000

FAMILIES: dict[str, tuple[Sequence[str], Callable[[Path, int], Iterator[Row]]]] = {
    "bridge.pg": (end_to_end.NAMES_PG, end_to_end.measure_pg),
    "bridge.client": (end_to_end.NAMES_CLIENT, end_to_end.measure_client),
    "bridge.update": (end_to_end.NAMES_UPDATE, end_to_end.measure_update),
    "bridge.receive": (scale.NAMES_RECEIVE, scale.measure_receive),
    "bridge.publish": (scale.NAMES_PUBLISH, scale.measure_publish),
    "bridge.size": (size.NAMES, size.measure),
    "bridge.capture": (capture.NAMES, capture.measure),
    "bridge.compare": (compare.NAMES, compare.measure),
    "rebuild": (rebuild.NAMES, rebuild.measure),
    "push": (push.NAMES, push.measure),
    "query": (query.NAMES, query.measure),
    "readers": (readers.NAMES, readers.measure),
    "import": (importing.NAMES, importing.measure),
    "uploads": (uploads.NAMES, uploads.measure),
    "folders": (uploads.NAMES_FOLDER, uploads.measure_folder),
    "downloads.speed": (downloads.NAMES_SPEED, downloads.measure_speed),
    "downloads.memory": (downloads.NAMES_MEMORY, downloads.measure_memory),
    "busy_host": (busy_host.NAMES, busy_host.measure),
    "copies": (copies.NAMES, copies.measure),
    "guests": (guests.NAMES, guests.measure),
}


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=(__doc__ or "").splitlines()[0])
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help=f"families ({', '.join(FAMILIES)}) or rows; all when there is none"
    )
    parser.add_argument("--quick", action="store_true", help=f"{QUICK_ENTRIES:,} entries instead of {ENTRIES:,}")
    parser.add_argument("--entries", type=int, help="as many entries")
    parser.add_argument(
        "--record", action="store_true", help="write the rows to benchmarks/recorded and docs/developer/benchmarks.md"
    )
    parser.add_argument(
        "--directory", type=Path, help="where databases and logs lie while they are measured; must be on a disk"
    )
    options = parser.parse_args(arguments)
    entries = options.entries or (QUICK_ENTRIES if options.quick else ENTRIES)
    if unknown := [name for name in options.names if not any(_wanted(family, [name]) for family in FAMILIES)]:
        parser.error(f"no family or row is called {' or '.join(unknown)}")
    run = results.this_run(" ".join(word for word in arguments if word != "--record") or f"--entries {entries}")
    failed = []
    for family in (name for name in FAMILIES if not options.names or _wanted(name, options.names)):
        try:
            rows = _measure(family, options.directory, entries)
        except Exception:  # a whole run takes hours, so the other families go on
            traceback.print_exc()
            failed.append(family)
            continue
        if options.record:
            results.record(family, run, rows)
    if failed:
        say(f"failed, and not recorded: {', '.join(failed)}")
    return 1 if failed else 0


def _wanted(family: str, names: Sequence[str]) -> bool:
    return any(known.startswith(name) for name in names for known in (family, *FAMILIES[family][0]))


def _measure(family: str, parent: Path | None, entries: int) -> list[Row]:
    """Returns the rows of a family, and prints each as soon as it is measured."""
    rows = []
    with tempfile.TemporaryDirectory(dir=parent) as directory:
        for row in FAMILIES[family][1](Path(directory), entries):
            print(results.line(row), flush=True)
            rows.append(row)
    return rows


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
