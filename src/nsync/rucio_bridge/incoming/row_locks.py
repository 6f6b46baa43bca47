"""Locks the rows of Rucio that a batch will change, before any of them is read (R7.3).

A transaction without a snapshot sees what Rucio commits meanwhile. With these locks, a row stays as
it was read until it is written, and nothing new can refer to a row that is about to go.

Rucio's transactions lock several rows too, in any order, so to wait for one row while holding
another risks a deadlock (ADR 49). This step never does: it passes over a row that is locked, and
looks once more. Then it releases all, waits for that row alone, and begins again, which repeats no
other work. If the transaction holds rows from before, all of it gives way (`lock_waits`).

All later changesets wait meanwhile. So it gives up after a few seconds, and the batch is parked.

Users who never pause would keep a large batch from ever having all its rows. So as a last resort a
retry, or a large batch, blocks the writers of their table (`_try_without_writers`).
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import NamedTuple, Optional, TypeVar

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError, OperationalError

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did, Fact, Replica, did_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.failures import RowsInUse, is_in_use
from nsync.rucio_access.tables import metadata
from nsync.rucio_access.tables.lookup import Names, internal, names_of
from nsync.rucio_bridge.capture.captured_tables import CAPTURED, DID
from nsync.rucio_bridge.incoming.collections import CLOSED_ABOVE
from nsync.rucio_bridge.incoming.inserts import AT_REPLICA, EDGE, edge_rows
from nsync.rucio_bridge.status.changed_fields import different_fields, has_same_row
from nsync.store.catalogue.changes import ChangedEntries, ChangedRun
from nsync.store.sql import lock_waits
from nsync.store.sql.bound_rows import KEYS_MAX, BoundQuery, KeyedSql, same
from nsync.store.sql.queries import chunks

LOG = logging.getLogger(__name__)

T = TypeVar("T")

IMPATIENT_S = 10.0
"""For how long nothing is waited for, after a wait in vain. Otherwise the waits of many changesets
would add up."""
ROW_WAIT_MS = 500
"""How long it waits for a row at a time. A migration that waits meanwhile for a table which this
transaction has read gets it before PostgreSQL's usual `deadlock_timeout` of 1 s."""
TABLE_AFTER_TRIES = 3
"""After how many tries a table is locked, if each had got the row which it waited for, and
failed at another one. So one long transaction of Rucio is no reason."""
LARGE_FACTS_MIN = 10_000
"""From how many facts or files on a batch does that before it is parked. To park it would delay the
later ones for longer, and its retry would keep the table for longer."""
TABLE_WAIT_MS = 2000
"""How long it waits for that table. Rucio's writers queue behind it. An autovacuum gives the table
up after `deadlock_timeout`."""
GATE_S_MAX = 20
"""After how many seconds PostgreSQL lets these writers go on, even if this process has stopped."""

_MUST_NOT_WAIT = """
    WITH tables AS (
        SELECT l.pid = pg_backend_pid() AS is_own, l.relation, l.mode, l.granted FROM pg_locks l
        JOIN pg_class c ON c.oid = l.relation AND c.relkind IN ('r', 'p') AND NOT starts_with(c.relname, 'nsync_')
        WHERE l.locktype = 'relation' AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
    )
    SELECT EXISTS (
        SELECT FROM tables WHERE is_own
        AND (mode <> 'AccessShareLock' OR relation IN (SELECT relation FROM tables WHERE NOT granted))
    )"""
"""Asks whether this transaction may hold a row of Rucio, or has read a table that somebody waits
for. Whoever writes or locks a row has such a lock on its table."""


class _MustGiveWay(RowsInUse):
    """Ends the transaction as a lock time-out does, so that it is repeated."""

    sqlstate = lock_waits.LOCK_NOT_AVAILABLE


class _LockedRow(NamedTuple):
    """Names a row that another transaction holds."""

    table: str
    address: str
    """The condition that finds this row alone."""
    strength: str

    @property
    def lock(self) -> str:
        """Returns the SQL that locks it."""
        return f"SELECT FROM {self.table} WHERE {self.address} FOR {self.strength}"


class Patience:
    """Says whether the batches of one writer may wait for a lock, and what the last one has met."""

    def __init__(self, is_retry: bool = False) -> None:
        self.is_retry = is_retry
        """Whether the catalogue does not change, so that a batch which fails need not be parked."""
        self.obstacle: Optional[str] = None
        """An SQL condition that holds while the last lock in the way is there, if one is known."""
        self._impatient_until_s = 0.0

    @property
    def may_wait(self) -> bool:
        """Tells whether no wait has been in vain recently."""
        return time.monotonic() >= self._impatient_until_s

    def give_up(self, obstacle: Optional[str]) -> None:
        """Notes that a batch has not got its locks."""
        self.obstacle = obstacle
        if self.may_wait:
            self._impatient_until_s = time.monotonic() + IMPATIENT_S


