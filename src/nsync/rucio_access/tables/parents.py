"""Finds the collections and archives that contain some DIDs in this Rucio. It only reads."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable

from sqlalchemy import Connection
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Constituent, Did, Fact, Replica, Rse, Scope, child_of, did_of
from nsync.rucio_access.tables import scope_names
from nsync.rucio_access.tables.lookup import Names, external, internal
from nsync.store import schema
from nsync.store.sql.bound_rows import KEYS_MAX, BoundQuery, KeyedSql, has_row, same

# ---- the direct parents of many files


def parents_of(connection: Connection, scope: str, names: Collection[str], with_content: bool) -> set[Did]:
    """Returns the datasets and archives that contain these files. `with_content` adds the files in
    those that are archives, since these can be read through their replicas."""
    query = _PARENTS_AND_CONTENT if with_content else _PARENTS
    rows = query.rows(connection, [(name,) for name in names], scope=internal(scope))
    return {Did(external(its_scope), name) for its_scope, name in rows}


def _ends(*links: tuple[str, str, str]) -> BoundQuery:
    """Returns the query for the other ends of links. Each is given by its table, and by how the
    columns of this end and of the other one begin."""
    return BoundQuery(
        ("name",),
        lambda sql: " UNION ".join(
            f"SELECT c.{other}scope, c.{other}name FROM {sql.rows}"
            f" {sql.join(table, 'c', f'c.{end}scope = :scope AND c.{end}name = s.name')}"
            for table, end, other in links
        ),
    )


_UP = (("contents", "child_", ""), ("archive_contents", "child_", ""))
_PARENTS, _PARENTS_AND_CONTENT = _ends(*_UP), _ends(*_UP, ("archive_contents", "", "child_"))


# ---- the public parents at any depth


class PublicAncestors:
    """Collects the public DIDs that some facts concern, within one transaction. It reads when it is
    asked, or when many facts wait: so ask before rows change."""

    def __init__(self, session: Session, counted_too: bool = True) -> None:
        """Without `counted_too`, only `compared` is collected."""
        self._session, self._counted_too = session, counted_too
        self._compared: set[Did] = set()
        self._counted: set[Did] = set()
        self._waiting: dict[Names, bool] = {}
        """The DIDs whose parents are not read yet, each with whether the change concerns the files
        in it, if it is an archive."""

    @property
    def compared(self) -> set[Did]:
        """Returns the public collections that were added or contain such a DID, at any depth."""
        self._read()
        return self._compared

    @property
    def counted(self) -> set[Did]:
        """Returns the DIDs whose copies are counted (`rucio_bridge.copies.tables`), and that were
        added or contain such a DID, at any depth."""
        self._read()
        return self._counted

    def add(self, facts: Iterable[Fact]) -> None:
        """Adds the DIDs that `facts` are about."""
        for fact in facts:
            if isinstance(fact, Replica) or (isinstance(fact, Did) and self._counted_too):
                self._waiting[did_of(fact).names] = True
            elif not isinstance(fact, (Scope, Rse)):
                self._waiting.setdefault(did_of(fact).names, False)  # an attachment begins with its parent
                if isinstance(fact, Constituent):
                    self._waiting.setdefault(child_of(fact).names, False)
        if len(self._waiting) >= KEYS_MAX:
            self._read()

    def _read(self) -> None:
        """Reads what lies above the DIDs that wait. The files in changed archives come back from
        the query, and are looked up in another round."""
        connection, scopes = self._session.connection(), json.dumps(scope_names.swaps())
        rows = [(internal(scope), name, with_content) for (scope, name), with_content in self._waiting.items()]
        self._waiting = {}
        while rows:
            above, rows = _ABOVE.rows(connection, rows, scopes=scopes), []
            for scope, name, is_in_archive, has_comparison, is_counted in above:
                if is_in_archive:
                    rows.append((scope, name, False))
                if has_comparison:
                    self._compared.add(Did(scope, name))
                if is_counted and self._counted_too:
                    self._counted.add(Did(scope, name))


_PUBLIC_TABLES = (schema.comparison, schema.dataset)


def _above(sql: KeyedSql) -> str:
    """Spells the query for the public ones among the bound DIDs and all that contain them.
    `:scopes` has the scopes with another name here.

    The replica of an archive also concerns the files in it. They are only returned: PostgreSQL
    would make room for a hundred times as many rows as it expects at the start of the recursion.
    """
    compared, counted = (has_row(table.name, "t", same("t", "scope", "name")) for table in _PUBLIC_TABLES)
    swaps = "json_each_text(CAST(:scopes AS json))" if sql.is_postgresql else "json_each(:scopes)"
    parents = "SELECT CAST(c.scope AS text), CAST(c.name AS text) FROM"
    contains, tables = "c.child_scope = up.scope AND c.child_name = up.name", ("contents", "archive_contents")
    if sql.is_postgresql:  # it lets a query name itself only once
        both = " UNION ALL ".join(f"{parents} {table} c WHERE {contains}" for table in tables)
        step = f"SELECT h.* FROM up CROSS JOIN LATERAL ({both} OFFSET 0) h"
    else:
        step = " UNION ".join(f"{parents} up {sql.join(table, 'c', contains)}" for table in tables)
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
