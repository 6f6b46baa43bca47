"""Gives programs the feed of changes as a namespace would have it that shows only usable DIDs.

A DID can become usable without any change of its own (`store.usable`). It is offered again

    after a change of    by
    a relative           walking the attachments, from the DIDs and links of that change
    the backlog          going back to the first change that came while something waited
    a restore            the same; meanwhile only what is not usable is passed on (R7.30)
    grants or members    offering everything

Only the cursor remembers anything, so a reader needs no right to write.
"""

from __future__ import annotations

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Collection, Iterator
from functools import partial
from hashlib import blake2b
from typing import NamedTuple, Optional

from more_itertools import chunked

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import codec, fields
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, did_of, fact_of
from nsync.errors import TransportError
from nsync.library import reading
from nsync.library.changes import Change, ChangeStream, Found, check_wait
from nsync.library.database import LibraryDatabase
from nsync.store import backlog, feed, usable
from nsync.store.feed import FeedCursor, FeedRecord
from nsync.store.sql.fact_set import FactSet
from nsync.store.transaction import Transaction

_READ_ALL = FeedCursor(0, b"\xff" * feed.TOKEN_BYTES)
"""A position that no feed knows, so that all is read again from there."""
_NOTHING_WAITS, _SEVERAL, _RESTORED = b"", b"?", b"r"
_COLLECTIONS = fields.DATASET + fields.CONTAINER
_LOG_ID_BYTES = 6
"""How much of a log's id is in a cursor."""

_Seqs = tuple[tuple[bytes, int], ...]


class UsableCursor(NamedTuple):
    """A position in the feed, with what is needed to offer DIDs again."""

    position: FeedCursor = _READ_ALL
    back_to: Optional[FeedCursor] = None
    """The position before the first change that came while something waited."""
    waits: bytes = _NOTHING_WAITS
    """The digest of what has waited since then; `_SEVERAL` if that has changed, and `_RESTORED`
    while all waits."""
    basis: Optional[bytes] = None
    """The digest of the charter and of the grants of `publish` and `suspend`."""
    applied: _Seqs = ()
    """How many ops of each log were applied."""
    is_at_end: bool = False
    """Whether the feed had nothing after `position`."""
    offered: _Seqs = ()
    """`applied` when last nothing was left to offer. Older states have been passed on."""

    @classmethod
    def read(cls, text: str) -> UsableCursor:
        """Reads what `str` makes, or the cursor of a plain change. Raises ValueError."""
        if not isinstance(text, str) or "." not in text:
            return cls(FeedCursor.read(text))
        position, _, rest = text.partition(".")
        try:
            back_to, *others = codec.load(urlsafe_b64decode(rest))
            return cls(FeedCursor.read(position), back_to and FeedCursor(*back_to), *others)
        except (ValueError, TypeError):
            raise ValueError(f"since={text!r} is not a whole cursor; give that of a change, or None") from None

    def __str__(self) -> str:
        rest = codec.pack((self.back_to, self.waits, self.basis, self.applied, self.is_at_end, self.offered))
        return f"{self.position}.{urlsafe_b64encode(rest).decode()}"


def stream(database: LibraryDatabase, since: Optional[str], wait_s: float, with_content: bool) -> UsableStream:
    """Returns the changes after the cursor `since`. Raises ValueError for a wrong argument."""
    check_wait(database, wait_s)
    with database.guard(writes=False):
        return UsableStream(database, since, wait_s, with_content)


class UsableStream(ChangeStream):
    """Yields each `UsableChange`."""

    def __init__(self, database: LibraryDatabase, since: Optional[str], wait_s: float, with_content: bool) -> None:
        super().__init__(database, UsableCursor() if since is None else UsableCursor.read(since), wait_s)
        self._with_content = with_content

    def _next(self, tx: Transaction, cursor: UsableCursor) -> Found:
        applied = {author[:_LOG_ID_BYTES]: seq for author, seq in backlog.applied_seqs(tx.branches).items()}
        if any(applied.get(log, 0) < seq for log, seq in cursor.applied):
            raise TransportError(
                "the database has less of the logs than when this cursor was made, so it may show data that were"
                " taken back since. After a restore, wait until it has caught up with its peers. If they lack the"
                " rest too, or if this is another database, begin without a cursor"
            )
        basis, waits = _basis(tx), _RESTORED if self._database.is_restored(tx) else _waits(tx)
        start, back_to = cursor.position if cursor.basis in (None, basis) else _READ_ALL, cursor.back_to
        found = feed.next_after(tx.connection, start)
        # Only at the end of the feed, so that going back delays no suspension that is there.
        if found is None and back_to is not None and waits != cursor.waits:
            start, back_to = back_to, None
            found = feed.next_after(tx.connection, start)
        if found is None:
            return None

        position, record = found
        if record.read_all:  # a DID that such a change leaves out counts as gone
            self._database.require_not_restored(tx)
        if back_to is not None:
            waits = waits if waits in (cursor.waits, _RESTORED) else _SEVERAL
        elif waits != _NOTHING_WAITS:
            back_to = start
        if start == _READ_ALL:
            record = record._replace(name="there is no cursor yet, or the charter or a grant has changed")
        offered = cursor.applied if cursor.is_at_end and cursor.back_to is None else cursor.offered
        is_at_end = position == feed.newest(tx.connection)
        return UsableCursor(position, back_to, waits, basis, tuple(applied.items()), is_at_end, offered), record

    def _change(self, read: reading.Read, cursor: UsableCursor, record: FeedRecord) -> Change:
        return UsableChange(read, cursor, record, self._database, self._with_content)


