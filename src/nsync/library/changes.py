"""Gives programs the feed of changes (`store.feed`) as DIDs."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterator
from functools import partial
from typing import Any, Optional

from more_itertools import chunked

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields, keys
from nsync.core.namespace.keys import Fact, ends_of
from nsync.core.namespace.names import Did, Rse, public_key
from nsync.errors import TransportError
from nsync.library import arguments, reading
from nsync.library.database import POLL_S, LibraryDatabase, NamespaceClosed
from nsync.store import feed
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.feed import FeedCursor, FeedRecord
from nsync.store.sql.fact_set import FactSet
from nsync.store.transaction import Transaction

Found = Optional[tuple[Any, FeedRecord]]
"""The next record of the feed, after its cursor."""


def stream(database: LibraryDatabase, since: Optional[str], wait_s: float) -> ChangeStream:
    """Returns the changes after the cursor `since`. Raises ValueError for a wrong argument."""
    check_wait(database, wait_s)
    with database.guard(writes=False):
        return ChangeStream(database, None if since is None else FeedCursor.read(since), wait_s)


def check_wait(database: LibraryDatabase, wait_s: float) -> None:
    """Raises ValueError unless a stream of this database can wait that long for a change."""
    if isinstance(wait_s, bool) or not isinstance(wait_s, (int, float)) or not wait_s >= 0:
        raise ValueError(f"wait={wait_s!r} is not a number of seconds; math.inf waits until the namespace is closed")
    if wait_s and database.moment is not None:
        raise ValueError("wait: a snapshot never changes; open it with Namespace.of_rucio(live=True)")


class Change:
    """Names what one changeset, or another event, may have changed. Get it from
    `Namespace.changes` or `Namespace.usable_changes`."""

    def __init__(self, read: reading.Read, cursor: object, record: FeedRecord) -> None:
        self._read, self._record = read, record
        self.cursor = str(cursor)
        """A string. Store it after this change is handled, and give it as `since` to resume."""
        self.name = record.name
        """The name of the changeset, or a text for people about the event."""
        self.instance = record.instance
        """The author of the changeset; None for another event."""
        self.read_all = record.read_all
        """Whether anything may have changed. `dids` and `rses` then have all that is in the
        catalogue, and whatever they lack is gone."""

    def __repr__(self) -> str:
        return f"Change(name={self.name!r}, cursor={self.cursor!r}, read_all={self.read_all})"

    def dids(self, did_type: str = "") -> Iterator[tuple[Did, Optional[DidEntry]]]:
        """Yields each DID whose entry, content, parents or replicas may differ, with the entry that
        it has now. A DID that is not in the catalogue comes with None, whatever `did_type` is. From
        `usable_changes`, so does one that is not usable now."""
        types = arguments.did_types(did_type)
        parts = reading.names(self._read, None, "*", types) if self.read_all else self._parts(fields.FILE in types)
        found = (self._read(partial(self._entries, part, types)) for part in reading.by_size(self._read, parts))
        return reading.with_public_dids(pair for entries in found for pair in entries.items())

    def _entries(self, dids: Collection[keys.Did], types: str, tx: Transaction) -> dict[keys.Did, Optional[DidEntry]]:
        shown: Any = tx.catalogue.entries(dids)
        return {did: shown.get(did) for did in dids if did not in shown or shown[did].identity.type in types}

    def _parts(self, new_files_too: bool) -> Iterator[list[keys.Did]]:
        """Yields each changed DID once, and reads no more than the next part needs."""
        seen = FactSet()
        for dids in self._pieces(new_files_too):
            for some in chunked(dids, reading.PAGE_DIDS):
                yield seen.add_new(some)

    def _pieces(self, new_files_too: bool) -> Iterator[Iterator[keys.Did]]:
        def in_ops(piece: FeedRecord, tx: Transaction) -> list[keys.Did]:
            return list(changed_dids(tx.catalogue, piece, new_files_too))

        yield (did for fact in self._record.listed_facts() for did in _dids_of(fact))
        for piece in self._record.ops_in_pieces():
            yield iter(self._read(partial(in_ops, piece)))

    def rses(self) -> list[Rse]:
        """Returns the RSEs whose protocols or attributes may differ."""
        if self.read_all:
            return self._read(lambda tx: list(map(public_key, reading.rses(tx.catalogue))))
        return sorted({public_key(fact) for fact in self._record.listed_facts() if isinstance(fact, keys.Rse)})


def changed_dids(catalogue: Catalogue, record: FeedRecord, new_files_too: bool) -> Iterator[keys.Did]:
    """Yields the DIDs that a record concerns, some of them several times."""
    for fact in record.facts(catalogue):
        yield from _dids_of(fact)
    for sheet in record.sheets(catalogue):
        yield from (parent.did for parent in sheet.parents)
        if new_files_too:
            yield from (keys.Did(sheet.scope, name) for name in sheet.names)


def _dids_of(fact: Fact) -> list[keys.Did]:
    return [did for did in (fact, *ends_of(fact)) if isinstance(did, keys.Did)]


class ChangeStream:
    """Yields each `Change`, in a `for` or an `async for` loop. Get it from `Namespace.changes`.

    A change counts as read only when the caller has it. So after a time-out, a cancellation or an
    error, the next step goes on with the same change.
    """

    def __init__(self, database: LibraryDatabase, cursor: Any, wait_s: float) -> None:
        self._database, self._cursor, self._wait_s = database, cursor, wait_s
        self._end_s: Optional[float] = None
        """When the present wait ends."""
        self._has_ended = False
        self._looking: Optional[tuple[float, asyncio.Future[Found]]] = None

    def __repr__(self) -> str:
        return f"<ChangeStream since={self._cursor and str(self._cursor)!r}, wait={self._wait_s}>"

    def __iter__(self) -> ChangeStream:
        return self

    def __next__(self) -> Change:
        while not self._is_over():
            left_s = self._left_s()
            if (change := self._after(self._look(left_s), left_s)) is not None:
                return change
            self._database.process.closed.wait(min(left_s, POLL_S))
        raise StopIteration

    def __aiter__(self) -> ChangeStream:
        return self

    async def __anext__(self) -> Change:
        while not self._is_over():
            left_s, looking = self._begun_look()
            if not looking.done():
                await asyncio.wait([looking])  # to cancel this does not cancel the look
            self._looking = None
            if (change := self._after(looking.result(), left_s)) is not None:
                return change
            await asyncio.sleep(min(left_s, POLL_S))
        raise StopAsyncIteration

    def _begun_look(self) -> tuple[float, asyncio.Future[Found]]:
        """Returns the look of a cancelled call, or a new one. So even time-outs that are shorter
        than a query let the reader advance."""
        loop = asyncio.get_running_loop()
        if self._looking is None or self._looking[1].get_loop() is not loop:
            left_s = self._left_s()
            looking = loop.run_in_executor(None, self._look, left_s)
            looking.add_done_callback(lambda done: done.cancelled() or done.exception())  # nobody may ask for it
            self._looking = left_s, looking
        return self._looking

    def close(self) -> None:
        """Ends the iteration, from any thread."""
        self._has_ended = True

    def _is_over(self) -> bool:
        return self._has_ended or self._database.process.closed.is_set()

    def _left_s(self) -> float:
        if self._end_s is None:
            self._end_s = time.monotonic() + self._wait_s
        return max(0.0, self._end_s - time.monotonic())

    def _look(self, left_s: float) -> Found:
        """Returns the next record, if there is one. It changes nothing, since the thread of a
        cancelled call may still run it."""
        try:
            with self._database.reading() as tx:
                return self._next(tx, self._cursor)
        except NamespaceClosed:  # by another thread, just now
            return None
        except TransportError as error:
            if not left_s:  # to end in silence would say that nothing has changed
                raise
            self._database.tell_waiting(error)
            return None

    def _next(self, tx: Transaction, cursor: Any) -> Found:
        return feed.next_after(tx.connection, cursor)

    def _change(self, read: reading.Read, cursor: Any, record: FeedRecord) -> Change:
        return Change(read, cursor, record)

    def _after(self, found: Found, left_s: float) -> Optional[Change]:
        """Moves past what `_look` has found, and returns it."""
        if found is not None:
            cursor, record = found
            self._cursor, self._end_s, self._looking = cursor, None, None
            return self._change(partial(self._database.read, wait_s=self._wait_s), cursor, record)
        if self._database.process.gossip_failure is not None and not self._is_over():  # nothing more can come
            raise self._database.process.gossip_failure
        if not left_s:
            self._has_ended = True
        return None
