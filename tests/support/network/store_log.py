"""Provides logs in real stores for the transport, and signs histories that branch."""

from __future__ import annotations

import copy
from collections.abc import Collection, Sequence
from pathlib import Path

from sqlalchemy import create_engine

from nsync.core.charter.charter import AuthorId, Charter, Place
from nsync.core.log import segment as segments
from nsync.core.log.heads import Head, Receipt, StoredSegment
from nsync.core.log.segment import EMPTY, Tip, build_changeset
from nsync.core.namespace.ops import ACKNOWLEDGE
from nsync.crdt.clock import Stamp
from nsync.signing import SigningKey, verify
from nsync.store.sql.stand_alone import create_tables
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction, decode_batch
from nsync.transport.protocol import sync_plan
from tests.support.stores.fixed_charter import WithoutDocuments

NOW_MS = 1_700_000_000_000


class StoreLog(WithoutDocuments):
    """Reads and writes a real store for the transport (SegmentLog), and counts what it was
    asked."""

    def __init__(self, path: Path, charter: Charter, me: AuthorId) -> None:
        self.path = path
        self.engine = create_engine(f"sqlite:///{path}")
        self._charter = charter
        self._me = me
        self.located = 0
        self.asked = 0
        self.frames = 0
        self.received: list[Receipt] = []
        create_tables(self.engine)

    def heads(self) -> list[Head]:
        with self.engine.connect() as connection:
            return Transaction(connection, self._charter).stored_heads()

    def unknown(self, theirs: Collection[Head]) -> list[Head]:
        with self.engine.connect() as connection:
            return Transaction(connection, self._charter).unknown(theirs)

    def locator(self, author: bytes) -> list[Place]:
        self.located += 1
        with self.engine.connect() as connection:
            return Transaction(connection, self._charter).locator(author)

    def segments_after(self, have: sync_plan.Have, bytes_max: int) -> list[StoredSegment]:
        self.asked += 1
        with self.engine.connect() as connection:
            return Transaction(connection, self._charter).segments_after(have, bytes_max)

    def receive(self, frames: Sequence[bytes], sender: str) -> Receipt:
        self.frames += len(frames)
        decoded, refusals = decode_batch(frames, self._charter, verify)
        with writing(self.engine) as connection:
            receipt = Transaction(connection, self._charter).store(decoded)
        self.received.append(Receipt(receipt.stored, (*refusals, *receipt.refusals)))
        return self.received[-1]

    def publish(self, sign: segments.Sign, count: int = 1) -> None:
        for _ in range(count):
            with writing(self.engine) as connection:
                Transaction(connection, self._charter).publish([ACKNOWLEDGE], self._me, sign, NOW_MS)

    def is_known(self, author: bytes, history: History) -> bool:
        return self.unknown([Head(author, history.tip.seq, history.tip.hash)]) == []

    def close(self) -> None:
        self.engine.dispose()


class History:
    """Signs the log of one author. After `copy`, there are two histories with the same
    beginning."""

    def __init__(self, charter: Charter, author: AuthorId, key: SigningKey) -> None:
        self._charter, self._author, self._key = charter, author, key
        self.tip = EMPTY
        self.frames: list[bytes] = []

    def copy(self) -> History:
        other = copy.copy(self)
        other.frames = list(self.frames)
        return other

    def write(self, changesets: int, content: int = 0) -> History:
        """Signs more changesets of one op each. A different `content` makes a different history."""
        for _ in range(changesets):
            self.sign([bytes([0x92, 0x64, content])])
        return self

    def sign(self, ops: Sequence[bytes]) -> None:
        """Signs one changeset."""
        stamp = Stamp(NOW_MS + self.tip.seq, 0)
        places = {"federation": self._charter.federation, "author": self._author, "tip": self.tip}
        for signed in build_changeset(ops, **places, stamp=stamp, deps=(), sign=self._key.sign):  # type: ignore[arg-type]
            self.frames.append(signed.frame)
            self.tip = Tip(signed.header.last, signed.hash, signed.header.stamp, 0)
