"""Measures `nsync diff` beside the last release, at the home of some files and at a receiver.

Nodes of the release publish and receive the files, and its command compares them. Then both
databases are upgraded, and the present command compares the same rows. A second federation has a
tenth of the files. All times are CPU seconds of Python and PostgreSQL. The tables have statistics
only for the comparison with the release.

The files are in PUBLIC datasets of 1000, and nothing differs. Rows without the start of the command
are the mean of home and receiver.
"""

from __future__ import annotations

import json
import resource
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple, Optional
from unittest.mock import patch

from benchmarks import instances, memory
from benchmarks.clocks import server_cpu_s
from benchmarks.life import rows
from benchmarks.results import Goal, Row

NAMES = (
    "diff_vs_released_home",
    "diff_vs_released_receiver",
    "diff_files_per_s",
    "diff_growth",
    "diff_after_changes",
)
GOALS = {NAMES[0]: Goal(least=0.9), NAMES[1]: Goal(least=0.9), NAMES[3]: Goal(most=1)}

FILES_MAX, DATASET_FILES = 100_000, 1000
SCOPE = "atlas"
NODES_S_MAX = 900
"""Says how long the nodes may take for one step."""


class _Cost(NamedTuple):
    """Holds what a comparison costs once Python has imported all."""

    us_per_file: float
    mib: float


def measure(directory: Path, entries: int) -> Iterator[Row]:
    instances.home()  # Rucio reads its configuration during its import
    from tests.support.released import LAST_RELEASE

    n = max(10 * DATASET_FILES, min(entries // 10, FILES_MAX))
    with _federation(directory / "large", n, LAST_RELEASE) as sites:
        released = [_command_s(site, n) for site in sites]
        for name, site, old_s, where in zip(NAMES, sites, released, ("at their home", "at a receiver")):
            site.upgrade()
            new_s = _command_s(site, n)
            what = f"times as fast as the last release on {n:,} files {where}, with the start of the command"
            yield Row(name, old_s / new_s, f"{what}: {new_s / n * 1e6:.0f} CPU µs a file, and {old_s / n * 1e6:.0f}")
        large = _cost(sites, n)
        yield Row(NAMES[2], 1e6 / large.us_per_file, "files a CPU second are compared, without the start")
    with _federation(directory / "small", n // 10, None) as sites:
        small = _cost(sites, n // 10)
        what = f"times the CPU for a file among {n:,} as among {n // 10:,}, without the start"
        said = f"{large.us_per_file:.0f} and {small.us_per_file:.0f} µs, in {large.mib:.0f} and {small.mib:.0f} MiB"
        yield Row(NAMES[3], large.us_per_file / small.us_per_file, f"{what}: {said}")
        _change(sites, n // 10)
        changed = _cost(sites, n // 10)
        what = "times that CPU after each file got a second replica, lost its first one, and got another value"
        yield Row(NAMES[4], changed.us_per_file / small.us_per_file, f"{what}: {changed.us_per_file:.0f} µs")


# ---- the data


@contextmanager
def _federation(directory: Path, n: int, commit: Optional[str]) -> Iterator[Sequence[Any]]:
    """Yields atlas and cms with the code of `commit`. Both have `n` files of PUBLIC datasets."""
    from tests.support.released import ReleaseSite, mixed

    directory.mkdir()
    instances.postgres_template()
    with (
        patch.object(ReleaseSite, "schema", ""),  # that of the tests has one, and this template has none
        mixed(instances.server(), "rucio", directory, (commit, commit)) as sites,
    ):
        for site in sites:
            with closing(rows.connect(site.database)) as connection:
                for (table,) in connection.execute(_TABLES).fetchall():
                    connection.execute(f"ALTER TABLE {table} SET (autovacuum_enabled = off)")
        with closing(rows.connect(sites[0].database)) as connection:
            rows.stage(connection, n)
            for first in range(0, n, DATASET_FILES):
                connection.execute(rows.dataset(SCOPE, f"d{first}", "DISK", range(first, first + DATASET_FILES)))
        _run_nodes(sites)
        yield sites


_TABLES = "SELECT tablename FROM pg_tables WHERE schemaname = current_schema()"


def _change(sites: Sequence[Any], n: int) -> None:
    """Moves all files to a second RSE, and changes one column of each."""
    second = instances.add_shared_rse(sites[0])
    _run_nodes(
        sites,
        rows.replicas(SCOPE, "SECOND", range(n)),
        f"DELETE FROM replicas WHERE rse_id <> '{second}'",
        "UPDATE dids SET datatype = 'DAOD' WHERE did_type = 'F'",
    )


def _run_nodes(sites: Sequence[Any], *statements: str) -> None:
    """Lets the nodes run until the receiver has the rows of the home: first, and after each of
    `statements` at the home."""
    from tests.support.waiting import wait_until

    with closing(rows.connect(sites[0].database)) as home, closing(rows.connect(sites[1].database)) as receiver:
        nodes = [site.serve() for site in sites]
        for statement in ("SELECT 1", *statements):
            home.execute(statement)
            wanted = rows.digest(home)

            def has_arrived(wanted: object = wanted) -> bool:
                time.sleep(1)  # a digest reads all rows
                return rows.digest(receiver) == wanted

            wait_until(has_arrived, lambda: "".join(node.said() for node in nodes), NODES_S_MAX)
        for node, connection in zip(nodes, (home, receiver)):
            node.stop()
            connection.execute("VACUUM ANALYZE")  # or the first reader would pay for marking the rows
            connection.execute("CHECKPOINT")


# ---- measuring


def _command_s(site: Any, n: int) -> float:
    """Returns the CPU seconds of `nsync diff`, which must find nothing."""
    from tests.support.nodes import installed

    def spent_s() -> float:
        used = resource.getrusage(resource.RUSAGE_CHILDREN)
        return used.ru_utime + used.ru_stime + server_cpu_s(instances.server().plan.directory)

    environment, before_s = site.environment(), spent_s()
    done = subprocess.run(installed(["nsync", "diff", "--json"]), env=environment, stdout=subprocess.PIPE)
    assert done.returncode == 0 and json.loads(done.stdout)["compared"] > 3 * n, done.stdout[:2000]
    return spent_s() - before_s


def _cost(sites: Sequence[Any], n: int) -> _Cost:
    """Returns the mean CPU and the most memory of a comparison at `sites`, without statistics."""
    for site in sites:
        with closing(rows.connect(site.database)) as connection:
            connection.execute("DELETE FROM pg_statistic")
    directory = instances.server().plan.directory
    runs = [memory.in_own_process(__name__, directory, environment=site.environment()) for site in sites]
    return _Cost(sum(s for s, _ in runs) / len(runs) / n * 1e6, max(peak for _, peak in runs) / (1 << 20))


def _compare_here(server_directory: str) -> None:
    """Prints the CPU seconds of a comparison in this process, and its memory in bytes."""
    from nsync.curation import drift

    before_s = time.process_time() + server_cpu_s(server_directory)
    assert not drift.compare().listed
    print(json.dumps([time.process_time() + server_cpu_s(server_directory) - before_s, memory.resident_bytes_max()]))


if __name__ == "__main__":
    _compare_here(sys.argv[1])
