"""Starts programs of nsync and Rucio fast, for the demonstration and the tests. They are forked
from a warm process (nsync.testbed.programs.warm), which has imported Rucio already. That takes two
seconds of processor time.

Each forked process has a configuration of its own. Rucio reads some options while it is imported
(READ_AT_IMPORT). So there is one warm process for each combination of them, and one for clients,
whose configuration has no database. Another PYTHONPATH also has its own. A process that needs other
[monitor] or [cache] options must be started as usual.
"""

from __future__ import annotations

import atexit
import configparser
import io
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import IO, Any, Optional

from nsync.errors import NsyncError
from nsync.testbed.instance import clean_environment
from nsync.testbed.process import ProcessId

CONFIG = "[policy]\npermission = generic\nschema = generic\n[database]\ndefault = sqlite:////none\n"
READ_AT_IMPORT = {
    "client": (),
    "common": ("loglevel",),
    "database": ("schema",),
    "metadata": ("plugins",),
    "policy": ("package", "permission", "schema"),
}
"""The sections whose presence matters, and the options, that Rucio reads while it is imported."""

_STARTING = threading.Lock()


class WarmProcess:
    """Controls a forked process, with those methods of subprocess.Popen that a testbed needs."""

    def __init__(
        self,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        stdout: IO[Any],
        stderr: IO[Any],
    ) -> None:
        self._end = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._end.connect(socket_for(environment))
        self.args = list(arguments)
        message = json.dumps([self.args, dict(environment)]).encode()
        socket.send_fds(self._end, [message], [stdout.fileno(), stderr.fileno()])
        self.pid = int(self._end.recv(64))
        self.id = ProcessId.of(self.pid)
        self._end.send(b"noted")
        self.returncode: Optional[int] = None
        self._lock = threading.Lock()

    def poll(self) -> Optional[int]:
        return self._look(0)

    def wait(self, timeout: Optional[float] = None) -> int:
        code = self._look(timeout)
        if code is None:
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        return code

    def _look(self, seconds_max: Optional[float]) -> Optional[int]:
        with self._lock:
            if self.returncode is None and select.select([self._end], [], [], seconds_max)[0]:
                # No answer comes if the warm process was killed. Then all that it forked is
                # terminated.
                self.returncode = int(self._end.recv(64) or -signal.SIGTERM)
                self._end.close()
            return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)


def run(
    arguments: Sequence[str], env: Mapping[str, str], stderr: int = subprocess.PIPE, timeout: Optional[float] = None
) -> subprocess.CompletedProcess[str]:
    """Runs a command as `subprocess.run` does. Returns what it printed, and its exit code."""
    with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
        process = WarmProcess(arguments, env, out, out if stderr == subprocess.STDOUT else err)
        try:
            code = process.wait(timeout)
        finally:
            process.kill()
            process.wait()
        out.seek(0)
        err.seek(0)
        return subprocess.CompletedProcess(list(arguments), code, out.read(), err.read())


def socket_for(environment: Mapping[str, str]) -> str:
    """Returns the path of the socket of the warm process for programs with this environment."""
    with _STARTING:  # else each thread would start a warm process
        return _server(_read_at_import(environment), environment.get("PYTHONPATH", ""))


def _read_at_import(environment: Mapping[str, str]) -> str:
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
def _server(config: str, python_path: str) -> str:
    """Starts the warm process for a configuration. Returns the path of its socket. It ends with
    this process."""
    directory = Path(tempfile.mkdtemp(prefix="nsync-warm-"))
    # Without a [cache], Rucio would use any memcached on this machine. Nobody listens here.
    (directory / "rucio.cfg").write_text(f"{config}\n[cache]\nurl = {directory / 'no-cache'}\n")
    environment = {
        **clean_environment(),
        "RUCIO_HOME": str(directory),
        "RUCIO_CONFIG": str(directory / "rucio.cfg"),
        "PYTHONPATH": python_path,
        "PYTHONWARNINGS": "ignore:Unverified HTTPS request",  # as nsync.testbed.instance.client_variables has it
    }
    command = [sys.executable, "-m", "nsync.testbed.programs.warm"]
    process = subprocess.Popen(
        command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True
    )
    atexit.register(process.communicate)  # this closes its standard input
    assert process.stdout is not None
    path: str = process.stdout.readline().strip()
    if not path:
        raise NsyncError("Rucio could not be imported; the error is printed above")
    return path
