"""Holds the database of one simulated instance, and makes the calls of its node.

Only this module of the simulation knows the store. The database is SQLite in memory. `kill` forgets
what is not committed, like a power cut. `image` and `restore` make and load a backup. Each method
is one transaction. It passes the failpoints of the store, and some more between its own steps.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple, Optional

from sqlalchemy import Engine, create_engine
from sqlalchemy.pool import StaticPool

from nsync.common.failpoints import failpoint
from nsync.core.catalogue.entries import Conflict, Entry
from nsync.core.charter.charter import AuthorId, Charter, organisation_of
from nsync.core.log.heads import Head
from nsync.core.log.segment import NO_HASH, Dep, Header, Segment, Sign, decode_frame, decode_header
from nsync.core.namespace.keys import Did, Fact
from nsync.core.namespace.ops import ACKNOWLEDGE, Revoke
from nsync.signing import verify
from nsync.store import documents, schema
from nsync.store.catalogue.acknowledgements import owes_acknowledgement
from nsync.store.peer_log import PeerLog
from nsync.store.sql.stand_alone import create_tables
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Applied, Transaction
from nsync.transport.protocol import sync_plan
from tests.support.simulator.workload import PERMANENT_PREFIX
from tests.support.stores.stored_keys import all_entries, keys_in

_PLACED = (
    "JOIN nsync_branch b ON b.id = t.branch "
    "JOIN nsync_segment s ON s.branch = t.branch AND t.seq BETWEEN s.first AND s.last"
)
SHARED = {
    "nsync_segment": (
        "SELECT b.author, t.first, t.last, t.hash, t.commits, t.header, t.signature FROM nsync_segment t "
        "JOIN nsync_branch b ON b.id = t.branch"
    ),
    "nsync_branch": (
        "SELECT author, applied, applied_hash, applied_stamp_ms, applied_stamp_logical FROM nsync_branch b "
        "WHERE applied_hash IS NOT NULL AND NOT EXISTS (SELECT 1 FROM nsync_branch c "
        "WHERE c.parent = b.id AND c.first = b.applied + 1 AND c.applied_hash IS NOT NULL)"
    ),
    "nsync_op": "SELECT b.author, t.seq, s.hash, t.stamp_ms, t.stamp_logical, t.raw FROM nsync_op t PLACED",
    "nsync_decider": "SELECT t.home, b.author, t.seq, s.hash FROM nsync_decider t PLACED",
    "nsync_grant": "SELECT b.author, t.seq, s.hash FROM nsync_grant t PLACED",
    "nsync_revocation": "SELECT b.author, t.seq, s.hash, t.grant_segment, t.grant_seq FROM nsync_revocation t PLACED",
    "nsync_entry": "SELECT key, whole, kind, scope, entry FROM nsync_entry",
    "nsync_conflict": "SELECT key, whole, rule, winner, loser, resolve, stamps FROM nsync_conflict",
}
"""The queries for what must be the same at all instances, by table.

