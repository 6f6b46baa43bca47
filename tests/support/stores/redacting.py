"""Runs members that redact, each on a store in memory with the real documents and votes."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cache
from itertools import count

from nsync.core.charter import open_orders
from nsync.core.charter.charter import author_id
from nsync.core.charter.documents import key_entry
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.redactions import Order
from nsync.core.log.segment import Segment, decode_frame
from nsync.core.namespace import large_values
from nsync.core.namespace.keys import Attribute, Did, Identity
from nsync.core.namespace.ops import Assert, Grant, encode_grant, encode_op
from nsync.federation import redaction_votes
from nsync.instance.dialogue import Dialogue
from nsync.signing import verify
from nsync.store import documents
from nsync.store.peer_log import PeerLog
from nsync.store.redaction import old_values, orders
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from tests.models.reference.redaction import marks_in
from tests.models.reference.world import History
from tests.support.charters import key, signed
from tests.support.fixed_keys import CHARTER, KEYS, ROOTS, charter_document, known, manifest
from tests.support.stores.database import apply_all, apply_in_groups, memory_engine

SCOPE = "atlas.open"
D1, D2 = Did(SCOPE, "d1"), Did(SCOPE, "d2")
SIGNERS = {**KEYS, "atlas-b": key("atlas-b")}


@cache
def first_documents() -> KnownDocuments:
    """Returns the usual federation, in which atlas has a second instance."""
    entries = [
        {"name": name, "url": "http://127.0.0.1:1", "keys": [key_entry(CHARTER.federation, name, SIGNERS[name])]}
        for name in ("atlas", "atlas-b")
    ]
    return known([manifest(CHARTER.federation, "atlas", 2, entries)], KnownDocuments.read(charter_document(), verify))


class Member:
    """Holds the store of one instance."""

    def __init__(self, federation: RedactingFederation, name: str, in_groups: bool) -> None:
        self.federation, self.name, self.engine = federation, name, memory_engine()
        self.apply = apply_in_groups if in_groups else apply_all
        self.backup = sqlite3.connect(":memory:")
        self.learn(first_documents())
        self.save()

    @contextmanager
    def writing(self) -> Iterator[Transaction]:
        with writing(self.engine) as connection:
            yield Transaction(connection, documents.in_effect(connection))

    @property
    def known(self) -> KnownDocuments:
        with self.engine.connect() as connection:
            return documents.known(connection)

    @property
    def log(self) -> PeerLog:
        with self.engine.connect() as connection:
            return PeerLog(self.engine, documents.in_effect(connection), verify)

    def save(self) -> None:
        with self.engine.connect() as connection:
            connection.connection.driver_connection.backup(self.backup)

    def restore(self) -> None:
        with self.engine.connect() as connection:
            self.backup.backup(connection.connection.driver_connection)

    def close(self) -> None:
        self.engine.dispose()
        self.backup.close()

    def learn(self, new) -> None:
        """Stores documents, and puts them in effect."""
        with writing(self.engine) as connection:
            before = documents.in_effect(connection)
            assert documents.learn(connection, new, lambda: ())[1] == []
            charter = documents.put_in_effect(connection, self.name.partition("-")[0])
            if before is not None and before.hash != charter.hash:
                Transaction(connection, before).adopt(charter)

    def publish(self, *ops: bytes) -> None:
        signer = SIGNERS[self.name]
        author = author_id(signer.public)
        before = self.log.locator(author)
        with self.writing() as tx:
            tx.publish(ops, author, signer.sign, next(self.federation.clock))
        for stored in self.log.segments_after({author: before}, 1 << 30):
            self.federation.signed[stored.hash] = decode_frame(stored.frame)

    def state(self, did: Did, field: str, is_large: bool = False) -> str:
        """Gives a field a new value, and returns its mark."""
        mark = self.federation.new_mark()
        text = f'{{"title":"{mark}{"y" * large_values.PART_BYTES * is_large}"}}'
        statements = large_values.statements(did, field, text) if is_large else [Assert(Attribute(did, field), text)]
        self.publish(*(encode_op([statement]) for statement in statements))
        return mark

    def receive(self, frames) -> list[str]:
        """Stores and applies frames. Returns why some are invalid."""
        log = self.log
        receipt = log.receive(frames, "peer")
        self.apply(self.engine, charter=log.charter)
        return [refusal.text for refusal in receipt.invalid]

    def lacking(self, other: Member) -> list[bytes]:
        mine, theirs = self.log, other.log
        have = {head.author: mine.locator(head.author) for head in mine.unknown(theirs.heads())}
        return [stored.frame for stored in theirs.segments_after(have, 1 << 30)]

    def pull(self, other: Member) -> list[str]:
        """Takes the documents and then the segments of `other`, as an exchange does."""
        self.learn(other.known)
        while frames := self.lacking(other):
            if refused := self.receive(frames):
                return refused
        return []

    def marks(self) -> set[str]:
        """Returns the marks that any table has."""
        with self.engine.connect() as connection, closing(connection.connection.cursor()) as cursor:
            tables = cursor.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
            return marks_in([cursor.execute(f"SELECT * FROM {name}").fetchall() for (name,) in tables])

    def history(self) -> History:
        """Returns the applied segments, as they were signed."""
        with self.writing() as tx:
            applied = (
                "SELECT s.hash FROM nsync_segment s JOIN nsync_branch b ON b.id = s.branch AND s.last <= b.applied"
            )
            hashes = set(tx.connection.exec_driver_sql(applied).scalars())
        return History(tx.charter, [one for one in self.federation.signed.values() if one.hash in hashes])

    def order(self, *dids: Did) -> Order:
        """Returns the order for the old values of `dids`."""
        number = len(open_orders.signed_by(self.known, "atlas")) + 1
        with self.writing() as tx:
            return Order("atlas", number, orders.redactions_of(tx.catalogue, list(old_values.of(tx.catalogue, dids))))

    def vote(self, order: Order) -> None:
        """Checks an order as `nsync approve` does, and signs it."""
        known = self.known
        version = open_orders.version_with(known, order)
        with self.engine.connect() as connection:
            redaction_votes.review(connection, known, version, self.name, Dialogue())
        self.learn([signed(version, [ROOTS[self.name.partition("-")[0]]])])


class RedactingFederation:
    """Has the home atlas with the datasets D1 and D2, its grantee cms, and any further members."""

    def __init__(self) -> None:
        self.clock, self._marks = count(1), count(1)
        self.signed: dict[bytes, Segment] = {}
        """All segments with their values, each after those that it has seen."""
        self._members: list[Member] = []
        self.atlas, self.cms = self.member("atlas"), self.member("cms")
        self.grant("meta", "publish", "remove")
        self.atlas.publish(
            *(encode_op([Assert(did, Identity("D")), Assert(Attribute(did, "opendata"), "PUBLIC")]) for did in (D1, D2))
        )
        self.cms.pull(self.atlas)

    def member(self, name: str, in_groups: bool = False) -> Member:
        self._members.append(Member(self, name, in_groups))
        return self._members[-1]

    def new_mark(self) -> str:
        return f"MARK{next(self._marks)}X"

    def grant(self, *verbs: str) -> None:
        self.atlas.publish(encode_grant(Grant("cms", SCOPE, "", verbs, None)))

    def approve(self, order: Order, home: Member | None = None) -> None:
        """Lets the home and cms vote, which is a majority."""
        home = home or self.atlas
        home.vote(order)
        assert self.cms.pull(home) == []
        self.cms.vote(order)
        home.learn(self.cms.known)

    def __enter__(self) -> RedactingFederation:
        return self

    def __exit__(self, *_: object) -> None:
        for member in self._members:
            member.close()
