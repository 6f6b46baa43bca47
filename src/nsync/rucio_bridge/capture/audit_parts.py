"""Walks through the tables that an audit covers, and names their rows in the outbox (R7.1).

`audit` says what is covered, and keeps the progress between two parts.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cached_property
from typing import Any, Callable, Optional

from sqlalchemy import Row, func, insert, select, text

from nsync.core.namespace.keys import Attribute, Fact, Replica, Rse, Scope, key_of, scope_of
from nsync.rucio_access.tables.scope_names import swapped
from nsync.rucio_access.tables.scope_rows import ScopeRows, shown_with_rows_in
from nsync.rucio_bridge.capture.captured_tables import (
    CAPTURED,
    RANGE,
    ROW_IS_THERE,
    CapturedTable,
    outbox_row,
    rse_ids,
)
from nsync.store import schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql.long_keys import key_in, replicas_prefix
from nsync.store.sql.queries import using_indexes

_BY_TABLE = {table.table: table for table in CAPTURED}
_IN_A_SCOPE = ("scopes", "dids", "contents", "archive_contents")
"""The replicas of a DID are read together with it (`Sharing.shared`)."""
_ORDER = {"scopes": "scope", "rses": "rse", "dids_opendata": "scope, name", "contents": "name, child_scope, child_name"}
_ORDER["archive_contents"] = _ORDER["contents"]
_LINKS = ("contents", "archive_contents")
_SHOWN, _PACKED, _IN_RUNS = "nsync_entry", "nsync_did", "nsync_about"
"""The tables that name what the catalogue shows."""
_BY_NAMES = "shown "
"""Stands before a table that is read in the order of the catalogue's names."""

Unit = tuple[str, Optional[str]]
"""Stands for a table to read, and the scope to which it is limited."""

MayWriteIn = Callable[[str], bool]
"""Tells whether this instance may write anything in a scope."""


