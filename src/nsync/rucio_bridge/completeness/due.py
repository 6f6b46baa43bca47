"""Finds the public data that a change concerns, and marks them to be compared and counted."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from typing import Optional

from sqlalchemy import select, text

from nsync.core.catalogue.entries import DidEntry, Entry, values_without_inventory
from nsync.core.catalogue.inventory import is_compared, keeper_of
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Constituent, Did, Fact, Replica, Rse, Scope, child_of, did_of
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.storage import readable
from nsync.rucio_bridge.sums import table as sums
from nsync.rucio_bridge.sums.table import ChangedRanges
from nsync.rucio_bridge.tables import opendata, scope_names
from nsync.rucio_bridge.tables.lookup import Names, internal
from nsync.store import comparisons, schema
from nsync.store.catalogue.changes import ChangedEntries
from nsync.store.due import COMPARISONS, COUNTS, add_to_counts, recount_all
from nsync.store.sql.bound_rows import KEYS_MAX, BoundQuery, KeyedSql, has_row, same
from nsync.store.sql.queries import chunks


class DueCollections:
    """Collects public collections within one transaction. It writes nothing before `mark`. It reads
    when it is asked, or when many facts wait: so ask before rows change."""

    def __init__(self, tx: RucioTransaction, datasets_too: bool = True) -> None:
        self._tx, self._datasets_too = tx, datasets_too
        self.ranges = ChangedRanges(tx)
        self._found: set[Did] = set()
        self._datasets: set[Did] = set()
        self._waiting: dict[Names, bool] = {}
        """The DIDs whose holders are not read yet, each with whether the change concerns the files
        in it, if it is an archive."""
        self._public: dict[Did, str] = {}

    @property
    def found(self) -> set[Did]:
        """Returns the public collections that hold something that was added, at any depth."""
        self._read()
        return self._found

    @property
    def datasets(self) -> set[Did]:
        """Returns the same of what `preservation.copies.tables` counts."""
        self._read()
        return self._datasets

    def add(self, facts: Collection[Fact], entries: Optional[Mapping[Fact, Optional[Entry]]] = None) -> None:
        """Adds the ranges and collections that `facts` concern. Those among `entries` that are
        PUBLIC may be new."""
        self._public.update(
            (did_of(did), entry.identity.type)
            for did, entry in (entries or {}).items()
            if isinstance(entry, DidEntry) and entry.opendata == fields.PUBLIC
        )
        self.ranges.add(facts)
        self.add_above(facts)

    def add_above(self, facts: Iterable[Fact]) -> None:
        """Adds only the collections that `facts` concern."""
        for fact in facts:
            if isinstance(fact, Replica) or (isinstance(fact, Did) and self._datasets_too):
                self._waiting[did_of(fact).names] = True
            elif not isinstance(fact, (Scope, Rse)):
                self._waiting.setdefault(did_of(fact).names, False)  # an attachment begins with its parent
                if isinstance(fact, Constituent):
                    self._waiting.setdefault(child_of(fact).names, False)
        if len(self._waiting) >= KEYS_MAX:
            self._read()

    def _read(self) -> None:
        connection, scopes = self._tx.session.connection(), json.dumps(scope_names.swaps())
        rows = [(internal(scope), name, with_content) for (scope, name), with_content in self._waiting.items()]
        self._waiting = {}
        while rows:
            found, rows = _ABOVE.rows(connection, rows, scopes=scopes), []
            for scope, name, is_in_archive, has_comparison, is_counted in found:
                if is_in_archive:
                    rows.append((scope, name, False))
                if has_comparison:
                    self._found.add(Did(scope, name))
                if is_counted and self._datasets_too:
                    self._datasets.add(Did(scope, name))

    def add_changed(self, part: ChangedEntries) -> None:
        """Adds the collections that changed entries concern. A new inventory concerns only its own
        collection, and not at the instance that has just stated it."""
        tx, others = self._tx, set(part)
        for did, was in part.before.items():
            entry = part[did]
            if (
                isinstance(did, Did)
                and isinstance(entry, DidEntry)
                and values_without_inventory(was) == values_without_inventory(entry)
            ):
                others.remove(did)
                if entry.inventory is None or keeper_of(tx.charter, did, entry) != tx.me.name:
                    self._found.add(did)
        self.add(others, part)
        self.ranges.add_whole([did for did, entry in part.items() if isinstance(did, Did) and entry is None])

    def mark(self) -> None:
        """Marks all that was found."""
        connection = self._tx.connection
        self.ranges.mark()
        COMPARISONS.mark(connection, self.found)
        comparisons.add(connection, [did for did, kind in self._public.items() if kind != fields.FILE])
        COUNTS.mark(connection, self.datasets)
        add_to_counts(connection, self._tx.charter, self._public)


def mark_all(tx: RucioTransaction) -> None:
    """Marks all sums, and all collections that are PUBLIC in this Rucio or in the catalogue."""
    comparisons.mark_all_due(tx.connection)
    recount_all(tx.connection)
    comparisons.add(
        tx.connection, [did for did, kind in opendata.public_dids(tx.connection).items() if kind != fields.FILE]
    )
    named = select(schema.did.c.scope, schema.did.c.name).where(text("type IN ('C', 'D')"))
    collections = [Did(*row) for row in tx.session.execute(named)]
    sums.renew_all(tx.connection, collections)
    for some in chunks(collections):
        entries = tx.catalogue.entries(some)
        comparisons.add(tx.connection, [did for did in some if is_compared(entries.get(did))])


def begin_sums(tx: RucioTransaction) -> bool:
    """Marks everything if the sums must be made anew. Returns False: no row of Rucio changes."""
    if sums.must_begin_again(tx.connection):
        sums.mark_all(tx.connection)
        mark_all(tx)
        sums.note_begun(tx.connection)
    return False


def note_rses(tx: RucioTransaction) -> None:
    """Marks the collections with files at RSEs that can be read now, or no longer."""
    now, before = readable.readable_rses(tx), readable.noted(tx.connection)
    if now == before:
        return
    changed = {rse_id for rse_id, _ in now.items() ^ before.items()}
    with scope_names.in_effect(tx.connection):
        due = DueCollections(tx, datasets_too=False)
        due.add_above(sums.holders_at(tx.connection, changed))
        # The sums of those that are due may not name the RSE yet, and may be being compared.
        COMPARISONS.mark_all(tx.connection, schema.comparison.c.due > 0)
        COMPARISONS.mark(tx.connection, due.found)
    readable.note(tx.connection, now)


_PUBLIC_TABLES = (schema.comparison, schema.dataset)


def _above(sql: KeyedSql) -> str:
    """Spells the query for the public ones among the bound DIDs and all that hold them. `:scopes`
    has the scopes with another name here.

    The replica of an archive also concerns the files in it. They are only returned: PostgreSQL
    would make room for a hundred times as many rows as it expects at the start of the recursion.
    """
    compared, counted = (has_row(table.name, "t", same("t", "scope", "name")) for table in _PUBLIC_TABLES)
    swaps = "json_each_text(CAST(:scopes AS json))" if sql.is_postgresql else "json_each(:scopes)"
    holders = "SELECT CAST(c.scope AS text), CAST(c.name AS text) FROM"
    holds, tables = "c.child_scope = up.scope AND c.child_name = up.name", ("contents", "archive_contents")
    if sql.is_postgresql:  # it lets a query name itself only once
        both = " UNION ALL ".join(f"{holders} {table} c WHERE {holds}" for table in tables)
        step = f"SELECT h.* FROM up CROSS JOIN LATERAL ({both} OFFSET 0) h"
    else:
        step = " UNION ".join(f"{holders} up {sql.join(table, 'c', holds)}" for table in tables)
    return f"""
        WITH RECURSIVE named AS MATERIALIZED (
            SELECT s.* FROM {sql.rows}
            WHERE {" OR ".join(has_row(table.name, "t", "TRUE") for table in _PUBLIC_TABLES)}
        ),
        up (scope, name) AS (
            SELECT scope, name FROM named
            UNION
            {step}
        ),
        swaps AS MATERIALIZED (SELECT key, value FROM {swaps}),
        shared AS MATERIALIZED (
            SELECT coalesce((SELECT value FROM swaps WHERE key = up.scope), up.scope) AS scope, name FROM up
        )
        SELECT s.scope, s.name, FALSE, {compared}, {counted} FROM shared s WHERE {compared} OR {counted}
        UNION ALL
        SELECT c.child_scope, c.child_name, TRUE, FALSE, FALSE
        FROM named s {sql.join("archive_contents", "c", f"s.with_content AND {same('c', 'scope', 'name')}")}
        """


_ABOVE = BoundQuery(("scope", "name", "with_content boolean"), _above)
