"""Walks through the tables that an audit covers, and names their rows in the outbox (R7.1).

`audit` says what is covered, in a row that is called the audit's *mark*, and stores the progress
between two parts there. To *name* a row is to put its key into the outbox, so that it is compared
with the catalogue.

The catalogue is walked too, to find what has lost its row. It stores facts in three ways: as
entries; as *packed* files, which came in bulk and have no entries; and in *runs*, the ops that have
added replicas to many packed files at once.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Sequence
from functools import cached_property
from typing import Any, Callable, NamedTuple, Optional

from sqlalchemy import Row, TextClause, func, insert, select, text, tuple_

from nsync.core.namespace.keys import (
    Attachment,
    Attribute,
    Constituent,
    Did,
    Fact,
    Replica,
    Rse,
    Scope,
    did_of,
    scope_of,
    typed_key,
)
from nsync.rucio_access.host.opendata_tables import OPEN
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
_ORDER = {"scopes": "scope", "rses": "rse", OPEN.name: "scope, name", "contents": "name, child_scope, child_name"}
_ORDER["archive_contents"] = _ORDER["contents"]
_LINKS = ("contents", "archive_contents")
_SHOWN, _PACKED, _IN_RUNS = "nsync_entry", "nsync_did", "nsync_about"
"""The tables that name what the catalogue shows."""
_ABSENT = "absent"
"""Stands for the DIDs that statements name, and that the catalogue does not show."""
_BY_NAMES = "shown "
"""Stands before a table that is read in the order of the catalogue's names."""

MayWriteIn = Callable[[str], bool]
"""Tells whether this instance may write anything in a scope."""

Cursor = Sequence[str]
"""The values by which the last row that was passed is ordered; empty at the start of a unit."""


class Unit(NamedTuple):
    """One step of an audit: a table to read, and the scope to which it is limited. It is stored in
    the audit's mark."""

    table: str
    scope: Optional[str]


class _Passed(NamedTuple):
    """How far one call has read a unit."""

    rows: int
    """How much of the part's room that took: the rows that were read, or only those that were
    named if a table of Rucio was read directly."""
    cursor: Optional[Cursor]
    """Where the next part goes on; None if the unit is done."""


