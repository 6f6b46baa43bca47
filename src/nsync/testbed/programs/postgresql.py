"""Runs one PostgreSQL server: `python -m nsync.testbed.programs.postgresql PLAN`.

PLAN is the JSON of a `ServerPlan`. The program creates the database files unless they exist, starts
the server on a unix socket, and prints `ready`. It ends the server when it is terminated.

The server of a temporary plan also ends when standard input does, because the parent closed it or
was killed, and its directory is removed. If the program reads the line `crash`, it ends such a
server as a power cut would, and starts it again.

It is a process of its own, because a parent that is killed cannot clean up. PostgreSQL refuses to
run as root, so root starts the server as another user. This process could not remove the directory
as that user.
"""

from __future__ import annotations

import json
import os
import pwd
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple, Optional

from sqlalchemy import create_engine
from sqlalchemy.exc import OperationalError
from sqlalchemy.pool import NullPool

from nsync.errors import ConfigError

START_S_MAX = 60.0
STOP_S_MAX = 20.0

SETTINGS = {
    "listen_addresses": "",
    "unix_socket_permissions": "0700",
    "dynamic_shared_memory_type": "mmap",  # in the data directory, so that nothing is left in /dev/shm
    "shared_buffers": "64MB",
}

SOCKET_DIRECTORY_BYTES_MAX = 80
"""A unix socket's path is at most 107 bytes, and the server adds a file name."""

WAY_OUT = (
    "install PostgreSQL (14 to 18), as the package postgresql of Debian or conda-forge, or name a directory that holds"
    " initdb and postgres in NSYNC_PG_BIN"
)


class NoServer(ConfigError):
    """No PostgreSQL server can run here. The text says what to do."""


class User(NamedTuple):
    """Names the user that runs the server. None stands for the user of this process."""

    uid: Optional[int]
    gid: Optional[int]

    def can(self, *command: str) -> bool:
        """Tells whether `command` succeeds as this user."""
        who: dict[str, Any] = {} if self.uid is None else {"user": self.uid, "group": self.gid, "extra_groups": []}
        try:
            return subprocess.run(command, cwd="/", env={"LC_ALL": "C"}, capture_output=True, **who).returncode == 0
        except OSError:
            return False


class ServerPlan(NamedTuple):
    """Says which server to start, and where."""

    binaries: str
    directory: str
    uid: Optional[int]
    gid: Optional[int]
    settings: Mapping[str, str]
    is_temporary: bool = False

    @property
    def data(self) -> str:
        return f"{self.directory}/data"


def make_plan(directory: Path, settings: Mapping[str, str], is_temporary: bool = False) -> ServerPlan:
    """Finds the programs and the user for a server whose files lie in `directory`, and gives the
    directory to this user. Raises NoServer."""
    user = find_user()
    if len(os.fsencode(directory)) > SOCKET_DIRECTORY_BYTES_MAX:
        raise NoServer(f"the path {directory} is too long for PostgreSQL's socket; choose a shorter one")
    if not user.can("/bin/sh", "-c", 'cd "$0"', str(directory.parent)):
        raise NoServer(
            f"PostgreSQL's user cannot reach {directory.parent}; choose a directory that everybody can enter"
        )
    directory.mkdir(mode=0o700, exist_ok=True)
    if user.uid is not None and user.gid is not None:
        os.chown(directory, user.uid, user.gid)
    binaries = find_binaries()
    if not user.can(str(binaries / "initdb"), "--version"):
        raise NoServer(
            f"PostgreSQL's user (you, or under root 'postgres' or 'nobody') cannot run {binaries / 'initdb'}; check "
            "its permissions and those of its directories, or name another directory in NSYNC_PG_BIN"
        )
    all_settings = {**SETTINGS, **settings, "unix_socket_directories": str(directory)}
    return ServerPlan(str(binaries), str(directory), user.uid, user.gid, all_settings, is_temporary)


def url(directory: Path, database: str = "postgres") -> str:
    """Returns the URL of a database of the server in `directory`."""
    return f"postgresql+psycopg://postgres@/{database}?host={directory}"


def answers(directory: Path) -> bool:
    """Tells whether the server in `directory` accepts connections."""
    try:
        _execute(directory, "SELECT 1")
    except OperationalError:
        return False
    return True


def make_database(directory: Path, name: str) -> None:
    """Makes an empty database. Removes the one that an interrupted start has left."""
    _execute(directory, f"DROP DATABASE IF EXISTS {name} WITH (FORCE)")
    _execute(directory, f"CREATE DATABASE {name}")


