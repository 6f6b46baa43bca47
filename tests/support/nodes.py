"""Runs real nodes: `nsync serve` processes on copies of a Rucio database.

Each node has its own Rucio home, key and configuration. No Rucio server is needed, because the data
of users are made by the functions of Rucio's core (`Instance`). Every wait has a limit. The log of
a process is kept in its home. If a wait fails, the error contains the log. At the end of a test all
logs are printed, and pytest shows them on failure.
"""

from __future__ import annotations

import asyncio
import configparser
import json
import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, ClassVar, Optional
from urllib.error import URLError
from urllib.request import ProxyHandler, build_opener

from nsync.core.log.heads import Receipt
from nsync.core.log.segment import decode_frame
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.signing import verify
from nsync.store.sql import named_values
from nsync.testbed import fork_server
from nsync.testbed.layout import free_ports
from nsync.transport.http.client import PeerClient, open_session
from tests.support.databases.instances import Instance
from tests.support.fixed_keys import KEYS, NAMES, charter_document, keys_of, load
from tests.support.waiting import wait_until

LOOPBACK = "127.0.0.1"
START_S_MAX = 60.0
"""Importing Rucio takes a second, and much longer on a busy machine."""

_URLS = build_opener(ProxyHandler({}))


class Federation:
    """Holds the instances of one charter, in one directory. Their URLs are part of the signed
    documents, and the ports are new each time. So each one is a federation of its own."""

    def __init__(self, template: Path, directory: Path, names: Sequence[str] = NAMES) -> None:
        self.template = template
        self.directory = directory
        self.ports = dict(zip(names, free_ports(len(names))))
        self.keys = keys_of(names)
        self.charter_file = directory / "charter.json"
        urls = {name: f"http://{LOOPBACK}:{port}" for name, port in self.ports.items()}
        document = charter_document(urls, names=names)
        self.charter_file.write_text(document, encoding="utf-8")
        self.charter = load(document)
        self.processes: list[Process] = []
        self._sites: list[Site] = []
        self.started = 0

    def site(self, name: str, shared: Sequence[str] = (), directory: str = ".") -> Site:
        """Makes a new instance. If each one has a `directory` of its own, there can be several
        instances of the same name, one after the other."""
        home = self.directory / directory
        home.mkdir(exist_ok=True)
        self._sites.append(Site(self, home, name, shared))
        return self._sites[-1]

    def end_processes(self) -> None:
        """Kills all processes that are still running, and prints the logs of all. It is called
        after each test."""
        for process in self.processes:
            process.kill()
            print(f"---- {process.log}\n{process.said()}{process.printed()}")
        self.processes = []

    def close(self) -> None:
        """Kills all processes, and closes all databases."""
        self.end_processes()
        for site in self._sites:
            site.close()


class Site(Instance):
    """Holds one instance with a Rucio home: its database, its configuration, and the processes that
    run on it."""

    common: ClassVar[dict[str, str]] = {}
    """More options of the section [common]."""
    monitor: ClassVar[dict[str, str]] = {}
    schema: ClassVar[str] = ""
    """The option `schema` of the section [database]."""
    cache: str = ""
    """The option `url` of the section [cache]: the address of this instance's memcached."""

    def __init__(self, federation: Federation, directory: Path, name: str, shared: Sequence[str]) -> None:
        super().__init__(federation.template, directory, name, shared)
        me = federation.charter.by_name(name)
        assert me is not None
        self.federation = federation
        self.author = me.author
        with self.engine.begin() as connection:
            # This value is random otherwise, and then no two databases are equal.
            named_values.write(connection, "index", bytes(16))
        self.bridge = Bridge(self.engine, federation.charter, me, KEYS[name].sign, verify, "OpenData=True")
        self.bridge.adopt(federation.charter_file.read_text(encoding="utf-8"), self.now_ms)
        self.home = directory / f"{name}-home"
        self.home.mkdir()
        self.url = f"http://{LOOPBACK}:{federation.ports[name]}"
        KEYS[name].save(self.home / "nsync.key")
        self.options = {
            "instance": name,
            "key": str(self.home / "nsync.key"),
            "listen": f"{LOOPBACK}:{federation.ports[name]}",
            "shared_scopes": ", ".join(shared),
            "rse_expression": "OpenData=True",
        }

    @property
    def database_url(self) -> str:
        return f"sqlite+nsync:///{self.path}"

    def environment(self, failpoint: str = "") -> dict[str, str]:
        """Writes the configuration anew. Returns the environment for a process of this instance."""
        config = configparser.ConfigParser(interpolation=None)
        config["common"] = {"logdir": str(self.home), **self.common}
        if self.monitor:
            config["monitor"] = self.monitor
        config["database"] = {"default": self.database_url, **({"schema": self.schema} if self.schema else {})}
        if self.cache:
            config["cache"] = {"url": self.cache}
        config["policy"] = {
            "permission": "generic",
            "schema": "generic",
            "support": "nobody@example.org",
            "support_rucio": "nobody@example.org",
        }
        config["nsync"] = self.options
        path = self.home / "rucio.cfg"
        with path.open("w", encoding="utf-8") as file:
            config.write(file)
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("RUCIO_")}
        return {
            **inherited,
            "RUCIO_HOME": str(self.home),
            "RUCIO_CONFIG": str(path),
            "PYTHONUNBUFFERED": "1",
            "NSYNC_FAILPOINT": failpoint,
        }

    @property
    def starts_warm(self) -> bool:
        """Tells whether a process of this instance can be forked from a warm one
        (nsync.testbed.fork_server). Its configuration must have nothing that Rucio reads
        while it is imported."""
        return not (self.common or self.monitor or self.cache)

    def start(self, *arguments: str, failpoint: str = "", program: Sequence[str] = ("nsync", "serve")) -> Process:
        """Starts a node on this database, and closes all connections of this process to it. So a
        killed node leaves the database as a power cut would."""
        self.close()
        self.federation.started += 1
        log = self.home / f"{self.federation.started:02}{failpoint and '-' + failpoint.replace(':', '-')}.log"
        process = Process([*program, *arguments], log, self.environment(failpoint), self.url, self.starts_warm)
        self.federation.processes.append(process)
        return process

    def serve(self, failpoint: str = "") -> Process:
        """Starts a node. Returns when it answers its peers."""
        process = self.start(failpoint=failpoint)
        process.wait_for_ping()
        return process


