"""Simulates one instance: a database, which lasts, and a process on it, which may end and start
again.

The process has the same parts as `node`: the real gossip, here on the simulated network, and a loop
that applies and acknowledges. Every call to the database passes failpoints, and the process may end
at each of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Callable, Optional, TypeVar

from nsync.common.failpoints import watched
from nsync.core.charter.charter import AuthorId, Charter, Instance, Place, author_id
from nsync.core.charter.documents import Document
from nsync.core.log.heads import Head, Receipt, StoredSegment
from nsync.signing import SigningKey
from nsync.store.transaction import Applied
from nsync.transport.exchange import Peer as RemotePeer
from nsync.transport.gossip import Gossip
from nsync.transport.peer_state import Meter
from nsync.transport.ports import AsyncLog
from nsync.transport.protocol import sync_plan
from nsync.transport.protocol.messages import Roster
from tests.support.simulator import network
from tests.support.simulator.network import Answer, Client, Crash
from tests.support.simulator.peer import AppliedChangesets, Image, Peer
from tests.support.simulator.stage import Stage

BEGINNING_MS = 1_700_000_000_000
"""The wall time at which every run begins, in November 2023."""

INTERVAL_S = 5.0
WORK_S = 5.0
"""How often the process looks for work if nothing arrives. Changesets may wait for the clock."""
PAUSE_S = 0.05
RESTART_S_MAX = 15.0
"""A process restarts within this time after it got new documents."""
CHANGESETS = (1, 1, 2, 5)
"""How many changesets of others one transaction applies."""
ARMED_S_MAX = 10.0
"""If a process does not reach its planned end within this time, it ends wherever it is."""

PLACES = (
    *("receive-verified", "log-segment-stored", "receive-before-commit", "receive-after-commit"),
    *("intake-headers-written", "intake-ops-written", "publish-signed"),
    *("work-locked", "log-slots-joined", "log-head-advanced", "log-catalogue-shown", "work-state-moved"),
    *("work-before-commit", "work-after-commit"),
)
"""The failpoints that a process passes: between all steps of the store, and before and after its
transactions."""

T = TypeVar("T")


class Host:
    """Simulates an honest instance."""

    def __init__(self, stage: Stage, name: str) -> None:
        self.name = name
        self._key = stage.federation.keys[name]
        self._documents = [document.text() for document in stage.federation.documents]
        """The copy beside its key. It stays when an older database is restored."""
        self.peer = Peer(stage.federation.charter, author_id(self._key.public), stage.ledger.signer(self._key))
        self.up = False
        self.gone = False
        self.idle = False
        """Whether there was nothing to do at the last look."""
        self.life = 0
        self.lost_before = 0
        self.skew_ms = 0
        self._stage = stage
        self._rng = stage.rng("host", name)
        self._armed = 0
        self._aim: Optional[str] = None
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def charter(self) -> Charter:
        """Returns the charter that is in effect for it."""
        return self.peer.charter

    @property
    def me(self) -> Instance:
        listed = self.charter.by_name(self.name)
        found = listed.with_key(self._key.public) if listed is not None else None
        assert found is not None, f"its documents name {self.name} with its key"
        return found

    @property
    def author(self) -> AuthorId:
        """Returns the author as whom it signs, also while it is down."""
        return author_id(self._key.public)

    def now_ms(self) -> int:
        """Returns the time on its clock."""
        return BEGINNING_MS + int(asyncio.get_running_loop().time() * 1000) + self.skew_ms

    # ---- the process

    def boot(self) -> None:
        """Starts the process on the committed data."""
        self.life += 1
        self.up = True
        if self.life > 1:
            self._stage.ledger.restarted(self.name, self.peer)
        self.peer.learn(self._documents)
        self.peer.restart_as(self.name, self.author, self._stage.ledger.signer(self._key))
        self._documents = [*self.peer.documents().values()]
        self._wake_up = asyncio.Event()
        self._hellos = sync_plan.HelloResponder()
        self._roster = Roster(self.charter)
        self._gossip = Gossip(
            self.charter,
            self.me,
            AsyncLog(self, None),
            self._connect,
            self._stage.rng("gossip", self.name, self.life),
            interval_s=INTERVAL_S,
        )
        self._tasks = [asyncio.ensure_future(self._gossip.run()), asyncio.ensure_future(self._keep_working())]
        for task in self._tasks:
            task.add_done_callback(self._stage.ended)

    def kill(self, place: str) -> None:
        """Ends the process. What it has not committed is lost."""
        self._stage.trace.add(f"{self.name} ends at {place}")
        if self._armed:
            self._stage.dice.counts["crash"] += 1
            self._stage.places[place] += 1
        self.up = self.idle = False
        self._armed = 0
        self.peer.kill()
        for task in self._tasks:
            task.cancel()

    def arm(self, steps: int, place: Optional[str] = None) -> None:
        """Lets the process end after `steps` failpoints, or when it has passed `place` so often.
        After ARMED_S_MAX it ends in any case."""
        self._armed, self._aim = steps, place
        asyncio.get_running_loop().call_later(ARMED_S_MAX, self._overdue, self.life)

    @property
    def is_armed(self) -> bool:
        return self._armed > 0

    def restart(self, life: int) -> None:
        """Starts the process again, unless it is already running again, or gone forever."""
        if not self.up and not self.gone and self.life == life:
            self.run_checked(self.boot)

    def replace_key(self, key: SigningKey, documents: Sequence[Document]) -> None:
        """Gives the instance another key, which the next manifest names."""
        self._key = key
        self._documents += [document.text() for document in documents]
        self._restart_with_documents(self.life)

    def _restart_with_documents(self, life: int) -> None:
        """Restarts the process with all documents that are known now."""
        if self.up and self.life == life:
            self.kill("new documents")
            self.restart(self.life)

    def depart(self) -> None:
        """Removes the instance forever."""
        self.gone = True
        self.kill("its departure")

    def heal(self) -> None:
        """Ends all faults of this instance."""
        self._armed = self.skew_ms = 0
        self.restart(self.life)

    def restore(self, image: Image) -> None:
        """Ends the process, and replaces the database by an older copy."""
        self.kill("a restore")
        self.peer.restore(image)
        self.lost_before = self.life + 1
        self._stage.ledger.restored(self.name, self.peer)

    def publish(self, ops: Sequence[bytes]) -> Optional[Applied]:
        """Publishes ops of its users. Returns None if this is not possible, because the process is
        down or ends meanwhile."""
        if not self.up:
            return None
        try:
            published = next((applied for applied in self._work(ops, 0) if applied.author == self.author), None)
        except Crash:
            return None
        self._gossip.wake()
        return published

    def work_until_idle(self) -> bool:
        """Does all the work that there is now. Tells whether there was any."""
        worked = False
        while self._work((), 100):
            worked = True
            self._gossip.wake()
        return worked

    def close(self) -> None:
        """Ends the simulation of this instance."""
        for task in self._tasks:
            task.cancel()
        self.up = False
        self.peer.close()

    def wake(self) -> None:
        """Lets the process look for work."""
        self._wake_up.set()

    def client(self, peer: str) -> Client:
        return Client(self._stage.network, self, peer)

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[Callable[[Instance, Meter], RemotePeer]]:
        yield lambda peer, _: self.client(peer.name)

    async def _keep_working(self) -> None:
        while True:
            self._wake_up.clear()
            worked = self._work((), self._rng.choice(CHANGESETS))
            if any(applied.author == self.author for applied in worked):
                self._gossip.wake()
            self.idle = not worked
            if worked:
                self._gossip.applied()
                await asyncio.sleep(PAUSE_S)
                continue
            timer = asyncio.get_running_loop().call_later(WORK_S, self._wake_up.set)
            await self._wake_up.wait()
            timer.cancel()

    def _work(self, ops: Sequence[bytes], changesets_max: int) -> AppliedChangesets:
        now_ms, ledger = self.now_ms(), self._stage.ledger
        worked = self.step(lambda: self.peer.work(now_ms, ops, changesets_max))
        for applied in worked:
            verb = "publishes" if applied.author == self.author else "applies"
            self._stage.trace.add(
                f"{self.name} {verb} {applied.author.hex()[:8]} {applied.first}-{applied.last}, void {applied.void}"
            )
        self.run_checked(lambda: ledger.worked(self.name, self.peer, worked, now_ms))
        return worked

    # ---- the log, as gossip and peers see it (transport's SegmentLog)

    def heads(self) -> list[Head]:
        return self.step(self.peer.heads)

    def ask_to_join(self, request: bytes, now_ms: int) -> None:
        raise NotImplementedError

    def documents_digest(self) -> bytes:
        return self.step(self.peer.documents_digest)

    def documents(self) -> Mapping[bytes, str]:
        return self.step(self.peer.documents)

    def learn(self, texts: Sequence[str]) -> bool:
        is_new = self.step(lambda: self.peer.learn(texts))
        if is_new:
            asyncio.get_running_loop().call_later(
                self._rng.uniform(0, RESTART_S_MAX), self._restart_with_documents, self.life
            )
        return is_new

    def unknown(self, theirs: Collection[Head]) -> list[Head]:
        return self.step(lambda: self.peer.unknown(theirs))

    def locator(self, author: bytes) -> list[Place]:
        return self.step(lambda: self.peer.locator(author))

    def segments_after(self, have: Mapping[bytes, Sequence[Place]], bytes_max: int) -> list[StoredSegment]:
        return self.step(lambda: self.peer.segments_after(have, min(bytes_max, network.BATCH_BYTES_MAX)))

    def receive(self, frames: Sequence[bytes], sender: str) -> Receipt:
        receipt = self.step(lambda: self.peer.receive(frames, sender))
        self.idle = self.idle and not receipt.stored
        if receipt.stored:
            self._wake_up.set()
        if receipt.stored or receipt.refusals:
            self._stage.trace.add(
                f"{self.name} stores {receipt.stored} of {len(frames)} segments, refuses {len(receipt.refusals)}"
            )
        self.run_checked(lambda: self._stage.ledger.received(self.name, self.peer, frames, receipt))
        return receipt

    # ---- answers to peers

    @property
    def roster(self) -> Roster:
        return self._roster

    def answer(self, caller: str, verb: str, body: bytes) -> Answer:
        """Returns the answer of the process to a request of the peer `caller`."""
        return network.answer(network.ServerParts(self, self._gossip, self._hellos, self._roster), caller, verb, body)

    # ---- steps

    def step(self, step: Callable[[], T]) -> T:
        """Calls the database. Raises Crash if the process ends meanwhile."""
        if not self.up:
            raise Crash(self.name)
        with watched(self._passed):
            return self.run_checked(step)

    def run_checked(self, step: Callable[[], T]) -> T:
        """Runs a step. An error fails the whole run; otherwise the gossip would only log it and
        continue."""
        try:
            return step()
        except Exception as error:
            self._stage.fail(error)
            raise

    def _passed(self, place: str) -> None:
        if self._armed and self._aim in (None, place):
            if self._armed == 1:
                self._crash(place)
                raise Crash(self.name)
            self._armed -= 1

    def _overdue(self, life: int) -> None:
        if self._armed and self.life == life:
            self._crash("idle")

    def _crash(self, place: str) -> None:
        self.kill(place)
        down_s = self._rng.uniform(0.5, 15)
        asyncio.get_running_loop().call_later(down_s, self.restart, self.life)


def is_quiet(hosts: Sequence[Host]) -> bool:
    """Tells whether all hosts hold the same logs and the same charter, and none has anything to
    do."""
    first, charter = hosts[0].peer.heads(), hosts[0].charter.hash
    return all(host.up and host.idle and host.peer.heads() == first and host.charter.hash == charter for host in hosts)
