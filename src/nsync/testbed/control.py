"""Controls a testbed from another process than the supervisor: starts it in the background, stops
it, and cuts and heals its network."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO, Optional

import psutil

from nsync.errors import ConfigError, NsyncError
from nsync.testbed import layout as layouts
from nsync.testbed.layout import Layout
from nsync.testbed.process import STOP_GRACE_S, ProcessId
from nsync.testbed.programs.proxy import POLL_S, read_cut, write_cut
from nsync.testbed.supervisor import AlreadyRunning, Say, StartFailed

STOP_TIMEOUT_S = 2 * STOP_GRACE_S + 10
"""How long to wait for the supervisor to end. It waits for its children itself, and a busy
machine needs more time."""


class StopFailed(NsyncError):
    """The testbed is still running."""


def start_detached(directory: Path, arguments: Sequence[str], say: Say) -> None:
    """Runs `nsync testbed up` with `arguments` in the background. Returns when the testbed is
    ready. Raises StartFailed."""
    if layouts.exists(directory) and layouts.load(directory).running:
        raise AlreadyRunning(directory)  # before its log is overwritten
    directory.mkdir(parents=True, exist_ok=True)
    log = directory / "supervisor.log"
    command = [sys.executable, "-m", "nsync", "testbed", "up", "--dir", str(directory), *arguments]
    with log.open("wb") as output:
        supervisor = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT, start_new_session=True
        )
    with log.open("rb") as progress:
        try:
            _follow(supervisor, directory, progress, say)
        except BaseException:
            supervisor.terminate()
            supervisor.wait()
            raise


def down(layout: Layout) -> bool:
    """Stops the testbed, and waits until nothing of it is running. Returns False if it was not
    running. Raises StopFailed."""
    layout.refuse_in_containers("stop")
    if layout.run is None or not layout.running:
        return False
    pid = layout.run.supervisor.pid
    try:
        supervisor = psutil.Process(pid)
        supervisor.terminate()
        supervisor.wait(timeout=STOP_TIMEOUT_S)
    except psutil.NoSuchProcess:
        pass  # it has ended by itself
    except psutil.TimeoutExpired as error:
        raise StopFailed(
            f"the supervisor (pid {pid}) still runs after {STOP_TIMEOUT_S} s; see {layout.directory}/supervisor.log"
        ) from error
    return True


def cut(layout: Layout, names: Sequence[str]) -> None:
    """Cuts the instances `names` off from all others, until `heal`."""
    _check_running(layout)
    write_cut(layout.partition, read_cut(layout.partition) | {layout.instance(name).name for name in names})
    time.sleep(2 * POLL_S)  # now the network has read it


def heal(layout: Layout) -> None:
    """Connects all instances again."""
    _check_running(layout)
    write_cut(layout.partition, ())
    time.sleep(2 * POLL_S)


def kill(layout: Layout, name: str, role: str) -> None:
    """Kills a service of the instance `name` with SIGKILL, as a crash would end it."""
    layout.refuse_in_containers(f"kill {layout.instance(name).host(role)}")
    _check_running(layout)
    process = _process(layout, name, role)
    if process is None or not process.alive():
        raise ConfigError(f"the {role} of {name} is not running; see 'nsync testbed status --dir {layout.directory}'")
    parent = psutil.Process(process.pid)
    parent.suspend()  # gunicorn would replace a killed worker, and the new one would keep the port
    family = [*parent.children(recursive=True), parent]
    for member in family:
        member.kill()
    while any(map(_runs, family)):
        time.sleep(0.01)


def _runs(process: psutil.Process) -> bool:
    """Tells whether a process can still hold a port. One that nobody has waited for cannot."""
    try:
        return bool(process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1)
    except psutil.NoSuchProcess:
        return False


def start(layout: Layout, name: str, role: str) -> None:
    """Starts a service of the instance `name` again, and waits until it answers. Raises
    StartFailed."""
    layout.refuse_in_containers(f"start {layout.instance(name).host(role)}")
    _check_running(layout)
    if role == "daemons" and not layout.instance(name).daemons:
        raise ConfigError(f"{name} has no daemons; stop the testbed, and start it with 'nsync testbed up --daemons'")
    if role not in layout.instance(name).urls:
        raise ConfigError(f"{name} has no {role} server: everybody reads its files from the disk")
    request = layout.instance(name).start_request(role)
    request.touch()
    while request.exists():
        time.sleep(POLL_S)
        _check_running(layout)
    process = _process(layouts.load(layout.directory), name, role)
    if process is None or not process.alive():
        raise StartFailed(f"{name}: {role} did not start; see {layout.directory}/supervisor.log")


def _process(layout: Layout, name: str, role: str) -> Optional[ProcessId]:
    return layout.run.children[layout.instance(name).name].get(role) if layout.run else None


def _check_running(layout: Layout) -> None:
    if not layout.running:
        raise ConfigError(
            f"the testbed in {layout.directory} is not running; start it with 'nsync testbed up --dir"
            f" {layout.directory}'"
        )


def _follow(supervisor: subprocess.Popen[bytes], directory: Path, progress: BinaryIO, say: Say) -> None:
    """Prints what the supervisor reports until the testbed is ready. Raises StartFailed, with the
    supervisor's error, if it ends before."""
    ready, ended, failure = False, False, ""
    while not ready and not ended:
        time.sleep(POLL_S)
        ready, ended = _is_ready(supervisor.pid, directory), supervisor.poll() is not None
        lines, _, error = progress.read().decode(errors="replace").partition("Error: ")
        for line in lines.splitlines():
            say(line)
        failure += error
    if ended:
        raise StartFailed(failure or f"the supervisor ended with exit code {supervisor.returncode}")


def _is_ready(pid: int, directory: Path) -> bool:
    if not layouts.exists(directory):
        return False
    run = layouts.load(directory).run
    return run is not None and run.ready and run.supervisor.pid == pid
