"""Starts all processes of a testbed, watches them, and stops them. Nothing is left running, however
it ends.

The start has four steps, each for all instances at once: files, databases (only the first time),
the federation, and then servers, nodes and daemons until they answer. If a step fails, everything
is stopped. The error names the instance, the step, and the end of its log. If a process dies later,
this is reported, and it is not started again: a testbed is there to observe such events.
"""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import signal
import sys
import threading
import time
from collections.abc import Awaitable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Callable, Optional

from nsync.errors import NsyncError
from nsync.testbed import federation, site
from nsync.testbed import layout as layouts
from nsync.testbed.instance import gunicorn_config, server_environment, write_files
from nsync.testbed.layout import Layout, Processes, RucioInstance
from nsync.testbed.process import Child, ProcessId, spawn, stop
from nsync.testbed.programs import postgresql
from nsync.testbed.programs.proxy import Network
from nsync.testbed.status import answers

STEP_TIMEOUT_S = 120
"""The time limit for one step of the start. The databases of nine instances take 20 s on two
cores."""

POLL_S = 0.1

DEFAULT_COUNT = 3

SERVICES = ("server", "storage", "node", "daemons")
"""The roles of the children that keep running for each instance. The other roles are steps of
the start."""

DATABASE = "postgresql"
"""The role of the database server of all instances."""

Say = Callable[[str], None]
"""Stands for a callback that prints a line of progress."""


class StartFailed(NsyncError):
    """The testbed is not running. The text says why, and where to look."""


class AlreadyRunning(StartFailed):
    """Another process is running this testbed."""

    def __init__(self, directory: Path) -> None:
        super().__init__(f"the testbed in {directory} is running already; see 'nsync testbed status --dir {directory}'")


@dataclass(frozen=True)
class Plan:
    """Says what kind of testbed the user wants. None is the default of a new testbed, and for an
    existing one what it has."""

    instances: Optional[int] = None
    db: Optional[str] = None
    storage: Optional[str] = None
    policy: Optional[str] = None


def run(
    directory: Path,
    plan: Plan,
    shares: Mapping[str, tuple[str, ...]],
    with_nodes: bool,
    say: Say,
    daemons: Optional[bool] = None,
) -> None:
    """Starts the testbed in `directory`, and runs it until SIGINT or SIGTERM. Creates it first if
    there is none. If `daemons` is None, they run as at the last start. Raises StartFailed."""
    directory.mkdir(parents=True, exist_ok=True)
    with locked(directory):
        layout = open_layout(directory, plan, say).sharing(shares)
        if daemons is not None:
            layout = layout.with_daemons(daemons)
        asyncio.run(until_signalled(Supervisor(layout, with_nodes, say)))


