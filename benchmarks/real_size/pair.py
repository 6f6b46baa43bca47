"""Runs a testbed of two members, and measures their CPU until all is compared and counted."""

from __future__ import annotations

import resource
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import psycopg

from benchmarks.clocks import process_cpu_s, server_cpu_s
from benchmarks.life.rows import Connection
from benchmarks.memory import resident_bytes_max
from benchmarks.results import say
from benchmarks.testbeds import run

SETTLE_S_MAX, LOOK_S, IDLE_S = 7200, 0.5, 30
_WAITING = " OR ".join(
    f"EXISTS (SELECT FROM nsync_{rows})"
    for rows in (
        *("outbox", "audit", "branch WHERE applied < last", "comparison WHERE cause = 'unstated'"),
        *(f"{table} WHERE due > 0" for table in ("sum", "comparison", "dataset")),
    )
)


def settle(users: Sequence[Connection], node_pids: Sequence[int]) -> None:
    """Waits until three looks find that all nodes have applied the same, and nothing is due."""
    until_s, calm = time.monotonic() + SETTLE_S_MAX, 0
    while calm < 3:
        assert time.monotonic() < until_s and all(map(process_cpu_s, node_pids)), "the nodes do not settle"
        time.sleep(LOOK_S)
        applied = {user.execute("SELECT sum(applied) FROM nsync_branch").fetchone() for user in users}
        is_due = any(user.execute(f"SELECT WHERE {_WAITING}").fetchall() for user in users)
        calm = 0 if len(applied) > 1 or is_due else calm + 1


class Pair:
    """atlas and cms, each with a user's connection."""

    def __init__(self, layout: Any, users: dict[str, Connection]) -> None:
        self.layout, self.users = layout, users
        self._nodes = [layout.run.children[name]["node"].pid for name in users]
        self._idle_cores = 0.0

    def value(self, name: str, query: str) -> Any:
        ((found,),) = self.users[name].execute(query).fetchall()
        return found

    def nsync(self, name: str, *arguments: str) -> None:
        from nsync.testbed.instance import server_environment

        run([sys.executable, "-m", "nsync", *arguments], server_environment(self.layout.instance(name)))

    def settle(self) -> None:
        settle(list(self.users.values()), self._nodes)

    def calm_down(self) -> None:
        """Ends the work that PostgreSQL has left from loading, and measures the idle nodes."""
        for statement in (
            "ALTER SYSTEM SET autovacuum = off",
            "SELECT pg_reload_conf()",
            "VACUUM ANALYZE",
            "CHECKPOINT",
        ):
            for user in self.users.values():
                user.execute(statement)
        before_s = self._cpu_s()
        time.sleep(IDLE_S)
        self._idle_cores = (self._cpu_s() - before_s) / IDLE_S

    def cost_s(self, event: Callable[..., object], *arguments: object) -> float:
        """Returns the CPU seconds of an event and all that follows, less those of idle nodes."""
        began_s, before_s = time.monotonic(), self._cpu_s()
        event(*arguments)
        self.settle()
        return max(0.001, self._cpu_s() - before_s - self._idle_cores * (time.monotonic() - began_s))

    def _cpu_s(self) -> float:
        """Counts the nodes, the commands and PostgreSQL, without the users' connections."""
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        users_s = sum(process_cpu_s(user.info.backend_pid) for user in self.users.values())
        database_s = server_cpu_s(self.layout.postgresql) - users_s
        return sum(map(process_cpu_s, self._nodes)) + commands.ru_utime + commands.ru_stime + database_s

    def peak_mib(self) -> float:
        return max(map(resident_bytes_max, self._nodes)) / (1 << 20)


@contextmanager
def pair(directory: Path) -> Iterator[Pair]:
    from nsync.testbed import control, layout

    directory.chmod(0o711)  # the user of PostgreSQL has a directory below
    control.start_detached(directory / "bed", ["--instances=2", "--db=postgresql"], say)
    with ExitStack() as stack:
        started, users = layout.load(directory / "bed"), {}
        stack.callback(control.down, started)
        for instance in started.instances:
            url = instance.database_url.replace("+psycopg", "")
            users[instance.name] = stack.enter_context(psycopg.connect(url, autocommit=True))
        for statement in ("ALTER SYSTEM SET max_wal_size = '4GB'", "SELECT pg_reload_conf()"):
            users["atlas"].execute(statement)
        yield Pair(started, users)
