"""Measures `rucio-nsync-follow` beside Rucio's own bulk functions, which write the same rows.

One dataset of files, each with a replica, goes into a Rucio with several VOs on PostgreSQL, which
has files of its own and statistics about them. All times are CPU seconds of Python and of the
database server, which also has the sidecar.

That Rucio has 100,000 files of its own. Without statistics, PostgreSQL 15 reads a whole scope for
each page, which triples the CPU. The core gets 200 files in each call of `add_replicas` and
`attach_dids`. A changed replica is a whole round, and the median of nine.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from sqlalchemy import create_engine

import nsync
from benchmarks import memory
from benchmarks.clocks import server_cpu_s
from benchmarks.results import Goal, Row

NAMES = ("follow_vs_core", "follow_growth", "follow_memory", "follow_one_replica")
GOALS = {NAMES[0]: Goal(most=1.5), NAMES[1]: Goal(most=1.2), NAMES[2]: Goal(most=512), NAMES[3]: Goal(most=1.2)}

FILES_MAX, SMALL_FILES = 100_000, 10
CORE_BULK = 200
"""How many files one call of Rucio's core gets. `add_replicas` is quadratic in this number."""
CHANGES = 9
SCOPE, PREFIX = "atlas.open", "root://atlas.example.org:1094//open/"
KEYS = {"atlas": nsync.SigningKey(bytes([1]) * 32), "ska": nsync.SigningKey(bytes([2]) * 32)}


