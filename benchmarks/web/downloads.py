"""Measures `nsync download` of a reader and of a user with an account, beside `rucio download` and
curl, on a testbed whose storage is an HTTPS server. The rivals take turns."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import statistics
import subprocess
import sys
import time
import zlib
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks.memory import ROOT, resident_bytes_max
from benchmarks.results import Row, say

USERS = ("reader", "account")
NAMES_SPEED = tuple(f"download_vs_{rival}_{who}" for rival in ("rucio", "curl") for who in USERS)
NAMES_MEMORY = tuple(f"download_growth_mib_{who}" for who in USERS)
FILES_MIN, FILES_MAX, FILE_BYTES = 30, 1000, 1_000_000
LARGE_BYTES_MAX, MANY_MAX, ROUNDS, PUBLISHED_S_MAX = 2_000_000_000, 100_000, 3, 900
SCOPE, NSYNC = "atlas.bench", (sys.executable, "-m", "nsync", "download")

_FILES = "FROM generate_series(1, :count) AS n"
_ROWS = (
    f"""INSERT INTO dids (scope, name, account, did_type, bytes, adler32, availability, created_at, updated_at)
    SELECT :scope, :prefix || n, 'root', 'F', :bytes, :adler32, 'A', now(), now() {_FILES}""",
    f"""INSERT INTO replicas (scope, name, rse_id, bytes, adler32, state, lock_cnt, created_at, updated_at)
    SELECT :scope, :prefix || n, (SELECT id FROM rses WHERE rse = :rse), :bytes, :adler32, 'A', 0, now(), now() {_FILES}""",
    "ANALYZE dids",
    f"""INSERT INTO contents (scope, name, child_scope, child_name, did_type, child_type, bytes, adler32, created_at, updated_at)
    SELECT :scope, :dataset, :scope, :prefix || n, 'D', 'F', :bytes, :adler32, now(), now() {_FILES}""",
    "ANALYZE",
)


def measure_speed(directory: Path, entries: int) -> Iterator[Row]:
    from nsync.testbed import stock

    count, large_bytes = max(FILES_MIN, min(entries // 10_000, FILES_MAX)), min(entries * 200, LARGE_BYTES_MAX)
    with _testbed(directory) as (atlas, users, target):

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

        did, _ = _publish(atlas, users["reader"], "small", count, FILE_BYTES)
        spent = compare(did, (stock.RUCIO, "download", did), ROUNDS)
        for who in USERS:
            what = f"times the rate of Rucio's command, {count} files of 1 MB"
            yield _ratio(f"download_vs_rucio_{who}", spent[who], spent["rival"], what, count, "files")

        did, _ = _publish(atlas, users["reader"], "large", 1, large_bytes)
        url = _run((sys.executable, "-m", "nsync", "files", did), users["reader"]).strip()
        spent = compare(did, ("curl", "--silent", "--fail", "--insecure", "--output", "file", url), 3 * ROUNDS)
        for who in USERS:
            what = f"of the rate of curl for a file of {large_bytes / 1e9:g} GB, with start and checksum"
            yield _ratio(f"download_vs_curl_{who}", spent[who], spent["rival"], what, large_bytes / 1e6, "MB")


def measure_memory(directory: Path, entries: int) -> Iterator[Row]:
    many = max(FILES_MIN, min(entries // 100, MANY_MAX))
    with _testbed(directory) as (atlas, users, target):
        datasets = [_publish(atlas, users["reader"], name, n, 10) for name, n in (("few", FILES_MIN), ("many", many))]
        for who in USERS:
            few_mib, many_mib = (_peak_mib(did, stored, users[who], target) for did, stored in datasets)
            what = f"MiB more for {many:,} files than for {FILES_MIN}, which take {few_mib:.0f} MiB; 9 of 10 are here already"
            yield Row(f"download_growth_mib_{who}", many_mib - few_mib, what)


@contextmanager
def _testbed(directory: Path) -> Iterator[tuple[Any, dict[str, dict[str, str]], Path]]:
    """Yields the instance, the environment of each user, and the folder to download to."""
    from nsync.testbed import control, layout, stock
    from nsync.testbed.instance import client_environment, reader_environment

    directory.chmod(0o711)  # the user of PostgreSQL has a directory below
    os.environ["AIOHTTP_NOSENDFILE"] = "1"  # with TLS, the storage would send 16 KiB at a time, and limit all rivals
    control.start_detached(directory / "bed", ["--instances=1", "--db=postgresql"], say)
    try:
        (atlas,) = layout.load(directory / "bed").instances
        stock.rucio(atlas, "scope", "add", SCOPE, "--account", "root")
        users = {"reader": reader_environment(atlas, directory), "account": client_environment(atlas)}
        yield atlas, users, directory / "target"
    finally:
        control.down(layout.load(directory / "bed"))


def _publish(atlas: Any, reader: Mapping[str, str], dataset: str, count: int, size: int) -> tuple[str, list[Path]]:
    """Makes a public dataset of equal files. Returns its DID and its files in the storage."""
    from sqlalchemy import create_engine, text

    from nsync.testbed import stock
    from nsync.testbed.site import lent_rse

    did, prefix, rse = f"{SCOPE}:{dataset}", f"DAOD_PHYSLITE.37019878.{dataset}.pool.root.", lent_rse(atlas)
    stored, adler32, block = [], 1, os.urandom(min(size, FILE_BYTES))
    for number in range(count):
        digest = hashlib.md5(f"{SCOPE}:{prefix}{number + 1}".encode()).hexdigest()
        stored.append(path := atlas.storage / rse / SCOPE / digest[:2] / digest[2:4] / f"{prefix}{number + 1}")
        path.parent.mkdir(parents=True, exist_ok=True)
        adler32 = 1
        with path.open("wb") as file:
            for start in range(0, size, len(block)):
                file.write(block[: size - start])
                adler32 = zlib.adler32(block[: size - start], adler32)
    stock.rucio(atlas, "did", "add", "--type", "dataset", did)
    values = {"scope": SCOPE, "dataset": dataset, "prefix": prefix, "rse": rse, "count": count, "bytes": size}
    engine = create_engine(atlas.database_url)
    with engine.begin() as connection:
        schema = connection.scalar(text("SELECT table_schema FROM information_schema.tables WHERE table_name = 'dids'"))
        connection.exec_driver_sql(f'SET LOCAL search_path TO "{schema}"')
        for sql in _ROWS:
            connection.execute(text(sql), {**values, "adler32": f"{adler32:08x}"})
    engine.dispose()
    stock.rucio(atlas, "did", "update", "--close", did)
    stock.rucio(atlas, "opendata", "did", "add", did)
    stock.rucio(atlas, "opendata", "did", "update", "--state", "public", did)
    code = f"from nsync.client import Reader; assert Reader().record({did!r})['length'] == {count}"
    until = time.monotonic() + PUBLISHED_S_MAX
    while subprocess.run([sys.executable, "-c", code], env=reader, capture_output=True).returncode:
        assert time.monotonic() < until, f"{did} has not become public"
        time.sleep(2)
    return did, stored


def _run(command: Sequence[str], environment: Mapping[str, str], folder: Path = ROOT) -> str:
    done = subprocess.run(command, env=environment, cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-1000:] + done.stderr[-2000:]
    return done.stdout


def _seconds(command: Sequence[str], environment: Mapping[str, str], target: Path) -> float:
    target.mkdir()
    began = time.perf_counter()
    _run(command, environment, target)
    spent = time.perf_counter() - began
    shutil.rmtree(target)
    return spent


def _ratio(name: str, ours: Sequence[float], rival: Sequence[float], what: str, amount: float, unit: str) -> Row:
    ratios = sorted(its / one for one, its in zip(ours, rival))
    rates = " and ".join(f"{amount / statistics.median(spent):.3g}" for spent in (ours, rival))
    spread = f"{ratios[0]:.3g} to {ratios[-1]:.3g} in {len(ratios)} rounds"
    return Row(name, statistics.median(ratios), f"{what}: {rates} {unit} a second; {spread}")


def _peak_mib(did: str, stored: Sequence[Path], environment: Mapping[str, str], target: Path) -> float:
    (folder := target / did.partition(":")[2]).mkdir(parents=True)
    for path in (path for number, path in enumerate(stored) if number % 10):
        os.link(path, folder / path.name)
    said = _run((sys.executable, "-m", __name__, did, "--dir", str(target)), environment).splitlines()
    assert len(said) - 1 == len(stored) == sum(1 for _ in folder.iterdir())
    shutil.rmtree(target)
    return json.loads(said[-1]) / (1 << 20)


if __name__ == "__main__":
    from nsync.cli.user.download import download

    download(sys.argv[1:], standalone_mode=False)
    print(resident_bytes_max())
