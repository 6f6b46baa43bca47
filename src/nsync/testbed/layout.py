"""Describes a testbed: its directory, its instances with their ports, and the processes that are
running.

Everything is in one file, `testbed.json`, which only the supervisor writes. Ports are chosen once,
when the testbed is created. They stay the same over restarts, because the signed charter has the
URLs.
"""

from __future__ import annotations

import json
import random
import socket
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import cache
from itertools import cycle, islice
from pathlib import Path
from typing import Any, Optional

from nsync.common.files import write_atomically
from nsync.errors import ConfigError
from nsync.testbed.process import ProcessId
from nsync.testbed.programs.postgresql import url

NAMES = ("atlas", "cms", "belle2", "lab4", "lab5", "lab6", "lab7", "lab8", "lab9")
"""The names of the instances, in order. More than nine Rucio servers are too many for one
machine."""

LOOPBACK = "127.0.0.1"

CONTAINERS = {
    "server": "{}",
    "storage": "{}-storage",
    "node": "{}-nsync",
    "daemons": "{}-daemons",
    "database": "{}-db",
    "network": "testbed",
}
"""The service of deploy/compose that plays each role for an instance. It is also the host name."""

DATABASES = ("postgresql", "sqlite")
"""The kinds of databases. The first one is the default if it can run here."""

POLICIES = ("generic", "experiments")
"""Whose rules for names the instances have. The first one is the default."""

EXPERIMENTS = {
    "atlas": "atlas_rucio_policy_package",
    "cms": "nsync.testbed.policies.cms",
    "belle2": "nsync.testbed.policies.belle2",
}
"""The policy packages of experiments."""

STORAGES = ("https", "files", "xrootd")
"""How clients can reach the files of an instance. The first one is the default."""


@dataclass(frozen=True)
class RucioInstance:
    """Describes one Rucio server with its database, storage and node. All its files are below
    `home`."""

    name: str
    home: Path
    server_port: int
    node_port: int
    proxy_port: int
    """The port in the charter, where peers reach the node. The network behind it can be
    cut."""
    source_address: str
    """The loopback address or the container from which the node connects, so that the network
    knows who calls."""
    storage_type: str = "files"
    """How clients reach the files: one of STORAGES."""
    storage_port: int = 0
    """The port of the server for the files; 0 if everybody reads them from the disk."""
    policy: str = ""
    """The policy package of Rucio; "" for its generic policy."""
    shared_scopes: tuple[str, ...] = ()
    initialised: bool = False
    """Tells whether the database was created completely."""
    joined: bool = False
    """Tells whether it is in the federation."""
    database: Optional[str] = None
    """The URL of an empty database elsewhere, such as PostgreSQL; None for a SQLite file
    below `home`."""
    daemons: bool = False
    """Tells whether Rucio's daemons run, with the stand-in for FTS."""
    fts_port: int = 0
    """The port of the stand-in for FTS; 0 until the daemons run for the first time."""
    in_containers: bool = False
    """Tells whether each service has a container, which Compose starts and stops."""

    def host(self, role: str) -> str:
        """Returns where others reach one of the roles of CONTAINERS."""
        return CONTAINERS[role].format(self.name) if self.in_containers else LOOPBACK

    @property
    def listen_address(self) -> str:
        return "0.0.0.0" if self.in_containers else LOOPBACK  # noqa: S104 - only within the network of Compose

    @property
    def fts_url(self) -> str:
        return f"http://{self.host('daemons')}:{self.fts_port}"

    @property
    def server_url(self) -> str:
        return f"http://{self.host('server')}:{self.server_port}".removesuffix(":80")

    @property
    def page_url(self) -> str:
        """Returns the address of the page for readers."""
        return f"{self.server_url}/nsync/public/"

    @property
    def node_url(self) -> str:
        return f"https://{self.host('node')}:{self.node_port}"

    @property
    def charter_url(self) -> str:
        return f"https://{self.host('network')}:{self.proxy_port}"

    @property
    def urls(self) -> dict[str, str]:
        """Returns where each service of the instance listens."""
        scheme = {"https": "https", "xrootd": "root"}.get(self.storage_type)
        storage = {"storage": f"{scheme}://{self.host('storage')}:{self.storage_port}"} if scheme else {}
        daemons = {"daemons": self.fts_url} if self.daemons else {}
        return {"server": self.server_url, **storage, "node": self.node_url, **daemons}

    @property
    def database_url(self) -> str:
        return self.database or f"sqlite+nsync:///{self.home / 'rucio.db'}"

    @property
    def server_config(self) -> Path:
        """Returns the RUCIO_CONFIG of the server, the daemons and the node."""
        return self.home / "etc" / "rucio.cfg"

    @property
    def client_config(self) -> Path:
        """Returns the RUCIO_CONFIG of the stock client of root."""
        return self.account_config("root")

    def account_config(self, account: str) -> Path:
        """Returns the RUCIO_CONFIG of the stock client of `account`. It must not name a
        database."""
        return self.home / "etc" / f"client-{account}.cfg"

    @property
    def storage(self) -> Path:
        """Returns the directory that has a directory for each RSE."""
        return self.home / "rse"

    def start_request(self, role: str) -> Path:
        """Returns the file that asks the supervisor to start a service that has ended."""
        return self.home / f"start-{role}"

    def log(self, role: str) -> Path:
        return self.home / "log" / f"{role}.log"


@dataclass(frozen=True)
class Processes:
    """Names the running processes: the supervisor, and its children as instance → role →
    process."""

    supervisor: ProcessId
    ready: bool
    children: Mapping[str, Mapping[str, ProcessId]]


