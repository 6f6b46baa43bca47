"""Runs an exchange with one peer: compares the heads, pulls what is missing here, and pushes what
the peer lacks.

If both nodes have the same logs, an exchange takes one round trip and a few bytes. It can be
interrupted at any moment: each batch is durable before the next one is read, and the next exchange
compares the heads again.

If the peer had all of the own log at the end of the last exchange, a little that is new in it is
pushed before the heads are compared (`deliver`). So it arrives one round trip sooner.

If one side refuses a segment, the other segments are still exchanged. At its end the exchange fails
with the reason, so it is tried again later and not in a loop. Two refusals are no failure. After a
gap, the side that lacks the earlier segments asks for them. If too many segments wait here to be
applied, the stream waits too, and so does its sender.

A log that another peer is already asked for is left to that peer (`pull_claims`). If the peer lacks
little, this is pushed. If it lacks much, it is only notified, and then pulls from any peer. If it
cannot reach this instance, everything is pushed to it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Collection, Sequence
from typing import Callable, Optional, Protocol

from nsync.common.clocks import monotonic_ms
from nsync.core.log.heads import Head, Receipt, StoredSegment
from nsync.errors import NotAuthorised, NsyncError, ProtocolError, RejectedSegment
from nsync.transport.ports import AsyncLog, OnBatch
from nsync.transport.protocol import messages, sync_plan
from nsync.transport.pull_claims import PullClaims

PUSH_OPS_MAX = 4096
"""How many ops are pushed to a peer that could pull: one full segment. A peer that lacks more
may ask several peers for it at once."""
PUSH_BYTES_MAX = 1 << 18
"""The size of one push. If the connection breaks, a push is lost as a whole, while a pull
keeps every complete frame. A push may also bring what the peer is pulling at the same time."""

INVALID_SEGMENTS_MAX = 256
"""After how many invalid segments a pull ends. A single mistake must not stop the rest."""

WAITED_MS_MAX = 20_000
"""How long one stream waits for room in total. Some batches have arrived before the next byte
is read, and a sender closes the connection if nothing is read for 30 s (listener.WRITE_S_MAX)."""


class Peer(Protocol):
    """Sends requests to one peer: `http.client.PeerClient`, or that of a simulation."""

    @property
    def name(self) -> str: ...

    documents: Optional[bytes]
    """The digest of the documents that the peer knows, from its last answer to hello. None if
    it reported none."""

    async def exchange_documents(self, digests: Collection[bytes], texts: Sequence[str]) -> messages.Documents:
        """Sends the digests of all documents that are known here and the texts of some that the
        peer lacks. Returns the same from the peer."""

    async def hello(self, digest: bytes, since: Optional[bytes]) -> messages.HelloReply:
        """Compares the heads here, which have `digest`, with the peer's. Unless they are the same,
        returns the peer's heads, or the changes since they had the digest `since`."""

    async def tell(self, heads: Sequence[Head]) -> bool:
        """Notifies the peer of the heads that are new here. Returns whether it will ask for
        them."""

    async def pull(self, have: sync_plan.Have, on_batch: OnBatch) -> None:
        """Pulls what follows `have` in the logs that it names, until `on_batch` wants no more."""

    async def push(self, frames: Sequence[bytes]) -> Receipt:
        """Sends one batch of frames for the peer to store."""


