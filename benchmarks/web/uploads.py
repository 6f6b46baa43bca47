"""Measures `nsync upload` beside Rucio's own command, and a folder of small files beside release
0.2.0. The storage of the testbed is an HTTPS server."""

from __future__ import annotations

import os
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.results import Goal, Row, say

if TYPE_CHECKING:
    from nsync.testbed.layout import Layout, RucioInstance

NAMES, NAMES_FOLDER = ("upload_vs_rucio",), ("upload_folder_vs_released",)
GOALS = {
    "upload_vs_rucio": Goal(least=5),
    "upload_folder_vs_released": Goal(least=1),
}
FILES_MIN, FILES_MAX, RUCIO_FILES_MAX, FILE_BYTES = 30, 500, 100, 1_000_000
SMALL_FILES_MAX, SMALL_BYTES = 2500, 1000
RELEASED, START_S = "8686c51", 180
SCOPE, NSYNC = "atlas.common", (sys.executable, "-m", "nsync")


def measure(directory: Path, entries: int) -> Iterator[Row]:
    from nsync.testbed import stock
    from nsync.testbed.instance import client_environment
    from nsync.testbed.site import lent_rse

    ours, rates = max(FILES_MIN, min(entries // 10_000, FILES_MAX)), {}
    theirs = min(ours, RUCIO_FILES_MAX)
    with _testbed(directory, 2) as bed:
        atlas = bed.instances[0]
        for who, program, count in (("nsync", NSYNC, ours), ("rucio", (stock.RUCIO,), theirs)):
            stock.rucio(atlas, "did", "add", "--type", "dataset", f"{SCOPE}:{who}")
            files = _written([directory / f"{who}.{number}" for number in range(count)], FILE_BYTES)
            scope = ("--scope", SCOPE) if who == "rucio" else ()
            where = ("--rse", lent_rse(atlas), *scope, f"{SCOPE}:{who}")
            rates[who] = count / _seconds(client_environment(atlas), *program, "upload", *where, *files)
    what = f"times the rate of Rucio's command, {ours} and {theirs} files of 1 MB"
    found = f"{rates['nsync']:.3g} and {rates['rucio']:.3g} files a second"
    yield Row(NAMES[0], rates["nsync"] / rates["rucio"], f"{what}: {found}")


def measure_folder(directory: Path, entries: int) -> Iterator[Row]:
    """Lets release 0.2.0, as client and as server, upload a fifth of the files. It takes at most
    1000."""
    from nsync.testbed import control, stock
    from nsync.testbed.instance import client_environment
    from nsync.testbed.site import lent_rse

    count, rates = max(FILES_MIN, min(entries // 2000, SMALL_FILES_MAX)), {}
    folder = directory / "folder"
    _written([folder / f"{number // 100}/{number}" for number in range(count)], SMALL_BYTES)
    flat = _written([directory / f"flat/released.{number}" for number in range(count // 5)], SMALL_BYTES)
    with _testbed(directory, 1) as bed:
        (atlas,) = bed.instances
        stock.rucio(atlas, "did", "add", "--type", "dataset", f"{SCOPE}:d")
        control.kill(bed, atlas.name, "server")
        for is_released, paths, files in ((True, flat, len(flat)), (False, [str(folder)], count)):
            code = {"PYTHONPATH": _released(directory)} if is_released else {}
            with _server(atlas, code):
                command = (*NSYNC, "upload", "--rse", lent_rse(atlas), f"{SCOPE}:d", *paths)
                rates[is_released] = files / _seconds({**client_environment(atlas), **code}, *command)
    what = f"times the rate of release 0.2.0: {rates[False]:.3g} files a second in a folder of {count:,} files of 1 kB"
    yield Row(NAMES_FOLDER[0], rates[False] / rates[True], f"{what}, and {rates[True]:.3g} of {len(flat):,}")


@contextmanager
def _testbed(directory: Path, instances: int) -> Iterator[Layout]:
    from nsync.testbed import control, layout, stock

    directory.chmod(0o711)  # the user of PostgreSQL has a directory below
    control.start_detached(directory / "bed", [f"--instances={instances}", f"--share=atlas={SCOPE}"], say)
    bed = layout.load(directory / "bed")
    try:
        stock.rucio(bed.instances[0], "scope", "add", SCOPE, "--account", "root")
        yield bed
    finally:
        control.down(bed)


def _released(directory: Path) -> str:
    """Returns a folder with the package of release 0.2.0."""
    archive = subprocess.check_output(["git", "archive", RELEASED, "src"], cwd=Path(__file__).parents[2])
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    return str(directory / "src")


@contextmanager
def _server(instance: RucioInstance, code: Mapping[str, str]) -> Iterator[None]:
    from nsync.testbed.instance import gunicorn_config, server_environment

    def wait_until(is_up: bool) -> None:
        until = time.monotonic() + START_S
        while _answers(f"{instance.server_url}/ping") != is_up:
            assert time.monotonic() < until, f"the server is still {'down' if is_up else 'up'}"
            time.sleep(0.2)

    wait_until(is_up=False)
    command = [sys.executable, "-m", "gunicorn", "-c", str(gunicorn_config(instance)), "nsync.web.wsgi:application"]
    with subprocess.Popen(command, env={**server_environment(instance), **code}) as process:
        try:
            wait_until(is_up=True)
            yield
        finally:
            process.terminate()


def _answers(url: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=START_S):
            return True
    except OSError:
        return False


def _written(files: Sequence[Path], size: int) -> list[str]:
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(os.urandom(size))
    return list(map(str, files))


def _seconds(environment: Mapping[str, str], *command: str) -> float:
    began = time.perf_counter()
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-2000:]
    return time.perf_counter() - began
