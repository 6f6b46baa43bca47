"""Runs audits: puts all that may be shared into the outbox, part by part, whether or not a trigger
has reported it (R7.1).

A row of nsync_audit, called a mark, requests an audit: after an installation, for a newly shared
scope, after a trigger has failed, when an operator wants it, and from time to time. A full audit
names

- every row in the shared scopes, all open data, and all RSEs,
- every row elsewhere that belongs to a DID which the catalogue shows and this instance may write
  about,
- the replicas at RSEs that are no longer lent,
- everything in these scopes that the catalogue shows and that has no row here.

So it finds changes and deletions that were not reported. When other RSEs are lent than before, an
audit names the replicas of shared DIDs at these RSEs. When a lent RSE gets another name or other
paths, a full audit follows, which also finds the replicas under the former name.

An audit only names rows. What agrees with the catalogue makes no op, so a needless audit only costs
reading. Each part passes at most ROWS_MAX rows of a table (or `--bulk`), shared or not, in the
order of an index. The column `place` of the mark says where the next part begins, so an audit
survives a restart.

On PostgreSQL, a transaction may have changed rows before its triggers knew the reason for the mark.
Others see these changes only after its commit. So an audit begins when all transactions of this
database have ended that were running when the mark was first seen.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, Callable, NamedTuple, Optional

from sqlalchemy import Connection, Row, delete, func, insert, select, text, update

from nsync.core.namespace.keys import Attribute, Did, Fact, Rse, Scope, scope_of
from nsync.rucio_bridge.capture.captured_tables import (
    CAPTURED,
    CLOSURE,
    RANGE,
    ROW_IS_THERE,
    outbox_row,
    rse_ids,
)
from nsync.rucio_bridge.tables.scope_names import swapped
from nsync.store import schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.sql import named_values, running_transactions
from nsync.store.sql.long_keys import key_in
from nsync.store.sql.queries import chunks, using_indexes

LOG = logging.getLogger(__name__)

ROWS_MAX = 8192
"""How many rows go into the outbox at once, and so into one changeset: two sheets of files. The
write lock is held for about a second."""

PAUSE_MS = 600_000
"""The shortest time between two full audits that triggers request. A trigger that always fails must
not keep the node busy."""

PERIODIC = "from time to time"
PUBLISHED = "data became public"
LENT = "other RSEs are lent"
MOVED = "the name or the paths of a lent RSE have changed"
ROUTINE_REASONS = frozenset((PERIODIC, PUBLISHED, LENT, MOVED))
"""Reasons that do not mean that a user's change was missed."""

ROOTS_MAX = 1000
"""How many DIDs one mark may name."""

_AUDITED = "audited"
"""The name of the stored value that says when the last full audit ended (ms)."""

_BY_TABLE = {one.table: one for one in CAPTURED}
_IN_A_SCOPE = ("scopes", "dids", "contents", "archive_contents")
"""The replicas of a DID are read together with it (`Sharing.shared`)."""
_ORDER = {"scopes": "scope", "rses": "rse", "dids_opendata": "scope, name", "contents": "name, child_scope, child_name"}
_ORDER["archive_contents"] = _ORDER["contents"]
_SHOWN, _PACKED = "nsync_entry", "nsync_did"
"""The tables that name what the catalogue shows."""

Unit = tuple[str, Optional[str]]
"""A table to read, and the scope to which it is limited."""

MayWriteIn = Callable[[str], bool]
"""Tells whether this instance may write anything in a scope."""


class _Progress(NamedTuple):
    """Says how far an audit has come: in which unit, and after which row. Before it has begun: for
    which transactions it waits."""

    unit: Optional[Unit] = None
    after: Sequence[str] = ()
    transaction: Optional[int] = None


# ---- marks


def request(connection: Connection, reason: str, scope: Optional[str] = None) -> None:
    """Requests an audit of all that may be shared, or of all in `scope`."""
    connection.execute(insert(schema.audit).values(reason=reason, scope=scope))
    if scope is None:
        connection.execute(delete(schema.kept).where(schema.kept.c.name == _AUDITED))


