"""Runs the benchmarks, and prints each row with its goal.

    python -m benchmarks --quick          # every family, with a hundredth of the entries
    python -m benchmarks life uploads     # the families whose names begin so, at full size
    python -m benchmarks --record         # every family that is not recorded at this commit yet
    python -m benchmarks --record life    # this family again
    python -m benchmarks --pages          # only makes the pages from what is recorded

A family derives its own size from the entries: a release of `life` has a hundredth as many files.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Optional

from benchmarks import families
from benchmarks.families import FAMILIES
from benchmarks.memory import ROOT
from benchmarks.report import pages, recorded
from benchmarks.report.recorded import Result, UnknownCode
from benchmarks.results import Row, say

ENTRIES, QUICK_ENTRIES = 10_000_000, 100_000

Measure = Callable[[str, Optional[Path], int], Optional[list[Row]]]


def main(arguments: Sequence[str], root: Path = ROOT, measure: Measure = families.measure) -> int:
    """Returns 1 if a family has failed, or if nothing can be recorded in the checkout `root`."""
    options = _options(arguments)
    if options.pages:
        pages.write(root)
        return 0
    try:
        failed = _run(options, root, measure)
    except UnknownCode as error:
        say(str(error))
        return 1
    if failed:
        say(f"failed: {', '.join(failed)}" + "; the same command measures only what is missing" * options.record)
    return 1 if failed else 0


def _options(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="FAMILY", help=", ".join(FAMILIES))
    parser.add_argument("--entries", type=int, default=ENTRIES, help=f"the size of the run; {ENTRIES:,} unless given")
    parser.add_argument(
        "--quick", action="store_const", const=QUICK_ENTRIES, dest="entries", help=f"{QUICK_ENTRIES:,} entries"
    )
    parser.add_argument("--record", action="store_true", help=f"write the rows to {recorded.FILE}, and make the pages")
    parser.add_argument("--pages", action="store_true", help="measure nothing, and make the pages")
    parser.add_argument("--directory", type=Path, help="where testbeds lie while they are measured; must be on a disk")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.names if not any(family.startswith(name) for family in FAMILIES)]:
        parser.error(f"no family is called {' or '.join(unknown)}")
    return options


def _run(options: argparse.Namespace, root: Path, measure: Measure) -> list[str]:
    """Measures the families, and records each at once. Returns those that have failed."""
    run = recorded.this_run(root, options.entries) if options.record else None
    wanted = [name for name in FAMILIES if name.startswith(tuple(options.names or [""]))]
    if run and not options.names and (done := [name for name, one in recorded.read(root).items() if one.run == run]):
        say(f"recorded at commit {run.commit} already, and measured again only by name: {', '.join(done)}")
        wanted = [name for name in wanted if name not in done]
    failed = []
    for name in wanted:
        load, began = os.getloadavg()[0], time.monotonic()
        rows = measure(name, options.directory, options.entries)
        say(f"{name} took {(time.monotonic() - began) / 60:.1f} minutes")
        if rows is None:
            failed.append(name)
        elif run:
            if recorded.this_run(root, options.entries) != run:
                raise UnknownCode(f"the code has changed while {name} was measured, so it is not recorded")
            recorded.save(root, name, Result(run, round(load, 1), rows))
            pages.write(root)
    return failed


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
