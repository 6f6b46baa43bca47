"""Runs the federation of deploy/compose, with the commands of deploy/README.md."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Optional

from tests.system.containers import images
from tests.system.containers.engine import compose_command, run

DIRECTORY = images.ROOT / "deploy/compose"

NETWORK = "nsync_default"
"""The network of the federation. A container in it finds each service by its name."""

MEMBERS = ("atlas", "cms", "belle2")

START_S_MAX = 900
"""The time limit of a start. It only ends one that hangs."""


class Federation:
    """Runs Compose with `variables` in its environment."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        self._environment = {**os.environ, "RUCIO_RELEASE": images.RUCIO_RELEASE, **variables}

    def compose(self, *arguments: object) -> str:
        """Runs `docker compose ARGUMENTS`, and returns what it prints. It must end with 0."""
        return run(*compose_command(), *arguments, cwd=DIRECTORY, env=self._environment, stdin=subprocess.DEVNULL)

    def up(self) -> None:
        self.compose("up", "--wait", "--wait-timeout", START_S_MAX)

    def execute(self, service: str, *command: object) -> str:
        return self.compose("exec", "-T", service, *command)

    def nsync(self, member: str, *arguments: object) -> str:
        """Runs a command as the operator of `member`."""
        return self.execute(f"{member}-nsync", "nsync", *arguments)


@contextmanager
def running(variables: Optional[Mapping[str, str]] = None) -> Iterator[Federation]:
    """Yields a new federation that is ready. Prints its logs at the end, and removes it."""
    federation = Federation(variables or {})
    try:
        federation.up()
        yield federation
    finally:
        print(federation.compose("logs", "--tail", 30))  # pytest shows them if a test fails
        federation.compose("down", "--volumes", "--timeout", 1)