def _basis(tx: Transaction) -> bytes:
    grants = (recorded for home in tx.charter.organisations for recorded in tx.branches.grants_of(home))
    of_states = [recorded for recorded in grants if {"publish", "suspend"}.intersection(recorded.grant.verbs)]
    return _digest(tx.charter.hash, sorted(recorded.name for recorded in of_states if not recorded.revocations))


def _waits(tx: Transaction) -> bytes:
    """Returns a digest that changes when a log has ceased to lag, and again when the node has
    written the states that have waited for it."""
    stored = backlog.load(tx.connection)
    lags, being_written = stored.lagging(tx.branches), stored.free_scopes(tx.catalogue)
    return _digest(sorted(lags.items()), sorted(being_written)) if lags or being_written else _NOTHING_WAITS


def _digest(*values: object) -> bytes:
    return blake2b(repr(values).encode(), digest_size=8).digest()


class UsableChange(Change):
    """Names the DIDs that may have become usable, or have ceased to be."""

    def __init__(
        self,
        read: reading.Read,
        cursor: UsableCursor,
        record: FeedRecord,
        database: LibraryDatabase,
        with_content: bool,
    ) -> None:
        super().__init__(read, cursor, record)
        self._database, self._with_content = database, with_content
        self._only_takes_back = cursor.waits == _RESTORED
        self._offered = dict(cursor.offered)

    def _entries(self, dids: Collection[Did], types: str, tx: Transaction) -> dict[Did, Optional[DidEntry]]:
        entries = super()._entries(dids, types, tx)
        allowed = usable.Usability(tx, self._database.rucio_rows).usable(entries, self._with_content)
        if self._only_takes_back:  # the cursor goes back for the others
            return {did: None for did in entries if did not in allowed}
        self._database.require_not_restored(tx)
        return {did: entry if did in allowed else None for did, entry in entries.items()}

    def _parts(self, files_too: bool) -> Iterator[list[Did]]:
        """Yields the changed DIDs, what may inherit from them, and what contains any of these."""
        seen = FactSet()
        for part in self._with_relatives(files_too):
            yield from map(seen.add_new, chunked(part, reading.PAGE_DIDS))

    def _with_relatives(self, files_too: bool) -> Iterator[Collection[Did]]:
        for part in super()._parts(files_too):
            yield part
            yield self._above(self._read(partial(_of_type, part, _COLLECTIONS)))
        # A new file or a replica passes nothing on, and a link only to its child.
        for facts in chunked(self._record.listed_facts(), reading.PAGE_DIDS):
            roots = {fact.child for fact in facts if isinstance(fact, Attachment)}
            roots |= {fact.archive for fact in facts if isinstance(fact, Constituent)}
            roots |= self._read(partial(self._with_new_states, [fact for fact in facts if isinstance(fact, Did)]))
            for content in self._below(roots, files_too or self._with_content):
                yield content
                yield self._above(content)

    def _with_new_states(self, dids: Collection[Did], tx: Transaction) -> set[Did]:
        """Returns those of `dids` whose state may have changed. So a new title or inventory does
        not cost a walk through all content."""
        if self._record.instance is None:  # as when rows cease to be parked
            return set(dids)
        new = set()
        for key, slots in tx.catalogue.slots([Attribute(did, fields.OPENDATA) for did in dids]).items():
            did = did_of(fact_of(key))
            for slot in slots:
                author = tx.charter.by_author(slot.dot.author)
                # A grantee's statement takes effect later, when the home acknowledges it.
                is_of_home = author is not None and tx.charter.is_home(author, did.scope)
                if not is_of_home or slot.dot.seq > self._offered.get(slot.dot.author[:_LOG_ID_BYTES], 0):
                    new.add(did)
        return new

    def _below(self, roots: Collection[Did], files_too: bool) -> Iterator[Collection[Did]]:
        """Yields `roots` with their content. Another home may list one of the files."""
        links = self._read(lambda tx: usable.attachments_below(tx.catalogue, roots))
        reached = {*roots, *(link.child for link in links)}
        yield reached
        if files_too:
            datasets = self._read(partial(_of_type, reached, fields.DATASET))
            for stated in self._read(lambda tx: reading.links_from(tx.catalogue, datasets)).parts():
                yield {link.child for link in stated}

    def _above(self, dids: Collection[Did]) -> set[Did]:
        """Returns what contains `dids` at any depth, if content matters."""
        return self._read(lambda tx: usable.holders_of(tx.catalogue, dids)) if dids and self._with_content else set()


def _of_type(dids: Collection[Did], types: str, tx: Transaction) -> set[Did]:
    return usable.of_type(tx.catalogue, dids, types)