def _execute(directory: Path, sql: str) -> None:
    engine = create_engine(url(directory), poolclass=NullPool, isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        connection.exec_driver_sql(sql)


def find_user() -> User:
    """Returns the user of this process. If that is root, returns another user, because
    PostgreSQL does not run as root. Raises NoServer."""
    if os.geteuid() != 0:
        return User(None, None)
    for name in ("postgres", "nobody"):
        try:
            entry = pwd.getpwnam(name)
        except KeyError:
            continue
        user = User(entry.pw_uid, entry.pw_gid)
        if user.can("/bin/sh", "-c", "true"):
            return user
    raise NoServer(
        "PostgreSQL does not run as root, and root can become neither 'postgres' nor 'nobody' here; start it as another"
        " user"
    )


def find_binaries() -> Path:
    """Returns the directory of initdb and postgres. It looks at NSYNC_PG_BIN, the search path and
    the Debian packages. Raises NoServer."""
    named = os.environ.get("NSYNC_PG_BIN")
    if named:
        if not is_complete(Path(named)):
            raise NoServer(f"NSYNC_PG_BIN is {named!r}, which does not hold initdb and postgres; {WAY_OUT}")
        return Path(named)
    on_path = shutil.which("initdb")
    debian = sorted(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: float(path.parent.name), reverse=True)
    candidates = [*([Path(on_path).resolve().parent] if on_path else []), *debian]
    directory = next(filter(is_complete, candidates), None)
    if directory is None:
        raise NoServer(WAY_OUT)
    return directory


def is_complete(directory: Path) -> bool:
    return all(os.access(directory / name, os.X_OK) for name in ("initdb", "postgres"))


# ---- the program


def main(plan: ServerPlan) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        if not Path(plan.data, "PG_VERSION").exists():
            make_cluster(plan)
        serve(plan)
    except Exception as error:  # whoever started the server reads this text
        print(f"{error}\n{tail(plan)}", flush=True)
        sys.exit(1)
    finally:
        if plan.is_temporary:
            shutil.rmtree(plan.directory, ignore_errors=True)


def serve(plan: ServerPlan) -> None:
    """Runs the server until this process is terminated, or for a temporary one until standard input
    ends."""
    server = start(plan)
    try:
        print("ready", flush=True)
        if not plan.is_temporary:
            server.wait()
            raise RuntimeError(f"the server ended with exit code {server.returncode}")
        for line in sys.stdin:
            if line.strip() == "crash":
                end(server, signal.SIGQUIT)
                server = start(plan)
                print("ready", flush=True)
    finally:
        end(server, signal.SIGQUIT if plan.is_temporary else signal.SIGINT)


def make_cluster(plan: ServerPlan) -> None:
    command = [f"{plan.binaries}/initdb", "--pgdata", plan.data, "--username", "postgres", "--auth", "trust"]
    command += ["--encoding", "UTF8", "--locale", "C", "--no-sync", "--no-instructions"]
    command += ["--wal-segsize", "1"]  # `faults.disk_full` needs small files of 1 MiB
    subprocess.run(
        command, check=True, stdout=log(plan), stderr=subprocess.STDOUT, stdin=subprocess.DEVNULL, **as_user(plan)
    )


def start(plan: ServerPlan) -> subprocess.Popen[bytes]:
    """Starts the server. Returns when it accepts connections."""
    command = [f"{plan.binaries}/postgres", "-D", plan.data]
    command += [argument for name, value in plan.settings.items() for argument in ("-c", f"{name}={value}")]
    server = subprocess.Popen(
        command, stdout=log(plan), stderr=subprocess.STDOUT, stdin=subprocess.DEVNULL, **as_user(plan)
    )
    until = time.monotonic() + START_S_MAX
    while not takes_connections(plan, server.pid):
        if server.poll() is not None or time.monotonic() > until:
            end(server, signal.SIGQUIT)
            raise RuntimeError(f"the server did not start in {START_S_MAX:.0f} s; exit code {server.returncode}")
        time.sleep(0.02)
    return server


def takes_connections(plan: ServerPlan, pid: int) -> bool:
    """Tells whether the server accepts connections. As in pg_ctl, the lock file of the server says
    it: the first line is its process id, and the eighth line is its state."""
    try:
        lines = Path(plan.data, "postmaster.pid").read_text().splitlines()
    except FileNotFoundError:
        return False
    return len(lines) > 7 and lines[0] == str(pid) and lines[7].strip() == "ready"


def end(server: subprocess.Popen[bytes], how: signal.Signals) -> None:
    """Ends the server: in order after SIGINT, or after SIGQUIT at once and without a last write, as
    a power cut would."""
    if server.poll() is None:
        server.send_signal(how)
        try:
            server.wait(STOP_S_MAX)
        except subprocess.TimeoutExpired:
            server.kill()
            server.wait()


def log(plan: ServerPlan) -> Any:
    return Path(plan.directory, "log").open("ab")


def tail(plan: ServerPlan) -> str:
    path = Path(plan.directory, "log")
    return path.read_text(errors="replace")[-3000:] if path.exists() else ""


def as_user(plan: ServerPlan) -> dict[str, Any]:
    """Returns the arguments that start a process as the user of the server, in its directory. Of
    this environment it gets only the search path."""
    started: dict[str, Any] = {
        "cwd": plan.directory,
        "env": {"PATH": os.environ.get("PATH", os.defpath), "LC_ALL": "C", "TZ": "UTC"},
    }
    if plan.uid is not None:
        started.update(user=plan.uid, group=plan.gid, extra_groups=[])
    return started


if __name__ == "__main__":
    main(ServerPlan(**json.loads(sys.argv[1])))
