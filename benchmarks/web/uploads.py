"""Measures `nsync upload` beside Rucio's own command, on a testbed whose storage is an HTTPS
server."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.results import Row, say

NAMES = ("upload_vs_rucio",)
FILES_MIN, FILES_MAX, FILE_BYTES = 30, 1000, 1_000_000


def measure(directory: Path, entries: int) -> Iterator[Row]:
    from nsync.testbed import control, layout, stock
    from nsync.testbed.instance import client_environment
    from nsync.testbed.site import lent_rse

    count = max(FILES_MIN, min(entries // 10_000, FILES_MAX))
    directory.chmod(0o711)  # the user of PostgreSQL has a directory below
    control.start_detached(directory / "bed", ["--instances=2", "--share=atlas=atlas.common"], say)
    try:
        atlas = layout.load(directory / "bed").instances[0]
        stock.rucio(atlas, "scope", "add", "atlas.common", "--account", "root")

        def files_per_s(*command: str) -> float:
            began = time.perf_counter()
            done = subprocess.run(command, env=client_environment(atlas), capture_output=True, text=True, check=False)
            assert done.returncode == 0, done.stderr[-2000:]
            return count / (time.perf_counter() - began)

        nsync, rates = (sys.executable, "-m", "nsync"), {}
        for who, program in (("nsync", nsync), ("rucio", (stock.RUCIO,))):
            stock.rucio(atlas, "did", "add", "--type", "dataset", f"atlas.common:{who}")
            files = [directory / f"{who}.{number}" for number in range(count)]
            for file in files:
                file.write_bytes(os.urandom(FILE_BYTES))
            scope = ("--scope", "atlas.common") if who == "rucio" else ()
            where = ("--rse", lent_rse(atlas), *scope, f"atlas.common:{who}")
            rates[who] = files_per_s(*program, "upload", *where, *map(str, files))
        yield _row(NAMES[0], rates, count)
    finally:
        control.down(layout.load(directory / "bed"))


def _row(name: str, rates: dict[str, float], count: int) -> Row:
    found = f"{rates['nsync']:.3g} and {rates['rucio']:.3g} files a second"
    return Row(
        name, rates["nsync"] / rates["rucio"], f"times the rate of Rucio's command, {count} files of 1 MB: {found}"
    )