def nsync(site: Site, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """Runs an nsync command for the instance `site`. The lines of its tables are not wrapped."""
    return run(["nsync", *map(str, arguments)], {**site.environment(), "COLUMNS": "200"}, site.starts_warm)


def run(
    command: Sequence[str], environment: dict[str, str], starts_warm: bool = True
) -> subprocess.CompletedProcess[str]:
    """Runs a program of nsync. Returns what it printed, and its exit code."""
    if starts_warm:
        return fork_server.run(command, environment)
    return subprocess.run(installed(command), capture_output=True, text=True, env=environment)


def installed(command: Sequence[str]) -> list[str]:
    """Returns the command with the full path of the installed program."""
    return [str(Path(sys.executable).parent / command[0]), *command[1:]]


class Process:
    """Runs a node. Its log has what it writes to standard error. Standard output is kept apart."""

    def __init__(
        self,
        command: Sequence[str],
        log: Path,
        environment: dict[str, str],
        url: str,
        starts_warm: bool = True,
    ) -> None:
        self.log = log
        self.url = url
        self._out = log.with_suffix(".out")
        with self.log.open("wb") as err, self._out.open("wb") as out:
            self._child: fork_server.WarmProcess | subprocess.Popen[bytes] = (
                fork_server.WarmProcess(command, environment, out, err)
                if starts_warm
                else subprocess.Popen(
                    installed(command), stdout=out, stderr=err, stdin=subprocess.DEVNULL, env=environment
                )
            )

    @property
    def pid(self) -> int:
        return self._child.pid

    def said(self) -> str:
        return self.log.read_text(encoding="utf-8", errors="replace")

    def printed(self) -> str:
        return self._out.read_text(encoding="utf-8", errors="replace")

    def running(self) -> bool:
        return self._child.poll() is None

    def ended(self, seconds_max: float = START_S_MAX) -> int:
        """Waits for the end of the process. Returns its exit code, which is negative after a
        signal."""
        wait_until(
            lambda: not self.running(),
            lambda: f"the end of process {self.pid}. Its log:\n{self.said()}",
            seconds_max,
        )
        return int(self._child.returncode)

    def wait_for_ping(self, or_end: bool = False) -> None:
        """Waits until the node answers its peers. Fails if the node ends before, unless `or_end` is
        set."""

        def answers() -> bool:
            if not self.running():
                assert or_end, f"the node ended with exit code {self._child.returncode}. Its log:\n{self.said()}"
                return True
            return self._answers()

        wait_until(answers, lambda: f"an answer of {self.url}. Its log:\n{self.said()}", START_S_MAX)

    def _answers(self) -> bool:
        try:
            with _URLS.open(self.url + "/ping", timeout=5) as response:
                return "version" in json.load(response)
        except (URLError, ConnectionError, TimeoutError):
            return False

    def send(self, number: signal.Signals) -> None:
        self._child.send_signal(number)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        """Sends a signal to the node, and checks that it ends with exit code 0."""
        self.send(number)
        code = self.ended()
        assert code == 0, f"exit code {code} after {number.name}. The log:\n{self.said()}"

    def kill(self) -> None:
        """Kills the node as a power cut would."""
        if self.running():
            self._child.kill()
        self._child.wait()


class Peer:
    """Plays a member that pushes segments to a node, and notes which ones the node has
    acknowledged."""

    def __init__(self, federation: Federation, name: str, to: str) -> None:
        me, peer = federation.charter.by_name(name), federation.charter.by_name(to)
        assert me is not None
        assert peer is not None
        self._federation, self._me, self._peer, self._key = federation, me, peer, KEYS[name]
        self.acknowledged: set[tuple[bytes, int, bytes]] = set()
        """(author, first, hash) of each segment that the node has acknowledged."""

    def push(self, frames: Sequence[bytes]) -> Receipt:
        """Pushes `frames` in one request. Raises TransportError if the node dies meanwhile."""
        receipt = asyncio.run(self._push(frames))
        if not receipt.refusals:
            segments = [decode_frame(frame) for frame in frames]
            self.acknowledged |= {(s.header.author, s.header.first, s.hash) for s in segments}
        return receipt

    async def _push(self, frames: Sequence[bytes]) -> Receipt:
        async with open_session() as http:
            return await PeerClient(http, self._federation.charter, self._me, self._peer, self._key).push(frames)


# ---- what the database of a node holds

_SURROGATES = {"id", "arrival"}
"""Columns with generated ids. They differ between two runs of the same test, as times do. RSEs
appear by name, because other tables refer to their ids."""


def ask(path: Path, sql: str, *values: Any) -> list[tuple[Any, ...]]:
    """Runs one query, and returns its rows. The connection is closed at once, so the test does not
    keep the database of a node open."""
    with closing(sqlite3.connect(path, timeout=30)) as connection:
        return list(connection.execute(sql, values))


_NODE_VALUES = (
    "keys listed here",
    "links between homes",
    "basis of the counts",
    "calls of peers",
    "peers with readers",
    "stamp against restores",
    "server against restores",
    "probes of the nodes",
    "token key",
    "no guests by default",
    "public route is unfiltered",
    "server makes foreign tokens",
    "storage settings",
    "connected RSEs",
    "lent RSEs",
    "readable RSEs",
    "twins since",
    "publish_max of held DIDs",
    "collation of the sums",
    "repairs done",
    "shared RSE attributes",
)
"""The stored values that are random, have generated ids, or are written only by a running node."""
_NODE_TABLES = (
    "nsync_dataset",
    "nsync_dataset_in",
    "nsync_peer",
    "nsync_node",
    "heartbeats",
    "nsync_audit",
    "nsync_comparison",
    "nsync_sum",
    "collection_replicas",
)
"""Tables in which a node notes its own state and what it measures. They can change at any time."""


def everything(path: Path, without: Sequence[str] = ()) -> dict[str, list[tuple[Any, ...]]]:
    """Returns all rows of all tables, except those in `without` and `_NODE_TABLES`. It leaves out
    times and generated ids, so that two runs of the same test can be compared."""
    with closing(sqlite3.connect(path, timeout=30)) as connection:
        connection.execute("BEGIN")
        rses = {row[0]: f"RSE {row[1]}" for row in connection.execute("SELECT id, rse FROM rses")}
        tables = [
            row[0]
            for row in connection.execute(
                "SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite_%'"
                " AND name NOT GLOB 'nsync_words_*'"  # these depend on where transactions ended
            )
        ]
        found = {}
        for table in sorted(set(tables) - set(without) - set(_NODE_TABLES)):
            names = [row[1] for row in connection.execute(f"PRAGMA table_info({table})")]
            columns = [name for name in names if name not in _SURROGATES and not name.endswith("_at")]
            rows = connection.execute(f"SELECT {', '.join(columns)} FROM {table}") if columns else []
            found[table] = sorted((tuple(rses.get(value, value) for value in row) for row in rows), key=repr)
        found["nsync_kept"] = [row for row in found.get("nsync_kept", ()) if row[0] not in _NODE_VALUES]
        return found


def damage(path: Path) -> list[tuple[Any, ...]]:
    """Returns what SQLite finds wrong in the database. A killed process must not have left anything
    wrong."""
    return [row for row in ask(path, "PRAGMA integrity_check") if row != ("ok",)] + ask(
        path, "PRAGMA foreign_key_check"
    )


def stored(path: Path) -> set[tuple[bytes, int, bytes]]:
    """Returns (author, first, hash) of each stored segment."""
    return set(
        ask(path, "SELECT b.author, s.first, s.hash FROM nsync_segment s JOIN nsync_branch b ON b.id = s.branch")
    )


def applied(path: Path, author: bytes) -> int:
    """Returns the number of the last op of `author` that is applied."""
    return int(ask(path, "SELECT coalesce(max(applied), 0) FROM nsync_branch WHERE author = ?", author)[0][0])


def reports(process: Process) -> Optional[list[dict[str, Any]]]:
    """Returns what `nsync serve --run-once --json` printed, or None if it printed nothing."""
    text = process.printed()
    return json.loads(text) if text else None