def request_sql(reason: str) -> list[str]:
    """Returns the statements by which an administrator requests a full audit."""
    return [
        f"INSERT INTO nsync_audit (reason) VALUES ('{reason}')",
        f"DELETE FROM nsync_kept WHERE name = '{_AUDITED}'",
    ]


def request_for_dids(connection: Connection, dids: Collection[Did]) -> None:
    """Requests an audit of `dids` and all that is in them, after the transactions that are running
    now.

    Where a scope is not shared, triggers know of a DID only when the transaction that shows it has
    committed. That transaction does not see what others changed in the meantime.
    """
    for some in chunks(sorted(dids), ROOTS_MAX):
        names = json.dumps([(swapped(did.scope), did.name) for did in some])
        connection.execute(insert(schema.audit).values(reason=PUBLISHED, roots=names))


def request_for_rses(connection: Connection, rse_ids: Sequence[str]) -> None:
    """Requests an audit of these RSEs and their replicas."""
    connection.execute(insert(schema.audit).values(reason=LENT, rses=json.dumps(rse_ids)))


def reason_to_run(connection: Connection, now_ms: int) -> Optional[str]:
    """Returns the reason of the audit that is due now, or None."""
    mark = _next(connection, now_ms)
    return None if mark is None else str(mark.reason)


def pending(connection: Connection) -> list[str]:
    """Describes the requested audits, and how far they are."""
    found = []
    for mark in connection.execute(select(schema.audit).order_by(schema.audit.c.id)):
        progress, scope = _progress_of(mark), "" if mark.scope is None else f" (scope {mark.scope})"
        begun = "" if progress.unit is None else ": begun"
        waits = "" if progress.transaction is None else _waits_for(connection, progress.transaction)
        if _can_pause(mark) and ended_ms(connection) is not None:
            waits = f": within {PAUSE_MS // 60_000} min after the last one; 'nsync bridge audit' begins it now"
        found.append(f"{mark.reason}{scope}{begun}{waits}")
    return found


def _waits_for(connection: Connection, transaction: int) -> str:
    if sessions := running_transactions.sessions_before(connection, transaction):
        return f": it waits for a transaction that is open in this database: {'; '.join(sessions)}"
    return ": when the transactions that ran then have ended"


def ended_ms(connection: Connection) -> Optional[bytes]:
    """Returns when the last full audit ended, as it is stored; None if another one is requested."""
    return named_values.read(connection, _AUDITED)


def is_old(connection: Connection, now_ms: int, interval_ms: int) -> bool:
    """Tells whether the last full audit ended more than `interval_ms` ago. False if that is 0, or
    if there was none."""
    ended = named_values.read(connection, _AUDITED) if interval_ms else None
    if ended is None:
        return False
    return not 0 <= now_ms - int(ended) < interval_ms


def request_if_old(connection: Connection, now_ms: int, interval_ms: int) -> None:
    """Requests a full audit if the last one is old and no other audit is requested."""
    if is_old(connection, now_ms, interval_ms) and connection.execute(select(schema.audit.c.id)).first() is None:
        connection.execute(insert(schema.audit).values(reason=PERIODIC))


def _next(connection: Connection, now_ms: int) -> Optional[Row[Any]]:
    """Returns the mark to go on with: one that has begun, or the oldest. If the last full audit has
    just ended, only marks for single DIDs or RSEs count."""
    columns = schema.audit.c
    is_narrow = columns.roots.is_not(None) | columns.rses.is_not(None)
    query = select(schema.audit).order_by(is_narrow, columns.place.is_(None), columns.id).limit(1)
    mark = connection.execute(query).first()
    if mark is not None and _pauses(connection, mark, now_ms):
        mark = connection.execute(query.where(is_narrow)).first()
    return mark


def _is_full(mark: Row[Any]) -> bool:
    return mark.scope is None and mark.roots is None and mark.rses is None


def _pauses(connection: Connection, mark: Row[Any], now_ms: int) -> bool:
    """Tells whether this mark requests a full audit too soon after the last one."""
    ended = ended_ms(connection) if _can_pause(mark) else None
    return ended is not None and 0 <= now_ms - int(ended) < PAUSE_MS


def _can_pause(mark: Row[Any]) -> bool:
    return mark.place is None and _is_full(mark) and mark.reason not in (PERIODIC, MOVED)


