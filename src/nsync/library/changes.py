"""Gives programs the feed of changes (`store.feed`) as DIDs."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Optional

from sqlalchemy.exc import SQLAlchemyError

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Rse, ends_of
from nsync.library import arguments, reading
from nsync.library.database import LibraryDatabase
from nsync.store import feed
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.feed import FeedCursor, FeedRecord
from nsync.store.sql.fact_set import FactSet

POLL_S = 0.2
"""How often a waiting reader asks for the next record. Another process may write it."""


class Change:
    """Names what one changeset, or another event, may have changed. Get it from
    `Namespace.changes`."""

    def __init__(self, database: LibraryDatabase, cursor: FeedCursor, record: FeedRecord) -> None:
        self._database, self._record = database, record
        self.cursor = str(cursor)
        """A string. Store it after this change is handled, and give it as `since` to resume."""
        self.name = record.name
        """The name of the changeset, or a text for people about the event."""
        self.instance = record.instance
        """The author of the changeset; None for another event."""
        self.read_all = record.read_all
        """Whether anything may have changed. `dids` and `rses` then have all that is shown, and
        whatever they lack is gone."""

    def __repr__(self) -> str:
        return f"Change(name={self.name!r}, cursor={self.cursor!r}, read_all={self.read_all})"

    def dids(self, did_type: str = "") -> Iterator[tuple[Did, Optional[DidEntry]]]:
        """Yields each DID whose entry, content, parents or replicas may differ, with the entry that
        it has now. A DID that is not shown comes with None, whatever `did_type` is."""
        types = arguments.did_types(did_type)
        if self.read_all:
            parts = reading.names(self._database, None, "*", types)
        else:
            with self._database.reading() as tx:
                parts = FactSet(changed_dids(tx.catalogue, self._record, fields.FILE in types)).parts()
        found = reading.entries(self._database, parts)
        return ((did, entry) for did, entry in found if entry is None or entry.identity.type in types)

    def rses(self) -> list[Rse]:
        """Returns the RSEs whose protocols or attributes may differ."""
        with self._database.reading() as tx:
            if self.read_all:
                return list(reading.rses(tx.catalogue))
            return sorted({fact for fact in self._record.facts(tx.catalogue) if isinstance(fact, Rse)})


def changed_dids(catalogue: Catalogue, record: FeedRecord, new_files_too: bool) -> Iterator[Did]:
    """Yields the DIDs that a record concerns, some of them several times."""
    for fact in record.facts(catalogue):
        yield from (did for did in (fact, *ends_of(fact)) if isinstance(did, Did))
    for sheet in record.sheets(catalogue):
        yield from (holder.did for holder in sheet.holders)
        if new_files_too:
            yield from (Did(sheet.scope, name) for name in sheet.names)


def follow(database: LibraryDatabase, cursor: Optional[FeedCursor], wait_s: float) -> Iterator[Change]:
    """Yields the changes after `cursor`, until none has come for `wait_s`."""
    end_s = time.monotonic() + wait_s
    while not database.closed.is_set():
        try:
            with database.reading() as tx:
                found = feed.next_after(tx.connection, cursor)
        except SQLAlchemyError:
            if database.closed.is_set():  # by another thread, just now
                return
            raise
        if found is not None:
            cursor, record = found
            yield Change(database, cursor, record)
            end_s = time.monotonic() + wait_s
        elif database.gossip_failure is not None:  # nothing more can come
            raise database.gossip_failure
        elif (left_s := end_s - time.monotonic()) <= 0 or database.closed.wait(min(left_s, POLL_S)):
            return
