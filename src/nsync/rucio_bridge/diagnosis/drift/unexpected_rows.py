"""Finds rows in shared scopes and at shared RSEs that the catalogue does not show, such as files
that a local admin attached to a foreign dataset.

The database counts first. If a scope or an RSE has as many rows as the catalogue has entries with a
row, there are no others, and its rows are not read. If entries without a row counted too, a missing
and an extra row would cancel out.

Private rows are never read. It searches the shared scopes, foreign scopes, DIDs that the catalogue
shows with all that is in them, foreign RSEs, and PUBLIC open data.

A *sheet* has the ops about many new files, in columns (`core.namespace.sheets`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Callable, Optional, Union

from rucio.db.sqla.constants import ReplicaState
from sqlalchemy import Row, select, text

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, Replica, Rse, scope_of
from nsync.core.namespace.sheets import Sheet
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables.lookup import external, internal
from nsync.rucio_access.tables.rows import DIDS, REPLICAS, RSE_ID
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.rucio_access.tables.scope_names import swapped_sql
from nsync.rucio_access.tables.scope_rows import ScopeRows, all_scopes
from nsync.rucio_bridge.diagnosis.drift.packed_rows import LINKS, sheets_of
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
    links = [(parent.kind, parent.scope) for parent in sheet.parents]
    replicas = [(fields.REPLICA, rse_ids.get(location.key, "")) for location in sheet.locations]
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
        """Returns the RSEs of other instances in this Rucio, except those of instances that have
        ended. nsync deletes no RSE, so one that they have retracted stays here without replicas."""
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
        """Yields the attachments and constituents of the parents in one scope, if there are others
        than the catalogue has. In a scope that is not shared, only shown parents count."""
        for kind, table in LINKS.items():
            group, rows = (kind, scope.scope), scope.source(table.name, "c")
            if self._count(rows, scope.values) != counts.get(group, 0):
                source = rows if scope.scope in self.shared else _of_shown(rows)
                yield from self._links_beside_sheets(group, source, scope.values)

    def _own_replicas(self, scopes: Sequence[ScopeRows], counts: Mapping[RowGroup, int]) -> Iterator[Collection[Fact]]:
        """Yields the replicas of shown files at each shared RSE that has others than the catalogue.
        It counts and reads scope by scope, since a shared RSE has private files too."""
        sources = {
            scope: f"{scope.source(REPLICAS.name, 'c')} AND CAST(c.state AS text) IN ({_SHARED_STATES})"
            for scope in scopes
        }
        row_counts: dict[str, dict[ScopeRows, int]] = defaultdict(dict)
        for scope, rows in sources.items():
            for part in self._parts(f"SELECT {RSE_ID}, count(*) FROM {rows} GROUP BY c.rse_id", scope.values):
                for rse_id, count in part:
                    row_counts[rse_id][scope] = count
        for rse_id in sorted(row_counts.keys() & self.rows.shared_rse_ids()):
            if sum(row_counts[rse_id].values()) == counts.get((fields.REPLICA, rse_id), 0):
                continue
            for scope in row_counts[rse_id]:
                rows = _of_shown(f"{sources[scope]} AND {RSE_ID} = :rse")
                yield from self._replicas_beside_sheets(rse_id, rows, {**scope.values, "rse": rse_id})

    def _foreign_replicas(
        self, scopes: Sequence[ScopeRows], counts: Mapping[RowGroup, int]
    ) -> Iterator[Collection[Fact]]:
        """Yields the replicas at each foreign RSE that has others than the catalogue. It reads RSE
        by RSE: no private replica belongs there, so each one is a finding."""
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
                yield from self._replicas_beside_sheets(rse.id, rows, at_rse)

    # ---- leaving out what sheets show, so that these rows become no objects

    def _replicas_beside_sheets(self, rse_id: str, source: str, values: Mapping[str, Any]) -> Iterator[list[Replica]]:
        """Yields in parts the replicas `c` of `source`, all at one RSE, that no sheet shows."""
        query = self._in_log_order(source, "c.scope, c.name", file="c.")
        for part in self._parts(query, values):
            yield self._unshown_replicas(rse_id, part)

    def _links_beside_sheets(
        self, group: RowGroup, source: str, values: Mapping[str, Any]
    ) -> Iterator[list[Union[Attachment, Constituent]]]:
        """Yields in parts the links `c` of `source`, all of one group, that no sheet shows."""
        query = self._in_log_order(source, "c.scope, c.name, c.child_scope, c.child_name", file="c.child_")
        for part in self._parts(query, values):
            yield self._unshown_links(group, part)

    def _in_log_order(self, source: str, columns: str, file: str) -> str:
        """Returns the query for `columns` of the rows `c` of `source`, followed by the branch and
        seq of their file, which are NULL unless it is packed. `file` is how the columns begin that
        name the file. The order of the logs keeps the files of a sheet together."""
        its_did = f"k.scope = {swapped_sql(f'{file}scope')} AND k.name = {file}name"
        if self.session.connection().dialect.name == "postgresql":
            joined = f"LATERAL (SELECT k.branch, k.seq FROM nsync_did k WHERE {its_did} OFFSET 0) k ON true"
        else:
            joined = f"nsync_did k ON {its_did}"
        rows = f"(SELECT {columns} FROM {source}) c LEFT JOIN {joined}"
        return f"SELECT {columns}, k.branch, k.seq FROM {rows} ORDER BY k.branch, k.seq, {columns}"

    @collector_paused()
    def _unshown_replicas(self, rse_id: str, rows: Sequence[Row[Any]]) -> list[Replica]:
        rse = self.rows.rses([rse_id])[rse_id].fact
        in_sheets = set[tuple[str, str]]()
        for scope, sheet in self._sheets(rows):
            if any(location.key == rse for location in sheet.locations):
                in_sheets.update((scope, name) for name in sheet.names)
        return [
            Replica(Did(external(scope), name), rse) for scope, name, _, _ in rows if (scope, name) not in in_sheets
        ]

    @collector_paused()
    def _unshown_links(self, group: RowGroup, rows: Sequence[Row[Any]]) -> list[Union[Attachment, Constituent]]:
        kind, parent_scope = group
        children = ((scope, name, branch, seq) for _, _, scope, name, branch, seq in rows)
        in_sheets = set[tuple[str, str, str]]()
        for scope, sheet in self._sheets(children):
            for parent in sheet.parents:
                if (parent.kind, parent.scope) == group:
                    in_sheets.update((parent.name, scope, name) for name in sheet.names)
        link = Attachment if kind == fields.ATTACHMENT else Constituent
        return [
            link(Did(parent_scope, parent_name), Did(external(scope), name))
            for _, parent_name, scope, name, _, _ in rows
            if (parent_name, scope, name) not in in_sheets
        ]

    def _sheets(self, files: Iterable[Sequence[Any]]) -> Iterator[tuple[str, Sheet]]:
        """Yields the sheets of the packed ones among `files`, each after its scope in Rucio. A file
        is given by that scope, its name, branch and seq, and may come several times."""
        packed: dict[str, dict[str, tuple[str, int, int]]] = defaultdict(dict)
        for scope, name, branch, seq in files:
            if seq is not None:
                packed[scope][name] = (name, branch, seq)
        for scope, by_name in packed.items():
            for sheet in sheets_of(self.tx, external(scope), by_name.values()):
                yield scope, sheet

    # ---- SQL

    def _count(self, rows: str, values: Mapping[str, Any]) -> int:
        with using_indexes(self.tx.connection):
            return int(self.session.execute(text(f"SELECT count(*) FROM {rows}"), values).scalar_one())

    def _parts(self, query: str, values: Mapping[str, Any]) -> Iterator[Sequence[Row[Any]]]:
        """Yields the rows of one query in parts. With a query for each part, PostgreSQL would read
        and sort all the rest each time, if a table has no statistics."""
        with using_indexes(self.tx.connection):
            result = self.tx.connection.execute(text(query).execution_options(stream_results=True), values)
        with result:
            yield from result.partitions(ROWS_MAX)