def measure(directory: Path, entries: int) -> Iterator[Row]:
    n = max(1000, min(entries // 10, FILES_MAX))
    large, small = _run(directory, "follow", n, own_files=n), _run(directory, "follow", n // 10, own_files=n)
    core = _run(directory, "core", n, own_files=n)
    us, small_us, core_us = large["cpu_s"] / n * 1e6, small["cpu_s"] / (n // 10) * 1e6, core["cpu_s"] / n * 1e6
    what = f"times the CPU of Rucio's bulk functions for {n:,} files: {us:.0f} and {core_us:.0f} µs a file"
    yield Row(NAMES[0], us / core_us, what, {"files": n, "us": us, "core_us": core_us})
    what = f"times the CPU for a file among {n:,} as among {n // 10:,}: {us:.0f} and {small_us:.0f} µs"
    yield Row(NAMES[1], us / small_us, what)
    yield Row(NAMES[2], large["mib"], f"MiB for {n:,} files; {small['mib']:.0f} for a tenth")
    times = {"small_ms": large["small_ms"], "large_ms": large["large_ms"]}
    what = f"times the CPU for a changed replica among {n:,} files as among {SMALL_FILES}"
    yield Row(
        NAMES[3],
        times["large_ms"] / times["small_ms"],
        f"{what}: {times['large_ms']:.0f} and {times['small_ms']:.0f} ms",
        times,
    )


def _run(directory: Path, way: str, n: int, own_files: int) -> Any:
    """Writes `n` files into a new Rucio, in a process that does nothing else."""
    from tests.support.follower.plain_rucio import VO, PlainRucio
    from tests.support.programs import postgres

    home = directory / f"{way}-{n}"
    with postgres.serve() as server, server.database() as rucio_url, server.database() as sidecar_url:
        site = PlainRucio(home, rucio_url, VO)
        with site.running():
            site.ask("build", VO)
        _add_own_files(rucio_url, VO, own_files)
        if way == "follow":
            with _atlas(home) as atlas, _sidecar(sidecar_url) as sidecar:
                atlas.publish(nsync.rse("DISK", PREFIX), _dataset("small", SMALL_FILES), _dataset("large", n))
                sidecar.pull(atlas)
        arguments = (way, n, home, sidecar_url, server.plan.directory)
        return memory.in_own_process(__name__, *arguments, environment=site.environment)


def _add_own_files(rucio_url: str, vo: str, count: int) -> None:
    """Gives the site a dataset with replicas. Without statistics, PostgreSQL 15 reads a whole scope
    to find a list of names in it."""
    engine = create_engine(rucio_url)
    with engine.begin() as connection:
        for statement in (
            "INSERT INTO scopes (scope, account, status, is_default, created_at, updated_at)"
            f" VALUES ('own@{vo}', 'root@{vo}', 'O', false, now(), now())",
            "INSERT INTO rses (id, rse, vo, rse_type, deterministic, volatile, staging_area, availability_read,"
            " availability_write, availability_delete, deleted, created_at, updated_at) VALUES (gen_random_uuid(),"
            f" 'OWN', '{vo}', 'DISK', true, false, false, true, true, true, false, now(), now())",
            "INSERT INTO dids (scope, name, account, did_type, availability, monotonic, obsolete, suppressed,"
            " created_at, updated_at)"
            " SELECT scope, 'own.' || i, account, CAST(CASE i WHEN 0 THEN 'D' ELSE 'F' END AS \"DIDS_TYPE_CHK\"),"
            f" 'A', false, false, false, now(), now() FROM scopes, generate_series(0, {count}) i",
            "INSERT INTO contents (scope, name, child_scope, child_name, did_type, child_type, created_at, updated_at)"
            " SELECT scope, 'own.0', scope, name, 'D', 'F', now(), now() FROM dids WHERE did_type = 'F'",
            "INSERT INTO replicas (scope, name, rse_id, bytes, state, created_at, updated_at)"
            " SELECT scope, name, (SELECT id FROM rses), 1, 'A', now(), now() FROM dids WHERE did_type = 'F'",
        ):
            assert connection.exec_driver_sql(statement).rowcount, statement
        connection.exec_driver_sql("ANALYZE dids, contents, replicas")
    engine.dispose()


def _atlas(home: Path) -> nsync.Namespace:
    return nsync.Namespace.open(f"sqlite:///{home / 'atlas.db'}", nsync.trial_charter(KEYS), KEYS["atlas"])


def _sidecar(url: str) -> nsync.Namespace:
    return nsync.Namespace.open(url, nsync.trial_charter(KEYS), KEYS["ska"])


def _name(dataset: str, number: int) -> str:
    return f"{dataset}.DAOD_PHYSLITE.{number:08}.pool.root.1"


def _dataset(name: str, n: int) -> Iterator[Any]:
    yield nsync.dataset(f"{SCOPE}:{name}")
    for number in range(n):
        did = f"{SCOPE}:{_name(name, number)}"
        yield nsync.file(did, 1000 + number, f"{number:08x}")
        yield nsync.attach(f"{SCOPE}:{name}", did)
        yield nsync.replica(did, "DISK", f"files/{_name(name, number)}")
    yield nsync.opendata(f"{SCOPE}:{name}", "PUBLIC")


# ---- in a process of its own


def _cpu_s(server: str, work: Callable[[], object]) -> float:
    before = time.process_time() + server_cpu_s(server)
    work()
    return time.process_time() + server_cpu_s(server) - before


def _follow(n: int, home: Path, sidecar_url: str, server: str) -> dict[str, float]:
    from tests.support.follower.plain_rucio import VO

    from nsync.follower.rounds import Follower

    with _sidecar(sidecar_url) as sidecar:
        follower = Follower(sidecar, VO)

        def write_all() -> None:
            while (report := follower.round()).has_more:
                pass
            assert not report.misfits, report.misfits

        figures = {"cpu_s": _cpu_s(server, write_all), "mib": memory.resident_bytes_max() / 2**20}
        _require_rows(n + SMALL_FILES)
        times: dict[str, list[float]] = {"small": [], "large": []}
        with _atlas(home) as atlas:
            for number in range(CHANGES):
                for dataset in times:
                    atlas.publish(nsync.replica_state(f"{SCOPE}:{_name(dataset, number)}", "DISK", "BAD"))
                    sidecar.pull(atlas)
                    times[dataset].append(_cpu_s(server, write_all))
        _require_rows(n + SMALL_FILES - 2 * CHANGES)
    return figures | {f"{dataset}_ms": statistics.median(spent) * 1000 for dataset, spent in times.items()}


def _core(n: int, server: str) -> dict[str, float]:
    from rucio.common.types import InternalAccount, InternalScope
    from rucio.core import did, opendata, replica, rse, scope
    from rucio.db.sqla.constants import DatabaseOperationType, OpenDataDIDState
    from rucio.db.sqla.session import db_session
    from tests.support.follower.plain_rucio import VO

    root, dataset = InternalAccount("root", vo=VO), {"scope": InternalScope(SCOPE, vo=VO), "name": "large"}
    with db_session(DatabaseOperationType.WRITE) as session:
        scope.add_scope(dataset["scope"], root, session=session)
        rse_id = rse.add_rse("ATLAS_DISK", VO, deterministic=False, session=session)
        protocol = {"scheme": "root", "hostname": "atlas.example.org", "port": 1094, "prefix": "//open/"}
        uses = {"impl": "rucio.rse.protocols.xrootd.Default", "domains": {"wan": {"read": 1, "write": 1}}}
        rse.add_protocol(rse_id, {**protocol, **uses}, session=session)

    def write_all() -> None:
        did.add_did(**dataset, did_type="DATASET", account=root)
        for start in range(0, n, CORE_BULK):
            files = []
            for number in range(start, min(start + CORE_BULK, n)):
                name = _name("large", number)
                identity = {"bytes": 1000 + number, "adler32": f"{number:08x}"}
                files.append({"scope": dataset["scope"], "name": name, "pfn": f"{PREFIX}files/{name}", **identity})
            with db_session(DatabaseOperationType.WRITE) as session:
                replica.add_replicas(rse_id, files, root, session=session)
                did.attach_dids(**dataset, dids=files, account=root, session=session)
        with db_session(DatabaseOperationType.WRITE) as session:
            did.set_status(**dataset, open=False, session=session)
            opendata.add_opendata_did(**dataset, session=session)
            opendata.update_opendata_state(**dataset, state=OpenDataDIDState.PUBLIC, session=session)

    figures = {"cpu_s": _cpu_s(server, write_all)}
    _require_rows(n)
    return figures


def _require_rows(files: int) -> None:
    """Checks that so many files are available in PUBLIC datasets."""
    from rucio.db.sqla.session import get_engine

    with get_engine().connect() as connection:
        connection.exec_driver_sql("ANALYZE")
        count = connection.exec_driver_sql(
            "SELECT count(*) FROM dids_opendata o JOIN contents c USING (scope, name) JOIN replicas r"
            " ON (r.scope, r.name) = (c.child_scope, c.child_name) WHERE o.state = 'P' AND r.state = 'A'"
        )
        assert count.scalar() == files


if __name__ == "__main__":
    _way, _n, _home, _sidecar_url, _server = sys.argv[1:]
    print(
        json.dumps(_core(int(_n), _server) if _way == "core" else _follow(int(_n), Path(_home), _sidecar_url, _server))
    )