class Supervisor:
    """Runs a testbed once, from its start to its stop."""

    def __init__(self, layout: Layout, with_nodes: bool, say: Say) -> None:
        self._layout = layout
        self._with_nodes = with_nodes
        self._say = say
        self._children: list[Child] = []
        self._network = Network(layout.instances, layout.partition)
        self.ready = threading.Event()

    async def live(self) -> None:
        """Starts everything, and watches it until the task is cancelled. Stops everything in any
        case."""
        try:
            await self._start()
            await asyncio.gather(self._watch(), self._network.watch())
        finally:
            self._say("stopping")
            await self._network.close()
            stop(child for child in self._children if child.role == "daemons")  # they need all the others
            stop(self._children)
            layouts.save(replace(self._layout, run=None))

    async def _start(self) -> None:
        """Starts everything, each step after those that it needs. The network opens before the
        federation is founded, since the instances join through it."""
        self._record()
        for instance in self._layout.instances:
            write_files(instance)
        await self._start_postgresql()
        await self._make_databases()
        await self._open_network()
        if self._with_nodes:
            await self._found_federation()
        await self._start_services()
        if self._with_nodes:
            self._say(f"the page for readers: {self._layout.instances[0].page_url}")
        self._say(f"ready: {len(self._layout.instances)} instances in {self._layout.directory}")
        self._record(ready=True)
        self.ready.set()

    async def _start_postgresql(self) -> None:
        """Starts the server of all databases, unless they are on SQLite."""
        if self._layout.db == "sqlite":
            return
        directory, started = self._layout.postgresql, time.monotonic()
        plan = json.dumps(postgresql.make_plan(directory, {"max_connections": "300"})._asdict())
        first = self._layout.instances[0]
        child = self._spawn(DATABASE, first, ["-m", "nsync.testbed.programs.postgresql", plan])
        while not await asyncio.to_thread(postgresql.answers, directory):
            if child.exit_code is not None:
                raise _failed(child, f"ended with exit code {child.exit_code}")
            await self._wait(child, started)
        self._say(f"PostgreSQL ready in {directory} after {time.monotonic() - started:.1f} s")

    async def _make_databases(self) -> None:
        missing = [i for i in self._layout.instances if not i.initialised]
        for instance in missing:
            await asyncio.to_thread(self._make_empty_database, instance)
        await self._step(
            "database", missing, lambda i: ["-m", "nsync.testbed.programs.initdb", json.dumps(site.describe(i))]
        )
        self._layout = replace(
            self._layout, instances=tuple(replace(i, initialised=True) for i in self._layout.instances)
        )
        self._record()

    def _make_empty_database(self, instance: RucioInstance) -> None:
        """Also removes what an interrupted start has left."""
        if self._layout.db == "sqlite":
            for remnant in instance.home.glob("rucio.db*"):
                remnant.unlink()
        else:
            postgresql.make_database(self._layout.postgresql, instance.name)

    async def _found_federation(self) -> None:
        """Lets the first instance found the federation, and the others join it. If they are in it
        already, this brings their tables up to date."""
        instances = self._layout.instances
        founder = instances[0]
        joined = [instance for instance in instances if instance.joined]
        members = joined if founder.joined else [founder, *joined]
        await self._step("install", joined, lambda _: [*federation.NSYNC, "bridge", "install"])
        await self._step("init", members, federation.init)
        if newcomers := [instance for instance in instances if instance not in members]:
            await self._admit(founder, newcomers)
        self._layout = replace(self._layout, instances=tuple(replace(instance, joined=True) for instance in instances))

    async def _admit(self, founder: RucioInstance, newcomers: Sequence[RucioInstance]) -> None:
        """Invites instances, lets them ask to join, and approves them together."""
        await self._start_service(founder, "node")  # the newcomers call it
        await self._step("invite", [founder], lambda _: [*federation.NSYNC, "invite", "--json"])
        joining = []
        for instance in newcomers:
            joining.append(self._spawn("join", instance, federation.join(instance, founder.log("invite"))))
        started = time.monotonic()
        for child in joining:
            while child.exit_code is None and child.instance not in federation.applicants(founder):
                await self._wait(child, started)
        # A 'nsync join' that still runs waits for its approval.
        if waiting := [child.instance for child in joining if child.exit_code is None]:
            await self._step("approve", [founder], lambda _: [*federation.NSYNC, "approve", *waiting, "--yes"])
        await asyncio.gather(*map(self._ended, joining))

    async def _open_network(self) -> None:
        try:
            await self._network.start()
        except OSError as error:
            raise StartFailed(
                f"network: {error.strerror}; end the process that uses this port, or use another --dir"
            ) from error

    async def _start_services(self) -> None:
        """Starts all services, and waits until each answers."""
        running = {(child.instance, child.role) for child in self._children if child.exit_code is None}
        services = [(instance, role) for instance in self._layout.instances for role in self._commands(instance)]
        waits = [
            self._start_service(instance, role) for instance, role in services if (instance.name, role) not in running
        ]
        self._record()
        await asyncio.gather(*waits)

    def _commands(self, instance: RucioInstance) -> dict[str, list[str]]:
        """Returns the arguments of Python for each service of `instance`."""
        config, tls = str(gunicorn_config(instance)), federation.files(instance).directory
        commands = {"server": ["-m", "gunicorn", "-c", config, "nsync.web.wsgi:application"]}
        port_and_folder = [str(instance.storage_port), str(instance.storage)]
        if instance.storage_type == "https":
            certificate = [str(tls / "tls.pem"), str(tls / "tls.key")]
            commands["storage"] = ["-m", "nsync.testbed.programs.storage", *port_and_folder, *certificate]
        if instance.storage_type == "xrootd":
            commands["storage"] = ["-m", "nsync.testbed.programs.xrootd", *port_and_folder]
        if self._with_nodes:
            commands["node"] = ["-m", "nsync", "serve"]
        if instance.daemons:
            commands["daemons"] = ["-m", "nsync.testbed.programs.daemons", str(self._layout.directory), instance.name]
        return commands

    def _start_service(self, instance: RucioInstance, role: str) -> Awaitable[None]:
        child = self._spawn(role, instance, self._commands(instance)[role])
        return self._answering(child, instance.urls[role])

    async def _step(
        self, role: str, instances: Sequence[RucioInstance], arguments: Callable[[RucioInstance], list[str]]
    ) -> None:
        """Runs one program for each instance, and waits until all have ended without an error."""
        await asyncio.gather(*(self._ended(self._spawn(role, i, arguments(i))) for i in instances))

    def _spawn(self, role: str, instance: RucioInstance, arguments: list[str]) -> Child:
        child = spawn(
            instance.name, role, instance.log(role), [sys.executable, *arguments], server_environment(instance)
        )
        self._children.append(child)
        return child

    async def _ended(self, child: Child) -> None:
        started = time.monotonic()
        while child.exit_code is None:
            await self._wait(child, started)
        if child.exit_code != 0:
            raise _failed(child, f"ended with exit code {child.exit_code}")
        self._say(f"{child.instance}: {child.role} done in {time.monotonic() - started:.1f} s")

    async def _answering(self, child: Child, url: str) -> None:
        started = time.monotonic()
        while not await asyncio.to_thread(answers, url):
            if child.exit_code is not None:
                raise _failed(child, f"ended with exit code {child.exit_code}")
            await self._wait(child, started)
        self._say(f"{child.instance}: {child.role} ready at {url} after {time.monotonic() - started:.1f} s")

    async def _wait(self, child: Child, started: float) -> None:
        if time.monotonic() - started > STEP_TIMEOUT_S:
            raise _failed(child, f"is not done after {STEP_TIMEOUT_S} s")
        await asyncio.sleep(POLL_S)

    async def _watch(self) -> None:
        """Reports every service that ends, and starts those that `nsync testbed start` asks for.
        Never returns."""
        reported: set[ProcessId] = set()
        while True:
            for child in self._children:
                is_service = child.role in (*SERVICES, DATABASE)
                if is_service and child.exit_code is not None and child.id not in reported:
                    reported.add(child.id)
                    self._say(str(_failed(child, f"died with exit code {child.exit_code}")))
            for instance in self._layout.instances:
                for role in self._commands(instance):
                    if instance.start_request(role).exists():
                        await self._start_again(instance, role)
            await asyncio.sleep(POLL_S)

    async def _start_again(self, instance: RucioInstance, role: str) -> None:
        """Starts a service that has ended, and waits until it answers."""
        in_role = [child for child in self._children if (child.instance, child.role) == (instance.name, role)]
        if any(child.exit_code is None and not child.id.alive() for child in in_role):
            return  # the request stays, since the exit code of a forked process comes a moment after its end
        ended = [child for child in in_role if child.exit_code is not None]
        try:
            if ended:
                self._children = [child for child in self._children if child not in ended]
                answering = self._start_service(instance, role)
                self._record(ready=True)
                await answering
        except StartFailed as error:
            self._say(str(error))
        finally:
            instance.start_request(role).unlink()

    def _record(self, ready: bool = False) -> None:
        """Writes down which processes are running, for `nsync testbed status` and `down`."""
        services = [child for child in self._children if child.role in SERVICES]
        children = {i.name: {c.role: c.id for c in services if c.instance == i.name} for i in self._layout.instances}
        layouts.save(replace(self._layout, run=Processes(ProcessId.of(os.getpid()), ready, children)))


