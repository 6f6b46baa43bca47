"""Decides which fields of an existing DID are written into its row: only those whose shared value
has changed (R7.5). `incoming.attempt` asks this before it writes, and `incoming.parking` before it
parks.

A user of cms has edited the title of atlas:d in the Rucio of cms. Then atlas changes the DOI of d.
cms writes the DOI, and leaves the title as its user has set it.

Three kinds of values stay in a row even if the shared value changes:

    own change   a value that this instance has just published from that row
    private      the value of a key that the operator has declared private, in an own DID
    doubtful     a value that looks personal, and was therefore not published (R7.28)

The catalogue goes on changing while a row is parked, and forgets which fields have changed. So
these fields are stored in the table `nsync_unwritten`, each with a hash of its old value.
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
from nsync.core.namespace.blanks import is_json
from nsync.core.namespace.canonical_json import normal_json
from nsync.core.namespace.keys import Attribute, Did, Fact, did_of
from nsync.crdt import Slot, maximal
from nsync.errors import some_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import istape
from nsync.rucio_access.tables.metadata import was_stated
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
"""The fields that an attempt writes last, when the content of all collections is there."""


class ChangedFields:
    """Computes the targets for the rows of one batch, and stores the fields that stay unwritten."""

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
        """The earlier entries whose documents have private or doubtful keys. They tell which of
        these values came from a log, even if their statements have become void."""
        self.to_read_again: set[Fact] = set()
        """The DIDs whose rows the next drain must read, since it may have to take something back:
        those that stay SUSPENDED, and those whose shared documents have private fields."""

    def targets(self, part: ChangedEntries, rows: Mapping[Fact, Entry]) -> dict[Fact, Optional[Entry]]:
        """Returns the facts whose rows must be written, each with its target. It remembers the
        changed fields for `later`."""
        if self._repairs is not None:
            shared = {fact: self._repairs(entry, rows.get(fact)) for fact, entry in part.items()}
        else:
            shared = self._with_only_changed_fields(part, rows)
        self._remember_earlier_documents(part)  # first, since the next step compares with them
        with_private = self._with_private_values(shared, rows)
        self._note_private(part, shared, with_private)
        with_doubtful = doubtful_rows.preserve(self._tx, with_private, rows, part.before)
        targets = istape.as_written(self._tx.rows, with_doubtful)
        return {fact: target for fact, target in targets.items() if not matches(target, rows.get(fact))}

    def _remember_earlier_documents(self, part: ChangedEntries) -> None:
        if not self._tx.private.patterns:
            return
        for did, was in part.before.items():
            if not isinstance(was, DidEntry) or was.opendata_meta is None:
                continue
            if self._tx.private.in_document(was.opendata_meta) or self._tx.doubts.in_row(was):
                self._before[did] = was

    def _with_only_changed_fields(
        self, part: ChangedEntries, rows: Mapping[Fact, Entry]
    ) -> dict[Fact, Optional[Entry]]:
        """Returns the targets of `part`. For a DID that has a row, the target is that row with
        the new values of the fields to write. For any other fact it is the entry."""
        targets = dict(part)
        waiting = parked.among(self._tx.session, part.before) if self.has_parked else ()
        for did, was in part.before.items():
            if did not in waiting and has_same_row(was, part[did]):
                del targets[did]  # the change is in no column, so a row that is gone stays gone
        for did, names in self._to_write(part, rows).items():
            if names & _LATER:
                self._later.setdefault(did, set()).update(names & _LATER)
            if names or did in targets:
                targets[did] = _target(part[did], rows[did], names)
        return targets

    def later(self, part: RowTargets, rows: Mapping[Fact, Entry]) -> RowTargets:
        """Returns the targets for the last steps of an attempt, which close collections and write
        open data. These steps get only DIDs that `targets` has returned before."""
        if self._repairs is not None:
            targets = {fact: self._repairs(entry, rows.get(fact)) for fact, entry in part.items()}
        else:
            targets = dict(part)
            for did, entry in part.items():
                if did in self._later and did in rows and entry is not None:
                    targets[did] = _target(entry, rows[did], self._later[did])
        with_private = self._with_private_values(targets, rows)
        return doubtful_rows.preserve(self._tx, with_private, rows, self._before)

    def _with_private_values(self, targets: RowTargets, rows: Mapping[Fact, Entry]) -> RowTargets:
        """Returns `targets` with the private values that their rows have now.

        At atlas the key "contact" is private. cms has a grant, and replaces the document of atlas:d
        with one that lacks this key. The row at atlas gets the new document with the old contact.
        """
        if not self._tx.private.patterns:
            return targets
        with_private = dict(targets)
        for did, target in targets.items():
            row = rows.get(did)
            if not isinstance(did, Did) or not isinstance(target, DidEntry):
                continue
            private = self._tx.private_in(did.scope)  # it has no patterns in a foreign scope
            if private.patterns:
                with_private[did] = private.with_values_of(target, row if isinstance(row, DidEntry) else None)
            elif isinstance(row, DidEntry) and row.opendata_meta != target.opendata_meta:
                document = with_keys(target.opendata_meta, self._added_here(did, row))
                with_private[did] = target._replace(opendata_meta=document)
        return with_private

    def _added_here(self, did: Did, row: DidEntry) -> dict[str, Any]:
        """Returns the private fields that users have added to the document of a foreign DID. A
        value that came from a log is not among them, so that its home can remove it."""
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

    def _note_private(self, part: ChangedEntries, shared: RowTargets, with_private: RowTargets) -> None:
        """Logs that other instances have set private fields, which the rows do not get. A document
        may repeat a value of this instance in such a key, so the next drain judges it."""
        has_private_keys = with_private is not shared
        if not has_private_keys or self.is_captured or self._tx.is_applying_own_log:
            return
        not_written = []
        for did, entry in part.items():
            if not isinstance(entry, DidEntry):
                continue
            private_values = self._tx.private_in(did_of(did).scope).values_in(entry)
            if fields.OPENDATA_META in private_values:
                self.to_read_again.add(did)
            if private_values and shared.get(did) != with_private.get(did):
                not_written.append(str(did))
        if not_written:
            LOG.warning(
                "values that others have published for %s are not written here, since these fields are private",
                some_of(not_written),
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
        candidates = self._perhaps_protected(to_write, pairs)
        for key in self._protected(candidates, pairs):
            to_write[key.fact].remove(key.field)
        for did in self._suspended_without_nsync(part, pairs):
            to_write[did].discard(fields.OPENDATA)
            self.to_read_again.add(did)
        return to_write

    def _suspended_without_nsync(self, part: ChangedEntries, pairs: _EntriesWithRows) -> list[Did]:
        """Returns the DIDs that enter the namespace as PUBLIC, and whose rows must stay SUSPENDED.

        There are two cases:

        - atlas removes nsync's tables, suspends d, and installs nsync again. Its own log comes back
          from the peers, and says that d is PUBLIC. The suspension is newer (R4.5).
        - cms has a grant, and erases the record atlas:d. The row stays at atlas as a suspended
          leftover. A new DID of cms with that name must not make it PUBLIC (R5.7).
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
        return self._own_leftovers(dids) if is_foreign else self._suspended_by_users(dids)

    def _own_leftovers(self, dids: Collection[Did]) -> list[Did]:
        own = {did for did in dids if self._tx.charter.is_home(self._tx.me, did.scope)}
        if not own:
            return []
        return [did_of(leftover.fact) for leftover in parked.leftovers(self._tx.session) if leftover.fact in own]

    def _suspended_by_users(self, dids: Collection[Did]) -> list[Did]:
        """Returns the suspended `dids` that nsync cannot have suspended itself. It does that to
        rows that wait, to leftovers, and to withdrawn DIDs."""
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
        """Returns for each DID the fields whose shared value has changed since its row was written:
        those that change now, and those that are stored as unwritten."""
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
        if not unknown:
            return changed

        # Without that knowledge, each field counts as changed that anybody has ever stated.
        for did, statements in self._tx.catalogue.about(unknown).items():
            entry, row = pairs[did]
            changed[did].update(entry.stated())
            changed[did].update(field for field in row.stated() if was_stated(statements, did, field))
            # A grantee erases a record of this home and makes it again. Its large document is no
            # longer shown (R3.8). Nobody has retracted it, so it stays in the home's row (R5.7).
            if entry.opendata_meta is None and self._tx.charter.is_home(self._tx.me, did.scope):
                slots = statements.slots.get(Attribute(did, fields.OPENDATA_META), ())
                if did in waiting and not any(slot.retract for slot in slots):
                    changed[did].discard(fields.OPENDATA_META)
        return changed

    def _protected(self, keys: Collection[Attribute], pairs: _EntriesWithRows) -> Iterator[Attribute]:
        """Yields the fields among `keys` that stay in the row although their entries have
        changed. Such a field is an own change, or is missing only because the entry is full."""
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

    # ---- unwritten fields

    def note_waiting(
        self,
        part: ChangedEntries,
        rows: Mapping[Fact, Entry],
        waiting: Collection[Fact],
        unpublished: Collection[Fact],
    ) -> None:
        """Stores the changed fields of the `waiting` DIDs, which are about to be parked, if they
        have a row. Users have just changed the rows in `unpublished`, so these have no old values.

        Nothing is stored of a DID that has left, since any field may differ when it comes back.
        """
        self.note_written([did for did in waiting if isinstance(did, Did) and part[did] is None])
        unwritten = self._to_write(part, {did: rows[did] for did in waiting if did in rows})
        # The old values are those of the earlier entry. The row is only the second choice, since
        # the holder of a lock may just have committed a change.
        old_rows = {did: rows[did] for did in unwritten if did not in unpublished}
        self._store(unwritten, {**old_rows, **part.before})

    def note_unread(self, part: ChangedEntries, suspended: Collection[Fact]) -> None:
        """Stores the changed fields of all DIDs in `part`, which is parked without reading rows.
        The state of the `suspended` ones is written already."""
        self.note_written([did for did, entry in part.items() if entry is None])
        stored = fields_of(self._tx.connection, part.before)
        unwritten = {}
        for did, was in part.before.items():
            entry = part[did]
            if isinstance(was, DidEntry) and isinstance(entry, DidEntry):
                unwritten[did] = different_fields(was, entry).union(stored.get(did, ()))
                if did in suspended:
                    unwritten[did].discard(fields.OPENDATA)
        self._store(unwritten, part.before)

    def _store(self, unwritten: Mapping[Fact, set[str]], before: Mapping[Fact, Entry]) -> None:
        """Replaces the stored fields of each DID in `unwritten`. A field that was stored already
        retains the hash of its old value; a new one gets that of its value in `before`."""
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
        """Deletes the unwritten fields of `dids`, since they no longer wait."""
        if self._has_unwritten:
            forget(self._tx.connection, dids)