class Exchange:
    """Runs one exchange. Make a new one each time. Its numbers are also right if it ends early."""

    def __init__(
        self,
        client: Peer,
        log: AsyncLog,
        authors: Collection[bytes],
        claims: PullClaims,
        wait_for_room: Callable[[], Awaitable[bool]],
        last_heads: Optional[Sequence[Head]] = None,
    ) -> None:
        """Prepares an exchange. `authors` are all authors of the charter; no other log is asked
        for. `wait_for_room` returns True when something was applied, or False after a while.
        `last_heads` are the heads that the peer last reported."""
        self._client = client
        self._log = log
        self._authors = authors
        self._claims = claims
        self._wait_for_room = wait_for_room
        self._last_heads = last_heads
        self._claimed: Collection[bytes] = ()
        self._heads: frozenset[Head] = frozenset()
        """The heads here when they were last read."""
        self._is_stopped = False
        self._waited_ms = 0
        self._pulled_before = 0
        """The value of `pulled` when the present pull began."""
        self._invalid = 0
        self.refusal = ""
        """Why the peer refuses a segment that was pushed; empty if it has refused none."""
        self._failure: Optional[NsyncError] = None
        self.answered = False
        """Tells whether the peer gave any answer."""
        self.peer_heads: Optional[Sequence[Head]] = None
        """The heads that the peer reported in this exchange."""
        self.delivered: Optional[Sequence[Head]] = None
        """The heads of the own log, if the peer has them at the end."""
        self.pulled = 0
        """How many segments from the peer were new here."""
        self.pushed = 0
        """How many segments from here were new to the peer."""
        self.postponed: Sequence[Head] = ()
        """Heads of the peer that were not pulled from it, because other peers are asked for them,
        or because too many segments wait here."""

    async def run(self, own: Optional[bytes] = None) -> None:
        """Runs the whole exchange. `own` is the author that publishes here.

        Raises TransportError, ProtocolError, NotAuthorised, or RejectedSegment when either side
        refused a segment.
        """
        mine = await self._log.heads()
        self.delivered = None
        if await self._greet(mine):
            self.delivered = _of(own, mine)
            return

        # The pull comes first: only a log whose heads at the peer are all known here can be pushed.
        theirs = self.peer_heads or ()
        unknown = await self._unknown(theirs)
        if unknown:
            await self._pull(unknown)
            mine = await self._log.heads()
            unknown = await self._log.unknown(unknown)
        has_stored_all = await self._send_missing(mine, sync_plan.logs_to_push(mine, theirs, unknown), theirs)
        self._raise_failure()

        own_heads = _of(own, mine)
        if (has_stored_all and not unknown) or set(own_heads) <= set(theirs):
            self.delivered = own_heads

    async def _greet(self, mine: Sequence[Head]) -> bool:
        """Compares the heads, and exchanges the documents if they differ. Tells whether the peer
        has the same heads."""
        try:
            is_same = await self._hello(mine)
        except NotAuthorised:  # our key may be newer than the documents of the peer
            await self._exchange_documents()
            is_same = await self._hello(mine)
        my_documents = (await self._log.documents_digest()).hex().encode()
        if self._client.documents not in (None, my_documents):
            await self._exchange_documents()
        return is_same

    async def fetch(self, heads: Sequence[Head]) -> None:
        """Pulls only what leads to `heads`, which the peer has announced. Raises the same errors as
        `run`."""
        await self._pull(await self._unknown(heads) if heads else ())
        self._raise_failure()

    async def _exchange_documents(self) -> None:
        """Brings both sides to the same documents. This comes first, since a segment is accepted
        only when a document names its author's key."""
        mine = await self._log.documents()
        answer = await self._client.exchange_documents(mine.keys(), ())
        await self._log.learn(answer.texts)
        texts = sync_plan.documents_to_send(mine, mine.keys() - set(answer.digests))
        if texts:
            await self._client.exchange_documents(mine.keys(), texts)

    async def _hello(self, mine: Sequence[Head]) -> bool:
        """Asks for the peer's heads, and sets `peer_heads`. Tells whether they equal `mine`."""
        since = None if self._last_heads is None else sync_plan.digest(self._last_heads)
        reply = await self._client.hello(sync_plan.digest(mine), since)
        self.answered = True
        if reply.heads is None:
            theirs: Sequence[Head] = mine
        elif not reply.changed:
            theirs = reply.heads
        elif self._last_heads is None:
            raise ProtocolError(f"{self._client.name} reports only changes of its heads, but was asked for all heads")
        else:
            theirs = sync_plan.merge_heads(self._last_heads, reply.heads)
        self.peer_heads = self._last_heads = theirs
        return reply.heads is None

    async def _unknown(self, theirs: Sequence[Head]) -> list[Head]:
        """Returns the heads that are missing here, of authors of the charter."""
        return await self._log.unknown([head for head in theirs if head.author in self._authors])

    # ---- pull

    async def _pull(self, missing: Sequence[Head]) -> None:
        """Pulls until all `missing` heads are here, nothing more comes, or the rest is claimed for
        other peers."""
        name = self._client.name
        while missing:
            self._heads = frozenset(await self._log.heads())
            ops = sync_plan.count_missing_ops(self._heads, missing)
            claimed = self._claims.claim(name, ops, monotonic_ms())
            if not claimed:
                self.postponed = missing
                return
            try:
                continues = await self._pull_claimed(claimed, [head for head in missing if head.author in claimed])
            finally:
                self._claims.release(name, claimed)
            missing = await self._log.unknown(missing)
            if not continues:
                self.postponed = missing if self._failure is None else ()
                return

    async def _pull_claimed(self, claimed: Collection[bytes], heads: Sequence[Head]) -> bool:
        """Pulls once what leads to `heads`, and tells whether to continue with other authors."""
        missing = await self._log.unknown(heads)  # another peer may have brought them before they were claimed
        if not missing:
            return True
        self._pulled_before = self.pulled
        self._claimed, self._is_stopped = claimed, False
        for have in sync_plan.split_pull(await self._log.locators({head.author for head in missing})):
            if not self._is_stopped:
                self._waited_ms = 0
                await self._client.pull(have, self._store)
        self.answered = True
        still_missing = await self._log.unknown(missing)
        brought_nothing = len(still_missing) == len(missing) and self.pulled == self._pulled_before
        if brought_nothing and not self._is_stopped:  # without a failure, `_pull` would ask for ever
            author = still_missing[0].author.hex()
            self._fail(ProtocolError(f"{self._client.name} announced segments of author {author} that did not come"))
            return False
        return not self._is_stopped

    async def _store(self, frames: Sequence[bytes]) -> bool:
        """Stores a batch of a pull, and tells whether the next one is wanted."""
        receipt = await self._receive(frames)
        self.pulled += receipt.stored
        self._invalid += len(receipt.invalid)
        if receipt.invalid:
            reason = messages.printable(receipt.invalid[0].text)
            self._fail(RejectedSegment(f"{self._client.name} sent a segment that is refused here: {reason}"))
        if receipt.lacks_room:
            self._claims.pause(self._claimed, monotonic_ms())

        moved = await self._moved() if receipt.stored else ()
        has_claim = self._claims.renew(self._client.name, self._claimed, moved, monotonic_ms())
        if receipt.lacks_room or not has_claim or self._invalid > INVALID_SEGMENTS_MAX:
            self._is_stopped = True
        if self._is_stopped:
            return False

        # If known segments follow new ones, these have filled a hole. The next pull skips the rest.
        is_all_known = not receipt.stored and not receipt.refusals
        has_filled_hole = is_all_known and self.pulled > self._pulled_before
        return not has_filled_hole

    async def _receive(self, frames: Sequence[bytes]) -> Receipt:
        """Stores a batch. If there is no room for all of it, waits for room and stores the rest, so
        that nothing is fetched twice."""
        receipt, begun_ms = await self._log.receive(frames, self._client.name), monotonic_ms()
        while (
            receipt.lacks_room
            and monotonic_ms() - begun_ms + self._waited_ms < WAITED_MS_MAX
            and await self._wait_for_room()
        ):
            again = await self._log.receive(frames, self._client.name)
            receipt = Receipt(receipt.stored + again.stored, again.refusals)
        self._waited_ms += monotonic_ms() - begun_ms
        return receipt

    async def _moved(self) -> set[bytes]:
        """Returns the authors whose heads here have changed since they were last read."""
        before, self._heads = self._heads, frozenset(await self._log.heads())
        return {head.author for head in self._heads - before}

    # ---- push

    async def deliver(self, own: bytes, theirs: Sequence[Head]) -> bool:
        """Pushes what is new in the log of `own`, if it is little. `theirs` is `delivered` of the
        last exchange. Tells whether the peer has it now. What it refuses is left to `run`."""
        mine = _of(own, await self._log.heads())
        if lacking := set(mine).difference(theirs):
            batch = await self._if_little(sync_plan.logs_to_push(mine, theirs, ()), lacking, theirs)
            if not batch:
                return False
            try:
                receipt = await self._client.push([segment.frame for segment in batch])
            except NotAuthorised:
                return False
            self.pushed += receipt.stored
            if receipt.refusals:
                return False
        self.delivered = mine
        return True

    async def _send_missing(self, mine: Sequence[Head], have: sync_plan.Have, theirs: Sequence[Head]) -> bool:
        """Pushes what the peer lacks, if it is little. Otherwise notifies the peer of it, which
        then pulls it if it can. Tells whether it lacked nothing, or has stored the little."""
        lacking = sorted({head for head in mine if head.author in have}.difference(theirs))
        few_segments = await self._if_little(have, lacking, theirs)
        if few_segments is None:
            will_pull = await self._client.tell(lacking)
            if not will_pull:
                await self._push_batches(have, theirs, lacking)
            return False
        pushed_before = self.pushed
        if few_segments:
            await self._push(few_segments, theirs)
        return self.pushed - pushed_before == len(few_segments)

    async def _if_little(
        self, have: sync_plan.Have, lacking: Collection[Head], theirs: Sequence[Head]
    ) -> Optional[Sequence[StoredSegment]]:
        """Returns all that the peer lacks, if it fits into one push; None otherwise."""
        if sum(sync_plan.count_missing_ops(theirs, lacking).values()) > PUSH_OPS_MAX:
            return None
        batch = await self._log.segments_after(have, PUSH_BYTES_MAX) if have else []
        is_complete = _ends_of(batch).issuperset(lacking)
        batch_bytes = sum(len(segment.frame) for segment in batch)  # a single segment may be too large
        return batch if is_complete and batch_bytes <= PUSH_BYTES_MAX else None

    async def _push_batches(self, have: sync_plan.Have, theirs: Sequence[Head], lacking: Collection[Head]) -> None:
        """Pushes batches until the peer has the heads `lacking`, or says that it will ask for the
        rest. Stops if the peer stores nothing of a batch."""
        unsent = set(lacking)
        while have:
            batch = await self._log.segments_after(have, PUSH_BYTES_MAX)
            if not batch or not await self._push(batch, theirs):
                return
            have = sync_plan.advance(have, batch)
            unsent -= _ends_of(batch)
            # The peer may have become able to pull, and then can ask several peers at once.
            if unsent and await self._client.tell(sorted(unsent)):
                return

    async def _push(self, batch: Sequence[StoredSegment], theirs: Sequence[Head]) -> bool:
        """Pushes one batch to a peer that has reported the heads `theirs`. Tells whether it has
        stored any of it."""
        receipt = await self._client.push([segment.frame for segment in batch])
        self.pushed += receipt.stored
        if receipt.invalid:
            self.refusal = f"{self._client.name} refuses a segment that is stored here: {receipt.invalid[0].text}"
            self._fail(RejectedSegment(self.refusal))
        if not receipt.stored and not receipt.refusals:
            await self._check_heads_changed(theirs)
        return receipt.stored > 0

    async def _check_heads_changed(self, before: Sequence[Head]) -> None:
        """Lets the exchange fail if the peer reports older heads than it has. The peer may also
        store nothing because somebody else has just sent it the same segments. Then its heads have
        changed, and this is no failure."""
        if not await self._hello(await self._log.heads()) and self.peer_heads == before:
            self._fail(
                ProtocolError(
                    f"{self._client.name} announces less than it has: it stored none of the segments that it seemed to"
                    " lack"
                )
            )

    def _fail(self, failure: NsyncError) -> None:
        """Lets the exchange fail at its end. Only the first reason is reported, because others
        usually follow from it."""
        self._failure = self._failure or failure

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure


def _ends_of(segments: Sequence[StoredSegment]) -> set[Head]:
    return {Head(segment.author, segment.last, segment.hash) for segment in segments}


def _of(author: Optional[bytes], heads: Sequence[Head]) -> list[Head]:
    return [head for head in heads if head.author == author]