class _Locks:
    """Locks rows of some tables by bound keys."""

    def __init__(self, keys: Sequence[str], on: str, strength: str, *tables: str) -> None:
        """`on` finds the rows `t` for a key `s`."""
        self._on, self._strength = on, strength
        self._query = BoundQuery(keys, lambda sql: " UNION ALL ".join(self._of(sql, table) for table in tables))

    def take(self, connection: Connection, keys: Sequence[Names]) -> tuple[int, Optional[_LockedRow]]:
        """Locks the rows that are free. Returns how many rows exist, and one that is not free."""
        row_count, busy = self._take_once(connection, keys)
        if busy is not None:  # also a row that has only changed during the statement, so look again
            time.sleep(lock_waits.WRITER_WAIT_MS / 1000)
            row_count, busy = self._take_once(connection, keys)
        return row_count, busy

    def _take_once(self, connection: Connection, keys: Sequence[Names]) -> tuple[int, Optional[_LockedRow]]:
        row_count = 0
        busy = None
        for table, count, address in self._query.rows(connection, keys):
            row_count += count
            if address and busy is None:
                busy = _LockedRow(table, address, self._strength)
        return row_count, busy

    def _of(self, sql: KeyedSql, table: str) -> str:
        """Returns the SQL that locks the free rows of one table. Its result is the table, the
        number of rows, and the address of one that could not be locked."""
        row = f"{table} t WHERE {self._on}"
        return f"""
            SELECT '{table}', count(*), min('tableoid = ' || f.tableoid || ' AND ctid = ''' || f.ctid || '''') FILTER (
                WHERE NOT EXISTS (SELECT FROM {row} AND t.ctid = f.ctid FOR {self._strength} SKIP LOCKED)
            )
            FROM {sql.rows} CROSS JOIN LATERAL (SELECT t.tableoid, t.ctid FROM {row} OFFSET 0) f"""


_LockRequests = Iterator[tuple[_Locks, Sequence[Names]]]


def lock_changed(tx: RucioTransaction, patience: Patience) -> bool:
    """Locks the rows of the catalogue's changes until the transaction ends. Returns False, and
    locks nothing, if others keep them."""
    if tx.has_snapshot:  # the rows stay as they were read anyway
        return True
    may_wait = patience.may_wait
    if not may_wait and lock_waits.locked_tables(tx.connection):
        return False  # to wait for one again and again may end its migration
    insists = patience.is_retry or len(tx.catalogue.changes) >= LARGE_FACTS_MIN
    failures_by_table: Counter[str] = Counter()
    busy = try_all(tx)  # for many rows, this alone takes longer than the wait
    began_s = waits_since_s = time.monotonic() - lock_waits.present().paused_s
    while busy is not None:
        if not may_wait or time.monotonic() - waits_since_s >= lock_waits.LONG_WAIT_S:
            patience.give_up(_while_held(tx, busy))
            return False
        if tx.connection.exec_driver_sql(_MUST_NOT_WAIT).scalar_one():
            raise _MustGiveWay(f"another transaction holds the row of {busy.table} with {busy.address}")

        is_starving = sum(failures_by_table.values()) >= TABLE_AFTER_TRIES
        if is_starving and time.monotonic() - began_s >= lock_waits.LONG_WAIT_S:
            patience.give_up(None)  # this blocks Rucio's writers, so the next batch does not do it too
            ((busiest_table, _),) = failures_by_table.most_common(1)
            return _try_without_writers(tx, busiest_table)

        # No row is locked at this point, so waiting for this one cannot make a deadlock.
        if wait_for(tx.connection, busy.lock, ROW_WAIT_MS):
            busy = try_all(tx, has_savepoint=True)
            if busy is not None and insists:
                failures_by_table[busy.table] += 1
                waits_since_s = time.monotonic()
    return True


def _while_held(tx: RucioTransaction, busy: _LockedRow) -> str:
    """Returns the condition that the same transactions still hold a row."""
    row = f"FROM {busy.table} WHERE {busy.address}"
    holders = tx.connection.exec_driver_sql(f"SELECT CAST(xmax AS TEXT) {row}").scalar()
    return f"EXISTS (SELECT {row} AND CAST(xmax AS TEXT) = '{holders}') AND NOT EXISTS ({busy.lock} SKIP LOCKED)"


def lock_facts(tx: RucioTransaction, facts: Iterable[Fact]) -> None:
    """Locks the rows of `facts` for an operator's command, which changes rows and not the
    catalogue. Raises RowsInUse."""
    tx.catalogue.changes.add(facts)
    if not lock_changed(tx, Patience(is_retry=True)):
        raise RowsInUse("an import or another transaction keeps these rows locked; run this again when it has ended")
    tx.catalogue.changes.clear()


