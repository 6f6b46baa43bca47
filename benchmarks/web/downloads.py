"""Measures `nsync download` of a reader and of a user with an account, beside `rucio download` and
curl, on a testbed whose storage is an HTTPS server. The rivals take turns.

Whole commands are timed, with their start and their default numbers of threads. Memory is the peak
of the command's process.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from benchmarks.memory import resident_bytes_max
from benchmarks.results import Goal, Row, say
from benchmarks.testbeds import publish, ratio, run, testbed

USERS = ("reader", "account")
_HOW = dict(zip(USERS, ("without an account", "with an account")))
NAMES_SPEED = tuple(f"download_vs_{rival}_{who}" for rival in ("rucio", "curl") for who in USERS)
NAMES_MEMORY = tuple(f"download_growth_mib_{who}" for who in USERS)
NAMES_LIMITED = ("download_limited_files",)
LIMITED_FILES, LIMITED_PER_S, LIMITED_BURST = 100, 2, 15
GOALS = {
    "download_limited_files": Goal(least=LIMITED_FILES),
    **{f"download_vs_rucio_{who}": Goal(least=3) for who in USERS},
    **{f"download_vs_curl_{who}": Goal(least=0.8) for who in USERS},
    **{name: Goal(most=200) for name in NAMES_MEMORY},
}
FILES_MIN, FILES_MAX, FILE_BYTES = 30, 400, 1_000_000
LARGE_BYTES_MAX, MANY_MAX, ROUNDS = 2_000_000_000, 30_000, 3
NSYNC = (sys.executable, "-m", "nsync", "download")


def measure_speed(directory: Path, entries: int) -> Iterator[Row]:
    from nsync.testbed import stock

    count, large_bytes = max(FILES_MIN, min(entries // 10_000, FILES_MAX)), min(entries * 200, LARGE_BYTES_MAX)
    with testbed(directory) as (atlas, users, target):

        def compare(did: str, rival: Sequence[str], rounds: int) -> dict[str, list[float]]:
            commands = {who: (users[who], *NSYNC, did) for who in USERS} | {"rival": (users["account"], *rival)}
            spent: dict[str, list[float]] = {who: [] for who in commands}
            for first in range(rounds):
                turns = deque(commands.items())
                turns.rotate(first)  # who comes first finds other pages of memory free
                for who, (environment, *command) in turns:
                    spent[who].append(_seconds(command, environment, target))
                    say(f"{did}, {who}: {spent[who][-1]:.1f} s")
            return spent

        did, _ = publish(atlas, users["reader"], "small", count, FILE_BYTES)
        spent = compare(did, (stock.RUCIO, "download", did), ROUNDS)
        for who in USERS:
            what = f"times the rate of Rucio's command, {count} files of 1 MB, {_HOW[who]}"
            yield ratio(f"download_vs_rucio_{who}", spent[who], spent["rival"], what, count, "files")

        did, _ = publish(atlas, users["reader"], "large", 1, large_bytes)
        url = run((sys.executable, "-m", "nsync", "files", did), users["reader"]).strip()
        spent = compare(did, ("curl", "--silent", "--fail", "--insecure", "--output", "file", url), 2 * ROUNDS)
        for who in USERS:
            what = f"of the rate of curl for a file of {large_bytes / 1e9:g} GB, with start and checksum, {_HOW[who]}"
            yield ratio(f"download_vs_curl_{who}", spent[who], spent["rival"], what, large_bytes / 1e6, "MB")


def measure_memory(directory: Path, entries: int) -> Iterator[Row]:
    many = max(FILES_MIN, min(entries // 100, MANY_MAX))
    with testbed(directory) as (atlas, users, target):
        datasets = [publish(atlas, users["reader"], name, n, 10) for name, n in (("few", FILES_MIN), ("many", many))]
        for who in USERS:
            few_mib, many_mib = (_peak_mib(did, stored, users[who], target) for did, stored in datasets)
            what = f"MiB more {_HOW[who]} for {many:,} files than for {FILES_MIN}, which take {few_mib:.0f} MiB; 9 of 10 are here already"
            yield Row(f"download_growth_mib_{who}", many_mib - few_mib, what)


def measure_limited(directory: Path, entries: int) -> Iterator[Row]:
    from tests.support.web import nginx_storage

    contents = {f"{number}.dat": os.urandom(1000) for number in range(LIMITED_FILES)}
    with nginx_storage.limiting(contents, LIMITED_PER_S, LIMITED_BURST) as storage:
        began_s = time.perf_counter()
        subprocess.run(
            (*NSYNC, "s:d"),
            env={**os.environ, **storage.variables},
            cwd=directory,
            stdout=subprocess.DEVNULL,
            check=False,
        )
        spent_s, refusals = time.perf_counter() - began_s, storage.refusals()
    arrived = [path for path in directory.glob("d/*.dat") if path.read_bytes() == contents[path.name]]
    allowed_s = (LIMITED_FILES - LIMITED_BURST) / LIMITED_PER_S
    limit = f"an nginx that allows {LIMITED_BURST} requests and then {LIMITED_PER_S} a second"
    what = f"of {LIMITED_FILES} files from {limit}: {spent_s:.0f} s where it allows {allowed_s:.0f}, and {refusals} refusals"
    yield Row("download_limited_files", len(arrived), what)


def _seconds(command: Sequence[str], environment: Mapping[str, str], target: Path) -> float:
    target.mkdir()
    began = time.perf_counter()
    run(command, environment, target)
    spent = time.perf_counter() - began
    shutil.rmtree(target)
    return spent


def _peak_mib(did: str, stored: Sequence[Path], environment: Mapping[str, str], target: Path) -> float:
    (folder := target / did.partition(":")[2]).mkdir(parents=True)
    for path in (path for number, path in enumerate(stored) if number % 10):
        os.link(path, folder / path.name)
    said = run((sys.executable, "-m", __name__, did, "--dir", str(target)), environment).splitlines()
    assert len(said) - 1 == len(stored) == sum(1 for _ in folder.iterdir())
    shutil.rmtree(target)
    return json.loads(said[-1]) / (1 << 20)


if __name__ == "__main__":
    from nsync.cli.download import download

    download(sys.argv[1:], standalone_mode=False)
    print(resident_bytes_max())
