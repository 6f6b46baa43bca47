"""Simulates the network between the peers. It carries the real messages.

A client sends a request, the other side answers as `transport.http.server` does, and the answer
returns. A fault can happen on each way. HTTP itself and the signatures of requests are left out.
They would refuse repeated and late requests, and those with a wrong clock, and the log could not be
tested with them.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Collection, Sequence
from typing import NamedTuple, Optional, Protocol

from nsync.core.log.heads import Head, Receipt
from nsync.errors import ProtocolError, TransportError
from nsync.transport.gossip import Gossip
from nsync.transport.ports import OnBatch, SegmentLog
from nsync.transport.protocol import frame_stream, messages, sync_plan
from nsync.transport.protocol.messages import Roster
from tests.support.simulator.faults import Dice

LATENCY_S = (0.005, 0.2)
DELAY_S_MAX = 20.0
"""The longest delay of a message. It is shorter than the time-out of the client."""
REFUSED_S = 0.1
SILENT_S = 30.0
"""How long a client waits for an answer that does not come (client.IDLE_S_MAX)."""
BATCH_BYTES_MAX = 3000
"""How many bytes a batch of segments has. This is small, so that an exchange has several
batches."""


class Crash(asyncio.CancelledError):
    """The process in which this is raised ends here. All its tasks are cancelled."""


class Host(Protocol):
    """Describes one end of the network."""

    name: str
    up: bool
    lost_before: int
    """Messages of lives before this one are lost, because their database is gone."""
    life: int

    @property
    def roster(self) -> Roster:
        """Returns the author numbers of its charter."""

    def answer(self, caller: str, verb: str, body: bytes) -> Answer:
        """Answers as `transport.http.server` does. Raises ProtocolError and Crash."""


class Answer(NamedTuple):
    """Holds the bytes of an answer, or the frames of a pull. `whole` is false if the connection
    broke."""

    body: bytes
    frames: tuple[bytes, ...] = ()
    whole: bool = True
    documents: Optional[bytes] = None


class ServerParts(NamedTuple):
    """Holds the parts of an instance that answer requests, as in transport.http.server but without
    HTTP."""

    log: SegmentLog
    gossip: Gossip
    hellos: sync_plan.HelloResponder
    roster: Roster


def answer(server: ServerParts, caller: str, verb: str, body: bytes) -> Answer:
    """Returns the answer of an instance to the peer `caller`."""
    log = server.log
    if verb == "hello":
        hello = messages.decode_hello(body)
        reply = server.hellos.answer(caller, hello, log.heads())
        body = messages.encode_hello_reply(reply, server.roster if hello.roster == server.roster.digest else None)
        return Answer(body, documents=log.documents_digest().hex().encode())
    if verb == "documents":
        said, mine = messages.decode_documents(body), log.documents()
        log.learn(said.texts)
        due = sync_plan.documents_to_send(mine, said.digests)
        return Answer(messages.encode_documents(set(said.digests) - mine.keys(), due))
    if verb == "tell":
        return Answer(messages.encode_tell_reply(server.gossip.told(caller, messages.decode_tell(body))))
    if verb == "push":
        receipt = log.receive(frame_stream.decode_frames(body, messages.BODY_BYTES_MAX), "")
        if receipt.stored:
            server.gossip.received()
        return Answer(messages.encode_receipt(receipt))
    have: sync_plan.Have = messages.decode_have(body)
    frames: list[bytes] = []
    while batch := log.segments_after(have, BATCH_BYTES_MAX):
        frames += [segment.frame for segment in batch]
        have = sync_plan.advance(have, batch)
    return Answer(b"", tuple(frames))


class Network:
    """Carries requests between hosts."""

    def __init__(self, dice: Dice, rng: random.Random, latency_s: tuple[float, float] = LATENCY_S) -> None:
        self.hosts: dict[str, Host] = {}
        self.carried = 0
        self._cuts: list[Collection[tuple[str, str]]] = []
        """The links (from, to) that each partition cuts."""
        self._dice = dice
        self._rng = rng
        self._one_way_s = latency_s

    def cut(self, links: Collection[tuple[str, str]], seconds: float) -> None:
        """Lets nothing pass over `links` for some seconds."""
        self._cuts.append(links)
        self._later(seconds, self._mend, links)

    def heal(self) -> None:
        """Ends all partitions."""
        self._cuts.clear()

    def _mend(self, links: Collection[tuple[str, str]]) -> None:
        self._cuts = [cut for cut in self._cuts if cut is not links]

    def _is_cut(self, sender: str, receiver: str) -> bool:
        return any((sender, receiver) in links for links in self._cuts)

    async def ask(self, me: Host, peer: str, verb: str, body: bytes) -> Answer:
        """Returns the answer of `peer`. Raises TransportError if there is none, and ProtocolError
        if the peer refuses the request."""
        done: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        if verb == "push":
            body = self._reordered(body)
        self._carry(me, peer, verb, body, done)
        if self._dice.strike("duplication"):
            self._later(self._rng.uniform(0, 2 * DELAY_S_MAX), self._arrive, me, me.life, peer, verb, body, None)
        return await done

    def _carry(self, me: Host, peer: str, verb: str, body: bytes, done: asyncio.Future[Answer]) -> None:
        self.carried += 1
        if self._is_cut(me.name, peer) or self._dice.strike("loss"):
            self._lose(peer, done)
        else:
            self._later(self._latency_s(), self._arrive, me, me.life, peer, verb, body, done)

    def _arrive(
        self, me: Host, life: int, peer: str, verb: str, body: bytes, done: asyncio.Future[Answer] | None
    ) -> None:
        """Delivers a request. `done` waits for the answer; it is None for a repeated request."""
        host, back = self.hosts[peer], TransportError(f"{peer} is down")
        if life < me.lost_before:
            return
        result: Answer | Exception = back
        if host.up:
            try:
                result = host.answer(me.name, verb, body)
            except Crash:
                result = back
            except ProtocolError as error:
                result = error
        if done is None or done.done():
            return
        if isinstance(result, Answer) and self._is_cut(peer, me.name):
            self._lose(peer, done)
        elif isinstance(result, Answer):
            self._later(self._latency_s(), self._return, host, host.life, done, self._mishandled(result))
        else:
            self._later(REFUSED_S, _settle, done, result)

    def _return(self, host: Host, life: int, done: asyncio.Future[Answer], result: Answer | Exception) -> None:
        _settle(done, result if life >= host.lost_before else TransportError(f"{host.name} is gone"))

    def _mishandled(self, result: Answer) -> Answer | Exception:
        if self._dice.strike("loss"):
            if not result.frames:
                return TransportError("the connection broke")
            result = result._replace(frames=result.frames[: self._rng.randrange(len(result.frames))], whole=False)
        if len(result.frames) > 1 and self._dice.strike("reordering"):
            result = result._replace(frames=tuple(self._shuffled(result.frames)))
        return result

    def _reordered(self, body: bytes) -> bytes:
        frames = frame_stream.decode_frames(body, messages.BODY_BYTES_MAX)
        return (
            frame_stream.encode_frames(self._shuffled(frames))
            if len(frames) > 1 and self._dice.strike("reordering")
            else body
        )

    def _lose(self, peer: str, done: asyncio.Future[Answer]) -> None:
        """Loses a message. In half of the cases the connection is refused, otherwise there is no
        answer."""
        after_s = self._rng.choice((REFUSED_S, SILENT_S))
        self._later(after_s, _settle, done, TransportError(f"{peer} did not answer"))

    def _latency_s(self) -> float:
        return self._rng.uniform(1, DELAY_S_MAX) if self._dice.strike("delay") else self._rng.uniform(*self._one_way_s)

    def _shuffled(self, frames: Sequence[bytes]) -> list[bytes]:
        return self._rng.sample(list(frames), len(frames))

    def _later(self, after_s: float, callback: object, *args: object) -> None:
        asyncio.get_running_loop().call_later(after_s, callback, *args)  # type: ignore[arg-type]


def _settle(done: asyncio.Future[Answer], result: Answer | Exception) -> None:
    if done.done():
        return  # the process that asked has ended
    if isinstance(result, Answer):
        done.set_result(result)
    else:
        done.set_exception(result)


class Client:
    """Talks to one peer for a host, as `transport.http.client.PeerClient` does over HTTP."""

    documents: Optional[bytes] = None

    def __init__(self, network: Network, me: Host, peer: str) -> None:
        self.name = peer
        self._network = network
        self._me = me

    async def hello(self, digest: bytes, since: Optional[bytes]) -> messages.HelloReply:
        roster = self._me.roster
        answer = await self._ask("hello", messages.encode_hello(digest, roster.digest, since))
        self.documents = answer.documents
        return messages.decode_hello_reply(answer.body, roster)

    async def exchange_documents(self, digests: Collection[bytes], texts: Sequence[str]) -> messages.Documents:
        return messages.decode_documents((await self._ask("documents", messages.encode_documents(digests, texts))).body)

    async def tell(self, heads: Sequence[Head]) -> bool:
        return messages.decode_tell_reply((await self._ask("tell", messages.encode_tell(heads))).body)

    async def pull(self, have: sync_plan.Have, take: OnBatch) -> None:
        """Handles what arrived before the connection broke, and then raises."""
        answer = await self._ask("pull", messages.encode_have(have))
        frames = frame_stream.decode_frames(frame_stream.encode_frames(answer.frames), messages.PULL_BYTES_MAX)
        for batch in _batches(frames):
            if not await take(batch):
                return
        if not answer.whole:
            raise TransportError(f"{self.name}: the answer to a pull broke off")

    async def push(self, frames: Sequence[bytes]) -> Receipt:
        return messages.decode_receipt((await self._ask("push", frame_stream.encode_frames(frames))).body)

    async def _ask(self, verb: str, body: bytes) -> Answer:
        return await self._network.ask(self._me, self.name, verb, body)


def _batches(frames: Sequence[bytes]) -> list[list[bytes]]:
    batches: list[list[bytes]] = []
    for frame in frames:
        if not batches or sum(map(len, batches[-1])) + len(frame) > BATCH_BYTES_MAX:
            batches.append([])
        batches[-1].append(frame)
    return batches
