"""Tests that a node serves honest peers while it is attacked.

There are 2000 half-open and slow connections. A hostile member sends all kinds of bad requests, and
gives bad answers. The node, the attack (tests/support/network/hostile.py) and the honest peers are
three processes with real sockets and real stores.
"""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from nsync.core.charter.charter import Charter
from nsync.testbed.layout import free_ports
from nsync.transport.http.quotas import REFUSAL_LOG_BUDGET
from tests.support.network.hostile import KEYS, NAMES, federation, history
from tests.support.network.in_process import Node
from tests.support.network.store_log import StoreLog
from tests.support.simulator.federation import bare
from tests.support.stores.faults import ROOT

ATTACKS = 3
"""How often the attack begins anew. The honest peers must finish a round during each."""

RSS_MIB_MAX = 64
RAMP_S = 6.0
"""How long the attack runs before it is measured. No silent connection may last so long, so the
attack does not get worse later."""

ROUND_S_MAX = 120.0
EXPECTED_LINES = re.compile(
    "|".join(
        (
            r"INFO nsync\.transport\.http\.server (refused a request from|\w did not read the answer)",
            r"INFO nsync\.transport\.http\.server .* is asked to back off",
            r"WARNING nsync\.transport\.http\.server [xy] (/nsync/v1/\w+: |is asked to back off)",
            r"WARNING nsync\.transport\.gossip peer [ghxy]: ",
            r"INFO nsync\.transport\.gossip peer [gh]: recovered",
        )
    )
)


class Program:
    """Runs one of the programs of tests.support.network.hostile as a process."""

    def __init__(self, role: str, ports: list[int], log: Path, *arguments: str) -> None:
        self.log = log
        with log.open("wb") as said:
            command = [
                sys.executable,
                "-m",
                "tests.support.network.hostile",
                role,
                ",".join(map(str, ports)),
                *arguments,
            ]
            self.process = subprocess.Popen(
                command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=said
            )
        assert self.process.stdout is not None
        assert self.process.stdout.readline() == b"ready\n", log.read_text()

    def rss_mib(self) -> float:
        found = re.search(r"VmRSS:\s+(\d+) kB", Path(f"/proc/{self.process.pid}/status").read_text())
        assert found is not None, "the process has ended"
        return int(found[1]) / 1024

    def end(self) -> bytes:
        """Lets the program end by itself. Returns what it printed at the end."""
        try:
            return self.process.communicate(timeout=90)[0]
        finally:
            self.process.kill()


@contextmanager
def program(role: str, ports: list[int], log: Path, *arguments: str) -> Iterator[Program]:
    running = Program(role, ports, log, *arguments)
    try:
        yield running
    finally:
        running.process.kill()
        running.process.communicate()


class Honest:
    """Plays the honest peers g and h. In each round they bring new segments of their own, and pull
    the log of s into a new database."""

    def __init__(self, charter: Charter, directory: Path) -> None:
        self.charter, self.directory = charter, directory
        self.rounds = 0
        self.histories = {name: history(charter, name, 40 * (1 + 2 * ATTACKS), 20).frames for name in "gh"}

    async def round(self) -> None:
        """Runs one round, until both peers are done."""
        self.rounds += 1
        nodes = [self._node(name) for name in "gh"]
        try:
            await asyncio.wait_for(asyncio.gather(*(self._sync(node) for node in nodes)), ROUND_S_MAX)
        finally:
            for node in nodes:
                await node.stop()
                node.executor.shutdown()
                node.log.close()

    def _node(self, name: str) -> Node[StoreLog]:
        me = self.charter.by_name(name)
        assert me is not None
        store = StoreLog(self.directory / f"{name}{self.rounds}.db", self.charter, me.author)
        store.receive(self.histories[name][: 40 * self.rounds], name)
        pair = bare([self.charter.instances[0], me])
        return Node(pair, me, KEYS[name], store, 3600)

    async def _sync(self, node: Node[StoreLog]) -> None:
        await node.start(gossip=False)
        while True:
            (report,) = await node.gossip.sync_once()
            if not report.error and any(
                head.author == self.charter.instances[0].author and head.seq > 0 for head in node.log.heads()
            ):
                return
            await asyncio.sleep(0.1)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_honest_peers_are_served_beside_hostile_ones(tmp_path: Path) -> None:
    ports = free_ports(len(NAMES))
    charter = federation(ports)
    honest = Honest(charter, tmp_path)
    memory = 0.0
    answers: dict[str, dict[str, int]] = {}
    with program("serve", ports, tmp_path / "s.log", str(tmp_path)) as server:
        asyncio.run(honest.round())  # the first round fills the caches
        began = time.monotonic()
        for _ in range(ATTACKS):
            asyncio.run(honest.round())
            before_mib = server.rss_mib()
            with program("attack", ports, tmp_path / "attack.log") as attack:
                time.sleep(RAMP_S)
                asyncio.run(honest.round())
                memory = max(memory, server.rss_mib() - before_mib)
                answers = json.loads(attack.end())
        said, lasted_s = server.log.read_text().splitlines(), time.monotonic() - began
    print(f"memory: {memory:+.1f} MiB; answers: {answers}")
    assert memory <= RSS_MIB_MAX
    assert not [line for line in said if not EXPECTED_LINES.match(line)]
    told = [line for line in said if " nsync.transport.http.server " in line]
    tellers = 1 + len(NAMES)
    assert len(told) <= tellers * (REFUSAL_LOG_BUDGET.burst + REFUSAL_LOG_BUDGET.per_s * (lasted_s + 60)), (
        "only some of the refusals are logged"
    )
    check(answers)


def check(answers: dict[str, dict[str, int]]) -> None:
    """Checks that each kind of request got the answer that the protocol demands. There may also be
    429 and 503, because the attack asks too much."""
    expected = {
        "bomb": "400",
        "junk": "200",
        "wrong digest": "401",
        "replay": "401",
        "re-signed": "401",
        "wrong audience": "401",
        "older version": "400",
        "newer version": "400",
        "garbage": "400",
        "wrong signatures": "200",
        "flood of hellos": "200",
        "everything": "200",
    }
    assert set(answers) == set(expected)
    assert answers["replay"].get("200", 0) <= 1
    for what, found in answers.items():
        assert expected[what] in found, (what, found)
        assert set(found) <= {
            expected[what],
            "429",
            "503",
            *(["200"] if what == "replay" else []),
        }, (what, found)
