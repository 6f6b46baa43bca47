"""Runs an exchange with one peer: compares the heads, pulls what is missing here, and pushes what
the peer lacks.

Say that atlas begins a whole exchange with cms (`Exchange.run`):

1. It greets cms with the digest of its heads. If cms has the same heads, that is all: one round
   trip and a few bytes. Otherwise cms answers with its own heads. If their charters or manifests
   differ, they exchange these too.
2. It pulls the logs in which cms is ahead. A log that another peer is already asked for is left to
   that peer (`pull_claims`). If too many segments wait at atlas to be applied, the stream waits
   too, and so does cms.
3. It sends what cms lacks. If that is little, atlas pushes it. If it is much, atlas only tells cms,
   which can then pull from several peers at once. If cms cannot reach atlas, atlas pushes it all.

There are two shorter ways, which compare no heads. `deliver` pushes what atlas has just published,
so that it arrives one round trip sooner. `fetch` pulls what cms has announced.

If one side refuses a segment, the other segments are still exchanged. At its end the exchange fails
with the reason, so it is tried again later and not in a loop. Two refusals are no failure: a lack
of room, and a gap, after which the side that lacks the earlier segments asks for them.

An exchange can be interrupted at any moment: each batch is durable before the next one is read, and
the next exchange compares the heads again. So nothing here outlives an exchange:

    Outcome   what has happened so far   begins empty with each `Exchange`; the gossip reads it
    _Pull     how one pull is going      begins when logs are claimed, and ends with that claim
"""

from __future__ import annotations

from collections.abc import Awaitable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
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


@dataclass
class Outcome:
    """What one exchange has learned and done so far. It is also right if the exchange ends early
    with an error."""

    answered: bool = False
    """Whether the peer has answered a hello or a pull."""
    peer_heads: Optional[Sequence[Head]] = None
    """The heads that the peer has reported in this exchange."""
    delivered: Optional[Sequence[Head]] = None
    """The heads of the own log, if the peer is known to have them."""
    pulled: int = 0
    """How many segments from the peer were new here."""
    invalid: int = 0
    """How many segments from the peer were invalid."""
    pushed: int = 0
    """How many segments from here were new to the peer."""
    postponed: Sequence[Head] = ()
    """Heads of the peer that were not pulled from it, because other peers are asked for them, or
    because too many segments wait here."""
    refusal: str = ""
    """Why the peer refuses a segment that was pushed; empty if it has refused none."""
    failure: Optional[NsyncError] = None
    """The error that is raised at the end, when all else has been exchanged."""

    def fail(self, failure: NsyncError) -> None:
        """Lets the exchange fail at its end. Only the first reason is reported, because others
        usually follow from it."""
        self.failure = self.failure or failure

    def raise_failure(self) -> None:
        if self.failure is not None:
            raise self.failure


@dataclass
class _Pull:
    """The progress of pulling the logs of one claim. Many logs take several requests."""

    authors: Collection[bytes]
    """The authors of the claimed logs."""
    heads_here: frozenset[Head]
    """The heads here after the last batch. They show which logs the next batch extends."""
    stored: int = 0
    """How many segments were new here."""
    waited_ms: int = 0
    """How long the stream of the current request has waited for room."""
    is_stopped: bool = False
    """Whether this exchange pulls no more: there is no room, another peer has taken the claim over,
    or too many segments were invalid."""


