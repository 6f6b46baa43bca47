"""Changes open-data states alone, whatever is wrong with the rest of an item.

A *hidden* item is SUSPENDED here, although its source has not suspended it: it is, or holds,
something that the source has taken back. The importer remembers these, to make them PUBLIC again.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from hashlib import sha256
from typing import TYPE_CHECKING

from sqlalchemy import Connection

from nsync.core.namespace.fields import OPENDATA, PUBLIC, SUSPENDED
from nsync.core.namespace.keys import Did
from nsync.importing.writer.parts import ImportCase
from nsync.rucio_access.tables import opendata
from nsync.store.sql import named_values
from nsync.store.sql.queries import chunks

if TYPE_CHECKING:  # `nsync status` asks for the hidden items, and must not load Rucio's rules for that
    from nsync.importing.writer.writing import ImportWriter


def write(writer: ImportWriter, cases: Sequence[ImportCase], state: str) -> None:
    """Sets a state. Each item remembers it as its own, so that a later import can change it. For
    that, a file of an imported dataset becomes an item itself."""
    dids = [case.did for case in cases]
    if state == PUBLIC:
        opendata.make_public(writer.tx.session, dids)
    else:
        opendata.suspend(writer.tx.session, dids)
    items, parts = writer.ownership.items(dids), {}
    for case in cases:
        item, source = items.get(case.did, (0, None))
        if source == writer.source and (part := case.parts.get(item)) is not None:
            parts[case.did, item] = part._replace(values={**part.values, OPENDATA: state})
        elif source is None and case.is_made_by_import() and any(part.is_listed for part in case.parts.values()):
            writer.ownership.add_item(case, {OPENDATA: state})
    writer.parts.write(parts)


def follow_suspensions(writer: ImportWriter, dids: Collection[Did]) -> list[Did]:
    """Suspends DIDs of any type and state. Returns those that have changed."""
    cases = [case for case in _read(writer, dids) if case.values.get(OPENDATA) != SUSPENDED]
    write(writer, cases, SUSPENDED)
    return [case.did for case in cases]


def hidden(connection: Connection, source: str) -> set[Did]:
    """Returns the items of a source that were hidden when `hide` last ran."""
    return {Did(*names) for names in json.loads(named_values.read(connection, _name(source)) or b"[]")}


def given(writer: ImportWriter, dids: Collection[Did]) -> dict[Did, str]:
    """Returns the states of the PUBLIC and SUSPENDED items to which this source has given one."""
    with_state = [did for did, row in writer.tx.rows.read_states(dids).items() if row.opendata is not None]
    return {
        case.did: case.values[OPENDATA]
        for dids in chunks(with_state)
        for case in _read(writer, dids)
        if any(part.source == writer.source and OPENDATA in part.values for part in case.parts.values())
    }


def hide(writer: ImportWriter, hiding: Collection[Did], showing: Collection[Did]) -> dict[Did, str]:
    """Hides the PUBLIC items among `hiding`, and shows the hidden ones among `showing` again.
    Returns the state of each item that is hidden now, or is shown again."""
    before = hidden(writer.tx.connection, writer.source)
    still_hidden = [case for case in _read(writer, before) if case.values.get(OPENDATA) == SUSPENDED]
    newly_hidden = [case for case in _read(writer, hiding) if case.values.get(OPENDATA) == PUBLIC]
    shown = [case for case in still_hidden if case.did in showing]
    write(writer, newly_hidden, SUSPENDED)
    write(writer, shown, PUBLIC)
    states = {case.did: SUSPENDED for case in still_hidden + newly_hidden} | {case.did: PUBLIC for case in shown}
    _store_hidden(writer, [did for did, state in states.items() if state == SUSPENDED])
    return states


def keep_suspended(writer: ImportWriter, dids: Collection[Did]) -> None:
    """Forgets that these items are hidden, so that `hide` does not show them again."""
    before = hidden(writer.tx.connection, writer.source) if dids else set()
    if not before.isdisjoint(dids):
        _store_hidden(writer, before.difference(dids))


def _store_hidden(writer: ImportWriter, dids: Collection[Did]) -> None:
    names = sorted(did.names for did in dids)
    named_values.write(writer.tx.connection, _name(writer.source), json.dumps(names).encode())


def _read(writer: ImportWriter, dids: Collection[Did]) -> list[ImportCase]:
    return [case for case in writer.parts.read(list(map(ImportCase, sorted(dids)))) if case.row is not None]


def _name(source: str) -> str:
    return f"hidden by {sha256(source.encode()).hexdigest()[:20]}"
