"""Starts programs of nsync and Rucio fast. They are forked from a warm process, which has imported
Rucio already. That takes two seconds of processor time.

Each forked process has a configuration of its own. Rucio reads some options while it is imported
(READ_AT_IMPORT). So there is one warm process for each combination of them, and one for clients,
whose configuration has no database. A process that needs other [monitor] or [cache] options is
started as usual.
"""

from __future__ import annotations

import atexit
import configparser
import gc
import importlib
import io
import json
import os
import runpy
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import IO, Any, Callable, Optional

from nsync.cli.main import OBJECTS_BEFORE_GC
from nsync.testbed.process import ProcessId

MESSAGE_BYTES_MAX = 1 << 17
CONFIG = "[policy]\npermission = generic\nschema = generic\n[database]\ndefault = sqlite:////none\n"
READ_AT_IMPORT = {
    "client": (),
    "common": ("loglevel",),
    "database": ("schema",),
    "metadata": ("plugins",),
    "policy": ("package", "permission", "schema"),
}
"""The sections whose presence matters, and the options, that Rucio reads while it is imported."""

PRELOADED = {
    "client": (
        *(
            f"rucio.cli.{name}"
            for name in ("account", "did", "download", "opendata", "replica", "rse", "rule", "scope")
        ),
        *("rucio.cli.command", "rucio.cli.upload", "rucio.client.downloadclient", "rucio.client.uploadclient"),
        *(f"nsync.cli.{name}" for name in ("download", "login", "query", "upload")),
        *("rucio.rse.protocols.posix", "rucio.rse.protocols.webdav"),
    ),
    "database": (
        *(f"nsync.cli.{name}" for name in ("serve", "status", "bridge", "conflict", "diff", "peer", "provenance")),
        *("nsync.cli.membership", "nsync.cli.grant", "nsync.node.node", "nsync.transport.http.listener"),
        *("nsync.rucio_bridge.bridge", "rich.table", "psycopg", "flask", "nsync.monitoring.status"),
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


class WarmProcess:
    """Controls a forked process, with those methods of subprocess.Popen that the tests use."""

    def __init__(
        self,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        stdout: IO[Any],
        stderr: IO[Any],
    ) -> None:
        self._end = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._end.connect(server(read_at_import(environment)))
        message = json.dumps([list(arguments), dict(environment)]).encode()
        socket.send_fds(self._end, [message], [stdout.fileno(), stderr.fileno()])
        self.pid = int(self._end.recv(64))
        self.id = ProcessId.of(self.pid)
        self._end.send(b"noted")
        self.returncode: Optional[int] = None
        self._lock = threading.Lock()

    def poll(self) -> Optional[int]:
        return self._look(0)

    def wait(self) -> int:
        self._look(None)
        assert self.returncode is not None, "the process has ended"
        return self.returncode

    def _look(self, seconds_max: Optional[float]) -> Optional[int]:
        with self._lock:
            if self.returncode is None and select.select([self._end], [], [], seconds_max)[0]:
                self.returncode = int(self._end.recv(64))
                self._end.close()
            return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)


def run(arguments: Sequence[str], environment: Mapping[str, str]) -> subprocess.CompletedProcess[str]:
    """Runs a command. Returns what it printed, and its exit code."""
    with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
        code = WarmProcess(arguments, environment, out, err).wait()
        out.seek(0)
        err.seek(0)
        return subprocess.CompletedProcess(list(arguments), code, out.read(), err.read())


def read_at_import(environment: Mapping[str, str]) -> str:
    """Returns the part of the configuration in this environment that Rucio reads while it is
    imported."""
    given, read = configparser.ConfigParser(interpolation=None), configparser.ConfigParser(interpolation=None)
    if not given.read(environment.get("RUCIO_CONFIG", "")):
        given.read_string(CONFIG)
    for section in given.sections():
        if section in READ_AT_IMPORT:
            read[section] = {name: given[section][name] for name in READ_AT_IMPORT[section] if name in given[section]}
    if "common" in read and not read["common"]:
        read.remove_section("common")  # Rucio takes an empty section for none
    if "policy" not in read:
        read["policy"] = {"permission": "generic", "schema": "generic"}  # as Rucio has it
    if "database" in read:
        read["database"]["default"] = "sqlite:////none"
        read.remove_section("client")
    text = io.StringIO()
    read.write(text)
    return text.getvalue()


@cache
def server(config: str) -> str:
    """Starts the warm process for a configuration. Returns the path of its socket. It ends with
    this process."""
    directory = Path(tempfile.mkdtemp(prefix="nsync-warm-"))
    # Without a [cache], Rucio would use any memcached on this machine. Nobody listens here.
    (directory / "rucio.cfg").write_text(f"{config}\n[cache]\nurl = {directory / 'no-cache'}\n")
    environment = {
        **os.environ,
        "RUCIO_HOME": str(directory),
        "RUCIO_CONFIG": str(directory / "rucio.cfg"),
        "PYTHONWARNINGS": "ignore:Unverified HTTPS request",  # as nsync.testbed.instance.client_variables has it
    }
    command = [sys.executable, "-m", "tests.support.programs.fork_server", str(directory / "socket")]
    process = subprocess.Popen(
        command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True
    )
    assert process.stdout is not None and process.stdout.readline() == "ready\n", "the warm process did not start"
    atexit.register(_end, process, directory)
    return str(directory / "socket")


def _end(process: subprocess.Popen[str], directory: Path) -> None:
    process.communicate()  # this closes its standard input
    shutil.rmtree(directory)


# ---- the warm process


def serve(path: str) -> Callable[[], object]:
    """Forks a process for each connection. Returns only in the forked processes, with the function
    that they must call."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(path)
        listener.listen(64)
        print("ready", flush=True)
        signal.signal(signal.SIGCHLD, _reap)
        while listener in select.select([listener, sys.stdin], [], [])[0]:
            connection, _ = listener.accept()
            if os.fork() == 0:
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
        code: object = 0
    except SystemExit as ended:
        code = ended.code or 0
        if not isinstance(code, int):
            raise  # Python prints it
    threading._shutdown()  # type: ignore[attr-defined]  # this waits for the other threads
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
    os._exit(code)


def _begin(command: Sequence[str]) -> Callable[[], object]:
    """Reads the environment and the configuration again. Returns the function that runs
    `command`."""
    from rucio.common.config import clean_cached_config

    from nsync import failpoints

    clean_cached_config()
    if "rucio.db.sqla.session" in sys.modules:
        session: Any = sys.modules["rucio.db.sqla.session"]
        session._ENGINE = session._MAKER = None
    importlib.reload(failpoints)
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    if command[0] == sys.executable:
        sys.argv = [command[1], *command[3:]]
        return {
            "-c": partial(exec, command[2], {"__name__": "__main__"}),
            "-m": partial(runpy.run_module, command[2], run_name="__main__", alter_sys=True),
        }[command[1]]
    program = Path(sys.executable).with_name(Path(command[0]).name)
    sys.argv = [str(program), *command[1:]]
    return partial(runpy.run_path, str(program), run_name="__main__")


if __name__ == "__main__":
    gc.set_threshold(OBJECTS_BEFORE_GC)
    given = configparser.ConfigParser(interpolation=None)
    given.read(os.environ["RUCIO_CONFIG"])
    for kind in PRELOADED:
        if kind in given or (kind == "client" and "database" not in given):
            for module in PRELOADED[kind]:
                importlib.import_module(module)
    if "database" in given:
        importlib.import_module("sqlalchemy.orm").configure_mappers()  # else the first query of each process does
    gc.freeze()
    _run(serve(sys.argv[1]))