# ---- the audit


def fill_outbox(
    catalogue: Catalogue,
    instance: str,
    may_write_in: MayWriteIn,
    now_ms: int,
    rows_max: int = ROWS_MAX,
    once_lent: Collection[str] = (),
) -> bool:
    """Puts the next part of an audit, `rows_max` rows, into the outbox. Returns False if there is
    none, or if it waits for other transactions. `once_lent` has the ids of the RSEs that are no
    longer lent."""
    connection = catalogue.connection
    mark = _next(connection, now_ms)
    if mark is None:
        return False
    progress = _progress_of(mark)
    if progress.unit is None and not _begin(connection, mark, progress):
        return False
    if mark.roots is None:
        _Audit(catalogue, instance, may_write_in, mark, once_lent).run(progress, now_ms, rows_max)
        return True
    rows = [{"kind": CLOSURE, "a": scope, "b": name} for scope, name in json.loads(mark.roots)]
    connection.execute(insert(schema.outbox), rows)
    connection.execute(delete(schema.audit).where(schema.audit.c.id == mark.id))
    return True


def _progress_of(mark: Row[Any]) -> _Progress:
    if mark.place is None:
        return _Progress()
    unit, after, transaction = json.loads(mark.place)
    return _Progress(None if unit is None else (unit[0], unit[1]), after, transaction)


def _begin(connection: Connection, mark: Row[Any], progress: _Progress) -> bool:
    """Tells whether all transactions have ended that were running when the mark was first seen. One
    full audit answers all marks that there are.

    These transactions have smaller numbers than this one. A stored number that is greater comes
    from another cluster, with a dump.
    """
    if connection.dialect.name == "postgresql":
        own = running_transactions.own_number(connection)
        first = min(own, progress.transaction or own)
        if not running_transactions.sees_all_before(connection, first):
            if first != progress.transaction:
                _save_progress(connection, mark, _Progress(transaction=first))
                LOG.info("an audit waits until the transactions that run now have ended: %s", mark.reason)
            return False
    if _is_full(mark):
        LOG.info("everything that may be shared is looked at: %s", mark.reason)
        missed = select(schema.audit.c.reason).where(schema.audit.c.reason.not_in(sorted(ROUTINE_REASONS)))
        if mark.reason in ROUTINE_REASONS and (reason := connection.execute(missed.limit(1)).scalar()):
            connection.execute(update(schema.audit).where(schema.audit.c.id == mark.id).values(reason=reason))
        connection.execute(delete(schema.audit).where(schema.audit.c.id != mark.id))
    return True


def _save_progress(connection: Connection, mark: Row[Any], progress: _Progress) -> None:
    connection.execute(update(schema.audit).where(schema.audit.c.id == mark.id).values(place=json.dumps(progress)))


