"""Runs the store of nsync for the benchmarks, with the few calls that they need."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Optional

from sqlalchemy import MetaData

from benchmarks.streams import CHARTER, EPOCH_MS
from nsync.signing import verify
from nsync.store import schema
from nsync.store.sql.transactions import create_tables, open_store, writing
from nsync.store.transaction import Transaction, decode_batch

NOW_MS = EPOCH_MS + (1 << 40)
"""Later than any stamp of the streams."""


class Store:
    """Opens a stand-alone store. What it acknowledges is durable."""

    def __init__(self, url: str) -> None:
        self.storing_s = 0.0
        """The seconds of the clock in which `store` verified, wrote and flushed."""
        self.engine = open_store(url)
        create_tables(self.engine)

    def store(self, frames: list[bytes]) -> None:
        """Verifies and stores `frames`, in one transaction."""
        began = time.perf_counter()
        segments, refusals = decode_batch(frames, CHARTER, verify)
        assert not refusals, refusals[0]
        with writing(self.engine) as connection:
            receipt = Transaction(connection, CHARTER).store(segments)
        assert not receipt.refusals, receipt.refusals[0]
        self.storing_s += time.perf_counter() - began

    def apply_one(self, catalogue: bool = True) -> Optional[int]:
        """Applies the next changeset in a transaction of its own. Returns the number of its ops, or
        None if nothing waits."""
        with writing(self.engine) as connection:
            applied = Transaction(connection, CHARTER).apply_next(NOW_MS, catalogue=catalogue)
        if applied is None:
            return None
        assert applied.void == 0
        return applied.last - applied.first + 1

    def ingest(self, batches: Iterable[list[bytes]], catalogue: bool = True) -> int:
        """Stores and applies everything, and returns the number of applied ops. Without
        `catalogue`, the catalogue is not derived: a new instance does this at the end."""
        done = 0
        for batch in batches:
            self.store(batch)
            while (ops := self.apply_one(catalogue)) is not None:
                done += ops
        return done

    def rebuild(self) -> int:
        """Derives the whole catalogue, and returns how many ops were read."""
        with writing(self.engine) as connection:
            return Transaction(connection, CHARTER).rebuild()

    def close(self) -> None:
        self.engine.dispose()


METADATA: MetaData = schema.metadata
"""The tables that the store writes. The floors write the same rows."""
