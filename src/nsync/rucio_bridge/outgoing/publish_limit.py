"""Pauses what would share more new files at once than `[nsync] publish_max` allows (ADR 46).

Files are counted in Rucio's tables before anything is signed, and only up to the limit.

    a new shared scope            is left out of the shared scopes
    a DID that is not shared yet  stays private
    a shared collection           stays shared, and shares no new content

Each is a row of `store.withheld` with the code TOO_MANY. Only this module writes these rows.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Collection, Iterable
from functools import cached_property
from typing import Optional, Union

from sqlalchemy import Connection, select, text

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Fact, Scope, child_of, did_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, internal, names_of
from nsync.rucio_access.tables.visibility import as_in_nsync
from nsync.rucio_bridge.capture import outbox, triggers
from nsync.rucio_bridge.capture.captured_tables import ATTACHMENT, CLOSURE, CONSTITUENT, DID
from nsync.rucio_bridge.status import withdrawal_parts
from nsync.store import schema, withheld
from nsync.store.inheritance import reached_from
from nsync.store.sql import named_values
from nsync.store.sql.bound_rows import KEYS_MAX, BoundRows, KeyedSql, has_row, is_among, rows_of, same
from nsync.store.sql.fact_set import FactSet
from nsync.store.sql.queries import chunks, using_indexes
from nsync.store.withheld import NO_FIELD, TOO_MANY, Withheld

LOG = logging.getLogger(__name__)

_ALLOWED = "allowed above publish_max"
"""The name of the stored list of what the operator has allowed: [SCOPE] or [SCOPE, NAME] each."""
_LAST_LIMIT = "publish_max of held DIDs"
"""The name of the stored limit under which the node last worked."""
_ROOTS = BoundRows("scope", "name")
_WITH_MANY_LINKS = text(
    f"SELECT a, b FROM nsync_outbox WHERE kind IN ('{ATTACHMENT}', '{CONSTITUENT}')"
    " GROUP BY a, b HAVING count(*) > :most"
)


class PublishLimit:
    """Pauses and resumes DIDs within one transaction. With `files_max` 0 it pauses nothing more.

    `sees_whole_changes` says that the outbox has all of each transaction of Rucio. That is so with
    triggers, while polls and audits name the rows part by part.
    """

    def __init__(self, tx: RucioTransaction, files_max: int = 0, sees_whole_changes: bool = True) -> None:
        self._tx = tx
        self._files_max = files_max
        self._sees_whole_changes = sees_whole_changes
        self.paused = {fact for fact in paused_facts(tx.connection) if isinstance(fact, Did)}

    def check_published(self, dids: set[Did]) -> None:
        """Checks DIDs that are about to share all that is in them."""
        self._pause(self.above_limit(dids - self.paused))

    def check_attached(self, links: FactSet) -> None:
        """Checks the new children of public collections: first each alone, so that a large one does
        not block the others, and then all of one collection together."""
        if not self._files_max:
            return
        totals: Counter[Did] = Counter()
        for part in links.parts():
            counts = self._count({child_of(link) for link in part} - self.paused)
            self._pause({child for child, count in counts.items() if count > self._files_max})
            for link in part:
                if child_of(link) not in self.paused:
                    totals[did_of(link)] += counts.get(child_of(link), 0)
        if self._sees_whole_changes:
            self._check_new_children({parent for parent, total in totals.items() if total > self._files_max})
        else:  # these links may be only a part of the change, so each parent is counted in Rucio
            self._check_new_children(set(totals))

    def check_captured(self, parents: set[Did]) -> None:
        """Checks public collections whose new files go from the outbox straight into sheets."""
        if self._files_max and parents and self._sees_whole_changes:
            rows = self._tx.connection.execute(_WITH_MANY_LINKS, {"most": self._files_max})
            parents = parents & {Did(external(scope), name) for scope, name in rows}
        self._check_new_children(parents)

    def review(self) -> None:
        """Resumes the paused DIDs that are no longer public or have nothing new left, if the outbox
        names them or an ancestor. Call it before the drain.

        It is not enough that they are within the limit again: somebody who undoes a mistake file by
        file would publish the last ones.
        """
        if not self.paused:
            return
        children = self._tx.rows.ancestors_of(self.paused)
        with_ancestors = self.paused.union(children)
        if not (named := self._in_outbox(with_ancestors)):
            return
        rows = self._tx.rows.read_states(with_ancestors)
        public = self.paused & reached_from([did for did in rows if rows[did].opendata == fields.PUBLIC], children)
        resumed = (self.paused - public) | self._without_new_content(public & named)
        self.paused -= resumed
        _resume(self._tx, resumed)

    def _without_new_content(self, dids: set[Did]) -> set[Did]:
        """Returns those of `dids` that are shared, with all their children and files."""
        tx = self._tx
        shown = dids.intersection(tx.catalogue.outlines(dids))
        if not shown:
            return set()
        is_shown = _is_shown_sql(tx, "c.child_scope", "c.child_name")
        new_child = text(
            f"SELECT 1 FROM contents c WHERE c.scope = :scope AND c.name = :name AND NOT {is_shown} LIMIT 1"
        )
        new_files = PublishLimit(tx, files_max=1)._count(shown)  # it only matters whether there is any
        wholly_shared = set()
        for did in shown:
            names = {"scope": internal(did.scope), "name": did.name}
            if not new_files.get(did) and tx.connection.execute(new_child, names).first() is None:
                wholly_shared.add(did)
        return wholly_shared

    def above_limit(self, dids: set[Did], only_new_children: bool = False) -> set[Did]:
        """Returns those of `dids` that have too many files which are not shared yet."""
        return {did for did, count in self._count(dids, only_new_children).items() if count > self._files_max}

    def would_pause(self, did: Did, coming: int) -> bool:
        """Tells whether a DID is above the limit once it has so many further new files."""
        if not self._files_max or did in self._exempt:
            return False
        return self._count({did}).get(did, 0) + coming > self._files_max

    def _in_outbox(self, dids: set[Did]) -> set[Did]:
        """Returns those of `dids` that the outbox names: alone, or at either end of a link."""
        row, connection = schema.outbox.c, self._tx.connection
        # With its links, an audit would count a collection again in each of its parts.
        kinds = (DID, ATTACHMENT) if self._sees_whole_changes else (DID,)
        names = sorted({did.name for did in dids})
        in_outbox = set[Did]()
        for scope, name in ((row.a, row.b), (row.c, row.d)):
            query = select(scope, name).distinct().where(row.kind.in_(kinds), is_among(connection, name, names))
            in_outbox.update(Did(external(its_scope), its_name) for its_scope, its_name in connection.execute(query))
        return in_outbox & dids

    def _check_new_children(self, parents: set[Did]) -> None:
        self._pause(self.above_limit(parents - self.paused, only_new_children=True))

    def _pause(self, dids: set[Did]) -> None:
        if dids:
            self.paused |= dids
            _withhold_as_paused(self._tx.connection, dids, self._files_max)
            named_values.write(self._tx.connection, _LAST_LIMIT, b"%d" % self._files_max)

    @cached_property
    def _exempt(self) -> set[Did]:
        """Returns what the operator has allowed, or is sharing again after a withdrawal."""
        allowed = {Did(*names) for names in _allowed(self._tx.connection) if len(names) > 1}
        return allowed | withdrawal_parts.waiting_for(self._tx.connection, withdrawal_parts.PUBLIC_AGAIN)

    def _count(self, dids: set[Did], only_new_children: bool = False) -> dict[Did, int]:
        """Counts the files that each DID would newly share, up to one more than the limit."""
        if not self._files_max or not dids:
            return {}
        connection, counts = self._tx.connection, {}
        query = text(_count_sql(self._tx, _ROOTS.sql(connection), only_new_children))
        values = {"most": self._files_max + 1, "exempt": _as_json(self._exempt), "paused": _as_json(self.paused)}
        with using_indexes(connection):
            for some in chunks(sorted(dids - self._exempt), KEYS_MAX):
                rows = connection.execute(query, {**values, **_ROOTS.values(connection, list(map(names_of, some)))})
                counts.update({Did(external(scope), name): count for scope, name, count in rows})
        return counts


# ---- counting


def _count_sql(tx: RucioTransaction, sql: KeyedSql, only_new_children: bool) -> str:
    """Returns the query that counts the new files below each bound row `s`. It walks from `b` to
    its children `c`, and the database ends the walk at the LIMIT.

    The walk enters nothing that is withdrawn or exempt. With `only_new_children` it skips the
    children of `s` that are shared already.

    A child that is paused counts only for a collection that is not shared yet. So a new
    container waits for its large dataset, and a shared one goes on without it.
    """
    elements = "json_array_elements_text(CAST(:{} AS json))" if sql.is_postgresql else "json_each(:{})"
    is_listed_in = f"c.child_scope || ':' || c.child_name IN (SELECT value FROM {elements})".format
    conditions = [
        f"NOT {has_row('nsync_withdrawn', 'w', same('w', 'scope', 'name', of='b'))}",
        f"NOT {is_listed_in('exempt')}",
        f"NOT ({is_listed_in('paused')} AND {_is_shown_sql(tx, 's.scope', 's.name')})",
    ]
    if only_new_children:
        is_root = same("b", "scope", "name", of="s")
        conditions.append(f"NOT ({is_root} AND {_is_shown_sql(tx, 'c.child_scope', 'c.child_name')})")
    # PostgreSQL expects few rows from "= 1". Otherwise it clears a hash table for millions of rows
    # before each walk, which takes 10 ms.
    is_followed = f"CAST(({' AND '.join(conditions)}) AS INTEGER) = 1"
    is_its_child = same("c", "scope", "name", of="b")
    child = "CAST(c.child_scope AS TEXT) AS scope, CAST(c.child_name AS TEXT) AS name"
    steps = [  # a file can be an archive
        (f"{child}, c.child_type = 'F'", "contents c", f"NOT b.is_file AND {is_its_child}"),
        (f"{child}, TRUE", "archive_contents c", f"b.is_file AND {is_its_child}"),
    ]
    if sql.is_postgresql:  # it allows only one reference to `below`
        children = " UNION ALL ".join(
            f"(SELECT {columns} {rows_of(source, on)} AND {is_followed} OFFSET 0)" for columns, source, on in steps
        )
        step = f"SELECT n.* FROM below b CROSS JOIN LATERAL ({children}) n"
    else:
        step = " UNION ".join(
            f"SELECT {columns} FROM below b CROSS JOIN {source} WHERE {on} AND {is_followed}"
            for columns, source, on in steps
        )
    return f"""
        SELECT s.scope, s.name, (
            WITH RECURSIVE below (scope, name, is_file) AS (
                SELECT CAST(d.scope AS TEXT), CAST(d.name AS TEXT), d.did_type = 'F'
                FROM dids d WHERE {same("d", "scope", "name", of="s")}
                UNION {step}
            )
            SELECT count(*) FROM (SELECT 1 FROM below f WHERE f.is_file AND {_is_new_sql(tx)} LIMIT :most) counted
        ) FROM {sql.rows}
        """


def _is_new_sql(tx: RucioTransaction) -> str:
    """Returns the condition that the file `f` is neither shared, nor in a shared scope."""
    is_in_shared_scope = has_row("nsync_shared_scope", "x", "x.scope = f.scope")
    return f"NOT {is_in_shared_scope} AND NOT {_is_shown_sql(tx, 'f.scope', 'f.name')}"


def _is_shown_sql(tx: RucioTransaction, scope: str, name: str) -> str:
    scope, name = as_in_nsync(tx.session, scope, name)
    return has_row("nsync_did", "e", f"e.scope = {scope} AND e.name = {name} AND e.type IS NOT NULL")


def _as_json(dids: Iterable[Did]) -> str:
    return json.dumps([":".join(names_of(did)) for did in dids])


# ---- scopes


def passing_scopes(tx: RucioTransaction, scopes: Iterable[str], files_max: int) -> set[str]:
    """Returns those of the operator's `scopes` that may be shared, and lists the others as paused.
    A scope that is shared already, or that the operator has allowed, is not counted."""
    connection, configured = tx.connection, set(scopes)
    too_large = set()
    if files_max:
        allowed = _allowed(connection)
        new_files = f"SELECT 1 FROM dids f WHERE f.scope = :scope AND f.did_type = 'F' AND {_is_new_sql(tx)}"
        one_too_many = text(f"{new_files} LIMIT 1 OFFSET {files_max}")
        for scope in configured - _shared_scopes(connection):
            if [scope] not in allowed and connection.execute(one_too_many, {"scope": internal(scope)}).first():
                too_large.add(scope)
    withheld.forget(connection, list(map(Scope, paused_scopes(connection))), paused=True)
    _withhold_as_paused(connection, map(Scope, too_large), files_max)
    return configured - too_large


def paused_scopes(connection: Connection) -> set[str]:
    """Returns the scopes of `[nsync] shared_scopes` that are not shared."""
    return {fact.scope for fact in paused_facts(connection) if isinstance(fact, Scope)}


def _shared_scopes(connection: Connection) -> set[str]:
    return set(connection.execute(select(schema.shared_scope.c.scope)).scalars())


# ---- the lists


def paused_facts(connection: Connection) -> set[Fact]:
    """Returns the scopes and DIDs that wait for `allow`."""
    if TOO_MANY not in withheld.codes(connection):
        return set()
    return {row.fact for row in withheld.listing(connection, [TOO_MANY])}


def as_paused(fact: Fact, files_max: int) -> Withheld:
    """Returns the row that lists a scope or a DID."""
    reason = f"it got more than {files_max:,} new files ([nsync] publish_max), so none of them is shared"
    return Withheld(fact, NO_FIELD, TOO_MANY, reason)


def allow(tx: RucioTransaction, fact: Union[Scope, Did]) -> bool:
    """Exempts a scope from the limit from now on, or a DID with all that is paused in it. Tells
    whether anything was paused."""
    connection, paused = tx.connection, paused_facts(tx.connection)
    if isinstance(fact, Scope):
        _add_allowed(connection, [[fact.scope]])
        if fact in paused:
            withheld.forget(connection, [fact], paused=True)
            triggers.share(connection, _shared_scopes(connection) | {fact.scope})
        return fact in paused
    resumed = {did for did in paused if isinstance(did, Did) and (did == fact or fact in tx.rows.ancestors_of([did]))}
    _add_allowed(connection, [[did.scope, did.name] for did in sorted({fact, *resumed})])
    _resume(tx, resumed)
    return bool(resumed)


def follow_option(tx: RucioTransaction, files_max: int) -> None:
    """Stores the limit. Resumes the DIDs within it, if the operator has raised or removed it."""
    limit, before = PublishLimit(tx, files_max), limit_of_node(tx.connection)
    if limit.paused and (not files_max or files_max > (before or 0)):
        _resume(tx, limit.paused - limit.above_limit(limit.paused))
    if files_max != before:
        named_values.write(tx.connection, _LAST_LIMIT, b"%d" % files_max)


def limit_of_node(connection: Connection) -> Optional[int]:
    """Returns the node's `publish_max`, for hosts with another rucio.cfg; None before its start."""
    stored = named_values.read(connection, _LAST_LIMIT)
    return None if stored is None else int(stored)


def _withhold_as_paused(connection: Connection, facts: Iterable[Fact], files_max: int) -> None:
    rows = [as_paused(fact, files_max) for fact in sorted(facts)]
    withheld.add(connection, rows)
    for row in rows:
        LOG.warning("paused: %s; %s", row, row.fix)


def _resume(tx: RucioTransaction, dids: Collection[Did]) -> None:
    """Takes DIDs off the list, and captures what a drain needs to share them."""
    withheld.forget(tx.connection, dids, paused=True)
    outbox.capture_again(tx.connection, {*dids, *tx.rows.links_of(dids)}, tx.me.name)
    outbox.put_in_outbox(tx.connection, [(CLOSURE, *names_of(did), None, None) for did in sorted(dids)])


def _allowed(connection: Connection) -> list[list[str]]:
    return list(json.loads(named_values.read(connection, _ALLOWED) or b"[]"))


def _add_allowed(connection: Connection, added: list[list[str]]) -> None:
    allowed = _allowed(connection)
    allowed += [names for names in added if names not in allowed]
    named_values.write(connection, _ALLOWED, json.dumps(allowed).encode())