class _Audit:
    """Puts one part of an audit into the outbox."""

    def __init__(
        self, catalogue: Catalogue, instance: str, may_write_in: MayWriteIn, mark: Row[Any], once_lent: Collection[str]
    ) -> None:
        self.catalogue, self.connection = catalogue, catalogue.connection
        self.instance = instance
        self.may_write_in = may_write_in
        self.mark = mark
        self._rses = sorted(once_lent) if mark.rses is None else json.loads(mark.rses)
        """The RSEs whose replicas are named one by one."""
        self._shared = set(self.connection.execute(select(schema.shared_scope.c.scope)).scalars())

    def run(self, progress: _Progress, now_ms: int, rows_max: int) -> None:
        """Puts the part after `progress` into the outbox."""
        units = list(self._units())
        start = units.index(progress.unit) if progress.unit in units else 0
        after, room = progress.after if progress.unit in units else (), rows_max
        for unit in units[start:]:
            find = {_SHOWN: self._shown, _PACKED: self._packed}.get(unit[0], self._rows)
            with using_indexes(self.connection):
                found, last = find(unit, after, room)
            if last is not None:
                _save_progress(self.connection, self.mark, _Progress(unit, last))
                return
            after, room = (), max(1, room - found)
        self.connection.execute(delete(schema.audit).where(schema.audit.c.id == self.mark.id))
        if _is_full(self.mark):
            named_values.write(self.connection, _AUDITED, b"%d" % now_ms)
            LOG.info("everything that may be shared was looked at")

    def _units(self) -> Iterator[Unit]:
        if self.mark.scope is not None:
            yield from ((table, self.mark.scope) for table in _IN_A_SCOPE)
            return
        if self.mark.rses is not None:
            yield ("rses", None)
            yield from (("replicas", scope) for scope in self._scopes())
            return
        yield from (("rses", None), ("dids_opendata", None))
        yield from ((table, scope) for scope in self._scopes() for table in _IN_A_SCOPE)
        yield from (("replicas", scope) for scope in self._scopes() if self._rses)
        yield (_SHOWN, None)
        yield from ((_PACKED, scope) for scope in self._scopes())

    def _scopes(self) -> Sequence[str]:
        """Returns the shared scopes, and those of which the catalogue shows something and in which
        this instance may write."""
        shown = self.connection.execute(select(schema.entry.c.scope).where(schema.entry.c.scope.is_not(None)))
        return sorted(
            self._shared | {scope for scope in shown.scalars() if self.may_write_in(scope) and swapped(scope) == scope}
        )

    def _rows(self, unit: Unit, after: Sequence[str], room: int) -> tuple[int, Optional[Sequence[str]]]:
        """Puts the names of one unit's rows into the outbox. Returns how many, and the last one if
        there may be more."""
        table, scope = unit
        one, order = _BY_TABLE[table], _ORDER.get(table, "name")
        wanted, where = one.shared.format(row="r", schema=""), "1 = 1" if scope is None else "r.scope = :scope"
        values: dict[str, Any] = {"scope": scope, **{f"after{i}": value for i, value in enumerate(after)}}
        if self.mark.rses is not None or table == "replicas":
            # As text, so that PostgreSQL does not read all replicas of these RSEs for each part.
            ids = ", ".join(map(repr, self._rses)).replace("-", "")
            wanted += f" AND replace(CAST(r.{one.names[-1]} AS VARCHAR(36)), '-', '') IN ({ids})"
        if after:
            where += f" AND ({order}) > ({', '.join(f':after{i}' for i in range(len(after)))})"
        rows = f"FROM {table} r WHERE {where} ORDER BY {order}"
        last = self.connection.execute(text(f"SELECT {order} {rows} LIMIT 1 OFFSET {room - 1}"), values).first()
        if table == "dids" and last is not None and scope in self._shared:
            between = {"b": after[0] if after else "", "c": last.name}
            self.connection.execute(insert(schema.outbox).values(kind=RANGE, a=scope, **between))
            return room, [last.name]
        if table in ("contents", "archive_contents"):
            # With `last` as a condition, PostgreSQL would read a dataset to its end for each part.
            statement = one.insert_names(
                f"{wanted} AND {_IS_ALONE}", f"(SELECT {', '.join(one.names)} {rows} LIMIT {room})"
            )
        else:
            ends = {f"last{i}": value for i, value in enumerate(last or ())}
            values.update(ends)
            where += f" AND ({order}) <= (:{', :'.join(ends)})" if ends else ""
            statement = one.insert_names(f"{where} AND {wanted}")
        done = self.connection.execute(text(statement), values)
        return done.rowcount, None if last is None else list(map(str, last))

    # ---- what the catalogue shows

    def _shown(self, unit: Unit, after: Sequence[str], room: int) -> tuple[int, Optional[Sequence[str]]]:
        """Does the same for what the catalogue shows in the audited scopes and that has no row
        here."""
        columns = schema.entry.c
        query = select(columns.key, columns.whole).order_by(columns.key).limit(room)
        page = self.connection.execute(query.where(columns.key > bytes.fromhex(after[0])) if after else query).all()
        scopes = set(self._scopes())
        facts = (key for key in map(key_in, page) if not isinstance(key, (Scope, Attribute)))
        self._put_missing([fact for fact in facts if scope_of(fact) in scopes or isinstance(fact, Rse)])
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
    AND NOT EXISTS (SELECT 1 FROM dids r WHERE r.scope = :scope AND r.name = k.name {collation})
    """