def unless_in_use(tx: RucioTransaction, write: Callable[[], T]) -> Optional[T]:
    """Calls `write`, unless users are at work on its rows. Then what the transaction has done
    before stays, and the result is None."""
    try:
        with tx.session.begin_nested():
            tx.session.connection()  # only this sends the SAVEPOINT
            return write()
    except Exception as error:  # Rucio wraps those of the database in its own
        if not is_in_use(error):
            raise
    tx.forget()
    return None


def _try_without_writers(tx: RucioTransaction, table: str) -> bool:
    """Locks all rows while Rucio cannot write to `table`. Tells whether that has worked."""
    LOG.warning("the rows of a changeset are never free together; Rucio's writes to %s wait while it locks them", table)
    # A table stays locked until the transaction ends. So another one locks it, only for this step.
    with tx.connection.engine.connect() as gate:
        gate.exec_driver_sql(f"SET LOCAL idle_in_transaction_session_timeout = '{GATE_S_MAX}s'")
        if not wait_for(gate, f"LOCK TABLE {table} IN SHARE MODE", TABLE_WAIT_MS):
            return False
        locked = try_all(tx)
        with suppress(DBAPIError):  # its time may be over
            gate.rollback()
    if locked is None:
        return True
    if locked.table != table:
        return False
    # That mode admits Rucio's SELECT FOR UPDATE. A stronger one admits only its owner.
    LOG.warning("the rows are still locked; Rucio's writes to %s wait until the changeset is written", table)
    has_table = wait_for(tx.connection, f"LOCK TABLE {table} IN EXCLUSIVE MODE", TABLE_WAIT_MS)
    return has_table and try_all(tx, has_savepoint=True) is None


def wait_for(connection: Connection, lock: str, wait_ms: int) -> bool:
    """Takes a first lock within a new savepoint. Returns False, and ends that, after a time-out."""
    try:
        connection.exec_driver_sql(f"{_BEGIN}; {lock_waits.limit(wait_ms)}; {lock}; {lock_waits.limit()}")
    except OperationalError as error:
        if not lock_waits.is_lock_timeout(error):
            raise
        connection.exec_driver_sql(_RELEASE_ALL)
        return False
    return True


def try_all(tx: RucioTransaction, has_savepoint: bool = False) -> Optional[_LockedRow]:
    """Locks all rows and returns None. If a row is not free, it releases all and returns that one.
    `has_savepoint`: `wait_for` has begun the savepoint already."""
    for locks, keys in _lock_requests(tx):
        for some in chunks(keys, KEYS_MAX):
            if not has_savepoint:
                tx.connection.exec_driver_sql(_BEGIN)
                has_savepoint = True
            count, locked = locks.take(tx.connection, some)
            if count and locked is None and locks is _DIDS:  # only DIDs that exist have JSON or open data
                _, locked = _OF_DIDS.take(tx.connection, some)
            if locked is not None:
                tx.connection.exec_driver_sql(_RELEASE_ALL)
                return locked
    if has_savepoint:
        tx.connection.exec_driver_sql(_KEEP_ALL)
    return None


def _lock_requests(tx: RucioTransaction) -> _LockRequests:
    """Yields the locks in the order of Rucio's daemons: collections, rules, replicas, files."""
    return chain(_of_collections(tx), _of_replicas(tx), _of_dids(tx))


def _of_collections(tx: RucioTransaction) -> _LockRequests:
    """Yields the locks for changed attachments, and for the datasets that get files in sheets."""
    changes = tx.catalogue.changes
    for part in changes.parts(fields.ATTACHMENT):
        yield from _of_attachments(tx, part)
    filled: set[Did] = set()
    for files in changes.sheets:
        sheet, _ = tx.catalogue.packed.read_sheet(files)
        filled.update(parent.did for parent in sheet.parents)
    yield from _resized(tx, filled)


def _of_attachments(tx: RucioTransaction, part: ChangedEntries) -> _LockRequests:
    links = [link for link in part if isinstance(link, Attachment)]
    detached = [link for link in links if part[link] is None]
    losing_content = {link.parent for link in detached}
    yield _PARENTS, sorted(map(names_of, losing_content))
    yield from _resized(tx, {link.parent for link in links})
    # The judge must add no lock after `keeping` has read which copies these rules protect.
    yield _RULES, sorted(map(names_of, losing_content.union(tx.rows.ancestors_of(losing_content))))
    yield _CONTENTS, edge_rows(detached)
    yield _REFERRED, [names_of(link.child) for link in links if part[link] is not None]


def _resized(tx: RucioTransaction, collections: set[Did]) -> _LockRequests:
    """Yields the locks for collections whose content changes, and for the sizes above them."""
    names = set(map(names_of, collections))
    closed = {(scope, name) for scope, name, _ in CLOSED_ABOVE.rows(tx.connection, names)}
    yield _COLUMNS, sorted(names | closed)
    yield _DATASET_LOCKS, sorted(closed)


