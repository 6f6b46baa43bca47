"""Starts a testbed of one instance, and fills it quickly, for the measurement of whole commands."""

from __future__ import annotations

import hashlib
import os
import statistics
import subprocess
import sys
import time
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks.memory import ROOT
from benchmarks.results import Row, number, say

SCOPE, BLOCK_BYTES, PUBLISHED_S_MAX = "atlas.bench", 1_000_000, 900

_PREFIX = "DAOD_PHYSLITE.37019878.{}.pool.root."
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


@contextmanager
def testbed(directory: Path, *options: str) -> Iterator[tuple[Any, dict[str, dict[str, str]], Path]]:
    """Yields the instance, the environment of each user, and the folder to download to."""
    from nsync.testbed import control, layout, stock
    from nsync.testbed.instance import client_environment, reader_environment

    directory.mkdir(exist_ok=True)
    directory.chmod(0o711)  # the user of PostgreSQL has a directory below
    os.environ["AIOHTTP_NOSENDFILE"] = "1"  # with TLS, the storage would send 16 KiB at a time, and limit all rivals
    control.start_detached(directory / "bed", ["--instances=1", "--db=postgresql", *options], say)
    try:
        (atlas,) = layout.load(directory / "bed").instances
        stock.rucio(atlas, "scope", "add", SCOPE, "--account", "root")
        users = {"reader": reader_environment(atlas, directory), "account": client_environment(atlas)}
        yield atlas, users, directory / "target"
    finally:
        control.down(layout.load(directory / "bed"))


def publish(
    atlas: Any, reader: Mapping[str, str], dataset: str, count: int, size: int, links: bool = False
) -> tuple[str, list[Path]]:
    """Makes a public dataset of equal files. Returns its DID and its files in the storage. With
    `links` they take the room of one."""
    from nsync.testbed.site import lent_rse

    prefix, rse = _PREFIX.format(dataset), lent_rse(atlas)
    stored, adler32, block = [], 1, os.urandom(min(size, BLOCK_BYTES))
    for at in range(count):
        digest = hashlib.md5(f"{SCOPE}:{prefix}{at + 1}".encode()).hexdigest()
        stored.append(path := atlas.storage / rse / SCOPE / digest[:2] / digest[2:4] / f"{prefix}{at + 1}")
        path.parent.mkdir(parents=True, exist_ok=True)
        if links and at:
            os.link(stored[0], path)
            continue
        adler32 = 1
        with path.open("wb") as file:
            for start in range(0, size, len(block)):
                file.write(block[: size - start])
                adler32 = zlib.adler32(block[: size - start], adler32)
    return register(atlas, reader, dataset, count, size, f"{adler32:08x}"), stored


def register(atlas: Any, reader: Mapping[str, str], dataset: str, count: int, size: int, adler32: str) -> str:
    """Makes the rows of a public dataset of equal files, and returns its DID."""
    from nsync.testbed import stock
    from nsync.testbed.site import lent_rse

    did, prefix, rse = f"{SCOPE}:{dataset}", _PREFIX.format(dataset), lent_rse(atlas)
    stock.rucio(atlas, "did", "add", "--type", "dataset", did)
    values = {"scope": SCOPE, "dataset": dataset, "prefix": prefix, "rse": rse, "count": count, "bytes": size}
    execute(atlas, *_ROWS, **values, adler32=adler32)
    stock.rucio(atlas, "did", "update", "--close", did)
    stock.rucio(atlas, "opendata", "did", "add", did)
    stock.rucio(atlas, "opendata", "did", "update", "--state", "public", did)
    code = f"from nsync.client import Reader; assert Reader().record({did!r})['length'] == {count}"
    until = time.monotonic() + PUBLISHED_S_MAX
    while subprocess.run([sys.executable, "-c", code], env=reader, capture_output=True).returncode:
        assert time.monotonic() < until, f"{did} has not become public"
        time.sleep(2)
    return did


def execute(atlas: Any, *statements: str, **values: Any) -> Any:
    """Runs SQL in one transaction. Returns the first value of the last statement, if it has one."""
    from sqlalchemy import NullPool, create_engine, text

    with create_engine(atlas.database_url, poolclass=NullPool).begin() as connection:
        schema = connection.scalar(text("SELECT table_schema FROM information_schema.tables WHERE table_name = 'dids'"))
        connection.exec_driver_sql(f'SET LOCAL search_path TO "{schema}"')
        for sql in statements:
            result = connection.execute(text(sql), values)
        return result.scalar() if result.returns_rows else None


def run(command: Sequence[str], environment: Mapping[str, str], folder: Path = ROOT) -> str:
    done = subprocess.run(command, env=environment, cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-1000:] + done.stderr[-2000:]
    return done.stdout


def ratio(name: str, ours: Sequence[float], rival: Sequence[float], what: str, amount: float, unit: str) -> Row:
    ratios = sorted(its / one for one, its in zip(ours, rival))
    our_rate, rival_rate = amount / statistics.median(ours), amount / statistics.median(rival)
    extremes = f"{ratios[0]:.3g} to {ratios[-1]:.3g} in {len(ratios)} rounds"
    what = f"{what}: {number(our_rate)} and {number(rival_rate)} {unit} a second; {extremes}"
    return Row(name, statistics.median(ratios), what, {"ours": our_rate, "rival": rival_rate, "units": amount})