class Exchange:
    """Runs one exchange, and notes in `outcome` how it goes. Make a new one each time."""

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
        `last_heads` are the heads that the peer reported before this exchange."""
        self._client = client
        self._log = log
        self._authors = authors
        self._claims = claims
        self._wait_for_room = wait_for_room
        self._last_heads = last_heads
        self.outcome = Outcome()

    async def run(self, own: Optional[bytes] = None) -> None:
        """Runs the whole exchange. `own` is the author that publishes here.

        Raises TransportError, ProtocolError, NotAuthorised, or RejectedSegment when either side
        refused a segment.
        """
        mine = await self._log.heads()
        self.outcome.delivered = None  # whatever `deliver` has found, this comparison decides
        if await self._greet(mine):
            self.outcome.delivered = _of(own, mine)
            return

        # The pull comes first: only a log whose heads at the peer are all known here can be pushed.
        theirs = self.outcome.peer_heads or ()
        unknown = await self._unknown(theirs)
        if unknown:
            await self._pull(unknown)
            mine = await self._log.heads()
            unknown = await self._log.unknown(unknown)
        has_stored_all = await self._send_missing(mine, sync_plan.logs_to_push(mine, theirs, unknown), theirs)
        self.outcome.raise_failure()

        own_heads = _of(own, mine)
        has_all_logs = has_stored_all and not unknown  # a log with unknown heads was not pushed
        if has_all_logs or set(own_heads) <= set(theirs):
            self.outcome.delivered = own_heads

    async def deliver(self, own: bytes, theirs: Sequence[Head]) -> bool:
        """Pushes what is new in the log of `own`, if it is little. `theirs` is `Outcome.delivered`
        of the last exchange. Tells whether the peer has it now. What it refuses is left to `run`,
        which finds out why."""
        mine = _of(own, await self._log.heads())
        if lacking := set(mine).difference(theirs):
            batch = await self._if_little(sync_plan.logs_to_push(mine, theirs, ()), lacking, theirs)
            if not batch:
                return False
            try:
                receipt = await self._client.push([segment.frame for segment in batch])
            except NotAuthorised:
                return False
            self.outcome.pushed += receipt.stored
            if receipt.refusals:
                return False
        self.outcome.delivered = mine
        return True

    async def fetch(self, heads: Sequence[Head]) -> None:
        """Pulls only what leads to `heads`, which the peer has announced. Raises the same errors as
        `run`."""
        if heads:
            await self._pull(await self._unknown(heads))
        self.outcome.raise_failure()

    # ---- greeting

    async def _greet(self, mine: Sequence[Head]) -> bool:
        """Compares the heads, and exchanges the charters and manifests if they differ. Tells
        whether the peer has the same heads."""
        try:
            is_same = await self._hello(mine)
        except NotAuthorised:  # our key may be newer than the manifests that the peer knows
            await self._exchange_documents()
            is_same = await self._hello(mine)
        my_documents = (await self._log.documents_digest()).hex().encode()
        if self._client.documents not in (None, my_documents):
            await self._exchange_documents()
        return is_same

    async def _exchange_documents(self) -> None:
        """Brings both sides to the same charters and manifests. This comes before any segment,
        which is accepted only when a manifest names its author's key."""
        mine = await self._log.documents()
        answer = await self._client.exchange_documents(mine.keys(), ())
        await self._log.learn(answer.texts)
        texts = sync_plan.documents_to_send(mine, mine.keys() - set(answer.digests))
        if texts:
            await self._client.exchange_documents(mine.keys(), texts)

    async def _hello(self, mine: Sequence[Head]) -> bool:
        """Asks for the peer's heads, and sets `Outcome.peer_heads`. Tells whether they equal
        `mine`. If earlier heads of the peer are known, it need only send what has changed."""
        known = self._last_heads if self.outcome.peer_heads is None else self.outcome.peer_heads
        since = None if known is None else sync_plan.digest(known)
        reply = await self._client.hello(sync_plan.digest(mine), since)
        self.outcome.answered = True
        if reply.heads is None:
            self.outcome.peer_heads = mine
        elif not reply.changed:
            self.outcome.peer_heads = reply.heads
        elif known is None:
            raise ProtocolError(f"{self._client.name} reports only changes of its heads, but was asked for all heads")
        else:
            self.outcome.peer_heads = sync_plan.merge_heads(known, reply.heads)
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
            heads_here = frozenset(await self._log.heads())
            claimed = self._claims.claim(name, sync_plan.count_missing_ops(heads_here, missing), monotonic_ms())
            if not claimed:
                self.outcome.postponed = missing
                return
            try:
                continues = await self._pull_claimed(_Pull(claimed, heads_here), missing)
            finally:
                self._claims.release(name, claimed)
            missing = await self._log.unknown(missing)
            if not continues:
                # After a failure the peer has a back-off, and a whole exchange follows that.
                self.outcome.postponed = missing if self.outcome.failure is None else ()
                return

    async def _pull_claimed(self, pull: _Pull, heads: Sequence[Head]) -> bool:
        """Pulls once what leads to `heads` in the claimed logs, and tells whether to continue with
        another claim."""
        # Another peer may have brought them before they were claimed.
        missing = await self._log.unknown([head for head in heads if head.author in pull.authors])
        if not missing:
            return True
        # The locator of a log lists some of its positions here, the newest first. The peer sends
        # what follows those that it knows, so the two need not be on the same branch.
        for have in sync_plan.split_pull(await self._log.locators({head.author for head in missing})):
            if not pull.is_stopped:
                pull.waited_ms = 0
                await self._client.pull(have, partial(self._store, pull))
        self.outcome.answered = True
        still_missing = await self._log.unknown(missing)
        if pull.is_stopped:
            return False
        if not pull.stored and len(still_missing) == len(missing):  # without a failure, `_pull` would ask for ever
            name, author = self._client.name, still_missing[0].author.hex()
            self.outcome.fail(ProtocolError(f"{name} announced segments of author {author} that did not come"))
            return False
        return True

    async def _store(self, pull: _Pull, frames: Sequence[bytes]) -> bool:
        """Stores a batch of a pull, and tells whether the next one of this stream is wanted."""
        receipt = await self._receive(pull, frames)
        pull.stored += receipt.stored
        self.outcome.pulled += receipt.stored
        self.outcome.invalid += len(receipt.invalid)
        if receipt.invalid:
            reason = messages.printable(receipt.invalid[0].text)
            self.outcome.fail(RejectedSegment(f"{self._client.name} sent a segment that is refused here: {reason}"))
        if receipt.lacks_room:  # no other peer needs to try these logs now
            self._claims.pause(pull.authors, monotonic_ms())

        # A claim lasts only as long as its log grows, so that a slow peer cannot keep it.
        extended = await self._extended_logs(pull) if receipt.stored else ()
        has_claim = self._claims.renew(self._client.name, pull.authors, extended, monotonic_ms())
        if receipt.lacks_room or not has_claim or self.outcome.invalid > INVALID_SEGMENTS_MAX:
            pull.is_stopped = True
        if pull.is_stopped:
            return False

        # If known segments follow new ones, these have filled a hole. The next pull skips the rest.
        is_all_known = not receipt.stored and not receipt.refusals
        has_filled_hole = is_all_known and pull.stored > 0
        return not has_filled_hole

    async def _receive(self, pull: _Pull, frames: Sequence[bytes]) -> Receipt:
        """Stores a batch. If there is no room for all of it, waits for room and stores the rest, so
        that nothing is fetched twice."""
        receipt = await self._log.receive(frames, self._client.name)
        begun_ms = monotonic_ms()
        while receipt.lacks_room:
            if pull.waited_ms + monotonic_ms() - begun_ms >= WAITED_MS_MAX or not await self._wait_for_room():
                break
            again = await self._log.receive(frames, self._client.name)
            receipt = Receipt(receipt.stored + again.stored, again.refusals)
        pull.waited_ms += monotonic_ms() - begun_ms
        return receipt

    async def _extended_logs(self, pull: _Pull) -> set[bytes]:
        """Reads `pull.heads_here` again, and returns the authors whose heads have changed."""
        before, pull.heads_here = pull.heads_here, frozenset(await self._log.heads())
        return {head.author for head in pull.heads_here - before}

    # ---- push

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
        stored = await self._push(few_segments, theirs) if few_segments else 0
        return stored == len(few_segments)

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
            if not batch or await self._push(batch, theirs) == 0:
                return
            have = sync_plan.advance(have, batch)
            unsent -= _ends_of(batch)
            # The peer may have become able to pull, and then can ask several peers at once.
            if unsent and await self._client.tell(sorted(unsent)):
                return

    async def _push(self, batch: Sequence[StoredSegment], theirs: Sequence[Head]) -> int:
        """Pushes one batch to a peer that has reported the heads `theirs`. Returns how many of the
        segments it has stored."""
        receipt = await self._client.push([segment.frame for segment in batch])
        self.outcome.pushed += receipt.stored
        if receipt.invalid:
            reason = receipt.invalid[0].text  # `messages.decode_receipt` has made it printable
            self.outcome.refusal = f"{self._client.name} refuses a segment that is stored here: {reason}"
            self.outcome.fail(RejectedSegment(self.outcome.refusal))
        if not receipt.stored and not receipt.refusals:
            await self._check_heads_changed(theirs)
        return receipt.stored

    async def _check_heads_changed(self, before: Sequence[Head]) -> None:
        """Lets the exchange fail if the peer reports older heads than it has. The peer may also
        store nothing because somebody else has just sent it the same segments. Then its heads have
        changed, and this is no failure."""
        is_same_as_here = await self._hello(await self._log.heads())
        if not is_same_as_here and self.outcome.peer_heads == before:
            problem = "announces less than it has: it stored none of the segments that it seemed to lack"
            self.outcome.fail(ProtocolError(f"{self._client.name} {problem}"))


def _ends_of(segments: Sequence[StoredSegment]) -> set[Head]:
    return {Head(segment.author, segment.last, segment.hash) for segment in segments}


def _of(author: Optional[bytes], heads: Sequence[Head]) -> list[Head]:
    return [head for head in heads if head.author == author]
