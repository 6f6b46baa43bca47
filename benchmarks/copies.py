"""Measures `nsync copies` and `nsync status` with few and with many public files, and
`nsync verify --read` beside a plain download. These are whole commands on testbeds.

   python -m benchmarks.copies nsync ARGUMENT...   # the command; its last line is its peak memory
   python -m benchmarks.copies download ADLER32    # reads the URLs of the standard input

A dataset has 100 files and too few copies. `verify` and the plain download both read with four
threads from an HTTPS storage on the same machine, whose files are in memory.
"""

from __future__ import annotations

import atexit
import http.client
import json
import ssl
import statistics
import subprocess
import sys
import time
import zlib
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from benchmarks.memory import ROOT, resident_bytes_max
from benchmarks.results import Goal, Row, say
from benchmarks.testbeds import SCOPE, execute, publish, ratio, testbed

NAMES = (
    "copies_growth",
    "copies_json_growth",
    "status_growth",
    "copies_rss_mib",
    "status_rss_mib",
    "verify_vs_download_large",
    "verify_vs_download_small",
    "verify_rss_mib",
)
GOALS = {
    "copies_growth": Goal(most=2),
    "copies_json_growth": Goal(most=2),
    "status_growth": Goal(most=2),
    "copies_rss_mib": Goal(most=512),
    "status_rss_mib": Goal(most=512),
    "verify_vs_download_large": Goal(least=0.8),
    "verify_rss_mib": Goal(most=512),
}
FILES_MIN, FILES_MAX, DATASET_FILES, STEP_FILES = 2000, 200_000, 100, 50_000
LARGE_BYTES, LARGE_MAX, SMALL_BYTES, SMALL_MAX = 250_000_000, 40, 100_000, 3000
ROUNDS, THREADS, COUNTED_S_MAX, MIB = 3, 4, 3600, 1 << 20

_SHARE = f"--share=atlas={SCOPE}"
"""Lets the node publish the files in bulk."""
_FILE, _DATASET = "'DAOD_PHYSLITE.' || lpad(n::text, 8, '0') || '.pool.root.1'", "'data.' || lpad(({})::text, 6, '0')"
_FILES = "FROM generate_series(CAST(:first AS int), :end - 1) AS n"
_DATASETS = f"FROM generate_series(CAST(:first AS int) / {DATASET_FILES}, :end / {DATASET_FILES} - 1) AS n"
_ROWS = (
    f"""INSERT INTO dids (scope, name, account, did_type, bytes, adler32, availability, created_at, updated_at)
    SELECT :scope, {_FILE}, 'root', 'F', 1000, '0cc737eb', 'A', now(), now() {_FILES}""",
    f"""INSERT INTO dids (scope, name, account, did_type, is_open, length, bytes, availability, created_at, updated_at)
    SELECT :scope, {_DATASET.format("n")}, 'root', 'D', false, {DATASET_FILES}, {DATASET_FILES * 1000}, 'A', now(), now() {_DATASETS}""",
    "ANALYZE dids",
    f"""INSERT INTO replicas (scope, name, rse_id, bytes, adler32, state, lock_cnt, created_at, updated_at)
    SELECT :scope, {_FILE}, (SELECT id FROM rses WHERE rse = :rse), 1000, '0cc737eb', 'A', 0, now(), now() {_FILES}""",
    f"""INSERT INTO contents (scope, name, child_scope, child_name, did_type, child_type, bytes, adler32, created_at, updated_at)
    SELECT :scope, {_DATASET.format(f"n / {DATASET_FILES}")}, :scope, {_FILE}, 'D', 'F', 1000, '0cc737eb', now(), now() {_FILES}""",
    f"""INSERT INTO dids_opendata (scope, name, state, created_at, updated_at)
    SELECT :scope, {_DATASET.format("n")}, 'P', now(), now() {_DATASETS}""",
)
_COUNTED = """SELECT coalesce(sum(files), 0) FROM nsync_dataset WHERE due = 0 AND copies = 1
    AND NOT EXISTS (SELECT 1 FROM nsync_comparison WHERE due > 0)"""


class Ran(NamedTuple):
    """Describes one run of a command."""

    seconds: float
    mib: float
    said: str


