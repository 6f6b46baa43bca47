"""Finds rows in shared scopes and at shared RSEs that the catalogue does not show, such as files
that a local admin attached to a foreign dataset.

The database counts first. If a scope or an RSE has as many rows as the catalogue has entries with a
row, there are no others, and its rows are not read.

Private rows are never read. It searches the shared scopes, foreign scopes, DIDs that the
catalogue shows with all that is in them, foreign RSEs, and PUBLIC open data.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Callable, Optional

from rucio.db.sqla.constants import ReplicaState
from sqlalchemy import Row, select, text

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, Replica, Rse, scope_of
from nsync.core.namespace.sheets import Sheet
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, internal
from nsync.rucio_access.tables.opendata import OPEN
from nsync.rucio_access.tables.rows import DIDS, REPLICAS, RSE_ID
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.rucio_access.tables.scope_names import swapped_sql
from nsync.rucio_access.tables.scope_rows import ScopeRows, all_scopes
from nsync.rucio_bridge.drift.packed_rows import LINKS, sheets_of
from nsync.store import schema
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import using_indexes

ROWS_MAX = 10_000
"""How many rows are in memory together."""

RowGroup = tuple[int, str]
"""Stands for the rows that are counted together: a kind of facts, and the scope that has their
rows, or for replicas the id of their RSE."""

_SHOWN = "(SELECT 1 FROM nsync_did e WHERE e.scope = :shown AND e.name = c.name AND e.type IS NOT NULL LIMIT 1)"
"""Finds a DID in the catalogue through the index. For an EXISTS, PostgreSQL would make a join,
which takes quadratic time on tables without statistics."""
_SHARED_STATES = ", ".join(f"'{ReplicaState[name].value}'" for name in fields.STATES)


def _shown_anywhere() -> str:
    return _SHOWN.replace(":shown", swapped_sql("c.scope"))


def _of_shown(rows: str) -> str:
    return f"{rows} AND {_SHOWN} IS NOT NULL"


def group_of(fact: Fact, rse_ids: Mapping[Rse, str]) -> RowGroup:
    """Returns the group in which the row of `fact` is counted."""
    return fact.tag, rse_ids.get(fact.rse, "") if isinstance(fact, Replica) else scope_of(fact) or ""


def groups_of(sheet: Sheet, rse_ids: Mapping[Rse, str]) -> list[RowGroup]:
    """Returns the group of each row that one file of `sheet` has."""
    links = [(holder.kind, holder.scope) for holder in sheet.parents]
    replicas = [(fields.REPLICA, rse_ids.get(place.key, "")) for place in sheet.locations]
    return [(fields.DID, sheet.scope), *links, *replicas]


class UnexpectedRows:
    """Finds such rows within one transaction, everywhere or in `scope`."""

    def __init__(self, tx: RucioTransaction, is_own: Callable[[str], bool], scope: Optional[str]) -> None:
        self.tx, self.session, self.rows = tx, tx.session, tx.rows
        self.is_own = is_own
        self.scope = scope
        self.shared = set(tx.session.execute(select(schema.shared_scope.c.scope)).scalars())

    def parts(self, counts: Mapping[RowGroup, int]) -> Iterator[Collection[Fact]]:
        """Yields facts that have a row, in parts. Among them are all that the catalogue does not
        show. `counts`: how many rows of each group belong to entries of the catalogue."""
        scopes = [rows for rows in all_scopes(self.tx.catalogue, self.tx.me) if self.scope in (None, rows.scope)]
        for scope in scopes:
            if scope.is_whole:
                yield from self._unshown_dids(scope.scope, counts.get((fields.DID, scope.scope), 0))
        yield from self._public()
        for scope in scopes:
            yield from self._links(scope, counts)
        yield from self._own_replicas(scopes, counts)
        yield from self._foreign_replicas(scopes, counts)
        if self.scope is None:
            yield self._foreign_rses()

    def _foreign_rses(self) -> set[Rse]:
        """Leaves out those of instances that have ended. nsync deletes no RSE, so one that such an
        instance has retracted stays here without replicas."""
        ended = {instance.name for instance in self.tx.charter.instances if instance.is_closed}
        foreign = (rse.fact for rse in self.rows.all_rses() if ORIGIN in rse.attributes and not rse.deleted)
        return {rse for rse in foreign if rse.instance not in ended}

    # ---- DIDs

    def _unshown_dids(self, scope: str, count: int) -> Iterator[Collection[Fact]]:
        """Yields the DIDs of `scope` that the catalogue does not show. `count` rows belong to
        entries."""
        rows, values = f"{DIDS.name} c WHERE c.scope = :scope", {"scope": internal(scope), "shown": scope}
        if self._count(rows, values) != count:
            for part in self._parts(f"SELECT c.name FROM {rows} AND {_SHOWN} IS NULL ORDER BY c.name", values):
                yield [Did(scope, name) for (name,) in part]

    def _public(self) -> Iterator[Collection[Fact]]:
        """Yields open data in this organisation's scopes that the catalogue does not show yet."""
        rows = f"{OPEN.name} c WHERE c.state = 'P' AND {_shown_anywhere()} IS NULL"
        for part in self._parts(f"SELECT c.scope, c.name FROM {rows} ORDER BY c.scope, c.name", {}):
            dids = [Did(external(scope), name) for scope, name in part]
            yield [
                did
                for did in dids
                if self.is_own(did.scope) and did.scope not in self.shared and self.scope in (None, did.scope)
            ]

    # ---- attachments, constituents, replicas

    def _links(self, scope: ScopeRows, counts: Mapping[RowGroup, int]) -> Iterator[Collection[Fact]]:
        for kind, table in LINKS.items():
            group, rows = (kind, scope.scope), scope.source(table.name, "c")
            if self._count(rows, scope.values) != counts.get(group, 0):
                yield from self._facts(group, rows if scope.scope in self.shared else _of_shown(rows), scope.values)

    def _own_replicas(self, scopes: Sequence[ScopeRows], counts: Mapping[RowGroup, int]) -> Iterator[Collection[Fact]]:
        """Reads them scope by scope, since a shared RSE holds private files too."""
        sources = {
            scope: f"{scope.source(REPLICAS.name, 'c')} AND CAST(c.state AS text) IN ({_SHARED_STATES})"
            for scope in scopes
        }
        found: dict[str, dict[ScopeRows, int]] = defaultdict(dict)
        for scope, rows in sources.items():
            for part in self._parts(f"SELECT {RSE_ID}, count(*) FROM {rows} GROUP BY c.rse_id", scope.values):
                for rse_id, count in part:
                    found[rse_id][scope] = count
        for rse_id in sorted(found.keys() & self.rows.shared_rse_ids()):
            group = (fields.REPLICA, rse_id)
            if sum(found[rse_id].values()) != counts.get(group, 0):
                for scope in found[rse_id]:
                    rows = _of_shown(f"{sources[scope]} AND {RSE_ID} = :rse")
                    yield from self._facts(group, rows, {**scope.values, "rse": rse_id})

    def _foreign_replicas(
        self, scopes: Sequence[ScopeRows], counts: Mapping[RowGroup, int]
    ) -> Iterator[Collection[Fact]]:
        """Reads them RSE by RSE. No private replica belongs there, and each one is a finding."""
        rows, values = f"{REPLICAS.name} c WHERE c.rse_id = :rse", {}
        if self.scope is not None:
            # With ||, the database cannot start from a scope that has private rows.
            column = "c.scope" if any(scope.is_whole for scope in scopes) else "c.scope || ''"
            rows, values = f"{rows} AND {column} = :scope", {"scope": internal(self.scope)}
        for rse in list(self.rows.all_rses()):
            if rse.deleted or rse.fact.instance == self.rows.instance:
                continue
            group, at_rse = (fields.REPLICA, rse.id), {**values, "rse": rse.id}
            if self._count(rows, at_rse) != counts.get(group, 0):
                yield from self._facts(group, rows, at_rse)

    def _facts(self, group: RowGroup, source: str, values: Mapping[str, Any]) -> Iterator[Collection[Fact]]:
        """Yields the facts of a group's rows, without those that sheets show. They come in the
        order of the logs, as in `packed_rows`."""
        columns = "c.scope, c.name" + ("" if group[0] == fields.REPLICA else ", c.child_scope, c.child_name")
        *_, scope, name = columns.split(", ")
        its_did = f"k.scope = {swapped_sql(scope)} AND k.name = {name}"
        if self.session.connection().dialect.name == "postgresql":
            joined = f"LATERAL (SELECT k.branch, k.seq FROM nsync_did k WHERE {its_did} OFFSET 0) k ON true"
        else:
            joined = f"nsync_did k ON {its_did}"
        rows = f"(SELECT {columns} FROM {source}) c LEFT JOIN {joined}"
        query = f"SELECT {columns}, k.branch, k.seq FROM {rows} ORDER BY k.branch, k.seq, {columns}"
        for part in self._parts(query, values):
            yield self._beside_sheets(group, part)

    @collector_paused()
    def _beside_sheets(self, group: RowGroup, part: Sequence[Row[Any]]) -> list[Fact]:
        """Returns the facts of those rows that no sheet shows. A row ends with the scope, name,
        branch and seq of its file."""
        (kind, owner), rows = group, list(map(tuple, part))
        sheets = self._sheets(rows)
        if kind == fields.REPLICA:
            rse = self.rows.rses([owner])[owner].fact
            shown = {
                (scope, name)
                for scope, sheet in sheets
                if any(place.key == rse for place in sheet.locations)
                for name in sheet.names
            }
            return [Replica(Did(external(row[0]), row[1]), rse) for row in rows if row[:2] not in shown]
        held = {
            (holder.name, scope, name)
            for scope, sheet in sheets
            for holder in sheet.parents
            if (holder.kind, holder.scope) == group
            for name in sheet.names
        }
        make = Attachment if kind == fields.ATTACHMENT else Constituent
        return [make(Did(owner, row[1]), Did(external(row[2]), row[3])) for row in rows if row[1:4] not in held]

    def _sheets(self, rows: Collection[tuple[Any, ...]]) -> Iterator[tuple[str, Sheet]]:
        """Yields the sheets of the packed files in `rows`, each after its scope in Rucio."""
        packed: dict[str, dict[str, tuple[Any, ...]]] = defaultdict(dict)
        for row in rows:
            if row[-1] is not None:
                packed[row[-4]][row[-3]] = row[-3:]
        for scope, files in packed.items():
            yield from ((scope, sheet) for sheet in sheets_of(self.tx, external(scope), files.values()))

    # ---- SQL

    def _count(self, rows: str, values: Mapping[str, Any]) -> int:
        with using_indexes(self.tx.connection):
            return int(self.session.execute(text(f"SELECT count(*) FROM {rows}"), values).scalar_one())

    def _parts(self, query: str, values: Mapping[str, Any]) -> Iterator[Sequence[Row[Any]]]:
        """Yields the rows of one query in parts. With a query for each part, PostgreSQL would read
        and sort all the rest each time, if a table has no statistics."""
        with using_indexes(self.tx.connection):
            found = self.tx.connection.execute(text(query).execution_options(stream_results=True), values)
        with found:
            yield from found.partitions(ROWS_MAX)
