"""Runs a node without Rucio as a process: the server and the gossip of nsync on an SQLite database.

    python -m tests.support.network.bare_node CONFIG

CONFIG is a JSON file with the fields of `Config`. The process prints `{"listens": true}` when peers
can ask it. Then it reads commands from standard input, each as one line of JSON, and answers each
with one line on standard output (`BareNode.do_…`). It ends when standard input ends, so it cannot
outlive the process that started it.

`NSYNC_FAILPOINT` can kill it at the failpoints of the store. There is one more, `serve-batch`, at
which the node is about to send segments to a peer that pulls.
"""

from __future__ import annotations

import asyncio
import base64
import json
import logging
import random
import sys
import time
from collections.abc import Collection, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from functools import partial
from hashlib import blake2b
from pathlib import Path
from typing import Any, Callable, NamedTuple, Optional, TypeVar

from sqlalchemy import Connection, Engine

from nsync.common.clocks import wait_for_event, wall_ms
from nsync.common.failpoints import failpoint
from nsync.core.charter.charter import Charter, Instance, Place
from nsync.core.log.heads import Head, Receipt, StoredSegment
from nsync.core.namespace import fields, keys
from nsync.core.namespace.keys import Attribute, Did, Identity
from nsync.core.namespace.ops import ACKNOWLEDGE, Assert, encode_op
from nsync.crdt.clock import AHEAD_MS_MAX
from nsync.signing import SigningKey, verify
from nsync.store.catalogue.acknowledgements import owes_acknowledgement
from nsync.store.sql.stand_alone import create_tables, open_store
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Applied, Transaction, decode_batch
from nsync.transport.gossip import Gossip
from nsync.transport.http.client import over_http
from nsync.transport.http.listener import Listener
from nsync.transport.http.server import server_of
from nsync.transport.ports import AsyncLog
from nsync.transport.protocol.sync_plan import Have
from tests.support.fixed_keys import load
from tests.support.simulator.peer import SHARED
from tests.support.simulator.workload import Workload
from tests.support.stores.fixed_charter import WithoutDocuments

LOOPBACK = "127.0.0.1"
COMPARED = ("nsync_segment", "nsync_branch", "nsync_entry", "nsync_conflict")
"""The tables that are compared between instances. They show what is stored, what is applied, and
what is shown."""
STORED = (
    "SELECT b.author, s.first, s.last, s.hash FROM nsync_segment s JOIN nsync_branch b ON b.id = s.branch ORDER BY 1, 2"
)

T = TypeVar("T")


class Config(NamedTuple):
    """Holds the content of CONFIG."""

    name: str
    charter: str
    """The path of the charter. `key` and `database` are paths too."""
    key: str
    database: str
    port: int
    """The port at which the node listens. Peers use the URL in the charter, which may be that of a
    proxy."""
    source_address: str
    interval_s: float
    seed: int


class Store(WithoutDocuments):
    """Keeps the logs in an SQLite file for the transport (SegmentLog), and does the work of a node
    on it. Each method is one transaction."""

    def __init__(self, path: str, charter: Charter, me: Instance, key: SigningKey) -> None:
        self.engine: Engine = open_store(f"sqlite:///{path}")
        create_tables(self.engine)
        self.charter = charter
        self.me, self.author = me, me.author
        self._key = key

    def heads(self) -> list[Head]:
        return self._read(lambda log: log.stored_heads())

    def unknown(self, theirs: Collection[Head]) -> list[Head]:
        return self._read(lambda log: log.unknown(theirs))

    def locator(self, author: bytes) -> list[Place]:
        return self._read(lambda log: log.locator(author))

    def segments_after(self, have: Have, bytes_max: int) -> list[StoredSegment]:
        found = self._read(lambda log: log.segments_after(have, bytes_max))
        if found:
            failpoint("serve-batch")
        return found

    def receive(self, frames: Sequence[bytes], sender: str) -> Receipt:
        segments, refusals = decode_batch(frames, self.charter, verify)
        failpoint("receive-verified")
        with writing(self.engine) as connection:
            stored = Transaction(connection, self.charter).store(segments)
            failpoint("receive-before-commit")
        failpoint("receive-after-commit")
        for _, text in (*refusals, *stored.refusals):
            logging.warning("refused a segment that %s sent: %s", sender, text)
        return Receipt(stored.stored, (*refusals, *stored.refusals))

    def work(self, ops: Sequence[bytes] = ()) -> list[Applied]:
        """Publishes `ops`. If there are none, applies the next changeset. Then acknowledges what
        waits for this home."""
        now_ms = wall_ms()
        with writing(self.engine) as connection:
            failpoint("work-locked")
            log = Transaction(connection, self.charter)
            applied = self._publish(log, ops, now_ms) if ops else log.apply_next(now_ms)
            worked = [] if applied is None else [applied]
            me = self.charter.by_author(self.author)
            if me is not None and owes_acknowledgement(log.catalogue, me):
                worked.append(self._publish(Transaction(connection, self.charter), [ACKNOWLEDGE], now_ms))
            failpoint("work-before-commit")
        failpoint("work-after-commit")
        return worked

    def _publish(self, log: Transaction, ops: Sequence[bytes], now_ms: int) -> Applied:
        return log.publish(ops, self.author, self._key.sign, now_ms)

    def state(self) -> dict[str, Any]:
        """Returns the stored segments, a digest of each table in COMPARED, and the authors whose
        changesets wait."""
        with self.engine.connect() as connection:
            log = Transaction(connection, self.charter)
            stored = [
                (author.hex(), first, last, hash_.hex())
                for author, first, last, hash_ in connection.exec_driver_sql(STORED)
            ]
            waits = sorted(
                {branch.author.hex() for branch in log.branches.by_id.values() if branch.applied < branch.last}
            )
            digests = {table: _digest(connection, table) for table in COMPARED}
            return {"stored": stored, "digests": digests, "waits": waits}

    def _read(self, question: Callable[[Transaction], T]) -> T:
        with self.engine.connect() as connection:
            return question(Transaction(connection, self.charter))


