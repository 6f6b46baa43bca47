"""Measures `nsync import records` beside the stock client that registers the same records, and
`nsync import rucio` beside the stock client that only lists the same replicas. These are whole
commands on a testbed, and the rivals take turns.

    python -m benchmarks.importing register FILE SCOPE   # prints the seconds of the stock client
    python -m benchmarks.importing list SCOPE            # the same, and how many replicas it got

A node runs beside them, and records become drafts. The stock client registers a sixtieth of them
with five calls for each, and its start is not counted. It lists one dataset after the other, from a
server without memcached, which is slower than one in production. Memory is the peak of the
command's process.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.copies import Ran
from benchmarks.copies import run_nsync as as_operator
from benchmarks.memory import in_own_process
from benchmarks.results import Goal, Row, say
from benchmarks.testbeds import execute, ratio

NAMES = (
    "import_records_vs_client",
    "import_again_vs_first",
    "import_records_rss_mib",
    "import_rucio_vs_listing",
)
GOALS = {
    "import_records_vs_client": Goal(least=20),
    "import_records_rss_mib": Goal(most=512),
    "import_rucio_vs_listing": Goal(least=0.7),
}
RECORDS_MAX, RECORD_FILES, CLIENT_SHARE, LARGE_MAX = 3000, 7, 60, 100_000
DATASETS_MAX, DATASET_FILES, ROUNDS = 10, 1000, 3
RSE, URL = "PORTAL", "root://eos.example.org:1094//eos/opendata/"

_NAME = "'DAOD_PHYSLITE.37019878._' || lpad(n::text, 6, '0') || '.pool.root.1'"
_FILES = "FROM generate_series(0, :datasets * :files - 1) AS n"
_ROWS = (
    f"""INSERT INTO dids (scope, name, account, did_type, bytes, adler32, availability, created_at, updated_at)
    SELECT :scope, {_NAME}, 'root', 'F', 1000, '0cc737eb', 'A', now(), now() {_FILES}""",
    """INSERT INTO dids (scope, name, account, did_type, is_open, length, bytes, availability, created_at, updated_at)
    SELECT :scope, 'data.' || n, 'root', 'D', false, :files, :files * 1000::bigint, 'A', now(), now()
    FROM generate_series(0, CAST(:datasets AS int) - 1) AS n""",
    "ANALYZE dids",
    f"""INSERT INTO replicas (scope, name, rse_id, bytes, adler32, state, lock_cnt, created_at, updated_at)
    SELECT :scope, {_NAME}, (SELECT id FROM rses WHERE rse = :rse), 1000, '0cc737eb', 'A', 0, now(), now() {_FILES}""",
    f"""INSERT INTO contents (scope, name, child_scope, child_name, did_type, child_type, bytes, adler32, created_at, updated_at)
    SELECT :scope, 'data.' || n / :files, :scope, {_NAME}, 'D', 'F', 1000, '0cc737eb', now(), now() {_FILES}""",
    "ANALYZE dids, replicas, contents",
)


def measure(directory: Path, entries: int) -> Iterator[Row]:
    from nsync.testbed import control, layout

    directory.chmod(0o711)  # the user of PostgreSQL has a directory below
    control.start_detached(directory / "bed", ["--instances=2", "--db=postgresql"], say)
    try:
        atlas, cms = layout.load(directory / "bed").instances
        large = max(DATASET_FILES, min(entries // 100, LARGE_MAX))
        yield from _records(atlas, directory, max(CLIENT_SHARE, min(entries // 1000, RECORDS_MAX)), large)
        yield from _rucio(atlas, cms, max(1, min(entries // 100_000, DATASETS_MAX)))
    finally:
        control.down(layout.load(directory / "bed"))


# ---- records


def _records(atlas: Any, directory: Path, count: int, large: int) -> Iterator[Row]:
    from nsync.testbed import stock
    from nsync.testbed.instance import client_environment

    def saved(first: int, records: int, files: int = RECORD_FILES) -> Path:
        path = directory / f"records.{first}.json"
        path.write_text(json.dumps([_record(first + number, files) for number in range(records)]), encoding="utf-8")
        return path

    def imported(path: Path, result: str, expected: int) -> Ran:
        ran = as_operator(atlas, "import", "records", str(path), "--scope=atlas.nsync", "--json")
        assert json.loads(ran.said)[result] == expected, ran.said[-2000:]
        return ran

    for scope in ("atlas.nsync", "atlas.stock"):
        stock.rucio(atlas, "scope", "add", scope, "--account", "root")
    in_own_process(__name__, "storage", environment=client_environment(atlas))
    ours, theirs, few = [], [], count // CLIENT_SHARE
    for turn in range(ROUNDS):
        path = saved((2 * turn + 1) * count, count)
        ours.append(imported(path, "created", count).seconds)
        arguments = ("register", saved((2 * turn + 2) * count, few), "atlas.stock")
        theirs.append(in_own_process(__name__, *arguments, environment=client_environment(atlas)) * count / few)
        say(f"{count} records: {ours[-1]:.1f} s, and {theirs[-1]:.1f} s at the rate of the stock client")
    what = f"times the rate of the stock client, {count:,} and {few} records of {RECORD_FILES} files"
    yield ratio(NAMES[0], ours, theirs, what, count, "records")
    again = imported(path, "unchanged", count).seconds
    yield Row(NAMES[1], again / statistics.median(ours), f"of these seconds when nothing has changed: {again:.1f} s")
    yield _memory(NAMES[2], imported(saved(1, 1, large), "created", 1), large)


def _record(number: int, files: int) -> dict[str, Any]:
    """Returns a record like those of the portal, with some 3 kB beside its files."""
    folder = f"{URL}cms/Run2012B/DoubleMuParked{number}/AOD/22Jan2013-v1"
    return {
        "recid": str(number),
        "doi": f"10.5072/OPENDATA.{number}",
        "title": f"/DoubleMuParked{number}/Run2012B-22Jan2013-v1/AOD",
        "abstract": {"description": " ".join(f"word{number * index % 997}" for index in range(350))},
        "files": [
            {"uri": f"{folder}/{index:036X}.root", "size": 10**9 + index, "checksum": f"adler32:{index + 1:08x}"}
            for index in range(files)
        ],
    }


def _memory(name: str, ran: Ran, files: int) -> Row:
    return Row(name, ran.mib, f"MiB at most for one dataset of {files:,} files; {files / ran.seconds:,.0f} a second")


# ---- another Rucio


def _rucio(atlas: Any, cms: Any, datasets: int) -> Iterator[Row]:
    from nsync.testbed import stock
    from nsync.testbed.instance import client_environment
    from nsync.testbed.site import lent_rse

    def imported(scope: str, prefix: str, files: int) -> Ran:
        source = ("rucio", cms.server_url, f"--client-config={cms.client_config}", "--name=cms", "--json")
        chosen = ("--select=scope", f"--scope={scope}", f"--prefix={prefix}", f"--rename={lent_rse(cms)}=FAR")
        ran = as_operator(atlas, "import", *source, *chosen)
        assert execute(atlas, "SELECT count(*) FROM replicas WHERE scope = :scope", scope=prefix + scope) == files
        return ran

    stock.rucio(cms, "scope", "add", "cms.many", "--account", "root")
    execute(cms, *_ROWS, scope="cms.many", rse=lent_rse(cms), datasets=datasets, files=DATASET_FILES)
    ours, theirs, count = [], [], datasets * DATASET_FILES
    for turn in range(ROUNDS):
        seconds, listed = in_own_process(__name__, "list", "cms.many", environment=client_environment(cms))
        assert listed == count
        theirs.append(seconds)
        ours.append(imported("cms.many", f"atlas.{turn}.", count).seconds)
        say(f"{count} replicas: {ours[-1]:.1f} s, and {seconds:.1f} s to list them")
    what = f"of the rate at which the source lists {count:,} replicas in {datasets} datasets"
    yield ratio(NAMES[3], ours, theirs, what, count, "replicas")


# ---- the stock client, in a process of its own. Its start and its login are not counted.


def _storage(client: Any) -> None:
    """Makes the RSE of the records. The stock client can register only where it could write."""
    uses = {"read": 1, "write": 1, "delete": 1}
    client.add_rse(RSE, deterministic=False)
    client.add_rse_attribute(RSE, "OpenData", "True")
    address = {"scheme": "root", "hostname": "eos.example.org", "port": 1094, "prefix": "//eos/opendata/"}
    client.add_protocol(RSE, {**address, "impl": "rucio.rse.protocols.xrootd.Default", "domains": {"wan": uses}})


def _register(client: Any, path: str, scope: str) -> float:
    """Registers records as drafts with the fewest calls that the client has for one record."""
    records, began = json.loads(Path(path).read_bytes()), time.perf_counter()
    for record in records:
        name = f"record-{record['recid']}"
        files = [
            {"scope": scope, "name": one["uri"][len(URL) :], "pfn": one["uri"], "bytes": one["size"]}
            | {"adler32": one["checksum"].partition(":")[2]}
            for one in record["files"]
        ]
        client.add_dataset(scope, name)
        client.add_files_to_dataset(scope, name, files, rse=RSE)
        client.close(scope, name)
        client.add_opendata_did(scope=scope, name=name)
        client.update_opendata_did(
            scope=scope, name=name, meta=record, doi=record["doi"], record_id=int(record["recid"])
        )
    return time.perf_counter() - began


def _list(client: Any, scope: str) -> tuple[float, int]:
    names, began = list(client.list_dids(scope, {}, did_type="dataset")), time.perf_counter()
    files = (file for name in names for file in client.list_replicas([{"scope": scope, "name": name}]))
    count = sum(len(file["pfns"]) for file in files)
    return time.perf_counter() - began, count


if __name__ == "__main__":
    from rucio.client import Client

    JOBS: dict[str, Any] = {"storage": _storage, "register": _register, "list": _list}
    print(json.dumps(JOBS[sys.argv[1]](Client(), *sys.argv[2:])))
