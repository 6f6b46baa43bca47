"""Finds rows in shared scopes and at shared RSEs that the catalogue does not show, such as files
that a local admin attached to a foreign dataset.

The database counts first. If a scope or an RSE has as many rows as the catalogue has entries with a
row, there are no others, and its rows are not read.

Private rows are never read. It searches the shared scopes, foreign scopes, DIDs that the
catalogue shows with all that is in them, foreign RSEs, and PUBLIC open data.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Callable, NamedTuple, Optional, Union

from rucio.db.sqla.constants import ReplicaState
from sqlalchemy import Row, Table, select, text

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, Replica, Rse
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.tables.archives import ARCHIVES
from nsync.rucio_bridge.tables.lookup import external, internal
from nsync.rucio_bridge.tables.opendata import OPEN
from nsync.rucio_bridge.tables.rows import CONTENTS, DIDS, REPLICAS
from nsync.rucio_bridge.tables.rse_names import ORIGIN
from nsync.rucio_bridge.tables.scope_names import swapped_sql
from nsync.store import schema

ROWS_MAX = 10_000
"""Says how many rows are in memory together."""

RowGroup = tuple[int, str]
"""Stands for the rows that are counted together: a kind of facts, and the scope that has their
rows, or for replicas the id of their RSE."""

_SHOWN = "(SELECT 1 FROM nsync_did e WHERE e.scope = :shown AND e.name = c.name AND e.type IS NOT NULL LIMIT 1)"
"""Finds a DID in the catalogue through the index. For an EXISTS, PostgreSQL would make a join,
which takes quadratic time on tables without statistics."""
_SHARED_STATES = ", ".join(f"'{ReplicaState[name].value}'" for name in fields.STATES)
_LINK = ("name", "child_scope", "child_name")


def _shown_anywhere() -> str:
    return _SHOWN.replace(":shown", swapped_sql("c.scope"))


def group_of(fact: Fact, rse_ids: Mapping[Rse, str]) -> RowGroup:
    """Returns the group in which the row of `fact` is counted."""
    return fact[0], rse_ids.get(fact.rse, "") if isinstance(fact, Replica) else str(fact[1])


class _Source(NamedTuple):
    """Says how to read the rows of one group in order."""

    group: RowGroup
    table: Table
    columns: Sequence[str]
    """Holds the columns that name a row, in the order of its index."""
    where: str
    values: Mapping[str, Any]


class UnexpectedRows:
    """Finds such rows within one transaction, everywhere or in `scope`."""

    def __init__(self, tx: RucioTransaction, is_own: Callable[[str], bool], scope: Optional[str]) -> None:
        self.session, self.rows, self.names = tx.session, tx.rows, tx.catalogue.names
        self.is_own = is_own
        self.scope = scope
        self.shared = set(tx.session.execute(select(schema.shared_scope.c.scope)).scalars())

    def parts(self, counts: Mapping[RowGroup, int]) -> Iterator[Collection[Fact]]:
        """Yields facts that have a row, in parts. Among them are all that the catalogue does not
        show. `counts`: how many rows of each group belong to entries of the catalogue."""
        scopes = self._scopes()
        for scope in scopes:
            if scope in self.shared or not self.is_own(scope):
                yield from self._unshown_dids(scope)
        yield from self._public()
        for source in self._sources(scopes):
            if self._count(source) != counts.get(source.group, 0):
                yield from self._facts(source)
        if self.scope is None:
            yield {rse.fact for rse in self.rows.all_rses() if ORIGIN in rse.attributes and not rse.deleted}

    def _scopes(self) -> Sequence[str]:
        """Returns the shared scopes, and those that the catalogue shows or of which it shows a DID.
        It reads one index entry for each."""
        if self.scope is not None:
            return [self.scope]
        shown = self.session.execute(select(schema.entry.c.scope).where(schema.entry.c.scope.is_not(None)))
        return sorted(self.shared.union(shown.scalars(), self.names.scopes(schema.did.c.type.is_not(None))))

    # ---- DIDs

    def _unshown_dids(self, scope: str) -> Iterator[Collection[Fact]]:
        query = text(
            f"""
            SELECT c.name
            FROM {DIDS.name} c
            WHERE c.scope = :scope AND c.name > :after AND {_SHOWN} IS NULL
            ORDER BY c.name
            LIMIT :size
            """
        )
        values = {"scope": internal(scope), "shown": scope, "size": ROWS_MAX}
        names: Sequence[str] = [""]
        while names:
            names = self.session.execute(query, {**values, "after": names[-1]}).scalars().all()
            yield [Did(scope, name) for name in names]

    def _public(self) -> Iterator[Collection[Fact]]:
        """Yields open data in this organisation's scopes that the catalogue does not show yet."""
        query = text(
            f"""
            SELECT c.scope, c.name
            FROM {OPEN.name} c
            WHERE c.state = 'P' AND (c.scope, c.name) > (:scope, :name) AND {_shown_anywhere()} IS NULL
            ORDER BY c.scope, c.name
            LIMIT :size
            """
        )
        last: Union[Row[Any], tuple[str, str]] = ("", "")
        while page := self.session.execute(query, {"scope": last[0], "name": last[1], "size": ROWS_MAX}).all():
            last = page[-1]
            dids = [Did(external(scope), name) for scope, name in page]
            yield [
                did
                for did in dids
                if self.is_own(did.scope) and did.scope not in self.shared and self.scope in (None, did.scope)
            ]

    # ---- attachments, constituents, replicas

    def _sources(self, scopes: Collection[str]) -> Iterator[_Source]:
        for scope in scopes:
            where = "c.scope = :scope" + ("" if scope in self.shared else f" AND {_SHOWN} IS NOT NULL")
            values = {"scope": internal(scope), **({} if scope in self.shared else {"shown": scope})}
            for kind, table in ((fields.ATTACHMENT, CONTENTS), (fields.CONSTITUENT, ARCHIVES)):
                yield _Source((kind, scope), table, _LINK, where, values)
        for rse in self.rows.all_rses():
            is_mine = rse.fact.instance == self.rows.instance
            if rse.deleted or (is_mine and rse.id not in self.rows.shared_rse_ids()):
                continue
            where = (
                f"c.rse_id = :rse AND c.state IN ({_SHARED_STATES}) AND {_shown_anywhere()} IS NOT NULL"
                if is_mine
                else "c.rse_id = :rse"
            )
            within = "" if self.scope is None else " AND c.scope = :scope"
            values = {"rse": rse.id, **({} if self.scope is None else {"scope": internal(self.scope)})}
            yield _Source((fields.REPLICA, rse.id), REPLICAS, ("scope", "name"), where + within, values)

    def _count(self, source: _Source) -> int:
        query = text(f"SELECT count(*) FROM {source.table.name} c WHERE {source.where}")
        return int(self.session.execute(query, source.values).scalar_one())

    def _facts(self, source: _Source) -> Iterator[Collection[Fact]]:
        columns = ", ".join(f"c.{name}" for name in source.columns)
        after = ", ".join(f":after{i}" for i in range(len(source.columns)))
        query = text(
            f"""
            SELECT {columns}
            FROM {source.table.name} c
            WHERE {source.where} AND ({columns}) > ({after})
            ORDER BY {columns}
            LIMIT :size
            """
        )
        last: Sequence[str] = [""] * len(source.columns)
        while page := self.session.execute(
            query, {**source.values, **{f"after{i}": name for i, name in enumerate(last)}, "size": ROWS_MAX}
        ).all():
            last = page[-1]
            yield [self._fact(source, row) for row in page]

    def _fact(self, source: _Source, row: Sequence[str]) -> Fact:
        kind, owner = source.group
        if kind == fields.REPLICA:
            return Replica(Did(external(row[0]), row[1]), self.rows.rses([owner])[owner].fact)
        make = Attachment if kind == fields.ATTACHMENT else Constituent
        return make(Did(owner, row[0]), Did(external(row[1]), row[2]))
