"""Finds the public data that a change concerns, and marks them to be compared and counted."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cached_property
from typing import Optional

from sqlalchemy import select, text

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.charter.charter import Charter
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Constituent, Did, Fact, Replica, Rse, Scope
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.host import release
from nsync.rucio_bridge.tables.lookup import Names, external, look_up, names_of
from nsync.rucio_bridge.tables.rows import Rows
from nsync.rucio_bridge.tables.rse_names import ORIGIN
from nsync.store import comparisons, copies, schema
from nsync.store.catalogue.changes import ChangedEntries
from nsync.store.sql import named_values
from nsync.store.sql.queries import chunks

_AT = ("c.scope", "c.name")
_READABLE = "readable RSEs"
"""Holds the name of the stored value with the RSEs that could be read at the last check."""


class DueCollections:
    """Collects public collections within one transaction. It writes nothing before `mark`."""

    def __init__(self, tx: RucioTransaction, datasets_too: bool = True) -> None:
        self._tx, self._datasets_too = tx, datasets_too
        self.found: set[Did] = set()
        """Holds the public collections that hold something that was added, at any depth."""
        self.datasets: set[Did] = set()
        """Holds the same of what `store.copies` counts."""
        self._public: dict[Did, str] = {}

    def add(self, facts: Iterable[Fact], entries: Optional[Mapping[Fact, Optional[Entry]]] = None) -> None:
        """Adds the collections that `facts` concern. Those among `entries` that are PUBLIC may be
        new."""
        self._public.update(
            (Did(*did[1:]), entry.identity.type)
            for did, entry in (entries or {}).items()
            if isinstance(entry, DidEntry) and entry.opendata == fields.PUBLIC
        )
        # An attachment begins with its parent, and a replica with its file.
        facts = [fact for fact in facts if not isinstance(fact, (Scope, Rse))]
        if facts and self._has_any:
            dids = {Did(fact[1], fact[2]) for fact in facts} | self._read_through(facts)
            names = [did[1:] for did in dids.union(self._tx.rows.held_by(dids))]
            self.found.update(self._among(schema.comparison.name, names))
            self.datasets.update(self._among(schema.dataset.name, names) if self._datasets_too else ())

    def _among(self, table: str, names: Collection[Names]) -> Iterator[Did]:
        return (Did(*row) for row in look_up(self._tx.session, "c.scope, c.name", f"{table} c", _AT, names))

    def _read_through(self, facts: Collection[Fact]) -> set[Did]:
        """Returns the files in archives that can be read because of `facts`."""
        names = {names_of(fact.did) for fact in facts if isinstance(fact, Replica)}
        rows = look_up(self._tx.session, "c.child_scope, c.child_name", "archive_contents c", _AT, list(names))
        found = {Did(external(scope), name) for scope, name in rows}
        return found | {fact.child for fact in facts if isinstance(fact, Constituent)}

    def add_changed(self, part: ChangedEntries) -> None:
        """Adds the collections that changed entries concern. A new inventory concerns only its own
        collection, and not at the instance that has just stated it."""
        tx, others = self._tx, set(part)
        for did, was in part.before.items():
            entry = part[did]
            if isinstance(did, Did) and isinstance(entry, DidEntry) and was[:-1] == entry[:-1]:
                others.remove(did)
                if entry.inventory is None or keeper_of(tx.charter, did, entry) != tx.me.name:
                    self.found.add(did)
        self.add(others, part)

    def mark(self) -> None:
        """Marks all that was found."""
        connection = self._tx.connection
        comparisons.mark_due(connection, self.found)
        comparisons.add(connection, [did for did, kind in self._public.items() if kind != fields.FILE])
        copies.mark_due(connection, self.datasets)
        copies.add(connection, self._tx.charter, self._public)

    @cached_property
    def _has_any(self) -> bool:
        return comparisons.has_any(self._tx.connection) or copies.has_any(self._tx.connection)


def is_compared(entry: Optional[Entry]) -> bool:
    """Tells whether this is the entry of a PUBLIC collection."""
    return isinstance(entry, DidEntry) and entry.opendata == fields.PUBLIC and entry.closed is not None


def keeper_of(charter: Charter, did: Did, entry: DidEntry) -> Optional[str]:
    """Returns the instance that states the inventory: the one of the home that made the collection,
    or else the first one of the home."""
    names = sorted(one.name for one in charter.instances if not one.is_closed and charter.is_home(one, did.scope))
    return entry.origin if entry.origin in names else next(iter(names), None)


def mark_all(tx: RucioTransaction) -> None:
    """Marks all collections that are PUBLIC in this Rucio or in the catalogue."""
    comparisons.mark_all_due(tx.connection)
    copies.begin_again(tx.connection)
    comparisons.add(tx.connection, [Did(external(scope), name) for scope, name in tx.session.execute(_PUBLIC)])
    named = select(schema.did.c.scope, schema.did.c.name).where(text("type IN ('C', 'D')"))
    for some in chunks([Did(*row) for row in tx.session.execute(named)]):
        entries = tx.catalogue.entries(some)
        comparisons.add(tx.connection, [did for did in some if is_compared(entries.get(did))])


def readable_rses(rows: Rows) -> dict[str, bool]:
    """Returns the ids of the RSEs that can be read here, each with whether others can read it
    too."""
    shared, found = rows.shared_rse_ids(), rows.session.execute(_READABLE_RSES)
    return {id_: bool(is_foreign or (has_wan and id_ in shared)) for id_, is_foreign, has_wan in found}


def note_rses(tx: RucioTransaction) -> None:
    """Marks what a change of RSEs can concern. An RSE more can only make collections complete."""
    readable = readable_rses(tx.rows)
    rses = tx.rows.rses(readable)
    now = {rses[rse_id].name: is_shared for rse_id, is_shared in readable.items()}
    before = json.loads(named_values.read(tx.connection, _READABLE) or b"{}")
    if now != before:
        comparisons.mark_all_due(tx.connection, complete_too=not before.items() <= now.items())
        named_values.write(tx.connection, _READABLE, json.dumps(now, sort_keys=True).encode())


_PUBLIC = text(
    """
    SELECT d.scope, d.name FROM dids_opendata o JOIN dids d ON d.scope = o.scope AND d.name = o.name
    WHERE o.state = 'P' AND d.did_type <> 'F'
    """
)
_WAN, _LAN = release.priority_sql("p.read_wan"), release.priority_sql("p.read_lan")
_READABLE_RSES = text(
    f"""
    SELECT replace(CAST(s.id AS VARCHAR(36)), '-', ''),
        EXISTS (SELECT 1 FROM rse_attr_map a WHERE a.rse_id = s.id AND a.key = '{ORIGIN}'),
        EXISTS (SELECT 1 FROM rse_protocols p WHERE p.rse_id = s.id AND {_WAN} IS NOT NULL)
    FROM rses s
    WHERE NOT s.deleted AND s.availability_read AND EXISTS (
        SELECT 1 FROM rse_protocols p WHERE p.rse_id = s.id AND coalesce({_WAN}, {_LAN}) IS NOT NULL
    )
    """
)
