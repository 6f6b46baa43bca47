"""Keeps doubtful values out of a drain, and notes the keys that were published before (R7.28).

Sheets and runs leave each file with a suspect value to the drain, so all of them pass here.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple, Optional

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace.keys import Attribute, Did, Fact
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.doubtful_values import Doubt, Missed, with_values_of
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.outgoing import predecessors
from nsync.rucio_bridge.status import doubtful_rows
from nsync.store.withheld import Withheld

Entries = Mapping[Fact, Entry]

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


# ---- what was published in spite of a pattern


def note_keys(tx: RucioTransaction, rows: Entries, shown: Entries) -> None:
    """Notes the keys that this instance has published, although a pattern was probably meant for
    them. A note names one DID. When that is corrected, an audit looks for another."""
    if not (tx.private.patterns or tx.doubts.notes.published):
        return
    noted = tx.doubts.missed()
    entries = tx.catalogue.entries([did for did, _ in noted.values()]) if noted else {}
    missed = {
        key: Missed(did, doubt)
        for key, (did, _) in noted.items()
        for doubt in _published_slips(tx, _entry(rows, did) or _entry(entries, did), _entry(entries, did))
        if doubt.key == key
    }
    if tx.private.patterns and len(missed) < len(tx.doubts.notes.published):
        audit.request(tx.connection, "other DIDs may have published a key of [nsync] private_metadata")

    found = [
        Missed(did, doubt)
        for did, row in _with_metadata(rows).items()
        for doubt in _published_slips(tx, row, _entry(shown, did))
        if doubt.key not in missed
    ]
    own = _stated_here(tx, [Attribute(did, doubt.field) for did, doubt in found]) if found else ()
    for did, doubt in found:
        if Attribute(did, doubt.field) in own and len(missed) < MISSED_MAX:
            missed.setdefault(doubt.key, Missed(did, doubt))
    if missed != noted or len(missed) != len(tx.doubts.notes.published):
        published = [(*did.names, *doubt) for did, doubt in missed.values()]
        tx.store_key_notes(tx.doubts.notes._replace(published=published))


def _published_slips(tx: RucioTransaction, row: Optional[DidEntry], entry: Optional[DidEntry]) -> list[Doubt]:
    if row is None or entry is None:
        return []
    return [doubt for doubt in tx.doubts.in_row(row) if doubt.patterns and doubt.is_same_in(row, entry)]


def _with_metadata(rows: Entries) -> dict[Did, DidEntry]:
    return {
        did: row
        for did, row in rows.items()
        if isinstance(row, DidEntry) and (row.meta or row.opendata_meta) and isinstance(did, Did)
    }


def _entry(entries: Entries, did: Did) -> Optional[DidEntry]:
    entry = entries.get(did)
    return entry if isinstance(entry, DidEntry) else None
