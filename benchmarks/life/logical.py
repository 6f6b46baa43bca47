"""Replicates Rucio's tables by PostgreSQL's own logical replication, with its default options.

It signs, checks and merges nothing. The source needs a server with `wal_level = logical`, and the
target a server of its own.
"""

from __future__ import annotations

import re
import subprocess
import time
from pathlib import Path

from tests.support.programs.postgres import Server

from benchmarks.life.rows import TABLES, Connection

POLL_S, ARRIVAL_S_MAX = 0.02, 1800
_MARKS = "CREATE TABLE IF NOT EXISTS bench_marks (n int PRIMARY KEY)"


def copy_database(directory: str | Path, name: str, to: Server, new_name: str = "") -> str:
    """Copies the database `name` from the server whose socket is in `directory` to the server `to`,
    without nsync's triggers. Returns its URL there."""
    new_name = new_name or name
    dump = [f"{to.plan.binaries}/pg_dump", "-U", "postgres", "-h", str(directory), name]
    sql = re.sub(rb"(?m)^CREATE TRIGGER nsync.*$", b"", subprocess.run(dump, check=True, capture_output=True).stdout)
    to.execute(f"CREATE DATABASE {new_name}")
    restore = [f"{to.plan.binaries}/psql", "-U", "postgres", "-h", to.plan.directory, new_name]
    subprocess.run(restore, input=sql, check=True, capture_output=True)
    return to.url(new_name)


class Publication:
    """Publishes the tables of `source`."""

    def __init__(self, source: Connection) -> None:
        self._source, self._marks = source, 0
        source.execute(_MARKS)
        source.execute(f"CREATE PUBLICATION bench FOR TABLE {', '.join(TABLES)}, bench_marks")

    def subscribe(self, target: Connection, name: str, with_old_rows: bool = False) -> None:
        """Lets `target` follow the source. Returns when it is up to date."""
        at = f"host={self._source.info.host} dbname={self._source.info.dbname} user=postgres"
        target.execute(_MARKS)
        target.execute(
            f"CREATE SUBSCRIPTION {name} CONNECTION '{at}' PUBLICATION bench WITH (copy_data = {with_old_rows})"
        )
        _wait(target, "SELECT NOT EXISTS (SELECT FROM pg_subscription_rel WHERE srsubstate NOT IN ('r', 's'))")
        if not with_old_rows:
            self.wait(target)

    def wait(self, target: Connection) -> None:
        """Returns when all that is committed at the source has arrived at `target`."""
        self._marks += 1
        self._source.execute("INSERT INTO bench_marks VALUES (%s)", [self._marks])
        _wait(target, f"SELECT EXISTS (SELECT FROM bench_marks WHERE n = {self._marks})")


def _wait(target: Connection, condition: str) -> None:
    until = time.monotonic() + ARRIVAL_S_MAX
    while target.execute(condition).fetchall() != [(True,)]:
        assert time.monotonic() < until, "logical replication has stopped; the log of its target says why"
        time.sleep(POLL_S)
