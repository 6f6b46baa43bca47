"""Lets programs read the shared namespace and publish in it, with or without a Rucio.

with Namespace.open("sqlite:///here.db", charter, key) as here:    # in a database of its own
with Namespace.of_rucio() as namespace:                            # beside a Rucio, to read
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import chain
from typing import Optional, Union

from sqlalchemy import Connection, Select, select, tuple_
from sqlalchemy.exc import DBAPIError

from nsync.core.catalogue.entries import Conflict, DidEntry
from nsync.core.catalogue.explain import Explanation
from nsync.core.charter.charter import Charter, author_id
from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Attribute, Did, Identity, Key
from nsync.core.namespace.ops import Assert, Grant, Retract, Statement, encode_grant, encode_op
from nsync.errors import ConfigError, RejectedSegment
from nsync.signing import SigningKey, verify
from nsync.store import migrations, schema
from nsync.store.catalogue import rules_version
from nsync.store.logs import progress
from nsync.store.peer_log import PeerLog
from nsync.store.peers import peer_table
from nsync.store.records import index as record_index
from nsync.store.sql.name_patterns import matches_later, parameters
from nsync.store.sql.queries import chunks
from nsync.store.sql.stand_alone import open_store
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction

PULL_BYTES = 8 << 20
"""How many bytes one step of `pull` copies at most."""
PAGE_DIDS = 1000
"""How many DIDs are read at once."""

Name = Union[str, Did]
"""Stands for a DID, or its text "scope:name"."""


class Namespace:
    """Reads the shared namespace from one database, and publishes in it."""

    def __init__(self, log: PeerLog, key: Optional[SigningKey] = None, moment: Optional[Transaction] = None) -> None:
        self.log = log
        """The logs in this database, as peers read and extend them."""
        self._key = key
        self._moment = moment
        """The transaction that answers all questions from one snapshot. If it is None, each
        question has a transaction of its own."""
        self._opened = ExitStack()

    @classmethod
    def open(cls, url: str, charter: Charter, key: Optional[SigningKey] = None) -> Namespace:
        """Opens a database of its own. Creates the nsync tables if they are missing, and upgrades
        those of an older release.

        `url` is `sqlite:///FILE`, `sqlite://` for memory, or `postgresql+psycopg://…`. `key` is the
        key of the instance that publishes here. Raises ConfigError.
        """
        engine = open_store(url)
        with ExitStack() as stack:
            stack.callback(engine.dispose)
            try:
                migrations.upgrade_stand_alone(engine)
            except DBAPIError as error:
                raise ConfigError(
                    f"the nsync tables in {engine.url} cannot be made or upgraded: {error.orig}; nothing was changed."
                    " Open the database once with the right to create tables"
                ) from error
            opened = cls(PeerLog(engine, charter, verify), key)
            opened._upgrade()
            opened._opened = stack.pop_all()
        return opened

    @classmethod
    def of_rucio(cls) -> Namespace:
        """Opens the namespace beside the Rucio of rucio.cfg, to read one snapshot of it. Raises
        ConfigError."""
        from nsync.instance import config
        from nsync.rucio_bridge.database import RucioDatabase
        from nsync.rucio_bridge.host.engine import get_engine

        settings, engine = config.read_public(), get_engine()
        with ExitStack() as stack:
            moment = stack.enter_context(RucioDatabase(engine, settings.charter, settings.me).reading())
            opened = cls(PeerLog(engine, settings.charter, verify), moment=moment)
            opened._opened = stack.pop_all()
        return opened

    def close(self) -> None:
        """Closes the database."""
        self._opened.close()

    def __enter__(self) -> Namespace:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # ---- write

    def publish(self, *said: Union[Statement, Grant]) -> str:
        """Signs the statements and grants in `said` as one changeset, and returns its name. Every
        instance applies a changeset as a whole, or not at all. Raises ConfigError."""
        me = self.log.charter.by_author(author_id(self._key.public)) if self._key is not None else None
        if self._key is None or me is None:
            raise ConfigError(
                "nothing can be published here: open the database with the key of an instance of the charter. Beside a"
                " Rucio, only its node publishes"
            )
        me = me.with_key(self._key.public)
        if me is None or me.is_closed:
            raise ConfigError("nothing can be published with a revoked key: open the database with the newest one")
        ops = [encode_grant(grant) if isinstance(grant, Grant) else encode_op([grant]) for grant in said]
        with writing(self.log.engine) as connection:
            tx = Transaction(connection, self.log.charter)
            return tx.name_of(tx.publish(ops, me.author, self._key.sign, _now_ms()))

    def pull(self, other: Namespace) -> int:
        """Copies the segments that `other` has and this database lacks. Returns how many changesets
        were applied.

        Every segment is verified, and none is copied twice. Raises RejectedSegment.
        """
        applied = self._apply()
        while lacking := self.log.unknown(other.log.heads()):
            have = {author: self.log.locator(author) for author in {head.author for head in lacking}}
            frames = [segment.frame for segment in other.log.segments_after(have, PULL_BYTES)]
            receipt = self.log.receive(frames, "another store")
            if receipt.invalid:
                raise RejectedSegment("; ".join(text for _, text in receipt.invalid))
            applied += (now := self._apply())
            if not receipt.stored and not now:
                break
        return applied

    def _upgrade(self) -> None:
        """Shows what an earlier nsync has stored and could not read."""
        with self._reading() as tx:
            is_outdated = rules_version.is_outdated(tx.connection) or record_index.is_behind(tx.connection)
        if is_outdated:
            with writing(self.log.engine) as connection:
                Transaction(connection, self.log.charter).upgrade()

    def _apply(self) -> int:
        count = 0
        with writing(self.log.engine) as connection:
            while Transaction(connection, self.log.charter).apply_next(_now_ms()) is not None:
                count += 1
        return count

    # ---- read

    @contextmanager
    def _reading(self) -> Iterator[Transaction]:
        if self._moment is not None:
            yield self._moment
            return
        with self.log.engine.connect() as connection:
            yield Transaction(connection, self.log.charter)

    def __getitem__(self, did: Name) -> DidEntry:
        """Returns what the namespace shows of a DID. Raises KeyError if it shows nothing."""
        wanted = _did(did)
        with self._reading() as tx:
            entry = tx.catalogue.entries([wanted]).get(wanted)
        if not isinstance(entry, DidEntry):
            raise KeyError(f"the namespace shows no {wanted}")
        return entry

    def dids(
        self, scope: Optional[str] = None, opendata: Optional[str] = None, name: str = "*", did_type: str = ""
    ) -> Iterator[tuple[Did, DidEntry]]:
        """Reads the DIDs of one scope or of all scopes, each with its entry.

        In `name`, `*` stands for any text. `did_type` is "FILE", "DATASET" or "CONTAINER".
        `opendata` is the state "PUBLIC" or "SUSPENDED".
        """
        column = schema.did.c
        query = select(column.scope, column.name).where(column.type.is_not(None))
        if scope is not None:
            query = query.where(column.scope == scope)
        if name != "*":
            query = query.where(matches_later(column.name)).params(parameters(name))
        if did_type:
            query = query.where(column.type == did_type[0])
        with self._reading() as tx:
            others = tx.catalogue.tables.long_dids(scope) if name == "*" else []
            for names in chain(_pages(tx.connection, query), chunks(others)):
                entries = tx.catalogue.entries(names)
                for did in names:
                    entry = entries.get(did)
                    if not isinstance(entry, DidEntry) or opendata not in (None, entry.opendata):
                        continue
                    if not did_type or entry.identity.type == did_type[0]:  # `others` were not chosen by their type
                        yield did, entry

    def explain(self, did: Name, field: Optional[str] = None) -> Explanation:
        """Explains why the namespace shows what it shows of a DID, or of one field of it."""
        wanted = _did(did)
        with self._reading() as tx:
            return tx.catalogue.explain(wanted if field is None else Attribute(wanted, field))

    def conflicts(self) -> list[tuple[Key, Conflict]]:
        """Returns the statements that a rule has overruled, each with what resolves the
        conflict."""
        with self._reading() as tx:
            return progress.conflicts(tx.connection)

    def progress(self) -> progress.Progress:
        """Returns how much this database has of all that this instance and its peers have."""
        with self._reading() as tx:
            theirs = progress.believed_heads(peer_table.load(tx.connection), self.log.charter)
            return progress.progress(tx.connection, theirs)


# ---- statements


def dataset(name: Name) -> Assert:
    """Returns the statement that a dataset exists."""
    return Assert(_did(name), Identity(fields.DATASET))


def container(name: Name) -> Assert:
    """Returns the statement that a container exists."""
    return Assert(_did(name), Identity(fields.CONTAINER))


def file(name: Name, size: int, adler32: Optional[str] = None) -> Assert:
    """Returns the statement that a file of `size` bytes exists."""
    return Assert(_did(name), Identity(fields.FILE, size, None if adler32 is None else bytes.fromhex(adler32)))


def attach(parent: Name, child: Name) -> Assert:
    """Returns the statement that the DID `child` is in the collection `parent`."""
    return Assert(Attachment(_did(parent), _did(child)), True)


def detach(parent: Name, child: Name) -> Retract:
    """Returns the statement that the DID `child` is no longer in the collection `parent`."""
    return Retract(Attachment(_did(parent), _did(child)))


def grant(instance: str, scope: str, *what: str) -> Grant:
    """Returns a grant that lets `instance` do `what` in `scope`: "read", "write", "publish" or
    "remove". Only the home of the scope can publish it."""
    return Grant(instance, scope, "", tuple(sorted({verb for one in what for verb in VERB_SETS[one]})), None)


def _pages(connection: Connection, query: Select[tuple[str, str]]) -> Iterator[list[Did]]:
    """Reads the DIDs whose scopes and names `query` selects, part by part."""
    column, after = schema.did.c, ("", "")
    query = query.order_by(column.scope, column.name).limit(PAGE_DIDS)
    while page := connection.execute(query.where(tuple_(column.scope, column.name) > after)).all():
        after = (page[-1].scope, page[-1].name)
        yield [Did(*row) for row in page]


def _did(name: Name) -> Did:
    if isinstance(name, Did):
        return name
    scope, colon, rest = name.partition(":")
    if not (scope and colon and rest):
        raise ValueError(f"{name!r} is no DID: write scope:name")
    return Did(scope, rest)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
