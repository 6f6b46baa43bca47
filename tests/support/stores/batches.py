"""Makes and applies the changesets of a process that will be killed."""

from __future__ import annotations

from sqlalchemy import Engine

from nsync.core.namespace import keys
from nsync.core.namespace.keys import Attachment, Did, Identity, Scope
from nsync.core.namespace.ops import Assert
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from tests.support.fixed_keys import CHARTER, Writer

BATCHES = 4


def batches() -> list[list[bytes]]:
    """Returns changesets of one segment each, two in a batch. Each makes a dataset with a file."""
    writer = Writer("atlas")
    writer.say(Assert(Scope("atlas"), True))
    for n in range(2 * BATCHES - 1):
        dataset, file = Did("atlas", f"d{n}"), Did("atlas", f"f{n}")
        writer.say(
            Assert(dataset, Identity(keys.DATASET)),
            Assert(file, Identity(keys.FILE, n, bytes(4), None)),
            Assert(Attachment(dataset, file), True),
        )
    frames = [segment.frame for segment in writer.log]
    return [frames[i : i + 2] for i in range(0, len(frames), 2)]


def apply_one(engine: Engine) -> bool:
    with writing(engine) as connection:
        return Transaction(connection, CHARTER).apply_next(1 << 44) is not None