def without_outdated(
    tx: RucioTransaction, rows: Mapping[Fact, Entry], shown: Mapping[Fact, Entry]
) -> dict[Fact, Entry]:
    """Returns the rows of parked DIDs with each outdated value replaced by the shared one.

    atlas changes the title of d from A to B, and the change is parked at cms, which has a grant. A
    drain at cms reads A in the row. Publishing that would undo the change, so it gets B from here.
    If a user of cms has set C meanwhile, the hash differs from that of A, and the drain gets C.

    If the old value is not known, the value in the row counts as outdated.
    """
    waiting = parked.among(tx.session, [did for did in rows if isinstance(did, Did)], had_row=(True,))
    current: dict[Fact, Entry] = {}
    for did, old_values in fields_of(tx.connection, rows.keys() & waiting, _UNWRITTEN.old_value).items():
        row, entry = rows[did], shown.get(did)
        if isinstance(row, DidEntry) and isinstance(entry, DidEntry):
            hashes, stated = _hashes(row, old_values, tx.private), entry.stated()
            outdated = [field for field, old_value in old_values.items() if old_value in (None, hashes[field])]
            current[did] = row.with_values({field: stated.get(field) for field in outdated})
    return current


def _hashes(entry: Optional[Entry], names: Collection[str], private: PrivateKeys) -> dict[str, bytes]:
    """Returns a hash of the value of each field in `names`. It must be the same for an entry and
    its row, so the private fields of a document do not count."""
    stated = entry.stated() if isinstance(entry, DidEntry) else {}
    hashes = {}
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
    for keys in chunks(sorted(by_key)):
        for row in connection.execute(select(schema.unwritten).where(is_among(connection, _UNWRITTEN.key, keys))):
            unwritten.setdefault(by_key[row.key], {})[row.field] = row._mapping[column]
    return unwritten


