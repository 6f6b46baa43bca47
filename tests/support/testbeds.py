"""Runs a testbed, and the commands of its users and operators, forked from warm processes."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Optional

from nsync.testbed import embedded, fork_server, layout, stock
from nsync.testbed.instance import client_environment, server_environment
from nsync.testbed.layout import Layout, RucioInstance

NSYNC = (sys.executable, "-m", "nsync")

Rucios = Mapping[str, Path]
"""The instances that run another release of Rucio, each with its folder
(tests.support.programs.rucio_releases)."""


@contextmanager
def running(planned: Layout, with_nodes: bool = True, rucios: Optional[Rucios] = None) -> Iterator[Layout]:
    """Makes the testbed `planned`, and runs it. It ends with the block."""
    planned.directory.mkdir(parents=True, exist_ok=True)
    with embedded.running(MixedSupervisor(planned, with_nodes, rucios)):
        yield layout.load(planned.directory)


@contextmanager
def open_directory() -> Iterator[Path]:
    """Yields a directory for a testbed on PostgreSQL, whose user cannot enter those of pytest."""
    with tempfile.TemporaryDirectory(prefix="nsync-testbed-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


class MixedSupervisor(embedded.WarmSupervisor):
    """Lets some instances of a testbed run another Rucio."""

    def __init__(self, planned: Layout, with_nodes: bool, rucios: Optional[Rucios]) -> None:
        super().__init__(planned, with_nodes, print)
        self._rucios = {} if rucios is None else rucios

    def _environment(self, instance: RucioInstance) -> Mapping[str, str]:
        if instance.name not in self._rucios:
            return super()._environment(instance)
        return {**super()._environment(instance), "PYTHONPATH": str(self._rucios[instance.name])}


def run(environment: Mapping[str, str], *command: str) -> subprocess.CompletedProcess[str]:
    """Runs a program of Rucio or Python. Returns what it printed, and its exit code."""
    return fork_server.run(command, environment)


def succeed(environment: Mapping[str, str], *command: str) -> str:
    """Runs a program, and returns its output. The test fails if the program does."""
    done = run(environment, *command)
    assert done.returncode == 0, f"{' '.join(command)} ended with code {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout


def rucio(instance: RucioInstance, *arguments: str) -> str:
    """Runs the stock command `rucio` as root of `instance`, and returns its output."""
    return succeed(client_environment(instance), stock.RUCIO, *arguments)


def operate(instance: RucioInstance, *arguments: str) -> str:
    """Runs an nsync command as the operator of `instance`, and returns its output."""
    return succeed(server_environment(instance), *NSYNC, *arguments)
