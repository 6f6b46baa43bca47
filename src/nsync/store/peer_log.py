"""Answers peers' questions about the logs in one database, and stores what they send (transport's
SegmentLog).

Each answer is read from one snapshot. Frames are verified before the transaction that stores them,
and are durable when `receive` returns. Every write first checks that the charter of this process is
still in effect, because another node may have applied a newer one.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import NamedTuple, Optional

from sqlalchemy import Connection, Engine

from nsync.common.failpoints import failpoint
from nsync.common.metrics import REFUSED_SEGMENTS
from nsync.core.charter.charter import Charter, Place, Verify, redactions_in
from nsync.core.charter.documents import decode
from nsync.core.log.heads import Head, Receipt, Refusal, RefusalCode, StoredSegment, refusal_lines
from nsync.core.log.segment import Segment
from nsync.errors import CharterChanged, ConfigError, DamagedSegment
from nsync.store import documents, join_requests
from nsync.store.logs import damage
from nsync.store.sql import single_statements
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction, decode_batch

LOG = logging.getLogger(__name__)

REFUSED_TOLD_S = 60.0
"""How often the log reports refused segments of one peer. The metric counts all of them."""
REFUSED_DOCUMENT_S = 60.0
"""How long this node answers that it knows a refused document. Otherwise peers would send it
with every exchange, and leave no room for others. It may be accepted later, when the documents that
it refers to are here."""


class _Verified(NamedTuple):
    """A batch of frames whose signatures were checked."""

    frames: Sequence[bytes]
    charter: Charter
    segments: Sequence[Segment]
    refused: Sequence[Refusal]
    """Why the other frames contain no valid segments."""


class PeerLog:
    """Serves the logs in one database to peers. Its methods block, so call them outside of the
    event loop. Get it from `Namespace.log`."""

    def __init__(self, engine: Engine, charter: Charter, verify: Verify) -> None:
        self.engine = engine
        self.charter = charter
        self._verify = verify
        # This surrounds each use of the database, and is told whether that writes.
        self._guard: Callable[[bool], AbstractContextManager[None]] = lambda _: nullcontext()
        self._refused: dict[bytes, float] = {}
        """The digests of refused documents. The value is the time (s of the monotonic clock)
        until which peers should not send them."""
        self._told_s: dict[str, float] = {}
        """When the log last reported refused segments of each peer."""
        self._full: Optional[_Verified] = None
        """The last batch, if there was no room for some of it. The peer will send the same
        batch again."""

    def __repr__(self) -> str:
        return f"<PeerLog of {self.charter.name!r}>"

    def _transaction(self, connection: Connection) -> Transaction:
        return Transaction(connection, self.charter)

    @contextmanager
    def _reading(self) -> Iterator[Transaction]:
        with self._guard(False), single_statements.connect(self.engine) as connection:
            yield self._transaction(connection)

    @contextmanager
    def _writing(self) -> Iterator[Transaction]:
        with self._guard(True), writing(self.engine) as connection:
            require_charter(connection, self.charter)
            yield self._transaction(connection)

    # ---- documents

    def documents(self) -> Mapping[bytes, str]:
        """Returns all charters and manifests that are known here, by their digests. The text is ""
        for one that was refused a short time ago."""
        refused = {digest: "" for digest, until_s in self._refused.items() if time.monotonic() < until_s}
        with self._guard(False), self.engine.connect() as connection:
            return {**refused, **documents.texts(connection)}

    def documents_digest(self) -> bytes:
        """Returns the digest of all charters and manifests that are known here."""
        with self._reading() as tx:
            return documents.digest(tx.connection)

    def learn(self, texts: Sequence[str]) -> bool:
        """Stores charters and manifests that a peer sent, and tells whether one of them is new.
        Logs a warning for each refused one."""
        decoded, malformed = [], []
        for text in texts:
            try:
                decoded.append(decode(text))
            except ConfigError as error:
                malformed.append(str(error))
        with self._guard(True), writing(self.engine) as connection:  # this needs no charter
            is_new, reasons = documents.learn(
                connection, decoded, lambda: self._transaction(connection).unknown_authors()
            )
            left_out = {document.digest for document in decoded} - documents.texts(connection).keys() if reasons else ()
        self._refused = dict.fromkeys(left_out, time.monotonic() + REFUSED_DOCUMENT_S)
        for reason in (*malformed, *reasons):
            LOG.warning("refused a charter or manifest that a peer sent: %s", reason)
        return is_new

    def ask_to_join(self, request: bytes, now_ms: int) -> None:
        """Stores the request of an organisation that has an invitation. Raises NotAuthorised, or
        ConfigError."""
        with self._guard(True), writing(self.engine) as connection:
            organisation = join_requests.ask(connection, request, now_ms)
        LOG.warning(
            "%s wants to join the federation; review its request with 'nsync approve %s', or Namespace.proposals",
            organisation,
            organisation,
        )

    # ---- what peers ask

    def heads(self) -> list[Head]:
        """Returns the end of each stored branch of each log."""
        with self._reading() as tx:
            return tx.stored_heads()

    def unknown(self, theirs: Collection[Head]) -> list[Head]:
        """Returns those of a peer's heads that are not stored here."""
        with self._reading() as tx:
            return tx.unknown(theirs)

    def locator(self, author: bytes) -> list[Place]:
        """Returns positions of `author`'s log here, from which a peer can continue."""
        with self._reading() as tx:
            return tx.locator(author)

    def segments_after(self, have: Mapping[bytes, Sequence[Place]], bytes_max: int) -> list[StoredSegment]:
        """Returns the next stored segments of the authors in `have` after the positions given.
        Leaves out damaged segments, which a peer would refuse."""
        while True:
            try:
                with self._reading() as tx:
                    return tx.segments_after(have, bytes_max, self._verify)
            except DamagedSegment as error:
                self.record_damage(error)  # now the log ends before it

    def record_damage(self, damaged: DamagedSegment) -> None:
        """Records a damaged segment, so that it is pulled again."""
        LOG.error("%s", damaged)
        with self._writing() as tx:
            damage.record(tx.connection, damaged)

    # ---- what peers send

    def receive(self, frames: Sequence[bytes], sender: str) -> Receipt:
        """Verifies `frames` and stores the new segments. They are durable when this returns."""
        redactions = redactions_in(self.charter)
        segments, refused = self._verified(frames)
        failpoint("receive-verified")
        received = Receipt(0, ())
        if segments:
            with self._writing() as tx:
                if redactions_in(tx.charter).digest != redactions.digest:  # another thread has adopted them
                    segments, refused = decode_batch(frames, tx.charter, self._verify)
                received = tx.store(segments)
                failpoint("receive-before-commit")
            failpoint("receive-after-commit")
        self._full = _Verified(frames, self.charter, segments, refused) if received.lacks_room else None
        receipt = Receipt(received.stored, (*refused, *received.refusals))
        self._tell_refused([refusal for refusal in receipt.refusals if refusal.code != RefusalCode.NO_ROOM], sender)
        return receipt

    def _tell_refused(self, refusals: Sequence[Refusal], sender: str) -> None:
        REFUSED_SEGMENTS.labels(sender).inc(len(refusals))
        now_s = time.monotonic()
        if refusals and now_s - self._told_s.get(sender, -math.inf) >= REFUSED_TOLD_S:
            self._told_s[sender] = now_s
            for line in refusal_lines(refusals, sender):
                LOG.warning("%s", line)

    def _verified(self, frames: Sequence[bytes]) -> tuple[Sequence[Segment], Sequence[Refusal]]:
        """Returns the segments in `frames`, and why other frames are refused. A batch that comes
        again, because there was no room for it, is checked only once."""
        full = self._full
        if full is not None and full.frames is frames and full.charter is self.charter:
            return full.segments, full.refused
        return decode_batch(frames, self.charter, self._verify)


def require_charter(connection: Connection, charter: Charter) -> None:
    """Raises CharterChanged if another charter is in effect in the database now. This process would
    write by the rules of the old one."""
    if not documents.is_in_effect(connection, charter):
        raise CharterChanged("the membership of the federation has just changed; try again")


def set_guard(log: PeerLog, guard: Callable[[bool], AbstractContextManager[None]]) -> None:
    """Lets `guard` surround each use of a log's database. It is no method, since those are all
    public."""
    log._guard = guard