def _digest(connection: Connection, table: str) -> str:
    rows = sorted(map(repr, connection.exec_driver_sql(SHARED[table])))
    return f"{len(rows)} rows {blake2b(''.join(rows).encode(), digest_size=16).hexdigest()}"


class BareNode:
    """Connects the store with the server and the gossip, and answers commands."""

    def __init__(self, config: Config) -> None:
        charter = load(Path(config.charter).read_text())
        me = charter.by_name(config.name)
        assert me is not None, config.name
        self.me: Instance = me
        self.config = config
        self.visible: list[tuple[str, int, int]] = []
        """An entry for each changeset that took effect in this process: author, last seq, and the
        time after COMMIT in ns of this machine's clock."""
        key = SigningKey.load(Path(config.key))
        self._rng = random.Random(f"{config.seed} {config.name}")
        self._workload = Workload(self._rng, [instance.name for instance in charter.instances])
        self._opening = self._workload.opening(config.name)
        self._writer, self._reader = ThreadPoolExecutor(1, "write"), ThreadPoolExecutor(2, "read")
        self._news = asyncio.Event()
        self.store = Store(config.database, charter, me, key)
        self.gossip = Gossip(
            charter,
            me,
            AsyncLog(self.store, self._reader, self._news.set),
            over_http(charter, me, key, config.source_address),
            random.Random(),
            config.interval_s,
        )
        self.listener = Listener(server_of(self.gossip).app())

    async def run(self, commands: asyncio.StreamReader) -> None:
        """Runs the node until `commands` end."""
        await self.listener.start(LOOPBACK, self.config.port)
        _say({"listens": True})
        work = [self.gossip.run(), self._keep_working(), self._obey(commands)]
        tasks = [asyncio.ensure_future(one) for one in work]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await self.listener.stop()
            for executor in (self._reader, self._writer):
                executor.shutdown()
            self.store.engine.dispose()

    async def _obey(self, commands: asyncio.StreamReader) -> None:
        while line := await commands.readline():
            asked = json.loads(line)
            _say(await getattr(self, f"do_{asked.pop('do')}")(**asked))

    async def _keep_working(self) -> None:
        while True:
            self._news.clear()
            if not await self._work():
                await wait_for_event(self._news, AHEAD_MS_MAX / 1000)

    async def _work(self, ops: Sequence[bytes] = ()) -> list[Applied]:
        applied = await self._do(self._writer, partial(self.store.work, ops))
        now_ns = time.monotonic_ns()
        self.visible += [(one.author.hex(), one.last, now_ns) for one in applied]
        if any(one.author == self.me.author for one in applied):
            self.gossip.wake()
        if applied:
            self.gossip.applied()
        return applied

    async def _do(self, executor: Executor, job: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(executor, job)

    # ---- commands

    async def do_publish(self, big_ops: int = 0, size: int = 0) -> dict[str, Any]:
        """Publishes a changeset of random statements. If `big_ops` is given, the changeset has so
        many ops of `size` bytes each, which can hardly be compressed."""
        ops = [self._big(size) for _ in range(big_ops)] or [*self._opening, *self._workload.changeset(self.me.name)]
        self._opening = []
        began_ns = time.monotonic_ns()
        applied = (await self._work(ops))[0]
        return {"author": applied.author.hex(), "first": applied.first, "last": applied.last, "began_ns": began_ns}

    def _big(self, size: int) -> bytes:
        did = Did(self.me.name, f"big{self._rng.getrandbits(64):x}")
        text = json.dumps(
            {"noise": base64.b64encode(self._rng.randbytes(size * 3 // 4)).decode()}, separators=(",", ":")
        )
        return encode_op([Assert(did, Identity(keys.DATASET)), Assert(Attribute(did, fields.OPENDATA_META), text)])

    async def do_state(self) -> dict[str, Any]:
        return await self._do(self._writer, self.store.state)

    async def do_visible(self) -> dict[str, Any]:
        return {"visible": self.visible}

    async def do_peers(self) -> dict[str, Any]:
        return {state.name: {"failures": state.failures, "reason": state.reason} for state in self.gossip.status()}


def _say(what: dict[str, Any]) -> None:
    print(json.dumps(what), flush=True)


async def _main(path: str) -> None:
    commands = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    await BareNode(Config(**json.loads(Path(path).read_text()))).run(commands)


def main(arguments: Optional[Sequence[str]] = None) -> None:
    (path,) = arguments or sys.argv[1:]
    logging.basicConfig(level=logging.INFO, format="%(levelname)s %(name)s: %(message)s")
    asyncio.run(_main(path))


if __name__ == "__main__":
    main()
