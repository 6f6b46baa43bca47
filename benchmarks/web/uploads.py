"""Measures `nsync upload` beside Rucio's own command, with the testbed's HTTPS storage.

Whole commands are timed, with their start. The rival uploads at most 100 files.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.results import Goal, Row, say

if TYPE_CHECKING:
    from nsync.testbed.layout import Layout, RucioInstance

NAMES = ("upload_vs_rucio", "upload_small_vs_rucio")
GOALS = {"upload_vs_rucio": Goal(least=5)}
FILES_MIN, FILES_MAX, RUCIO_FILES_MAX, FILE_BYTES = 30, 500, 100, 1_000_000
SMALL_FILES_MAX, SMALL_BYTES = 2500, 1000
SCOPE, NSYNC = "atlas.common", (sys.executable, "-m", "nsync")


def measure(directory: Path, entries: int) -> Iterator[Row]:
    count = max(FILES_MIN, min(entries // 10_000, FILES_MAX))
    small_count = max(FILES_MIN, min(entries // 2000, SMALL_FILES_MAX))
    with testbed(directory, 2) as bed:
        yield _compare(bed.instances[0], directory / NAMES[0], count, FILE_BYTES)
        yield _compare(bed.instances[0], directory / NAMES[1], small_count, SMALL_BYTES)


def _compare(atlas: RucioInstance, directory: Path, ours: int, size: int) -> Row:
    """Uploads a folder with each command. The row has the name of `directory`."""
    from nsync.testbed import stock
    from nsync.testbed.instance import client_environment
    from nsync.testbed.site import lent_rse

    theirs, rates = min(ours, RUCIO_FILES_MAX), {}
    for who, program, count in (("nsync", NSYNC, ours), ("rucio", (stock.RUCIO,), theirs)):
        folder = directory / f"{who}.{size}"
        folder.mkdir(parents=True)
        for number in range(count):
            (folder / f"{folder.name}.{number}").write_bytes(os.urandom(size))
        stock.rucio(atlas, "did", "add", "--type", "dataset", f"{SCOPE}:{folder.name}")
        scope = ("--scope", SCOPE) if who == "rucio" else ()
        where = ("--rse", lent_rse(atlas), *scope, f"{SCOPE}:{folder.name}")
        rates[who] = count / seconds_of(client_environment(atlas), *program, "upload", *where, str(folder))
    what = f"times the rate of Rucio's command, for folders of {ours:,} and {theirs} files of {size // 1000:,} kB"
    found = f"{rates['nsync']:.3g} and {rates['rucio']:.3g} files a second"
    figures = {"ours": rates["nsync"], "rival": rates["rucio"], "units": ours}
    return Row(directory.name, rates["nsync"] / rates["rucio"], f"{what}: {found}", figures)


@contextmanager
def testbed(directory: Path, instances: int) -> Iterator[Layout]:
    from nsync.testbed import control, layout, stock

    directory.chmod(0o711)  # the user of PostgreSQL has a directory below
    control.start_detached(directory / "bed", [f"--instances={instances}", f"--share=atlas={SCOPE}"], say)
    bed = layout.load(directory / "bed")
    try:
        stock.rucio(bed.instances[0], "scope", "add", SCOPE, "--account", "root")
        yield bed
    finally:
        control.down(bed)


def seconds_of(environment: Mapping[str, str], *command: str) -> float:
    began = time.perf_counter()
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-2000:]
    return time.perf_counter() - began
