"""Spells the SQL that reads the shared rows of one scope, and passes no private row (R7.14).

A scope that is not shared as a whole may hold a few public files among hundreds of millions of
private ones, and so may an RSE. There a statement starts from the names that the catalogue shows,
and looks up Rucio's rows for each. Run it under `using_indexes`.
"""

from __future__ import annotations

from typing import NamedTuple

from rucio.common.types import InternalAccount
from sqlalchemy import select

from nsync.core.charter.charter import Instance
from nsync.rucio_access.tables.accounts import account_of
from nsync.rucio_access.tables.lookup import internal
from nsync.store import schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql.bound_rows import BoundQuery, KeyedSql


class ScopeRows(NamedTuple):
    """Names the rows of one scope in any table with the columns `scope` and `name`."""

    scope: str
    """The name of the scope in the catalogue."""
    is_whole: bool
    """Whether the scope has no private rows, so that a range of an index can be read."""
    is_postgresql: bool

    @property
    def values(self) -> dict[str, str]:
        """The parameters of the SQL: the scope as Rucio and as the catalogue name it."""
        return {"scope": internal(self.scope), "shown": self.scope}

    def source(self, table: str, alias: str) -> str:
        """Returns what follows FROM, with a WHERE clause to which conditions can be added. OFFSET
        keeps PostgreSQL from starting with the index for such a condition."""
        if self.is_whole and self.is_postgresql:
            return f"(SELECT * FROM {table} WHERE scope = :scope OFFSET 0) {alias} WHERE TRUE"
        if self.is_whole:
            return f"{table} {alias} WHERE {alias}.scope = :scope"
        rows = KeyedSql(self.is_postgresql, "", []).join(table, alias, self.at_name(alias))
        return f"nsync_did k {rows} WHERE {shown_with_rows_in(table)}"

    def at_name(self, alias: str) -> str:
        """Returns the condition for the rows of the shown DID `k`."""
        collation = ' COLLATE "default"' if self.is_postgresql else ""  # that of Rucio's indexes
        return f"{alias}.scope = :scope AND {alias}.name = k.name{collation}"


def shown_with_rows_in(table: str) -> str:
    """Returns the condition for the shown DIDs `k` of the scope that can have rows in `table`."""
    return "k.scope = :shown AND k.type " + ("IN ('C', 'D')" if table == "contents" else "IS NOT NULL")


def all_scopes(catalogue: Catalogue, me: Instance) -> list[ScopeRows]:
    """Returns the shared scopes, and those that the catalogue shows or of which it shows a DID.

    The scope of another organisation counts as whole if nsync has made it here. Otherwise it is a
    private one of the same name.
    """
    connection, entries = catalogue.connection, schema.entry.c
    shared = set(connection.execute(select(schema.shared_scope.c.scope)).scalars())
    shown = set(connection.execute(select(entries.scope).where(entries.scope.is_not(None))).scalars())
    shown.update(catalogue.names.scopes(schema.did.c.type.is_not(None)))
    owners = dict(_OWNERS.rows(connection, [(internal(scope),) for scope in shown]))
    scopes = []
    for scope in sorted(shared | shown):
        home = catalogue.charter.home(scope)
        is_whole = scope in shared
        if home is not None and home.name != me.organisation:
            is_whole |= owners.get(internal(scope)) == InternalAccount(account_of(home.name)).internal
        scopes.append(ScopeRows(scope, is_whole, connection.dialect.name == "postgresql"))
    return scopes


_OWNERS = BoundQuery(
    ("scope",), lambda sql: f"SELECT t.scope, t.account FROM {sql.rows} {sql.join('scopes', 't', 't.scope = s.scope')}"
)
