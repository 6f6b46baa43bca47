"""Decides which fields of an existing row are written: those whose shared value has changed (R7.5).

All other fields stay as local users have left them. At the origin of a change, only what another
instance has stated is written.

The catalogue goes on while a row waits. So the changed fields of a parked DID are kept in
`nsync_unwritten`, and so is a record id that a local DID has.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Optional

from sqlalchemy import Connection, delete, insert, select

from nsync.core.catalogue.entries import DidEntry, Entry, changeable_values, row_values
from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, Fact, did_of
from nsync.crdt import Slot, maximal
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.metadata import was_stated
from nsync.rucio_access.tables.rows import matches
from nsync.rucio_bridge import parked, waiting_states
from nsync.store import schema
from nsync.store.catalogue.changes import ChangedEntries
from nsync.store.sql import query_cache
from nsync.store.sql.bound_rows import is_among
from nsync.store.sql.long_keys import key_column, key_columns, key_in
from nsync.store.sql.queries import chunks

RowTargets = Mapping[Fact, Optional[Entry]]
"""Facts, each with the entry that its row is to have; None if the row is to go."""

RowTarget = Callable[[Optional[Entry], Optional[Entry]], Optional[Entry]]
"""Takes an entry and its row, and returns what the row is to be."""

_UNWRITTEN = schema.unwritten.c
_LATER = frozenset((fields.CLOSED, fields.OPENDATA, fields.DOI, fields.RECORD, fields.OPENDATA_META))
"""The fields that are written after all parts were read."""


class ChangedFields:
    """Decides for one batch."""

    def __init__(self, tx: RucioTransaction, is_captured: bool, repairs: Optional[RowTarget]) -> None:
        """`is_captured`: the changes were just read from the rows here. `repairs` decides instead
        what each row is to be, because the operator has asked for a repair."""
        self._tx, self.is_captured, self._repairs = tx, is_captured, repairs
        self.has_parked = parked.has_any(tx.session)
        self._has_unwritten = not query_cache.is_known_empty(tx.connection, schema.unwritten)
        self._later: dict[Fact, set[str]] = {}

    def targets(self, part: ChangedEntries, rows: Mapping[Fact, Entry]) -> dict[Fact, Optional[Entry]]:
        """Returns the facts whose rows must be written, each with what its row is to be."""
        found = dict(part)
        if self._repairs is not None:
            found = {fact: self._repairs(entry, rows.get(fact)) for fact, entry in found.items()}
        else:
            waiting = parked.among(self._tx.session, part.before) if self.has_parked else ()
            for did, was in part.before.items():
                if did not in waiting and has_same_row(was, part[did]):
                    del found[did]  # such as a new inventory: a row that is gone stays gone
            for did, names in self._to_write(part, rows).items():
                if names & _LATER:
                    self._later.setdefault(did, set()).update(names & _LATER)
                if names or did in found:
                    found[did] = _target(part[did], rows[did], names)
        return {fact: entry for fact, entry in found.items() if not matches(entry, rows.get(fact))}

    def later(self, part: RowTargets, rows: Mapping[Fact, Entry]) -> RowTargets:
        """Returns what the rows of DIDs are to be when they are closed and their open data are
        written."""
        existed = (did for did in part if did in self._later and did in rows and part[did] is not None)
        return {**part, **{did: _target(part[did], rows[did], self._later[did]) for did in existed}}

    def _to_write(self, part: ChangedEntries, rows: Mapping[Fact, Entry]) -> dict[Fact, set[str]]:
        """Returns the fields to write for each DID that is shown and has a row."""
        both = {
            did: (entry, row)
            for did, entry in part.items()
            if isinstance(entry, DidEntry) and isinstance(row := rows.get(did), DidEntry)
        }
        changed = self._changed(part, both)
        found = {did: changed[did] & different_fields(entry, row) for did, (entry, row) in both.items()}
        stated = {did: both[did][0].stated() for did, names in found.items() if names}
        waiting = waiting_states.among(self._tx.connection, stated) if self._has_unwritten else {}
        doubtful = [
            Attribute(did, field)
            for did in stated
            for field in found[did]
            if (self.is_captured and field not in waiting.get(did, ())) or field not in stated[did]
        ]
        for key in self._not_asked_for(doubtful, both):
            found[key.fact].remove(key.field)
        return found

    def _changed(self, part: ChangedEntries, both: Mapping[Fact, tuple[DidEntry, DidEntry]]) -> dict[Fact, set[str]]:
        """Returns the fields whose shared value has changed since the row was written. If that is
        not known, these are all that anybody has stated."""
        unwritten = fields_of(self._tx.connection, both) if self._has_unwritten else {}
        waiting = parked.among(self._tx.session, both) if self.has_parked else ()
        found = {did: set(unwritten.get(did, ())) for did in both}
        unknown = []
        for did, (entry, row) in both.items():
            was = part.before.get(did)
            if isinstance(was, DidEntry):
                found[did] |= different_fields(entry, was)
            if did not in unwritten and (was is None or did in waiting) and different_fields(entry, row):
                unknown.append(did_of(did))
        for did, about in self._tx.catalogue.about(unknown).items() if unknown else ():
            entry, row = both[did]
            found[did] |= {field for field in row.stated() if was_stated(about, did, field)} | entry.stated().keys()
        return found

    def _not_asked_for(
        self, wanted: Collection[Attribute], both: Mapping[Fact, tuple[DidEntry, DidEntry]]
    ) -> Iterable[Attribute]:
        """Yields the fields that stay although their entries have changed: those that this instance
        has just stated, those that it has taken back because they are private, and those for which
        the entry only has no room."""
        if not wanted:
            return
        tx = self._tx
        states = [Attribute(key.fact, fields.OPENDATA) for key in wanted if key.field == fields.CLOSED]
        reader, slots = SlotReader(tx.catalogue.rulings), tx.catalogue.values([*wanted, *states])
        for key in wanted:
            entry, row = both[key.fact]
            stated = [*slots.get(key, ())]
            if key.field == fields.CLOSED:  # open data are closed too
                stated += slots.get(Attribute(key.fact, fields.OPENDATA), ())
            is_mine = bool(stated) and all(
                reader.name(slot.dot.author) == tx.me.name for slot in maximal(stated, reader.past)
            )
            has_no_room = (
                key.field not in _LATER and key.field not in entry.stated() and _has_value(reader, key, stated)
            )
            if has_no_room or (is_mine and (self.is_captured or key.field in tx.private.public_values(row))):
                yield key

    # ---- what waits

    def note_waiting(self, part: ChangedEntries, rows: Mapping[Fact, Entry], waiting: Collection[Fact]) -> None:
        """Keeps the changed fields of those DIDs in `part` that are about to be parked and have a
        row. Of one that has left, any field may be another when it comes back."""
        self.note_written([did for did in waiting if isinstance(did, Did) and part[did] is None])
        for did, names in self._to_write(part, {did: rows[did] for did in waiting if did in rows}).items():
            self.note(did, dict.fromkeys(names))

    def note(self, did: Fact, reasons: Mapping[str, Optional[str]]) -> None:
        """Keeps these fields as all that is not written of `did`, each with its reason."""
        if fields_of(self._tx.connection, [did]).get(did, {}) == reasons:
            return
        forget(self._tx.connection, [did])
        key, whole = key_columns(did)
        if rows := [{"key": key, "whole": whole, "field": field, "reason": why} for field, why in reasons.items()]:
            self._tx.connection.execute(insert(schema.unwritten), rows)

    def note_written(self, dids: Collection[Fact]) -> None:
        """Forgets the fields that waited of `dids`."""
        if self._has_unwritten:
            forget(self._tx.connection, dids)


def fields_of(connection: Connection, dids: Collection[Fact]) -> dict[Fact, dict[str, Optional[str]]]:
    """Returns the fields of `dids` that are not written, each with its reason if it has one."""
    found: dict[Fact, dict[str, Optional[str]]] = {}
    named = {key_column(did): did for did in dids}
    for some in chunks(sorted(named)):
        for row in connection.execute(select(schema.unwritten).where(is_among(connection, _UNWRITTEN.key, some))):
            found.setdefault(named[row.key], {})[row.field] = row.reason
    return found


def without_their_number(connection: Connection) -> list[Did]:
    """Returns the DIDs that are here without their record id, because a local DID has it."""
    is_taken = (_UNWRITTEN.field == fields.RECORD) & _UNWRITTEN.reason.is_not(None)
    rows = connection.execute(select(_UNWRITTEN.key, _UNWRITTEN.whole).where(is_taken))
    return [Did(*key_in(row)[1:]) for row in rows]


def forget(connection: Connection, dids: Collection[Fact]) -> None:
    """Deletes what is kept about `dids`."""
    for some in chunks(sorted(map(key_column, dids))):
        connection.execute(delete(schema.unwritten).where(is_among(connection, _UNWRITTEN.key, some)))


def _has_value(reader: SlotReader, key: Attribute, slots: list[Slot]) -> bool:
    chosen = reader.value(key, slots)
    return chosen is not None and chosen.value is not False


def different_fields(one: DidEntry, other: DidEntry) -> set[str]:
    """Returns the fields of a row in which two entries differ."""
    if changeable_values(one) == changeable_values(other):
        return set()
    return {field for field, _ in one.stated().items() ^ other.stated().items()}


def has_same_row(was: Optional[Entry], entry: Optional[Entry]) -> bool:
    """Tells whether a DID has changed only in what no row holds, such as its inventory."""
    return isinstance(was, DidEntry) and isinstance(entry, DidEntry) and row_values(was) == row_values(entry)


def _target(entry: Optional[Entry], row: Entry, names: Collection[str]) -> DidEntry:
    """Returns `row` with the identity of `entry`, and with its values of the fields `names`."""
    assert isinstance(entry, DidEntry) and isinstance(row, DidEntry)
    stated = entry.stated()
    changed = row.with_values({field: stated.get(field) for field in names}) if names else row
    return changed._replace(identity=entry.identity, origin=entry.origin)
