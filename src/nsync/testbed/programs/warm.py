"""Imports Rucio once, and forks a process for each command of nsync.testbed.fork_server.

It prints the path of its socket, which lies in the private directory RUCIO_HOME. When its standard
input closes, it removes that directory and ends, and all that it has forked is terminated.
"""

from __future__ import annotations

import atexit
import configparser
import gc
import importlib
import json
import os
import runpy
import select
import shutil
import signal
import socket
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Callable

from nsync.testbed.process import die_with

MESSAGE_BYTES_MAX = 1 << 17

OBJECTS_BEFORE_GC = 50_000
"""As in the command `nsync`."""

PRELOADED = {
    "client": (
        *(
            f"rucio.cli.{name}"
            for name in ("account", "did", "download", "opendata", "replica", "rse", "rule", "scope")
        ),
        *("rucio.cli.command", "rucio.cli.upload", "rucio.client.downloadclient", "rucio.client.uploadclient"),
        *(f"nsync.cli.{name}" for name in ("download", "login", "query", "upload")),
        *("rucio.rse.protocols.posix", "rucio.rse.protocols.webdav", "pathspec"),
    ),
    "database": (
        *(f"nsync.cli.{name}" for name in ("serve", "status", "bridge", "conflict", "diff", "peer", "provenance")),
        *("nsync.cli.membership", "nsync.cli.grant", "nsync.node.node", "nsync.wiring"),
        *("nsync.rucio_bridge.node.bridge", "rich.table", "psycopg", "flask", "nsync.monitoring.status"),
    ),
    "metadata": (
        *("gunicorn.workers.gthread", "nsync.web.routes"),
        *(
            "nsync.preservation.copies.report",
            "nsync.preservation.mirrors.manage",
            "nsync.preservation.verify.verification",
        ),
    ),
}
"""The modules that a client has imported, those that a process with a database has, and those that
are added for a testbed, which has Rucio servers. Only its configuration names a metadata plugin."""


def main() -> None:
    gc.set_threshold(OBJECTS_BEFORE_GC)
    directory, warm = os.environ["RUCIO_HOME"], os.getpid()
    try:
        _preload()
        gc.freeze()
        # The path of a socket has at most 107 bytes, and that of the directory may be longer.
        program = serve(f"/proc/{warm}/fd/{os.open(directory, os.O_RDONLY)}/socket")
    finally:
        if os.getpid() == warm:
            shutil.rmtree(directory)
    _run(program)


def _preload() -> None:
    given = configparser.ConfigParser(interpolation=None)
    given.read(os.environ["RUCIO_CONFIG"])
    for kind, modules in PRELOADED.items():
        if kind in given or (kind == "client" and "database" not in given):
            for module in modules:
                with suppress(ModuleNotFoundError):  # an older Rucio lacks some
                    importlib.import_module(module)
    if "database" in given:
        importlib.import_module("nsync.rucio_access.host.late").load()
        importlib.import_module("sqlalchemy.orm").configure_mappers()  # else the first query of each process does


def serve(path: str) -> Callable[[], object]:
    """Forks a process for each connection. Returns only in the forked processes, with the function
    that they must call."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(path)
        listener.listen(64)
        print(path, flush=True)
        warm = os.getpid()
        signal.signal(signal.SIGCHLD, _reap)
        while listener in select.select([listener, sys.stdin], [], [])[0]:
            connection, _ = listener.accept()
            if os.fork() == 0:
                die_with(warm)
                listener.close()
                return _fork(connection)
            connection.close()
    sys.exit(0)


def _reap(*_: object) -> None:
    """Reaps the forked processes that have ended, so that their processor time is counted."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _fork(connection: socket.socket) -> Callable[[], object]:
    """Forks once more. Returns only in the new process. This one waits for its end, and reports its
    exit code."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    message, (out, err), _, _ = socket.recv_fds(connection, MESSAGE_BYTES_MAX, 2)
    waiter = os.getpid()
    pid = os.fork()
    if pid:
        os.close(out)
        os.close(err)
        connection.send(str(pid).encode())
        connection.recv(64)  # until then, the number of a process that has ended is not used again
        _, status = os.waitpid(pid, 0)
        connection.send(str(os.waitstatus_to_exitcode(status)).encode())
        os._exit(0)
    connection.close()
    die_with(waiter)
    os.setsid()
    for given, number in ((os.open(os.devnull, os.O_RDONLY), 0), (out, 1), (err, 2)):
        os.dup2(given, number)
        os.close(given)
    command, environment = json.loads(message)
    os.environ.clear()
    os.environ.update(environment)
    return _begin(command)


def _run(program: Callable[[], object]) -> None:
    """Runs a program to its end. What it has imported is left to the system: if Python deletes it
    one by one, this takes longer than most commands do."""
    try:
        program()
        code = 0
    except SystemExit as ended:
        if ended.code and not isinstance(ended.code, int):
            raise  # Python prints it
        code = int(ended.code or 0)
    # Python has no public way to do what it does at the end of a program.
    threading._shutdown()  # type: ignore[attr-defined]  # this waits for the other threads
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
    os._exit(code)


def _begin(command: Sequence[str]) -> Callable[[], object]:
    """Reads the environment and the configuration again. Returns the function that runs
    `command`."""
    from rucio.common.config import clean_cached_config

    from nsync.common import failpoints

    clean_cached_config()
    if "rucio.db.sqla.session" in sys.modules:
        session: Any = sys.modules["rucio.db.sqla.session"]
        session._ENGINE = session._MAKER = None  # Rucio has no public way to forget its database
    importlib.reload(failpoints)
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    if command[0] == sys.executable:
        sys.argv = [command[1], *command[3:]]
        if command[1] == "-c":
            return partial(exec, command[2], {"__name__": "__main__"})
        return partial(runpy.run_module, command[2], run_name="__main__", alter_sys=True)
    program = shutil.which(command[0], path=Path(sys.executable).parent) or shutil.which(command[0]) or command[0]
    sys.argv = [program, *command[1:]]
    return partial(runpy.run_path, program, run_name="__main__")


if __name__ == "__main__":
    main()
