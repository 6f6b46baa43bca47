"""Runs nodes of the present code or of a release on a PostgreSQL server, and times their work."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple, Optional

from tests.support.programs.postgres import Server

from benchmarks import instances
from benchmarks.clocks import process_cpu_s, server_cpu_s
from benchmarks.life import rows
from benchmarks.memory import ROOT, resident_bytes_max

SHARED, UNSHARED = "atlas", "atlas.open"
"""Name the two scopes of atlas."""
FIRST, SECOND, THIRD = "DISK", "SECOND", "THIRD"
"""Name the RSEs of atlas. Each other instance has only its own first one."""

_MEMBER = f"import runpy; runpy.run_path({str(Path(__file__).with_name('member.py'))!r}, run_name='__main__')"


class Work(NamedTuple):
    """Holds what nodes have spent: CPU seconds with those of the server, and SQL statements."""

    sender_s: float = 0.0
    receiver_s: float = 0.0
    statements: int = 0

    @property
    def cpu_s(self) -> float:
        return self.sender_s + self.receiver_s


def total(works: Sequence[Work]) -> Work:
    return Work(*map(sum, zip(*works)))


class Node:
    """Holds the process of a node (member.py), and a user's connection to its database."""

    def __init__(self, process: subprocess.Popen[str], server: Server, name: str, database: str) -> None:
        self._process, self._server, self.name, self.database = process, server, name, database
        self.url = server.url(database)
        self.user: rows.Connection

    def call(self, method: str, *arguments: object) -> Any:
        """Returns the result of a method of `Member`."""
        assert self._process.stdin is not None and self._process.stdout is not None
        print(json.dumps([method, *arguments]), file=self._process.stdin, flush=True)
        result = self._process.stdout.readline()
        assert result, f"the node of {self.name} has failed in {method}; its error stands above"
        return json.loads(result)

    def cpu_s(self) -> float:
        return process_cpu_s(self._process.pid) + server_cpu_s(self._server.plan.directory)

    def peak_mib(self) -> float:
        return resident_bytes_max(self._process.pid) / (1 << 20)

    def work(self, peer: Optional[Node]) -> tuple[int, float, int]:
        """Takes what `peer` has, and works until nothing is left. Returns the ops that it has
        published, its CPU seconds and its statements."""
        before = self.cpu_s()
        published, statements = self.call("work", peer and (peer.url, peer.name))
        return published, self.cpu_s() - before, statements

    def check(self) -> float:
        """Compares and counts what is due. Returns the CPU seconds."""
        before = self.cpu_s()
        self.call("check")
        return self.cpu_s() - before


def exchange(sender: Node, receiver: Node) -> Work:
    """Lets `sender` publish, and both take turns until neither has anything new. A home answers the
    changeset of a mirror, and the mirror applies that answer."""
    _, cpu_s, statements = sender.work(None)
    works, node, peer, published = [Work(cpu_s, 0.0, statements)], receiver, sender, 1
    while published:
        published, cpu_s, statements = node.work(peer)
        works.append(Work(cpu_s, 0.0, statements) if node is sender else Work(0.0, cpu_s, statements))
        node, peer = peer, node
    return total(works)


class Federation:
    """Runs atlas and cms with the code in the folder `code`. The names of their databases begin
    with `label`."""

    def __init__(self, stack: ExitStack, server: Server, label: str, code: Path = ROOT) -> None:
        self._stack, self._server, self._label, self._code = stack, server, label, code
        self._is_built = False
        self.atlas, self.cms = self.join("atlas", [SHARED]), self.join("cms")
        for scope in (SHARED, UNSHARED):
            self.atlas.call("add_scope", scope)
        for rse in (SECOND, THIRD):
            self.atlas.call("add_rse", rse)

    def join(self, name: str, shared: Sequence[str] = ()) -> Node:
        """Starts the node of a member, on a new database that was never analysed."""
        home = instances.home()
        node = Node(self._stack.enter_context(_process(self._code)), self._server, name, f"{self._label}_{name}")
        if not self._is_built:
            self._server.execute(f"CREATE DATABASE {self._label}")
            node.call("build", self._server.url(self._label), tempfile.mkdtemp(dir=home))
            self._is_built = True
        self._server.execute(f"CREATE DATABASE {node.database} TEMPLATE {self._label}")
        node.user = self._stack.enter_context(rows.connect(node.url))
        node.user.execute(
            f"UPDATE rse_protocols SET prefix = '/data/{name}/'"
        )  # a node parks an RSE at its own storage
        node.call("start", node.url, name, shared)
        return node


@contextmanager
def _process(code: Path) -> Iterator[subprocess.Popen[str]]:
    environment = {**os.environ, "PYTHONPATH": str(code / "src")}
    with subprocess.Popen(
        [sys.executable, "-c", _MEMBER],
        cwd=code,
        env=environment,
        text=True,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        try:
            yield process
        finally:
            process.kill()