def _failed(child: Child, what: str) -> StartFailed:
    lines = "\n".join(f"  {line}" for line in child.last_lines().splitlines())
    return StartFailed(f"{child.instance}: {child.role} {what}; its log {child.log} ends with\n{lines or '  nothing'}")


def open_layout(directory: Path, plan: Plan, say: Say) -> Layout:
    """Returns the testbed in `directory`, or a new one. Raises StartFailed if the plan asks for
    another kind than the existing one."""
    if not layouts.exists(directory):
        count, storage = plan.instances or DEFAULT_COUNT, plan.storage or layouts.STORAGES[0]
        db, policy = plan.db or _best_database(directory, say), plan.policy or layouts.POLICIES[0]
        return layouts.plan(directory, count, db, storage, policy)
    layout = layouts.load(directory)
    first = layout.instances[0]
    existing = Plan(len(layout.instances), layout.db, first.storage_type, "experiments" if first.policy else "generic")
    for what, value in asdict(plan).items():
        if value not in (None, getattr(existing, what)):
            raise StartFailed(
                f"the testbed in {directory} was made with --{what} {getattr(existing, what)}, which cannot change; use"
                f" another --dir for {value}"
            )
    return layout


def _best_database(directory: Path, say: Say) -> str:
    """Returns "postgresql", as production systems have it, or "sqlite" where no server can run."""
    try:
        postgresql.make_plan(directory / DATABASE, {})
    except postgresql.NoServer as error:
        say(f"the databases are on SQLite: {error}")
        return "sqlite"
    return "postgresql"


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Locks the testbed in `directory`. Only one process can hold the lock, and it ends with the
    process."""
    with (directory / "lock").open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise AlreadyRunning(directory) from error
        yield


async def until_signalled(supervisor: Supervisor) -> None:
    """Runs `supervisor` until it fails, or until SIGINT or SIGTERM arrives. Further signals change
    nothing."""
    signalled = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, signalled.set)
    life = asyncio.create_task(supervisor.live())
    await asyncio.wait({life, asyncio.create_task(signalled.wait())}, return_when=asyncio.FIRST_COMPLETED)
    life.cancel()
    with suppress(asyncio.CancelledError):
        await life