def measure(directory: Path, entries: int) -> Iterator[Row]:
    many = max(FILES_MIN, min(entries // 50, FILES_MAX)) // (10 * DATASET_FILES) * 10 * DATASET_FILES
    directory.chmod(0o711)
    with testbed(directory / "few", _SHARE) as (small, users, _):
        with testbed(directory / "many", _SHARE) as (large, _, _):
            for atlas, files in ((small, many // 10), (large, many)):
                _fill(atlas, files)
            yield from _growth(small, large, many)
        yield from _verify(small, users["reader"], many)


def _fill(atlas: Any, files: int) -> None:
    """Writes public datasets into Rucio's tables. The node publishes and counts them."""
    from nsync.federation.instance_files import add_options
    from nsync.testbed.site import lent_rse

    began = time.perf_counter()
    add_options(atlas.server_config, {"nsync": {"copies_min": "2"}})  # so `status` has to name all of them
    for first in range(0, files, STEP_FILES):
        execute(atlas, *_ROWS, scope=SCOPE, rse=lent_rse(atlas), first=first, end=min(files, first + STEP_FILES))
    execute(atlas, "ANALYZE")
    written = time.perf_counter() - began
    wait_for_count(atlas, files)
    execute(atlas, "ANALYZE")
    say(f"{files:,} files were written after {written:.0f} s, and counted after {time.perf_counter() - began:.0f} s")


def wait_for_count(atlas: Any, files: int) -> None:
    until = time.monotonic() + COUNTED_S_MAX
    while (counted := execute(atlas, _COUNTED)) != files:
        assert time.monotonic() < until, f"only {counted} of {files} files are counted"
        time.sleep(0.5)


def _growth(small: Any, large: Any, many: int) -> Iterator[Row]:
    commands = {"copies_growth": ("copies",), "copies_json_growth": ("copies", "--json"), "status_growth": ("status",)}
    peaks: dict[str, list[tuple[float, float]]] = {}
    for name, command in commands.items():
        turns = [(run_nsync(small, *command), run_nsync(large, *command)) for _ in range(ROUNDS)]
        if "--json" in command:
            assert sum(one["files"] for one in json.loads(turns[0][1].said)["datasets"]) == many
        few_s, many_s = (statistics.median(one.seconds for one in runs) for runs in zip(*turns))
        what = f"times as long for `nsync {' '.join(command)}` with {many:,} files as with {many // 10:,}"
        growth = statistics.median(its.seconds / one.seconds for one, its in turns)
        yield Row(name, growth, f"{what}: {many_s:.2g} and {few_s:.2g} s")
        peaks.setdefault(command[0], []).extend((one.mib, its.mib) for one, its in turns)
    for command, pairs in peaks.items():
        few_mib, many_mib = map(max, zip(*pairs))
        yield Row(
            f"{command}_rss_mib",
            many_mib,
            f"MiB at most for `nsync {command}` with {many:,} files; {few_mib:.0f} with {many // 10:,}",
        )


def _verify(atlas: Any, reader: Mapping[str, str], many: int) -> Iterator[Row]:
    peaks = []
    for name, most, size in (("large", LARGE_MAX, LARGE_BYTES), ("small", SMALL_MAX, SMALL_BYTES)):
        count = max(THREADS, most * many // FILES_MAX)
        did, stored = publish(atlas, reader, name, count, size, links=True)
        wait_for_count(atlas, many // 10 + count + sum(files for files, _ in peaks))
        urls = "\n".join(f"https://127.0.0.1:{atlas.storage_port}/{path.relative_to(atlas.storage)}" for path in stored)
        download = [sys.executable, "-m", __name__, "download", str(zlib.adler32(stored[0].read_bytes()))]
        ours, rival = [], []
        for _ in range(ROUNDS):
            began = time.perf_counter()
            subprocess.run(download, input=urls, text=True, cwd=ROOT, check=True)
            rival.append(time.perf_counter() - began)
            ours.append(run_nsync(atlas, "verify", did, "--read", "--json"))
            found = json.loads(ours[-1].said)
            assert (found["right"], found["bytes"]) == (count, count * size), found
        peaks.append((count, max(one.mib for one in ours)))
        what = f"of the rate of a plain download with adler32, {count:,} files of {size / 1e6:g} MB, with the start"
        amount = (count * size / 1e6, "MB") if name == "large" else (count, "files")
        yield ratio(f"verify_vs_download_{name}", [one.seconds for one in ours], rival, what, *amount)
    (_, large_mib), (_, small_mib) = peaks
    what = f"MiB at most: {large_mib:.0f} for the large files, and {small_mib:.0f} for the small ones"
    yield Row("verify_rss_mib", max(large_mib, small_mib), what)


def run_nsync(atlas: Any, *arguments: str) -> Ran:
    from nsync.common.exit_codes import ATTENTION
    from nsync.testbed.instance import server_environment

    command, began = [sys.executable, "-m", __name__, "nsync", *arguments], time.perf_counter()
    done = subprocess.run(command, env=server_environment(atlas), cwd=ROOT, capture_output=True, text=True)
    seconds = time.perf_counter() - began
    assert done.returncode in (0, ATTENTION) and done.stdout, done.stdout[-1000:] + done.stderr[-2000:]
    return Ran(seconds, int(done.stderr.splitlines()[-1]) / MIB, done.stdout)


# ---- in processes of their own


def _command(*arguments: str) -> None:
    from nsync.cli.main import main

    atexit.register(lambda: say(str(resident_bytes_max())))
    sys.argv[:] = ["nsync", *arguments]
    main()


def _download(adler32: str) -> None:
    """Reads over one open connection for each thread, and keeps nothing."""

    def read(urls: Sequence[str]) -> None:
        connection = http.client.HTTPSConnection(urlsplit(urls[0]).netloc, context=ssl._create_unverified_context())
        for url in urls:
            connection.request("GET", urlsplit(url).path)
            answer, found = connection.getresponse(), 1
            while chunk := answer.read(MIB):
                found = zlib.adler32(chunk, found)
            assert found == int(adler32), url

    urls = sys.stdin.read().split()
    with ThreadPoolExecutor(THREADS) as threads:
        list(threads.map(read, (urls[first::THREADS] for first in range(THREADS))))


if __name__ == "__main__":
    {"nsync": _command, "download": _download}[sys.argv[1]](*sys.argv[2:])
