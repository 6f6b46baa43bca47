"""Translates the names of scopes: a foreign scope whose name is already private in this Rucio has
another name here (R7.6).

The map exchanges two names. If the foreign scope `cms` is called `far.cms` in Rucio's columns, then
the private scope `cms` is read as `far.cms`. The charter gives that name to nobody. So the private
scope is never taken for the foreign one: it is not written, removed or published. An exchange is
its own inverse, so one function translates in both directions. All code that reads or writes a
scope column uses it (`lookup.internal`, `lookup.external`).

The map is stored in the database and is in effect for one transaction, so all processes use the
same map.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar

from sqlalchemy import Connection, delete, insert

from nsync.store import schema
from nsync.store.sql.query_cache import is_known_empty

KEPT_SCOPE = "nsync.kept"
"""The private scope of the collections in which rules keep copies (R5.8)."""

_NOTHING: Mapping[str, str] = {}
_SWAPS: ContextVar[Mapping[str, str]] = ContextVar("nsync_scope_map", default=_NOTHING)


def swapped(scope: str) -> str:
    """Returns the name that a scope of the catalogue has in this Rucio, or the other way round."""
    return _SWAPS.get().get(scope, scope)


def swaps() -> dict[str, str]:
    """Returns what `swapped` does now with each scope that has two names."""
    return dict(_SWAPS.get())


def swapped_sql(column: str) -> str:
    """Returns an SQL expression that does the same with a column."""
    cases = " ".join(f"WHEN {_literal(scope)} THEN {_literal(other)}" for scope, other in sorted(_SWAPS.get().items()))
    return f"CASE {column} {cases} ELSE {column} END" if cases else column


def stored_map(connection: Connection) -> dict[str, str]:
    """Returns the foreign scopes that have another name here, with that name."""
    if is_known_empty(connection, schema.scope_name):
        return {}
    return {row.scope: row.local for row in connection.execute(schema.scope_name.select())}


def stored_swaps(connection: Connection) -> dict[str, str]:
    """Returns what `swapped` does with each scope that has two names."""
    names = stored_map(connection)
    return {**names, **{local: foreign for foreign, local in names.items()}}


def store_map(connection: Connection, scope_map: Mapping[str, str]) -> None:
    """Lets `scope_map` take effect from the next transaction on. `prerequisites.map_scopes` checks
    it before."""
    connection.execute(delete(schema.scope_name))
    if scope_map:
        rows = [{"scope": scope, "local": local} for scope, local in scope_map.items()]
        connection.execute(insert(schema.scope_name), rows)


def in_effect(connection: Connection) -> AbstractContextManager[None]:
    """Translates the names of scopes by the map of this database."""
    return using(stored_swaps(connection))


@contextmanager
def using(stored: Mapping[str, str]) -> Iterator[None]:
    """Does the same with `stored_swaps` that were read before."""
    token = _SWAPS.set(stored)
    try:
        yield
    finally:
        _SWAPS.reset(token)


def _literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"
