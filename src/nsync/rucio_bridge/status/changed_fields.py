"""Decides which fields of an existing row are written: those whose shared value has changed (R7.5).

All other fields stay as local users have left them. At the origin of a change, only what another
instance has stated is written. Private keys are never written in an own DID (R7.5), and a doubtful
value is never overwritten (R7.28).

The catalogue goes on while a row waits. So the changed fields of a parked DID are stored in
`nsync_unwritten`, and so is a record id that does not fit. Each has a hash of its old value. By
that a drain tells an outdated value from one that users have set since (`without_outdated`).
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Optional

from sqlalchemy import ColumnElement, Connection, delete, insert, select

from nsync.core.catalogue.entries import DidEntry, Entry, changeable_values, row_values
from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace import fields
from nsync.core.namespace.canonical_json import normal_json
from nsync.core.namespace.keys import Attribute, Did, Fact, did_of
from nsync.crdt import Slot, maximal
from nsync.errors import some_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import istape
from nsync.rucio_access.tables.metadata import is_json, was_stated
from nsync.rucio_access.tables.private_values import PrivateKeys, with_keys
from nsync.rucio_access.tables.rows import matches
from nsync.rucio_bridge.status import cited_values, doubtful_rows, parked, waiting_states
from nsync.store import schema
from nsync.store.catalogue.changes import ChangedEntries
from nsync.store.redaction.stated_values import StatedValues
from nsync.store.sql import query_cache
from nsync.store.sql.bound_rows import is_among
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.long_keys import key_column, key_columns, key_in
from nsync.store.sql.queries import chunks

LOG = logging.getLogger(__name__)

RowTargets = Mapping[Fact, Optional[Entry]]
"""Facts, each with the entry that its row is to have; None if the row is to go."""

RowTarget = Callable[[Optional[Entry], Optional[Entry]], Optional[Entry]]
"""Takes an entry and its row, and returns what the row is to be."""

_EntriesWithRows = Mapping[Fact, tuple[DidEntry, DidEntry]]
"""DIDs, each with its new entry and its present row."""

_UNWRITTEN = schema.unwritten.c
_LATER = frozenset((fields.CLOSED, fields.OPENDATA, fields.DOI, fields.RECORD, fields.OPENDATA_META))
"""The fields that are written after all parts were read."""


class ChangedFields:
    """Decides for one batch."""

    def __init__(self, tx: RucioTransaction, is_captured: bool, repairs: Optional[RowTarget]) -> None:
        """`is_captured`: the changes were just read from the rows here. `repairs` decides instead
        what each row is to be, because the operator has asked for a repair."""
        self._tx, self.is_captured, self._repairs = tx, is_captured, repairs
        self.is_repair = repairs is not None
        self.has_parked = parked.has_any(tx.session)
        self._has_unwritten = not query_cache.is_known_empty(tx.connection, schema.unwritten)
        self._later: dict[Fact, set[str]] = {}
        """The changed fields among _LATER, for each DID that had a row."""
        self._before: dict[Fact, DidEntry] = {}
        """The replaced entries whose documents have private or suspect keys. Their statements may
        have become void."""
        self.to_read_again: set[Fact] = set()
        """The DIDs whose rows the next drain must read, since it may have to take something back:
        those that stay SUSPENDED, and those whose shared documents have private keys."""
        self.unpublished: Collection[Fact] = ()
        """The facts whose rows users have changed, if the batch is parked for that."""

    def targets(self, part: ChangedEntries, rows: Mapping[Fact, Entry]) -> dict[Fact, Optional[Entry]]:
        """Returns the facts whose rows must be written, each with what its row is to be."""
        if self._repairs is not None:
            targets = {fact: self._repairs(entry, rows.get(fact)) for fact, entry in part.items()}
        else:
            targets = self._with_only_changed_fields(part, rows)
        for did, was in part.before.items() if self._tx.private.patterns else ():
            if not isinstance(was, DidEntry) or was.opendata_meta is None:
                continue
            if self._tx.private.in_document(was.opendata_meta) or self._tx.doubts.in_row(was):
                self._before[did] = was
        kept = self._with_private_values(targets, rows)
        self._note_private(part, targets, kept)
        written = istape.as_written(self._tx.rows, doubtful_rows.preserve(self._tx, kept, rows, part.before))
        return {fact: target for fact, target in written.items() if not matches(target, rows.get(fact))}

    def _with_only_changed_fields(
        self, part: ChangedEntries, rows: Mapping[Fact, Entry]
    ) -> dict[Fact, Optional[Entry]]:
        """Returns the entries of `part`. For a DID with a row, that is the row with the fields that
        are to be written."""
        targets = dict(part)
        waiting = parked.among(self._tx.session, part.before) if self.has_parked else ()
        for did, was in part.before.items():
            if did not in waiting and has_same_row(was, part[did]):
                del targets[did]  # such as a new inventory: a row that is gone stays gone
        for did, names in self._to_write(part, rows).items():
            if names & _LATER:
                self._later.setdefault(did, set()).update(names & _LATER)
            if names or did in targets:
                targets[did] = _target(part[did], rows[did], names)
        return targets

    def later(self, part: RowTargets, rows: Mapping[Fact, Entry]) -> RowTargets:
        """Returns what the rows of DIDs are to be when they are closed and their open data are
        written."""
        if self._repairs is not None:
            targets = {fact: self._repairs(entry, rows.get(fact)) for fact, entry in part.items()}
        else:
            existed = (did for did in part if did in self._later and did in rows and part[did] is not None)
            targets = {**part, **{did: _target(part[did], rows[did], self._later[did]) for did in existed}}
        return doubtful_rows.preserve(self._tx, self._with_private_values(targets, rows), rows, self._before)

    def _with_private_values(self, targets: RowTargets, rows: Mapping[Fact, Entry]) -> RowTargets:
        """Returns `targets` with the private values that their rows have now."""
        if not self._tx.private.patterns:
            return targets
        kept = dict(targets)
        for did, target in targets.items():
            row = rows.get(did)
            if not isinstance(did, Did) or not isinstance(target, DidEntry):
                continue
            if (private := self._tx.private_in(did.scope)).patterns:
                kept[did] = private.with_values_of(target, row if isinstance(row, DidEntry) else None)
            elif isinstance(row, DidEntry) and row.opendata_meta != target.opendata_meta:
                document = with_keys(target.opendata_meta, self._added_here(did, row))
                kept[did] = target._replace(opendata_meta=document)
        return kept

    def _added_here(self, did: Did, row: DidEntry) -> dict[str, Any]:
        """Returns the private keys that users have added to the document of a foreign DID. A value
        that came from a log is not among them, so that its home can remove it."""
        private = self._tx.private.in_document(row.opendata_meta)
        if not private:
            return {}
        stated, was = StatedValues(self._tx.catalogue, Attribute(did, fields.OPENDATA_META)), self._before.get(did)
        before = self._tx.private.in_document(was and was.opendata_meta)
        return {
            key: value
            for key, value in private.items()
            if (key, value) not in before.items() and not stated.statements_of(row.opendata_meta, key).certain
        }

    def _note_private(self, part: ChangedEntries, targets: RowTargets, kept: RowTargets) -> None:
        """Logs that other instances have set private keys, which the rows do not get. A document
        may repeat a value of this instance in such a key, so the next drain judges it."""
        if kept is targets or self.is_captured or self._tx.is_applying_own_log:
            return
        private = {
            did: self._tx.private_in(did_of(did).scope).values_in(entry)
            for did, entry in part.items()
            if isinstance(entry, DidEntry)
        }
        self.to_read_again.update(did for did in private if fields.OPENDATA_META in private[did])
        if dids := [did for did in private if private[did] and targets.get(did) != kept.get(did)]:
            LOG.warning(
                "values that others have stated for %s are not written here, since their keys are private",
                some_of(list(map(str, dids))),
            )

    def _to_write(self, part: ChangedEntries, rows: Mapping[Fact, Entry]) -> dict[Fact, set[str]]:
        """Returns the fields to write for each DID that is shown and has a row: those that have
        changed in the catalogue, differ from the row, and are not protected."""
        pairs: dict[Fact, tuple[DidEntry, DidEntry]] = {}
        for did, entry in part.items():
            row = rows.get(did)
            if isinstance(entry, DidEntry) and isinstance(row, DidEntry):
                pairs[did] = (entry, row)
        changed = self._changed(part, pairs)
        to_write = {did: changed[did] & different_fields(entry, row) for did, (entry, row) in pairs.items()}
        for key in self._protected(self._perhaps_protected(to_write, pairs), pairs):
            to_write[key.fact].remove(key.field)
        for did in self._suspended_without_nsync(part, pairs):
            to_write[did].discard(fields.OPENDATA)
            self.to_read_again.add(did)
        return to_write

    def _suspended_without_nsync(self, part: ChangedEntries, pairs: _EntriesWithRows) -> list[Did]:
        """Returns the SUSPENDED rows of DIDs that come back as PUBLIC in the own log, and that
        these tables have never shown. They were suspended while nothing was captured (R4.5).

        It also returns the own records whose name a grantee makes again after erasing them (R5.7).
        """
        tx = self._tx
        author = None if tx.applying is None or self.is_captured else tx.charter.by_author(tx.applying)
        is_foreign = author is not None and author.organisation != tx.me.organisation
        if not is_foreign and not tx.is_applying_own_log:
            return []
        dids = []
        for did, (entry, row) in pairs.items():
            if entry.opendata == fields.PUBLIC and row.opendata == fields.SUSPENDED and part.before.get(did) is None:
                dids.append(did_of(did))
        if not dids:
            return []
        if is_foreign:
            own = {did for did in dids if tx.charter.is_home(tx.me, did.scope)}
            return [did_of(left.fact) for left in parked.leftovers(tx.session) if left.fact in own] if own else []
        # nsync itself suspends rows: those that wait, leftovers, and withdrawn ones.
        by_nsync = {*fields_of(self._tx.connection, dids), *parked.among(self._tx.session, dids)}
        statements = self._tx.catalogue.about(dids)
        return [did for did in dids if did not in by_nsync and not was_stated(statements[did], did, fields.WITHDRAWN)]

    def _perhaps_protected(self, to_write: Mapping[Fact, set[str]], pairs: _EntriesWithRows) -> list[Attribute]:
        """Returns the fields for which `_protected` must read the statements: those that would be
        deleted, and those that were just captured, unless they wait with a postponed state."""
        dids = [did for did, names in to_write.items() if names]
        postponed = waiting_states.among(self._tx.connection, dids) if self._has_unwritten else {}
        keys = []
        for did in dids:
            entry, _ = pairs[did]
            stated = entry.stated()
            for field in to_write[did]:
                is_just_captured = self.is_captured and field not in postponed.get(did, ())
                if is_just_captured or field not in stated:
                    keys.append(Attribute(did, field))
        return keys

    def _changed(self, part: ChangedEntries, pairs: _EntriesWithRows) -> dict[Fact, set[str]]:
        """Returns the fields whose shared value has changed since the row was written. If that is
        not known, these are all that anybody has stated."""
        unwritten = fields_of(self._tx.connection, pairs) if self._has_unwritten else {}
        waiting = parked.among(self._tx.session, pairs) if self.has_parked else ()
        changed: dict[Fact, set[str]] = {}
        unknown = []
        for did, (entry, row) in pairs.items():
            changed[did] = set(unwritten.get(did, ()))
            was = part.before.get(did)
            if isinstance(was, DidEntry):
                changed[did] |= different_fields(entry, was)
            # Only an earlier entry that was written tells from which values the row came.
            is_unknown = did not in unwritten and (was is None or did in waiting)
            if is_unknown and different_fields(entry, row):
                unknown.append(did_of(did))
        if unknown:
            for did, statements in self._tx.catalogue.about(unknown).items():
                entry, row = pairs[did]
                changed[did].update(entry.stated())
                changed[did].update(field for field in row.stated() if was_stated(statements, did, field))
                # A grantee that makes an erased record again ends its large document (R3.8). Nobody
                # has retracted that, so it stays at the home (R5.7).
                if entry.opendata_meta is None and self._tx.charter.is_home(self._tx.me, did.scope):
                    slots = statements.slots.get(Attribute(did, fields.OPENDATA_META), ())
                    if did in waiting and not any(slot.retract for slot in slots):
                        changed[did].discard(fields.OPENDATA_META)
        return changed

    def _protected(self, keys: Collection[Attribute], pairs: _EntriesWithRows) -> Iterator[Attribute]:
        """Yields those of the fields `keys` that stay in the row although their entries have
        changed."""
        if not keys:
            return
        catalogue = self._tx.catalogue
        states = [Attribute(key.fact, fields.OPENDATA) for key in keys if key.field == fields.CLOSED]
        reader = SlotReader(catalogue.rulings)
        slots = catalogue.values([*keys, *states])
        for key in keys:
            entry, row = pairs[key.fact]
            its_slots = list(slots.get(key, ()))
            if key.field == fields.CLOSED:  # open data are closed too
                its_slots += slots.get(Attribute(key.fact, fields.OPENDATA), ())
            if _has_no_room(reader, key, its_slots, entry) or self._is_own_change(reader, key, its_slots, row):
                yield key

    def _is_own_change(self, reader: SlotReader, key: Attribute, slots: list[Slot], row: DidEntry) -> bool:
        """Tells whether this instance has just stated a field from its row, or has taken it back
        because it is private."""
        if not slots:
            return False
        if any(reader.name(slot.dot.author) != self._tx.me.name for slot in maximal(slots, reader.past)):
            return False
        if key.field in self._tx.private.public_values(row):
            return True
        return self.is_captured and not cited_values.is_replaced(self._tx, key, row)

    # ---- what waits

    def note_waiting(self, part: ChangedEntries, rows: Mapping[Fact, Entry], waiting: Collection[Fact]) -> None:
        """Stores the changed fields of those DIDs in `part` that are about to be parked and have a
        row. Nothing is stored of one that has left: any field may differ when it comes back."""
        self.note_written([did for did in waiting if isinstance(did, Did) and part[did] is None])
        unwritten = self._to_write(part, {did: rows[did] for did in waiting if did in rows})
        # The entry comes first, since the holder of a lock may just have committed a change.
        before = {did: rows[did] for did in unwritten if did not in self.unpublished}
        self._store(unwritten, {**before, **part.before})

    def note_unread(self, part: ChangedEntries) -> None:
        """Does the same for all DIDs in `part`, without their rows."""
        self.note_written([did for did, entry in part.items() if entry is None])
        stored, unwritten = fields_of(self._tx.connection, part.before), {}
        for did, was in part.before.items():
            if isinstance(was, DidEntry) and isinstance(entry := part[did], DidEntry):
                unwritten[did] = different_fields(was, entry).union(stored.get(did, ()))
        self._store(unwritten, part.before)

    def _store(self, unwritten: Mapping[Fact, set[str]], before: Mapping[Fact, Entry]) -> None:
        """Stores these as all unwritten fields of their DIDs. One that has waited before keeps its
        old value."""
        connection = self._tx.connection
        stored = fields_of(connection, unwritten, _UNWRITTEN.old_value)
        changed = [did for did, names in unwritten.items() if names != stored.get(did, {}).keys()]
        rows = []
        for did in changed:
            old_values = {**_hashes(before.get(did), unwritten[did], self._tx.private), **stored.get(did, {})}
            rows += [(*key_columns(did), field, old_values[field]) for field in sorted(unwritten[did])]
        forget(connection, changed)
        bulk_insert(connection, schema.unwritten.name, ("key", "whole", "field", "old_value"), rows)

    def note_record_id(self, did: Fact, reason: Optional[str]) -> None:
        """Stores that the record id of `did` is not written."""
        key, whole = key_columns(did)
        self._tx.connection.execute(
            delete(schema.unwritten).where(_UNWRITTEN.key == key, _UNWRITTEN.field == fields.RECORD)
        )
        row = {"key": key, "whole": whole, "field": fields.RECORD, "reason": reason}
        self._tx.connection.execute(insert(schema.unwritten), row)

    def note_written(self, dids: Collection[Fact]) -> None:
        """Forgets the fields that waited of `dids`."""
        if self._has_unwritten:
            forget(self._tx.connection, dids)


def without_outdated(
    tx: RucioTransaction, rows: Mapping[Fact, Entry], shown: Mapping[Fact, Entry]
) -> dict[Fact, Entry]:
    """Returns the rows of parked DIDs as they will be, apart from what users have changed since. If
    an old value is not known, it cannot be told from such a change, and counts as outdated."""
    waiting = parked.among(tx.session, [did for did in rows if isinstance(did, Did)], had_row=(True,))
    current: dict[Fact, Entry] = {}
    for did, old_values in fields_of(tx.connection, rows.keys() & waiting, _UNWRITTEN.old_value).items():
        if isinstance(row := rows[did], DidEntry) and isinstance(entry := shown.get(did), DidEntry):
            hashes, stated = _hashes(row, old_values, tx.private), entry.stated()
            outdated = [field for field, old_value in old_values.items() if old_value in (None, hashes[field])]
            current[did] = row.with_values({field: stated.get(field) for field in outdated})
    return current


def _hashes(entry: Optional[Entry], names: Collection[str], private: PrivateKeys) -> dict[str, bytes]:
    """Returns a hash of each of these fields, which is the same for an entry and its row. So the
    private keys of a document do not count."""
    stated, hashes = entry.stated() if isinstance(entry, DidEntry) else {}, {}
    for field in names:
        value = stated.get(field)
        if field == fields.OPENDATA_META and private.patterns:
            public = private.public_document(value)
            value = None if public == "{}" else public
        if value is not None and is_json(field):
            value = normal_json(value)
        hashes[field] = hashlib.blake2b(ascii(value).encode(), digest_size=16).digest()
    return hashes


def fields_of(
    connection: Connection, dids: Collection[Fact], column: ColumnElement[Any] = _UNWRITTEN.reason
) -> dict[Fact, dict[str, Any]]:
    """Returns the fields of `dids` that are not written, each with its reason or another column."""
    unwritten: dict[Fact, dict[str, Any]] = {}
    by_key = {key_column(did): did for did in dids}
    for some in chunks(sorted(by_key)):
        for row in connection.execute(select(schema.unwritten).where(is_among(connection, _UNWRITTEN.key, some))):
            unwritten.setdefault(by_key[row.key], {})[row.field] = row._mapping[column]
    return unwritten


def without_their_record_id(connection: Connection) -> list[Did]:
    """Returns the DIDs that are here without their record id, because it is taken or too large."""
    is_taken = (_UNWRITTEN.field == fields.RECORD) & _UNWRITTEN.reason.is_not(None)
    rows = connection.execute(select(_UNWRITTEN.key, _UNWRITTEN.whole).where(is_taken))
    return [Did(*key_in(row)[1:]) for row in rows]


def forget(connection: Connection, dids: Collection[Fact]) -> None:
    """Deletes the stored fields of `dids`."""
    for some in chunks(sorted(map(key_column, dids))):
        connection.execute(delete(schema.unwritten).where(is_among(connection, _UNWRITTEN.key, some)))


def _has_no_room(reader: SlotReader, key: Attribute, slots: list[Slot], entry: DidEntry) -> bool:
    """Tells whether a metadata field has a shared value, and is missing from the entry only because
    that is full."""
    if key.field in _LATER or key.field in entry.stated():
        return False
    chosen = reader.value(key, slots)
    return chosen is not None and chosen.value is not False


def different_fields(one: DidEntry, other: DidEntry) -> set[str]:
    """Returns the fields of a row in which two entries differ."""
    if changeable_values(one) == changeable_values(other):
        return set()
    return {field for field, _ in one.stated().items() ^ other.stated().items()}


def has_same_row(was: Optional[Entry], entry: Optional[Entry]) -> bool:
    """Tells whether a DID has changed only in what no row stores, such as its inventory."""
    return isinstance(was, DidEntry) and isinstance(entry, DidEntry) and row_values(was) == row_values(entry)


def _target(entry: Optional[Entry], row: Entry, names: Collection[str]) -> DidEntry:
    """Returns `row` with the identity of `entry`, and with its values of the fields `names`."""
    assert isinstance(entry, DidEntry) and isinstance(row, DidEntry)
    stated = entry.stated()
    changed = row.with_values({field: stated.get(field) for field in names}) if names else row
    return changed._replace(identity=entry.identity, origin=entry.origin)