def _of_replicas(tx: RucioTransaction) -> _LockRequests:
    """Yields the locks for changed foreign replicas, and for the files that get a replica."""
    changes = tx.catalogue.changes
    for part in changes.parts(fields.REPLICA):
        yield _REPLICAS, _foreign_replicas(tx, part)
        yield _REFERRED, [names_of(did_of(replica)) for replica, entry in part.items() if entry is not None]
    for run in changes.runs:
        if run.topic.rse is not None:
            names, paths = run.columns()
            yield _REPLICAS, _foreign_replicas(tx, run.topic.facts(names))
            yield _REFERRED, [(internal(run.topic.scope), name) for name, path in zip(names, paths) if path is not None]


def _of_dids(tx: RucioTransaction) -> _LockRequests:
    """Yields the locks for changed DIDs. A change of only columns takes a weaker one."""
    changes = tx.catalogue.changes
    for part in changes.parts(fields.DID):
        whole, columns = [], []
        for did, entry in part.items():
            assert isinstance(did, Did)
            was = part.before.get(did)
            if not _changes_only_columns(was, entry):
                whole.append(names_of(did))
            elif not has_same_row(was, entry):
                columns.append(names_of(did))
        yield _DIDS, whole
        yield _COLUMNS, columns
        yield _DATASET_REPLICAS, [names_of(did_of(did)) for did, entry in part.items() if entry is None]
    for run in changes.runs:
        if run.topic.column is not None:
            yield from _of_column(tx, run)


def _of_column(tx: RucioTransaction, run: ChangedRun) -> _LockRequests:
    """Yields the locks for a run that changes one column or JSON key of many files."""
    scope = internal(run.topic.scope)
    names, *_ = run.columns()
    files = [(scope, name) for name in names]
    yield _DIDS if run.topic.is_json else _COLUMNS, files
    if not run.topic.is_json and run.topic.column in metadata.OF_FILES:  # their attachments have a copy
        yield _ATTACHED, files
    if run.topic.column == "events":  # their datasets have the sum
        yield _COLUMNS, sorted(metadata.parents_of(tx.session, files))


def _changes_only_columns(was: Optional[Entry], entry: Optional[Entry]) -> bool:
    if not isinstance(was, DidEntry) or not isinstance(entry, DidEntry):
        return False
    return different_fields(was, entry).issubset(fields.METADATA)


def _foreign_replicas(tx: RucioTransaction, facts: Iterable[Fact]) -> list[Names]:
    """Returns the keys of their rows. No changeset changes or deletes an own replica."""
    rows: list[Names] = []
    for replica in facts:
        assert isinstance(replica, Replica)
        rse = replica.rse
        if rse.instance != tx.me.name and (local := tx.rows.rse_of(rse)) is not None:
            rows.append((*names_of(replica.did), local.id))
    return rows


_BEGIN, _KEEP_ALL = "SAVEPOINT nsync_locks", "RELEASE SAVEPOINT nsync_locks"
_RELEASE_ALL = f"ROLLBACK TO SAVEPOINT nsync_locks; {_KEEP_ALL}"

_DID = ("scope", "name")
_AT_DID = same("t", *_DID)
_PARENTS = _Locks(_DID, _AT_DID, "UPDATE", "dids")
_DIDS = _Locks(_DID, _AT_DID, "UPDATE", "dids")
_COLUMNS = _Locks(_DID, _AT_DID, "NO KEY UPDATE", "dids")
"""Still lets Rucio add rows that refer to these DIDs, such as replicas and requests."""
_REFERRED = _Locks(_DID, _AT_DID, "KEY SHARE", "dids")
"""Takes the lock that the foreign key of a new row would take later."""
_RULES = _Locks(_DID, _AT_DID, "UPDATE", "rules")
_DATASET_LOCKS = _Locks(_DID, _AT_DID, "NO KEY UPDATE", "dataset_locks")
_DATASET_REPLICAS = _Locks(_DID, _AT_DID, "UPDATE", "collection_replicas")
_CONTENTS = _Locks(EDGE, same("t", *EDGE), "UPDATE", "contents")
_ATTACHED = _Locks(_DID, "t.child_scope = s.scope AND t.child_name = s.name", "NO KEY UPDATE", "contents")
_REPLICAS = _Locks((*_DID, "rse_id"), AT_REPLICA, "UPDATE", "replicas")
_BESIDE_DIDS = [captured.table for captured in CAPTURED if captured.kind == DID and captured.table != "dids"]
_OF_DIDS = _Locks(_DID, _AT_DID, "UPDATE", *_BESIDE_DIDS)
"""Locks the JSON and the open data of DIDs. Once the DIDs are locked, nobody can add such rows."""