@dataclass(frozen=True)
class Layout:
    """Describes a testbed. `run` is None after a normal stop."""

    directory: Path
    instances: tuple[RucioInstance, ...]
    run: Optional[Processes] = None

    @property
    def postgresql(self) -> Path:
        """Returns the directory of the PostgreSQL server, which has the databases of all
        instances."""
        return self.directory / "postgresql"

    @property
    def db(self) -> str:
        """Returns the kind of the databases: one of DATABASES."""
        return "sqlite" if self.instances[0].database is None else "postgresql"

    @property
    def in_containers(self) -> bool:
        return self.instances[0].in_containers

    @property
    def partition(self) -> Path:
        return self.directory / "partition.json"

    @property
    def running(self) -> bool:
        return self.run is not None and self.run.supervisor.alive()

    def instance(self, name: str) -> RucioInstance:
        """Returns the instance `name`. Raises ConfigError."""
        for instance in self.instances:
            if instance.name == name:
                return instance
        names = ", ".join(i.name for i in self.instances)
        raise ConfigError(f"the testbed in {self.directory} has no instance {name!r}; it has {names}")

    def refuse_in_containers(self, compose_command: str) -> None:
        """Raises ConfigError if the services are containers, for which only Compose can do this."""
        if self.in_containers:
            raise ConfigError(f"this testbed runs in containers; on their host, run: docker compose {compose_command}")

    def sharing(self, shares: Mapping[str, tuple[str, ...]]) -> Layout:
        """Returns the same testbed with other shared scopes for the instances in `shares`."""
        for name in shares:
            self.instance(name)
        return replace(
            self, instances=tuple(replace(i, shared_scopes=shares.get(i.name, i.shared_scopes)) for i in self.instances)
        )

    def with_daemons(self, daemons: bool = True) -> Layout:
        """Returns the same testbed with or without Rucio's daemons. A port that was chosen stays,
        because the RSEs name it."""
        taken = {port for i in self.instances for port in (i.server_port, i.node_port, i.proxy_port, i.storage_port)}
        ports = (port for port in free_ports(len(taken) + len(self.instances)) if port not in taken)
        instances = (
            replace(i, daemons=daemons, fts_port=i.fts_port or (next(ports) if daemons else 0)) for i in self.instances
        )
        return replace(self, instances=tuple(instances))


def plan(directory: Path, count: int, db: str = "sqlite", storage: str = "files", policy: str = POLICIES[0]) -> Layout:
    """Returns a new testbed of the first `count` instances with free ports. Writes nothing."""
    ports = iter(free_ports(4 * count))
    instances = (
        RucioInstance(
            name,
            directory / name,
            next(ports),
            next(ports),
            next(ports),
            source_address=f"127.0.0.{number}",
            storage_type=storage,
            storage_port=0 if storage == "files" else next(ports),
            policy=EXPERIMENTS.get(name, "") if policy == "experiments" else "",
            database=url(directory / "postgresql", name) if db == "postgresql" else None,
        )
        for number, name in enumerate(NAMES[:count], start=2)
    )
    return Layout(directory, tuple(instances))


def load(directory: Path) -> Layout:
    """Reads the testbed in `directory`. Raises ConfigError if there is none."""
    path = _file(directory)
    try:
        document = json.loads(path.read_text(encoding="utf-8"))
        return Layout(
            directory, tuple(_instance(directory, entry) for entry in document["instances"]), _run(document["run"])
        )
    except FileNotFoundError as error:
        raise ConfigError(f"no testbed in {directory}; start one with 'nsync testbed up --dir {directory}'") from error
    except (KeyError, TypeError, ValueError) as error:
        raise ConfigError(f"{path} is malformed ({error}); remove {directory} and start again") from error


def exists(directory: Path) -> bool:
    return _file(directory).exists()


def save(layout: Layout) -> None:
    """Writes `testbed.json` in one step, so that a reader sees the old state or the new one."""
    document = {"instances": [_entry(i) for i in layout.instances], "run": asdict(layout.run) if layout.run else None}
    write_atomically(_file(layout.directory), json.dumps(document, indent=2) + "\n")


def _file(directory: Path) -> Path:
    return directory / "testbed.json"


def _entry(instance: RucioInstance) -> dict[str, Any]:
    entry = asdict(instance)
    del entry["home"]  # it follows from the directory
    return entry


def _instance(directory: Path, entry: Mapping[str, Any]) -> RucioInstance:
    return RucioInstance(**{**entry, "home": directory / entry["name"], "shared_scopes": tuple(entry["shared_scopes"])})


def _run(entry: Optional[Mapping[str, Any]]) -> Optional[Processes]:
    if entry is None:
        return None
    children = {
        name: {role: ProcessId(**ids) for role, ids in roles.items()} for name, roles in entry["children"].items()
    }
    return Processes(ProcessId(**entry["supervisor"]), entry["ready"], children)


_PORTS = range(12_000, 32_000)
"""Holds ports below those that the system gives to other programs. It could give one away before
the testbed listens on it. Rucio takes whatever listens on 11211 for its memcached."""


@cache
def _in_turn(ports: range) -> Iterator[int]:
    """Goes round the ports in a random order. So this process does not choose a port again on which
    a server is yet to listen."""
    return cycle(random.SystemRandom().sample(ports, len(ports)))


def free_ports(count: int) -> list[int]:
    """Returns different ports on which nobody listens."""
    free: list[int] = []
    for port in islice(_in_turn(_PORTS), len(_PORTS)):
        if len(free) == count:
            break
        with socket.socket() as probe, suppress(OSError):
            probe.bind((LOOPBACK, port))
            free.append(port)
    return free
