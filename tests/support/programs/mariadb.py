"""Starts a MariaDB server with latin1, which Rucio's keys need, and which ignores case. It listens
only at a socket file, and ends with the process that started it."""

from __future__ import annotations

import getpass
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from sqlalchemy import NullPool, create_engine

from tests.support.plugins import left_out
from tests.support.waiting import wait_until

_UNTIL_EOF = '"$@" & cat; kill -9 $!; wait'
"""Ends the server when the standard input is closed, as when the process of the tests dies."""


class MariaDb:
    """Represents a running server, on which anybody may do anything."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def url(self, database: str = "") -> str:
        return f"mysql+pymysql://root@localhost/{database}?unix_socket={self.directory / 'socket'}&charset=utf8mb4"

    @contextmanager
    def database(self, name: str) -> Iterator[str]:
        """Yields the URL of a new, empty database. It is dropped at the end."""
        engine = create_engine(self.url(), poolclass=NullPool)
        with engine.connect() as connection:
            connection.exec_driver_sql(f"CREATE DATABASE {name}")
        try:
            yield self.url(name)
        finally:
            with engine.connect() as connection:
                connection.exec_driver_sql(f"DROP DATABASE {name}")


@contextmanager
def serve() -> Iterator[MariaDb]:
    """Runs a new server until the end of the block."""
    program = left_out.program("mariadbd", "mariadb-server-core")
    with tempfile.TemporaryDirectory(prefix="nsync-mariadb-") as name:
        directory = Path(name)
        (directory / "data").mkdir()
        options = [
            *("--no-defaults", "--skip-networking", "--skip-grant-tables", f"--user={getpass.getuser()}"),
            *(
                f"--datadir={directory / 'data'}",
                f"--socket={directory / 'socket'}",
                f"--log-error={directory / 'log.err'}",
            ),
            *("--character-set-server=latin1", "--collation-server=latin1_swedish_ci"),
            *("--innodb-flush-log-at-trx-commit=0", "--innodb-file-per-table=0", "--debug-no-sync"),
        ]
        command = ["sh", "-c", _UNTIL_EOF, "sh", program, *options]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True):
            wait_until(lambda: "ready for connections" in _log(directory), lambda: _log(directory))
            yield MariaDb(directory)


def _log(directory: Path) -> str:
    return (directory / "log.err").read_text() if (directory / "log.err").exists() else "MariaDB has written no log"