class AuditPart:
    """Puts one part of an audit into the outbox."""

    def __init__(
        self,
        catalogue: Catalogue,
        instance: str,
        may_write_in: MayWriteIn,
        mark: Row[Any],
        once_shared: Collection[str],
        reads_absent: bool,
    ) -> None:
        self._reads_absent = reads_absent
        """Whether a full audit also reads the DIDs that have left, whose number only grows."""
        self.catalogue, self.connection = catalogue, catalogue.connection
        self.instance = instance
        self.may_write_in = may_write_in
        self.mark = mark
        self._rses: Sequence[str] = sorted(once_shared) if mark.rses is None else json.loads(mark.rses)
        """The RSEs whose replicas are named one by one."""
        self._shared = set(self.connection.execute(select(schema.shared_scope.c.scope)).scalars())

    def fill(self, begun: Optional[Unit], after: Cursor, rows_max: int) -> Optional[tuple[Unit, Cursor]]:
        """Names the next rows in the outbox, beginning behind the row `after` of the unit `begun`.
        Returns the unit and the row where it stopped; None at the end of the audit.

        `rows_max` limits the work of this part: it names about that many rows at most, and stops in
        the first unit that has more rows than there is room left. The outbox may get far fewer,
        since one of its rows can name a whole range of DIDs.
        """
        # First, since `begun` was stored in this form.
        units = [self._without_private_rows(unit) for unit in self._units()]
        if begun is not None and begun in units:
            remaining, cursor = units[units.index(begun) :], after
        else:  # it has not begun, or that unit is no longer audited
            remaining, cursor = units, ()
        room = rows_max
        for unit in remaining:
            with using_indexes(self.connection):
                passed = self._reader_of(unit)(unit, cursor, room)
            if passed.cursor is not None:
                return unit, passed.cursor
            cursor = ()  # the next unit is read from its start
            room = max(1, room - passed.rows)  # a reader must pass a row to have a cursor to return
        return None

    def _reader_of(self, unit: Unit) -> Callable[[Unit, Cursor, int], _Passed]:
        """Returns the method that names the next rows of `unit`. It takes a cursor and a count."""
        if unit.table.startswith(_BY_NAMES):
            return self._rows_of_shown
        readers = {_SHOWN: self._shown, _PACKED: self._packed, _IN_RUNS: self._in_runs, _ABSENT: self._absent}
        return readers.get(unit.table, self._rows)

    def _units(self) -> list[Unit]:
        """Returns the units of this audit, by what its mark names: a scope, RSEs, both, or
        nothing."""
        scope, names_rses = self.mark.scope, self.mark.rses is not None
        if scope is not None and names_rses:  # the own replicas in a scope of another organisation
            with_rows = [Unit("replicas", scope)] if self._rses else []
            return [*with_rows, Unit(_SHOWN, scope), Unit(_IN_RUNS, scope)]
        if scope is not None:
            return [Unit(table, scope) for table in _IN_A_SCOPE]
        if names_rses:
            return [Unit("rses", None), *(Unit("replicas", scope) for scope in (*self._scopes(), *self._mirrored))]
        return self._units_of_full_audit()

    def _units_of_full_audit(self) -> list[Unit]:
        """Returns Rucio's tables, and then those of the catalogue, for what has no row any more."""
        scopes = self._scopes()
        units = [Unit("rses", None), Unit(OPEN.name, None)]
        for scope in scopes:
            units += [Unit(table, scope) for table in _IN_A_SCOPE]
        if self._rses:
            units += [Unit("replicas", scope) for scope in scopes]
        units += [Unit("replicas", scope) for scope in self._mirrored if self._rses_in(scope)]
        units.append(Unit(_SHOWN, None))
        units += [Unit(_PACKED, scope) for scope in scopes]
        units += [Unit(_IN_RUNS, scope) for scope in self._mirrored]
        if self._reads_absent:
            units.append(Unit(_ABSENT, None))
        return units

    def _without_private_rows(self, unit: Unit) -> Unit:
        """Returns the unit that reads only the rows of shown DIDs, if `unit` would read private
        ones too (R7.14)."""
        if unit.table in _BY_TABLE and _BY_TABLE[unit.table].has_private_dids and unit.scope not in self._shared:
            return Unit(_BY_NAMES + unit.table, unit.scope)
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

    def _rows(self, unit: Unit, after: Cursor, room: int) -> _Passed:
        """Puts the names of the next `room` rows of one of Rucio's tables into the outbox, as far
        as they may be shared."""
        table, scope = unit
        captured, order = _BY_TABLE[table], _ORDER.get(table, "name")
        is_named = captured.shared.format(row="r", schema="")
        if self.mark.rses is not None or table == "replicas":
            is_named += f" AND {self._is_at_rses(captured.names[-1], scope)}"

        # The rows of this part are counted without `is_named`, so that a part reads no more than
        # `room` of them even if it names none.
        values: dict[str, Any] = {"scope": scope and swapped(scope)}
        in_part = "1 = 1" if scope is None else "r.scope = :scope"
        if after:
            in_part += f" AND ({order}) > ({_bind(values, 'after', after)})"
        rows = f"FROM {table} r WHERE {in_part} ORDER BY {order}"
        last = self.connection.execute(text(f"SELECT {order} {rows} LIMIT 1 OFFSET {room - 1}"), values).first()

        if table == "dids" and last is not None:  # a whole part of DIDs takes one row of the outbox
            self.connection.execute(insert(schema.outbox).values(kind=RANGE, a=scope, b=_name_in(after), c=last.name))
            return _Passed(room, [last.name])
        if table in _LINKS:
            # With `last` as a condition, PostgreSQL would read a dataset to its end for each part.
            part = f"(SELECT {', '.join(captured.names)} {rows} LIMIT {room})"
            statement = captured.insert_names(f"{is_named} AND {_IS_ALONE}", part)
        else:
            if last is not None:
                in_part += f" AND ({order}) <= ({_bind(values, 'last', last)})"
            statement = captured.insert_names(f"{in_part} AND {is_named}")
        inserted = self.connection.execute(text(statement), values)
        return _Passed(inserted.rowcount, None if last is None else list(map(str, last)))

    def _is_at_rses(self, column: str, scope: Optional[str]) -> str:
        # As text, so that PostgreSQL does not read all replicas of these RSEs for each part.
        ids = ", ".join(map(repr, self._rses_in(scope))).replace("-", "")
        return f"replace(CAST(r.{column} AS VARCHAR(36)), '-', '') IN ({ids})"

    # ---- scopes that are not shared

    def _rows_of_shown(self, unit: Unit, after: Cursor, room: int) -> _Passed:
        """Puts the names of the rows of the next DIDs that the catalogue shows into the outbox.
        `after` has the name of the last DID, and its last child if the part ended within it."""
        captured = _BY_TABLE[unit.table.removeprefix(_BY_NAMES)]
        has_links = captured.table in _LINKS
        scope = ScopeRows(str(unit.scope), False, self.connection.dialect.name == "postgresql")
        if len(after) > 1:
            return self._links_in(captured, scope, after, room)

        # Whole DIDs are taken while their rows fit. The database counts no further than is read.
        values = {**scope.values, "after": _name_in(after)}
        passed, last, is_full = 0, None, False
        with self.connection.execute(_row_counts(captured.table, scope, room), values) as row_counts:
            for name, count in row_counts:
                if last is None and count == room and has_links:  # it alone fills the part
                    return self._links_in(captured, scope, [name, "", ""], room)
                cost = max(count, 1)  # a DID without rows is read too
                if passed + cost > room:
                    is_full = True
                    break
                passed, last = passed + cost, name
        if last is None:
            return _Passed(0, None)

        rows = f"(SELECT r.* FROM {scope.source(captured.table, 'r')} AND k.name > :after AND k.name <= :last)"
        statement = captured.insert_names(self._is_named_of_shown(captured.table, scope.scope), rows)
        self.connection.execute(text(statement), {**values, "last": last})
        return _Passed(passed, [last] if is_full or passed == room else None)

    def _is_named_of_shown(self, table: str, scope: str) -> str:
        """Returns the condition for those rows `r` of shown DIDs that are put into the outbox."""
        if table == "replicas":
            return self._is_at_rses("rse_id", scope)
        return _IS_ALONE if table in _LINKS else "TRUE"

    def _links_in(self, captured: CapturedTable, scope: ScopeRows, after: Cursor, room: int) -> _Passed:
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
        return _Passed(room, [name] if last is None else [name, last.child_scope, last.child_name])

    # ---- what the catalogue shows

    def _shown(self, unit: Unit, after: Cursor, room: int) -> _Passed:
        """Reads the next entries of the catalogue, and names those in the audited scopes that have
        no row here. In a unit with a scope, these are only replicas."""
        columns = schema.entry.c
        query = select(columns.key, columns.whole).order_by(columns.key).limit(room)
        if unit.scope is not None:
            prefix = replicas_prefix(unit.scope)
            query = query.where(columns.key >= prefix, columns.key < prefix + b"\xff")
        if after:
            query = query.where(columns.key > bytes.fromhex(after[0]))
        page = self.connection.execute(query).all()

        scopes = set(self._scopes())
        scopes_of_replicas = scopes.union(self._mirrored)
        audited: list[Fact] = []
        for key in map(key_in, page):
            if isinstance(key, (Scope, Attribute)):
                continue
            audited_scopes = scopes_of_replicas if isinstance(key, Replica) else scopes
            if isinstance(key, Rse) or scope_of(key) in audited_scopes:
                audited.append(key)
        self._put_missing(audited)
        return _Passed(len(page), [bytes(page[-1].key).hex()] if len(page) == room else None)

    def _packed(self, unit: Unit, after: Cursor, room: int) -> _Passed:
        """Reads the next packed files of one scope, and names those that have no row here."""
        dids = self.catalogue.names.next_packed(str(unit.scope), _name_in(after), room)
        if dids:
            # With another collation, PostgreSQL does not use Rucio's index.
            collation = 'COLLATE "default"' if self.connection.dialect.name == "postgresql" else ""
            values = {"scope": unit.scope, "after": _name_in(after), "last": dids[-1].name}
            self.connection.execute(text(_GONE_FILES.format(collation=collation)), values)
        return _Passed(len(dids), [dids[-1].name] if len(dids) == room else None)

    def _in_runs(self, unit: Unit, after: Cursor, room: int) -> _Passed:
        """Reads the next packed files of one scope, and names the replicas that runs have added to
        them and that have no row here."""
        dids = self.catalogue.names.next_packed(str(unit.scope), _name_in(after), room)
        paths = {key: path for _, key, path in self.catalogue.packed.in_runs(self.catalogue.names.packed(dids))}
        self._put_missing(fact for key, path in paths.items() if path and isinstance(fact := typed_key(key), Replica))
        return _Passed(len(dids), [dids[-1].name] if len(dids) == room else None)

    def _absent(self, unit: Unit, after: Cursor, room: int) -> _Passed:
        """Reads the next DIDs that are not shown, and names the links that wait for them in own
        collections and have no row here."""
        did, charter = schema.did.c, self.catalogue.charter
        later = select(did.scope, did.name).where(
            did.type.is_(None), tuple_(did.scope, did.name) > tuple(after or ("", ""))
        )
        dids = [Did(*row) for row in self.connection.execute(later.order_by(did.scope, did.name).limit(room))]
        me, links = charter.by_name(self.instance), []
        for about in self.catalogue.about(dids).values():
            asserted = (key for key, slots in about.slots.items() if not all(slot.retract for slot in slots))
            links += [key for key in asserted if isinstance(key, (Attachment, Constituent))]
        self._put_missing(link for link in links if me is not None and charter.is_home(me, did_of(link).scope))
        return _Passed(len(dids), list(dids[-1].names) if len(dids) == room else None)

    def _put_missing(self, facts: Iterable[Fact]) -> None:
        """Puts those facts into the outbox that have no row here. It inserts all, and then lets one
        statement delete those that have a row."""
        rses = rse_ids(self.connection)
        rows = [row for fact in facts if (row := outbox_row(fact, self.instance, rses)) is not None]
        if rows:
            last = self.connection.execute(select(func.coalesce(func.max(schema.outbox.c.id), 0))).scalar_one()
            self.connection.execute(insert(schema.outbox), [dict(zip(("kind", *"abcd"), row)) for row in rows])
            self.connection.execute(text(f"DELETE FROM nsync_outbox AS o WHERE id > {last} AND {ROW_IS_THERE}"))


def _name_in(after: Cursor) -> str:
    """Returns the name of the DID after which a part begins; "" at the start."""
    return after[0] if after else ""


def _bind(values: dict[str, Any], prefix: str, cursor: Iterable[Any]) -> str:
    """Adds the values of a cursor to `values`, and returns the list of their parameters for SQL."""
    parameters = {f"{prefix}{index}": value for index, value in enumerate(cursor)}
    values.update(parameters)
    return ", ".join(f":{name}" for name in parameters)


def _row_counts(table: str, scope: ScopeRows, room: int) -> TextClause:
    """Returns the query for the next shown DIDs, each with its number of rows in `table`. Links are
    counted up to `room`, and in other tables each DID counts as one row."""
    count = "1"
    if table in _LINKS:
        count = f"(SELECT count(*) FROM (SELECT 1 FROM {table} r WHERE {scope.at_name('r')} LIMIT {room}) n)"
    shown = f"FROM nsync_did k WHERE {shown_with_rows_in(table)} AND k.name > :after"
    return text(f"SELECT k.name, {count} {shown} ORDER BY k.name LIMIT {room}").execution_options(stream_results=True)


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