The number and the parent of a branch depend on which segment came first, so an op is identified by
the hash of its segment. Not compared are the index, which is hashed with a secret of each database,
the pasts, which are stored by branch, and the tables of the instance itself.
"""


ALL_BYTES = 1 << 30
"""More bytes than any run stores."""

Image = sqlite3.Connection
"""A copy of a database, in memory."""


AppliedChangesets = tuple[Applied, ...]
"""What one transaction of `work` has applied, in this order. This includes what it published."""


class Row(NamedTuple):
    """Describes a stored segment."""

    author: bytes
    first: int
    last: int
    hash: bytes
    is_applied: bool
    header: Header


class Peer(PeerLog):
    """Holds the database of one instance. It outlives the process that uses it."""

    def __init__(self, charter: Charter, author: AuthorId, sign: Sign) -> None:
        self._raw, engine = _SPARE.pop() if _SPARE else _database()
        super().__init__(engine, charter, verify)
        self.author = author
        self._sign = sign
        self._heads: Optional[tuple[int, list[Head]]] = None
        self._rows: Optional[tuple[int, list[Row]]] = None
        self.restore(_empty())

    # ---- what peers ask (transport's SegmentLog)

    def heads(self) -> list[Head]:
        """Returns the end of each stored log. Reads them again only after a row has changed."""
        if self._heads is None or self._heads[0] != self._raw.total_changes:
            with self.engine.connect() as connection:
                self._heads = self._raw.total_changes, self._transaction(connection).stored_heads()
        return list(self._heads[1])

    # ---- what the node does

    def work(
        self, now_ms: int, ops: Sequence[bytes] = (), changesets_max: int = 1, acknowledges: bool = True
    ) -> AppliedChangesets:
        """Publishes `ops`, applies at most `changesets_max` changesets of others, and acknowledges
        what waits for this home, in one transaction."""
        with writing(self.engine) as connection:
            failpoint("work-locked")
            worked = [self._publish(connection, ops, now_ms)] if ops else []
            for _ in range(changesets_max):
                applied = self._transaction(connection).apply_next(now_ms)
                if applied is None:
                    break
                worked.append(applied)
                failpoint("work-state-moved")
            me = self.charter.by_author(self.author)
            if acknowledges and me is not None and owes_acknowledgement(self._transaction(connection).catalogue, me):
                worked.append(self._publish(connection, [ACKNOWLEDGE], now_ms))
            failpoint("work-before-commit")
        failpoint("work-after-commit")
        return tuple(worked)

    def _publish(self, connection: Any, ops: Sequence[bytes], now_ms: int) -> Applied:
        return self._transaction(connection).publish(ops, self.author, self._sign, now_ms)

    def restart_as(self, name: str, author: AuthorId, sign: Sign) -> None:
        """Starts as the instance `name` with this key, and with all documents that are known here
        (R5.1)."""
        with writing(self.engine) as connection:
            held = documents.in_effect(connection)
            charter = documents.put_in_effect(connection, organisation_of(name))
            if held is not None and held.hash != charter.hash:
                Transaction(connection, held).adopt(charter)
        self.charter, self.author, self._sign = charter, author, sign

    # ---- crash, backup and recovery

    def kill(self) -> None:
        """Ends the process: what is not committed is lost."""
        self._raw.rollback()
        self._heads = self._rows = None

    def image(self) -> Image:
        """Returns a backup."""
        return _copy(self._raw)

    def restore(self, image: Image) -> None:
        """Replaces the database by the backup `image`."""
        self.kill()
        image.backup(self._raw)

    def close(self) -> None:
        """Gives the database back for another run, because the engine's compiled statements are
        expensive."""
        self.kill()
        _SPARE.append((self._raw, self.engine))

    # ---- what oracles look at

    def permanent_datasets(self) -> set[str]:
        """Returns the shown datasets that nobody ever retracts (workload)."""
        is_permanent = f"type IS NOT NULL AND name LIKE '{PERMANENT_PREFIX}%'"
        query = f"SELECT scope || ':' || name FROM nsync_did WHERE {is_permanent}"
        return {name for (name,) in self._raw.execute(query)}

    def rows(self) -> list[Row]:
        """Returns every stored segment, by author and place. Reads them again only after a row has
        changed."""
        if self._rows is None or self._rows[0] != self._raw.total_changes:
            headers = {
                hash_: _header(raw) for hash_, raw in self._raw.execute("SELECT hash, header FROM nsync_segment")
            }
            applied = self._applied(headers)
            rows = [Row(h.author, h.first, h.last, hash_, hash_ in applied, h) for hash_, h in headers.items()]
            self._rows = self._raw.total_changes, sorted(rows)
        return self._rows[1]

    def _applied(self, headers: Mapping[bytes, Header]) -> set[bytes]:
        """Returns the hashes of the applied segments: each applied head, and all that it
        continues."""
        found: set[bytes] = set()
        for (hash_,) in self._raw.execute("SELECT applied_hash FROM nsync_branch WHERE applied_hash IS NOT NULL"):
            while hash_ != NO_HASH and hash_ not in found:
                found.add(hash_)
                hash_ = headers[hash_].prev
        return found

    def segments(self) -> list[Segment]:
        """Returns every stored segment, each after the one that it continues."""
        have: sync_plan.Have = {head.author: [] for head in self.heads()}
        found: dict[bytes, Segment] = {}
        while batch := self.segments_after(have, ALL_BYTES):
            have = sync_plan.advance(have, batch)
            found.update((stored.hash, decode_frame(stored.frame)) for stored in batch)
        return list(found.values())

    def applied_heads(self) -> list[Dep]:
        """Returns the applied end of each branch of each log."""
        with self.engine.connect() as connection:
            heads = (branch.head for branch in self._transaction(connection).heads().values())
            return sorted(head for head in heads if head is not None)

    def applied_segments(self) -> list[Segment]:
        """Returns every applied segment."""
        applied = {row.hash for row in self.rows() if row.is_applied}
        return [segment for segment in self.segments() if segment.hash in applied]

    def catalogue(self) -> tuple[dict[Fact, Entry], dict[Fact, list[Conflict]]]:
        """Returns the shown entries, and the conflicts."""
        with self.engine.connect() as connection:
            state = self._transaction(connection).catalogue
            clashing = keys_in(connection, schema.conflict)
            return all_entries(state), state.conflicts(clashing)  # type: ignore[arg-type]

    def revocable(self, name: str) -> list[Revoke]:
        """Returns the revocation for each open grant of the organisation `name`."""
        with self.engine.connect() as connection:
            home = self.charter.organisation(name)
            assert home is not None, name
            return [
                given.revoke
                for given in self._transaction(connection).branches.grants_of(home)
                if not given.revocations
            ]

    def links_to(self, did: Did) -> set[Fact]:
        """Returns the links that the store finds for `did`."""
        with self.engine.connect() as connection:
            return set(self._transaction(connection).catalogue.links_to([did]))

    def tables(self) -> dict[str, list[tuple[Any, ...]]]:
        """Returns what must be the same at all instances, by table."""
        found = {table: set(self._raw.execute(query.replace("PLACED", _PLACED))) for table, query in SHARED.items()}
        return {table: sorted(rows, key=repr) for table, rows in found.items()}


@lru_cache(maxsize=4096)
def _header(raw: bytes) -> Header:
    """Decodes a stored header, once for all peers."""
    return decode_header(raw)


_SPARE: list[tuple[Image, Engine]] = []


def _database() -> tuple[Image, Engine]:
    raw = sqlite3.connect(":memory:")
    return raw, create_engine("sqlite://", creator=lambda: raw, poolclass=StaticPool)


def _copy(image: Image) -> Image:
    copy = sqlite3.connect(":memory:")
    image.backup(copy)
    return copy


@lru_cache
def _empty() -> Image:
    """Returns a database with empty nsync tables."""
    raw, engine = _database()
    create_tables(engine)
    return raw
