"""Reads the keys that a table of the store holds."""

from __future__ import annotations

from sqlalchemy import Connection, Table, select

from nsync.core.catalogue.entries import Entry
from nsync.core.namespace.keys import Fact, Key
from nsync.store import schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql.long_keys import key_in


def keys_in(connection: Connection, table: Table) -> set[Key]:
    """Returns every key of a table."""
    return set(map(key_in, connection.execute(select(table.c.key, table.c.whole))))


def all_entries(catalogue: Catalogue) -> dict[Fact, Entry]:
    """Returns all that a catalogue shows."""
    entries = {fact: entry for page in catalogue.tables.pages(None, 5000) for fact, entry in page.items()}
    for scope in catalogue.names.scopes(schema.did.c.branch.is_not(None)):
        after = ""
        while packed := catalogue.names.next_packed(scope, after, 5000):
            after = packed[-1].name
            entries.update(catalogue.packed.entries_of(packed))
    return entries
