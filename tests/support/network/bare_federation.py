"""Runs a federation of nodes without Rucio as processes, with a faulty network between them.

    async with BareFederation(directory, names, seed) as federation:
        await federation.start()
        await federation["atlas"].ask("publish")

The nodes are those of tests.support.network.bare_node. Each instance belongs to an organisation of
its own, which is the home of its scopes. If something fails, the text of the error contains the
logs of the processes. All processes are ended when the block is left.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Optional

from nsync.signing import SigningKey
from nsync.testbed.layout import free_ports
from tests.support.fixed_keys import known
from tests.support.network.bare_node import LOOPBACK, Config
from tests.support.network.proxy import Proxy
from tests.support.simulator.federation import NAMES, documents_of
from tests.support.waiting import until

EIGHT = (*NAMES, "virgo")
ROOT = Path(__file__).parents[3]
ANSWER_S_MAX = 60.0
"""The longest time for an answer, and for a start, which imports much. The machine may be busy."""
STOP_S_MAX = 20.0
LINE_BYTES_MAX = 1 << 24
POLL_S = 0.05
INTERVAL_S = 1.0
"""The gossip interval. With the default of 5 s the tests would take longer."""


def charter_document(ports: dict[str, int]) -> str:
    """Returns the documents of a federation whose instances are reached at `ports`."""
    roots = {name: SigningKey(bytes([number + 101]) * 32) for number, name in enumerate(ports)}
    keys = {name: key_of(number) for number, name in enumerate(ports)}
    urls = {name: f"http://{LOOPBACK}:{port}" for name, port in ports.items()}
    return known(documents_of("lone", roots, keys, urls)).text()


def key_of(number: int) -> SigningKey:
    return SigningKey(bytes([number + 1]) * 32)


class BareFederation:
    """Holds the processes of all instances, and the `proxy` between them. With `proxied=False` they
    reach each other directly."""

    def __init__(
        self,
        directory: Path,
        names: Sequence[str] = EIGHT,
        seed: int = 0,
        proxied: bool = True,
        interval_s: float = INTERVAL_S,
    ) -> None:
        ports = free_ports(2 * len(names))
        self._listen = dict(zip(names, ports))
        """The port at which each process listens."""
        self._known = dict(zip(names, ports[len(names) :])) if proxied else self._listen
        addresses = {name: f"127.0.0.{number + 10}" for number, name in enumerate(names)}
        self.proxy = Proxy(addresses, seed)
        charter = directory / "charter.json"
        charter.write_text(charter_document(self._known))
        self.all: list[Process] = []
        for number, name in enumerate(names):
            home = directory / name
            home.mkdir()
            key_of(number).save(home / "nsync.key")
            config = Config(
                name,
                str(charter),
                str(home / "nsync.key"),
                str(home / "store.db"),
                self._listen[name],
                addresses[name],
                interval_s,
                seed,
            )
            self.all.append(Process(config, home))
        self._by_name = {process.name: process for process in self.all}

    def __getitem__(self, name: str) -> Process:
        return self._by_name[name]

    async def __aenter__(self) -> BareFederation:
        if self._known is not self._listen:
            for name, port in self._known.items():
                await self.proxy.listen(name, port, self._listen[name])
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await asyncio.gather(*(process.kill() for process in self.all))
        finally:
            await self.proxy.close()

    async def start(self, *names: str) -> None:
        """Starts the instances `names`, or all. Returns when peers can ask them."""
        await asyncio.gather(*(self[name].start() for name in names or self._by_name))

    async def states(self, *names: str) -> list[dict[str, Any]]:
        """Returns the state of the database of each instance in `names`, or of all."""
        return list(await asyncio.gather(*(self[name].ask("state") for name in names or self._by_name)))

    async def settled(self, seconds_max: float, *names: str) -> list[dict[str, Any]]:
        """Waits until the instances in `names`, or all, have the same state, and no changeset
        waits. Returns the states. Fails after `seconds_max`."""
        found: list[dict[str, Any]] = []

        async def same() -> bool:
            found[:] = await self.states(*names)
            return all(state == found[0] and not state["waits"] for state in found)

        await until(
            same, lambda: "\n".join(str(state["digests"]) for state in found) + self.said(), seconds_max, POLL_S
        )
        return found

    def said(self) -> str:
        """Returns the logs of all processes."""
        return "".join(f"\n---- {process.name}\n{process.said()}" for process in self.all)


class Process:
    """Runs one node without Rucio as a process. If it is started again, it uses the same
    database."""

    def __init__(self, config: Config, home: Path) -> None:
        self.name = config.name
        self.database = Path(config.database)
        self._config = home / "config.json"
        self._config.write_text(json.dumps(config._asdict()))
        self._log = home / "log"
        self._child: Optional[asyncio.subprocess.Process] = None

    async def start(self, failpoint: str = "") -> None:
        """Starts the process. Returns when peers can ask it, or when the `failpoint` has killed
        it."""
        assert self._child is None, f"{self.name} is running already"
        with self._log.open("ab") as log:
            self._child = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "tests.support.network.bare_node", str(self._config)),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                cwd=ROOT,
                env={**os.environ, "NSYNC_FAILPOINT": failpoint},
                limit=LINE_BYTES_MAX,
            )
        await self._answer(or_killed=bool(failpoint))

    async def ask(self, do: str, **more: Any) -> Any:
        """Sends a command to the process. Returns the answer."""
        self._tell(do, more)
        return await self._answer()

    async def ask_or_killed(self, do: str, **more: Any) -> Any:
        """Sends a command to the process. Returns the answer, or None if a failpoint kills the
        process before."""
        self._tell(do, more)
        return await self._answer(or_killed=True)

    def _tell(self, do: str, more: dict[str, Any]) -> None:
        assert self._child is not None, f"{self.name} is not running"
        assert self._child.stdin is not None, f"{self.name} is not running"
        self._child.stdin.write(json.dumps({"do": do, **more}).encode() + b"\n")

    async def _answer(self, or_killed: bool = False) -> Any:
        assert self._child is not None
        assert self._child.stdout is not None
        line = await asyncio.wait_for(self._child.stdout.readline(), ANSWER_S_MAX)
        assert line or or_killed, f"{self.name} has ended. Its log:\n{self.said()}"
        return json.loads(line or b"null")

    async def kill(self) -> None:
        """Kills the process as a power cut would, if it is running."""
        if self._child is not None:
            if self._child.returncode is None:
                self._child.kill()
            await self._end()

    async def stop(self) -> None:
        """Lets the process end by itself, and checks its exit code."""
        code = await self._end()
        assert code == 0, f"{self.name} ended with exit code {code}. Its log:\n{self.said()}"

    async def killed(self, seconds_max: float = ANSWER_S_MAX) -> None:
        """Waits until a failpoint has killed the process."""
        assert self._child is not None
        child = self._child
        await until(lambda: child.returncode is not None, lambda: f"{self.name} lives:\n{self.said()}", seconds_max)
        code = await self._end()
        assert code == -9, f"{self.name} ended with exit code {code}. Its log:\n{self.said()}"

    async def _end(self) -> int:
        child, self._child = self._child, None
        assert child is not None
        assert child.stdin is not None
        assert child.stdout is not None
        child.stdin.close()
        try:
            await asyncio.wait_for(child.stdout.read(), STOP_S_MAX)
        except asyncio.TimeoutError:
            child.kill()
            await child.stdout.read()
        return await child.wait()

    def said(self) -> str:
        """Returns the log of the process, with those of earlier processes on this database."""
        return self._log.read_text(errors="replace") if self._log.exists() else ""