def without_their_record_id(connection: Connection) -> list[Did]:
    """Returns the DIDs that are here without their record id, because it is taken or too large."""
    is_taken = (_UNWRITTEN.field == fields.RECORD) & _UNWRITTEN.reason.is_not(None)
    rows = connection.execute(select(_UNWRITTEN.key, _UNWRITTEN.whole).where(is_taken))
    return [Did(*key_in(row)[1:]) for row in rows]


def forget(connection: Connection, dids: Collection[Fact]) -> None:
    """Deletes the stored fields of `dids`."""
    for keys in chunks(sorted(map(key_column, dids))):
        connection.execute(delete(schema.unwritten).where(is_among(connection, _UNWRITTEN.key, keys)))


def _has_no_room(reader: SlotReader, key: Attribute, slots: list[Slot], entry: DidEntry) -> bool:
    """Tells whether a metadata field has a shared value, and is missing from the entry only
    because that has reached its limit of fields or bytes (R3.5)."""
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
    """Tells whether a DID has changed only in fields that no row stores, such as its inventory
    (the summary of its content)."""
    return isinstance(was, DidEntry) and isinstance(entry, DidEntry) and row_values(was) == row_values(entry)


def _target(entry: Optional[Entry], row: Entry, names: Collection[str]) -> DidEntry:
    """Returns `row` with the identity of `entry`, and with its values of the fields `names`."""
    assert isinstance(entry, DidEntry) and isinstance(row, DidEntry)
    stated = entry.stated()
    changed = row.with_values({field: stated.get(field) for field in names}) if names else row
    return changed._replace(identity=entry.identity, origin=entry.origin)
