"""Keeps doubtful values out of a drain, and notes what its rows tell about patterns (R7.28).

Sheets and runs leave each file with a suspect value to the drain, so all of them pass here.

Words:

    doubtful  said of a value that may be private, and is therefore not published
    pattern   an item of `private_metadata`, which names the keys that stay private
    drain     one pass that compares the rows named in the outbox with the shared state, and
              publishes the differences
    sheet     many new files that are published together, encoded by column
    run       the same kind of change to many files, published together
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple, Optional

from sqlalchemy import text

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace.keys import Attribute, Did, Fact
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.opendata_tables import DOCUMENTS
from nsync.rucio_access.tables.doubtful_values import keys_in, matches_any, with_values_of
from nsync.rucio_access.tables.metadata import DID_META, supports_json
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.outgoing import predecessors
from nsync.rucio_bridge.status import doubtful_rows
from nsync.store.withheld import Withheld

Entries = Mapping[Fact, Entry]

SEARCHED_ROWS_MAX = {DID_META.name: 20_000, DOCUMENTS.name: 2000}
"""How many rows are searched for the key of a pattern, shared or not. The write lock is held."""
MISSED_MAX = 100
"""How many published keys are noted as missed by a slip."""


class Held(NamedTuple):
    """Says what stays at home of some rows."""

    rows: dict[Fact, Entry]
    """The DIDs with doubtful values, each with the row that may leave."""
    withheld: list[Withheld]


def held(tx: RucioTransaction, rows: Entries, shown: Entries) -> Held:
    """Takes the doubtful values out of `rows`, which must have no private or outdated ones.

    A published value that one of them has replaced is then missing, and so it is retracted. That
    holds for the values of other instances only at the home, and only once: what they state while
    the doubt lasts is put into the row, so that there is no difference to state.
    """
    doubts_of = doubtful_rows.new_in(tx, _with_metadata(rows), shown)
    if not doubts_of:
        return Held({}, [])
    own = _stated_here(tx, [Attribute(did, doubt.field) for did, doubts in doubts_of.items() for doubt in doubts])
    listed = doubtful_rows.listed(tx, doubts_of)
    result = Held({}, [])
    for did, doubts in doubts_of.items():
        row, is_home = rows[did], tx.charter.is_home(tx.me, did.scope)
        assert isinstance(row, DidEntry)
        for doubt in doubts:
            listing = doubtful_rows.as_withheld(did, doubt)
            is_retracted = Attribute(did, doubt.field) in own or (is_home and (did, listing.field) not in listed)
            row = with_values_of(row, [doubt], None if is_retracted else _entry(shown, did))
            result.withheld.append(listing)
        result.rows[did] = row
    return result


def _stated_here(tx: RucioTransaction, keys: Collection[Attribute]) -> set[Attribute]:
    """Returns the fields whose last statement is one of this instance, or of a predecessor."""
    reader, slots = SlotReader(tx.catalogue.rulings), tx.catalogue.values(keys)
    names = {tx.me.name, *predecessors.names(tx)}
    return {key for key in keys if any(reader.own_statement(name, slots.get(key, ())) for name in names)}


# ---- which patterns are slips


def note_keys(tx: RucioTransaction, rows: Entries, shown: Entries) -> None:
    """Notes the patterns that match keys of `rows`, and the published keys that slips have
    missed."""
    if not tx.doubts.unmatched:
        return
    with_metadata = _with_metadata(rows)
    _note_matched(tx, {key for row in with_metadata.values() for key in keys_in(row)})
    slips = [(did, doubt) for did, row in with_metadata.items() for doubt in tx.doubts.in_row(row) if doubt.pattern]
    if unsearched := {str(doubt.pattern) for _, doubt in slips}.difference(tx.doubts.notes.searched):
        _note_matched(tx, _some_keys(tx))
        tx.store_key_notes(tx.doubts.notes._replace(searched=sorted(unsearched.union(tx.doubts.notes.searched))))

    missed = tx.doubts.missed()
    published = [
        (Attribute(did, doubt.field), doubt)
        for did, doubt in slips
        if doubt.pattern in tx.doubts.unmatched
        and doubt.key not in missed
        and doubt.value_in(_entry(shown, did)) is not None
    ]
    own = _stated_here(tx, [key for key, _ in published]) if published and len(missed) < MISSED_MAX else ()
    if own:
        missed.update((doubt.key, str(doubt.pattern)) for key, doubt in published if key in own)
        tx.store_key_notes(tx.doubts.notes._replace(missed=dict(list(missed.items())[:MISSED_MAX])))


def _note_matched(tx: RucioTransaction, keys: Collection[str]) -> None:
    matched = {pattern for pattern in tx.doubts.unmatched if matches_any(pattern, keys)}
    if matched.intersection(tx.doubts.notes.searched):  # it was taken for a slip, so values may wait
        audit.request(tx.connection, "a pattern of [nsync] private_metadata has turned out to be no slip")
    if matched:
        tx.store_key_notes(tx.doubts.notes._replace(matched=sorted(matched.union(tx.doubts.notes.matched))))


def _some_keys(tx: RucioTransaction) -> set[str]:
    """Returns the keys in the first rows of Rucio's JSON metadata and documents."""
    keys: set[str] = set()
    for table, rows_max in SEARCHED_ROWS_MAX.items() if supports_json(tx.session) else ():
        rows = f"(SELECT CAST(meta AS jsonb) AS meta FROM {table} LIMIT {rows_max}) m"
        query = f"SELECT DISTINCT jsonb_object_keys(meta) FROM {rows} WHERE jsonb_typeof(meta) = 'object'"
        keys.update(tx.connection.execute(text(query)).scalars())
    return keys


def _with_metadata(rows: Entries) -> dict[Did, DidEntry]:
    return {
        did: row
        for did, row in rows.items()
        if isinstance(row, DidEntry) and (row.meta or row.opendata_meta) and isinstance(did, Did)
    }


def _entry(entries: Entries, did: Did) -> Optional[DidEntry]:
    entry = entries.get(did)
    return entry if isinstance(entry, DidEntry) else None
