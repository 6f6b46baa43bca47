"""Measures how fast the whole catalogue is derived from the logs, in a stand-alone store on SQLite.

The files came one by one, and not in sheets. `nsync bridge rebuild` does this, and then also
compares Rucio's rows, which is not measured here.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from benchmarks.results import Row, timed
from benchmarks.streams import CHARTER, EPOCH_MS, Federation, batches
from nsync.signing import verify
from nsync.store.sql.stand_alone import create_tables, open_store
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction, decode_batch

NAMES = ("catalogue_rebuild_ops_per_s",)
FILES_MAX = 1_000_000
NOW_MS = EPOCH_MS + (1 << 40)
"""Lies after every stamp of the logs."""


def measure(directory: Path, entries: int) -> Iterator[Row]:
    n = min(entries, FILES_MAX)
    Federation().publish(n, directory / "logs")
    engine = open_store(f"sqlite:///{directory / 'store.db'}")
    create_tables(engine)
    for frames in batches(directory / "logs"):
        segments, refusals = decode_batch(frames, CHARTER, verify)
        with writing(engine) as connection:
            tx = Transaction(connection, CHARTER)
            assert not refusals and not tx.store(segments).refusals
            while (applied := tx.apply_next(NOW_MS)) is not None:
                assert applied.void == 0

    def rebuild() -> None:
        with writing(engine) as connection:
            assert Transaction(connection, CHARTER).rebuild() == n

    spent = timed(rebuild)
    engine.dispose()
    what = f"files a second when the catalogue is derived anew from {n:,} ops; on SQLite, without Rucio's rows"
    yield Row(NAMES[0], n / spent.wall_s, what)