class AuditPart:
    """Puts one part of an audit into the outbox."""

    def __init__(
        self,
        catalogue: Catalogue,
        instance: str,
        may_write_in: MayWriteIn,
        mark: Row[Any],
        once_shared: Collection[str],
    ) -> None:
        self.catalogue, self.connection = catalogue, catalogue.connection
        self.instance = instance
        self.may_write_in = may_write_in
        self.mark = mark
        self._rses: Sequence[str] = sorted(once_shared) if mark.rses is None else json.loads(mark.rses)
        """The RSEs whose replicas are named one by one."""
        self._shared = set(self.connection.execute(select(schema.shared_scope.c.scope)).scalars())

    def fill(self, begun: Optional[Unit], after: Sequence[str], rows_max: int) -> Optional[tuple[Unit, Sequence[str]]]:
        """Puts `rows_max` rows into the outbox, from the row `after` of the unit `begun` on.
        Returns the unit and the row where it stopped; None at the end of the audit."""
        units = [self._without_private_rows(unit) for unit in self._units()]
        start = units.index(begun) if begun in units else 0
        after, room = after if begun in units else (), rows_max
        for unit in units[start:]:
            find = {_SHOWN: self._shown, _PACKED: self._packed, _IN_RUNS: self._in_runs}.get(unit[0], self._rows)
            if unit[0].startswith(_BY_NAMES):
                find = self._rows_of_shown
            with using_indexes(self.connection):
                found, last = find(unit, after, room)
            if last is not None:
                return unit, last
            after, room = (), max(1, room - found)
        return None

    def _units(self) -> Iterator[Unit]:
        if self.mark.scope is not None and self.mark.rses is not None:
            yield from [("replicas", self.mark.scope)] if self._rses else ()
            yield from ((_SHOWN, self.mark.scope), (_IN_RUNS, self.mark.scope))
            return
        if self.mark.scope is not None:
            yield from ((table, self.mark.scope) for table in _IN_A_SCOPE)
            return
        if self.mark.rses is not None:
            yield ("rses", None)
            yield from (("replicas", scope) for scope in (*self._scopes(), *self._mirrored))
            return
        yield from (("rses", None), ("dids_opendata", None))
        yield from ((table, scope) for scope in self._scopes() for table in _IN_A_SCOPE)
        yield from (("replicas", scope) for scope in self._scopes() if self._rses)
        yield from (("replicas", scope) for scope in self._mirrored if self._rses_in(scope))
        yield (_SHOWN, None)
        yield from ((_PACKED, scope) for scope in self._scopes())
        yield from ((_IN_RUNS, scope) for scope in self._mirrored)

    def _without_private_rows(self, unit: Unit) -> Unit:
        table, scope = unit
        if table in _BY_TABLE and _BY_TABLE[table].has_private_dids and scope not in self._shared:
            return _BY_NAMES + table, scope
        return unit

    def _scopes(self) -> Sequence[str]:
        """Returns the shared scopes, and those of which the catalogue shows something and in which
        this instance may write."""
        shown = self.connection.execute(select(schema.entry.c.scope).where(schema.entry.c.scope.is_not(None)))
        return sorted(
            self._shared | {scope for scope in shown.scalars() if self.may_write_in(scope) and swapped(scope) == scope}
        )

    @cached_property
    def _mirrored(self) -> Sequence[str]:
        """Returns the other scopes in which this instance has had a grant of `replica`. Only its
        own replicas are audited there."""
        me = self.catalogue.charter.by_name(self.instance)
        grants = (grant.grant for grant in self.catalogue.rulings.grants_to(me)) if me is not None else ()
        return sorted({grant.scope for grant in grants if "replica" in grant.verbs}.difference(self._scopes()))

    def _rses_in(self, scope: Optional[str]) -> Sequence[str]:
        """Returns the ids of the RSEs whose replicas in `scope` are named one by one."""
        if self.mark.rses is not None or scope not in self._mirrored:
            return self._rses
        return [*self._rses, *self.connection.execute(select(schema.lent.c.rse_id)).scalars()]

    def _rows(self, unit: Unit, after: Sequence[str], room: int) -> tuple[int, Optional[Sequence[str]]]:
        """Puts the names of one unit's rows into the outbox. Returns how many, and the last one if
        there may be more."""
        table, scope = unit
        captured_table, order = _BY_TABLE[table], _ORDER.get(table, "name")
        wanted, where = (
            captured_table.shared.format(row="r", schema=""),
            "1 = 1" if scope is None else "r.scope = :scope",
        )
        values: dict[str, Any] = {
            "scope": scope and swapped(scope),
            **{f"after{i}": value for i, value in enumerate(after)},
        }
        if self.mark.rses is not None or table == "replicas":
            wanted += f" AND {self._is_at_rses(captured_table.names[-1], scope)}"
        if after:
            where += f" AND ({order}) > ({', '.join(f':after{i}' for i in range(len(after)))})"
        rows = f"FROM {table} r WHERE {where} ORDER BY {order}"
        last = self.connection.execute(text(f"SELECT {order} {rows} LIMIT 1 OFFSET {room - 1}"), values).first()
        if table == "dids" and last is not None:
            between = {"b": after[0] if after else "", "c": last.name}
            self.connection.execute(insert(schema.outbox).values(kind=RANGE, a=scope, **between))
            return room, [last.name]
        if table in _LINKS:
            # With `last` as a condition, PostgreSQL would read a dataset to its end for each part.
            statement = captured_table.insert_names(
                f"{wanted} AND {_IS_ALONE}", f"(SELECT {', '.join(captured_table.names)} {rows} LIMIT {room})"
            )
        else:
            ends = {f"last{i}": value for i, value in enumerate(last or ())}
            values.update(ends)
            where += f" AND ({order}) <= (:{', :'.join(ends)})" if ends else ""
            statement = captured_table.insert_names(f"{where} AND {wanted}")
        done = self.connection.execute(text(statement), values)
        return done.rowcount, None if last is None else list(map(str, last))

    def _is_at_rses(self, column: str, scope: Optional[str]) -> str:
        # As text, so that PostgreSQL does not read all replicas of these RSEs for each part.
        ids = ", ".join(map(repr, self._rses_in(scope))).replace("-", "")
        return f"replace(CAST(r.{column} AS VARCHAR(36)), '-', '') IN ({ids})"

    # ---- scopes that are not shared

    def _rows_of_shown(self, unit: Unit, after: Sequence[str], room: int) -> tuple[int, Optional[Sequence[str]]]:
        """Does the same for the rows of the next DIDs that the catalogue shows. `after` has the
        name of the last one, and its last child if the part ended within it."""
        captured = _BY_TABLE[unit[0].removeprefix(_BY_NAMES)]
        scope = ScopeRows(str(unit[1]), False, self.connection.dialect.name == "postgresql")
        if len(after) > 1:
            return self._links_in(captured, scope, after, room)
        values = {**scope.values, "after": after[0] if after else ""}
        shown = f"FROM nsync_did k WHERE {shown_with_rows_in(captured.table)} AND k.name > :after"
        size = "1"
        if captured.table in _LINKS:
            size = (
                f"(SELECT count(*) FROM (SELECT 1 FROM {captured.table} r WHERE {scope.at_name('r')} LIMIT {room}) n)"
            )
        # The database counts no further than the result is read.
        query = text(f"SELECT k.name, {size} {shown} ORDER BY k.name LIMIT {room}")
        passed, last, is_full = 0, None, False
        with self.connection.execute(query.execution_options(stream_results=True), values) as sizes:
            for name, count in sizes:
                if last is None and count == room and captured.table in _LINKS:
                    return self._links_in(captured, scope, [name, "", ""], room)
                if is_full := passed + max(count, 1) > room:
                    break
                passed, last = passed + max(count, 1), name
        if last is None:
            return 0, None
        wanted = _IS_ALONE if captured.table in _LINKS else "TRUE"
        if captured.table == "replicas":
            wanted = self._is_at_rses("rse_id", scope.scope)
        rows = f"(SELECT r.* FROM {scope.source(captured.table, 'r')} AND k.name > :after AND k.name <= :last)"
        self.connection.execute(text(captured.insert_names(wanted, rows)), {**values, "last": last})
        return passed, [last] if is_full or passed == room else None

    def _links_in(
        self, captured: CapturedTable, scope: ScopeRows, after: Sequence[str], room: int
    ) -> tuple[int, Sequence[str]]:
        """Goes on within a collection or an archive that is too large for one part."""
        name, child_scope, child_name = after
        values = {**scope.values, "name": name, "child_scope": child_scope, "child_name": child_name}
        rows = f"""
            SELECT scope, name, child_scope, child_name FROM {captured.table}
            WHERE scope = :scope AND name = :name AND (child_scope, child_name) > (:child_scope, :child_name)
            ORDER BY scope, name, child_scope, child_name
            """
        self.connection.execute(text(captured.insert_names(_IS_ALONE, f"({rows} LIMIT {room})")), values)
        last = self.connection.execute(text(f"{rows} LIMIT 1 OFFSET {room - 1}"), values).first()
        return room, [name] if last is None else [name, last.child_scope, last.child_name]

    # ---- what the catalogue shows

    def _shown(self, unit: Unit, after: Sequence[str], room: int) -> tuple[int, Optional[Sequence[str]]]:
        """Does the same for what the catalogue shows in the audited scopes and that has no row
        here. In a unit with a scope, these are only replicas."""
        columns = schema.entry.c
        query = select(columns.key, columns.whole).order_by(columns.key).limit(room)
        if unit[1] is not None:
            start = replicas_prefix(unit[1])
            query = query.where(columns.key >= start, columns.key < start + b"\xff")
        page = self.connection.execute(query.where(columns.key > bytes.fromhex(after[0])) if after else query).all()
        scopes = set(self._scopes())
        of_replicas = scopes.union(self._mirrored)
        facts = (key for key in map(key_in, page) if not isinstance(key, (Scope, Attribute)))
        self._put_missing(
            fact
            for fact in facts
            if isinstance(fact, Rse) or scope_of(fact) in (of_replicas if isinstance(fact, Replica) else scopes)
        )
        return len(page), [bytes(page[-1].key).hex()] if len(page) == room else None

    def _packed(self, unit: Unit, after: Sequence[str], room: int) -> tuple[int, Optional[Sequence[str]]]:
        """Does the same for the packed files of one scope."""
        start = after[0] if after else ""
        dids = self.catalogue.names.next_packed(str(unit[1]), start, room)
        if dids:
            # With another collation, PostgreSQL does not use Rucio's index.
            collation = 'COLLATE "default"' if self.connection.dialect.name == "postgresql" else ""
            values = {"scope": unit[1], "after": start, "last": dids[-1].name}
            self.connection.execute(text(_GONE_FILES.format(collation=collation)), values)
        return len(dids), [dids[-1].name] if len(dids) == room else None

    def _in_runs(self, unit: Unit, after: Sequence[str], room: int) -> tuple[int, Optional[Sequence[str]]]:
        """Does the same for the replicas that runs have added to the packed files of one scope."""
        dids = self.catalogue.names.next_packed(str(unit[1]), after[0] if after else "", room)
        stated = {key: path for _, key, path in self.catalogue.packed.in_runs(self.catalogue.names.packed(dids))}
        self._put_missing(fact for key, path in stated.items() if path and isinstance(fact := key_of(key), Replica))
        return len(dids), [dids[-1].name] if len(dids) == room else None

    def _put_missing(self, keys: Iterable[Fact]) -> None:
        """Puts those facts into the outbox that have no row here."""
        rses = rse_ids(self.connection)
        named = [row for row in (outbox_row(key, self.instance, rses) for key in keys) if row is not None]
        if named:
            last = self.connection.execute(select(func.coalesce(func.max(schema.outbox.c.id), 0))).scalar_one()
            self.connection.execute(insert(schema.outbox), [dict(zip(("kind", *"abcd"), row)) for row in named])
            self.connection.execute(text(f"DELETE FROM nsync_outbox AS o WHERE id > {last} AND {ROW_IS_THERE}"))


_IS_ALONE = """
    (r.child_scope <> r.scope OR
     NOT EXISTS (SELECT 1 FROM nsync_shared_scope s WHERE s.scope = r.scope) AND
     (SELECT k.type FROM nsync_did k WHERE k.scope = r.scope AND k.name = r.child_name) IS NULL)
    """
"""The condition for a row that is not read together with its child."""

_GONE_FILES = """
    INSERT INTO nsync_outbox (kind, a, b)
    SELECT 'did', k.scope, k.name FROM nsync_did k
    WHERE k.scope = :scope AND k.name > :after AND k.name <= :last AND k.branch IS NOT NULL
    AND (SELECT 1 FROM dids r WHERE r.scope = :scope AND r.name = k.name {collation} LIMIT 1) IS NULL
    """
