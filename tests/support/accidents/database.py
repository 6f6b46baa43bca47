"""Runs a database service that can have accidents: real PostgreSQL servers behind one address.

Each accident is a context. The database is back when its block has ended.
"""

from __future__ import annotations

import errno
import os
import random
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Optional

import pytest
from sqlalchemy import NullPool, create_engine

from nsync.testbed.programs import postgresql
from tests.support.accidents.relay import Relay
from tests.support.programs import postgres
from tests.support.waiting import wait_until

SMALL_DISK = "256m"

_OTHER_SESSIONS = "FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"


class DatabaseService:
    """Holds the databases `names` on the primary server, which may change."""

    def __init__(self, *names: str) -> None:
        self.names = names
        self._servers: dict[postgres.Server, ExitStack] = {}
        self.primary = self._start()
        self.relay = Relay(_address(self.primary))
        for name in names:
            self.primary.execute(f"CREATE DATABASE {name}")

    def close(self) -> None:
        self.relay.close()
        for server in list(self._servers):
            self._end(server)

    def query(self, sql: str, database: str = "postgres", server: Optional[postgres.Server] = None) -> list[Any]:
        """Runs a statement as an administrator beside the server. Returns its first column."""
        engine = create_engine((server or self.primary).url(database), poolclass=NullPool, isolation_level="AUTOCOMMIT")
        with engine.connect() as connection:
            result = connection.exec_driver_sql(sql)
            return list(result.scalars()) if result.returns_rows else []

    # ---- the accidents

    @contextmanager
    def sessions_ended(self) -> Iterator[None]:
        self._end_sessions()
        yield

    @contextmanager
    def restarted(self) -> Iterator[None]:
        """The server crashes, and is away for the time of the block."""
        self.relay.target = None
        try:
            self.primary.crash()
            yield
        finally:
            self.relay.target = _address(self.primary)

    @contextmanager
    def packets_vanished(self) -> Iterator[None]:
        self.relay.forget_all()
        yield

    @contextmanager
    def read_only(self) -> Iterator[None]:
        """The sessions that begin in the block stay read-only after it."""
        self._set_default("SET default_transaction_read_only = on")
        try:
            self._end_sessions()
            yield
        finally:
            self._set_default("RESET default_transaction_read_only")

    @contextmanager
    def failed_over(self) -> Iterator[None]:
        """The primary dies without a word. The address leads to its standby, which is promoted at
        the end of the block."""
        with self._on_standby(self._start_standby()):
            yield

    @contextmanager
    def lost_in_a_failover(self) -> Iterator[None]:
        """The standby gets nothing of what happens in the block. At its end the primary crashes,
        and the standby is promoted."""
        standby = self._start_standby()
        for server, setting in ((self.primary, "synchronous_standby_names"), (standby, "primary_conninfo")):
            self.query(f"ALTER SYSTEM SET {setting} = ''", server=server)
            self.query("SELECT pg_reload_conf()", server=server)
        wait_until(lambda: not self.query("SELECT pid FROM pg_stat_wal_receiver", server=standby), "no replication")
        yield
        with self._on_standby(standby, is_silent=False):
            pass

    @contextmanager
    def disk_full(self) -> Iterator[None]:
        """The file system of the tables has no free block. It needs `move_to_small_disk`."""
        filler = Path(f"/proc/{self.primary.keeper.pid}/root{self.primary.plan.data}/filler")
        try:
            with filler.open("wb", buffering=0) as file, pytest.raises(OSError) as full:
                while True:
                    file.write(bytes(1 << 20))
            assert full.value.errno == errno.ENOSPC
            yield
        finally:
            filler.unlink()

    @contextmanager
    def sequences_restarted(self) -> Iterator[None]:
        """The sessions end, and new ones find all rows and no sequence's value, as after a move by
        logical replication."""
        self.relay.target = None
        try:
            self._end_sessions()
            for name in self.names:
                sequences = self.query("SELECT oid::regclass::text FROM pg_class WHERE relkind = 'S'", name)
                assert sequences
                self.query("; ".join(f"ALTER SEQUENCE {sequence} RESTART" for sequence in sequences), name)
        finally:
            self.relay.target = _address(self.primary)
        yield

    def move_to_small_disk(self) -> None:
        """Moves to a server whose tables are on a file system of their own, in a mount namespace of
        its own. Skips the test where that is not allowed."""
        trial = ["unshare", "--mount", "mount", "-t", "tmpfs", "tmpfs", self.primary.plan.directory]
        if shutil.which("unshare") is None or subprocess.run(trial, capture_output=True).returncode:
            pytest.skip("not run: a small file system needs root, and 'unshare --mount'")
        with self._on_standby(self._start_standby(SMALL_DISK), is_silent=False):
            pass

    def _end_sessions(self) -> None:
        self.query(f"SELECT pg_terminate_backend(pid, 10000) {_OTHER_SESSIONS}")

    def _set_default(self, change: str) -> None:
        for name in self.names:
            self.query(f"ALTER DATABASE {name} {change}")

    # ---- the servers

    def _start(self) -> postgres.Server:
        with ExitStack() as stack:
            server = stack.enter_context(postgres.serve(settings=_settings()))
            self._servers[server] = stack.pop_all()
        return server

    def _start_standby(self, disk_size: Optional[str] = None) -> postgres.Server:
        """Starts a copy of the primary. No transaction is acknowledged before the copy has it."""
        directory = postgres.make_directory(in_memory=True)
        plan = postgresql.make_plan(directory, {**postgres.NOT_DURABLE, **_settings()}, is_temporary=True)
        # The WAL is outside of the small disk. Without room for it, PostgreSQL simply stops.
        copy = [f"{plan.binaries}/pg_basebackup", "--host", self.primary.plan.directory, "--username", "postgres"]
        copy += ["--pgdata", plan.data, "--waldir", f"{directory}/wal", "--checkpoint", "fast", "--no-sync", "-R"]
        steps = [["mkdir", "-m", "0700", plan.data]]
        if disk_size is not None:
            steps.append(["mount", "-t", "tmpfs", "-o", f"size={disk_size},mode=0700", "tmpfs", plan.data])
        steps += [copy, ["chown", "-R", f"{plan.uid or os.getuid()}", plan.directory]]
        script = " && ".join([*map(shlex.join, steps), 'exec "$@"'])
        with ExitStack() as stack:
            stack.callback(shutil.rmtree, directory, ignore_errors=True)  # the keeper cannot remove a mount point
            prefix = [*(["unshare", "--mount"] if disk_size else []), "sh", "-c", script, "sh"]
            standby = stack.enter_context(postgres.running(plan, prefix))
            self._servers[standby] = stack.pop_all()
        self.query("ALTER SYSTEM SET synchronous_standby_names = '*'")
        self.query("SELECT pg_reload_conf()")
        wait_until(lambda: self.query("SELECT sync_state FROM pg_stat_replication") == ["sync"], "the standby")
        (sent,) = self.query("SELECT pg_current_wal_lsn()::text")
        wait_until(lambda: self.query(f"SELECT pg_last_wal_replay_lsn() >= '{sent}'", server=standby) == [True], sent)
        return standby

    @contextmanager
    def _on_standby(self, standby: postgres.Server, is_silent: bool = True) -> Iterator[None]:
        self.relay.target = None
        if is_silent:
            self.relay.forget_all()
        self._end(self.primary)
        self.primary, self.relay.target = standby, _address(standby)
        try:
            yield
        finally:
            assert self.query("SELECT pg_promote()") == [True]

    def _end(self, server: postgres.Server) -> None:
        self._servers.pop(server).close()


def _settings() -> dict[str, str]:
    """Gives each server its own loopback address, since the port also names its unix socket."""
    address = ".".join(["127", *(str(random.SystemRandom().randint(1, 254)) for _ in range(3))])
    return {"listen_addresses": address, "max_connections": "150", "wal_keep_size": "256MB"}


def _address(server: postgres.Server) -> tuple[str, int]:
    return server.plan.settings["listen_addresses"], 5432
