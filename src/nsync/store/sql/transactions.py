"""Opens databases and begins transactions. One process writes at a time. A transaction commits when
its context ends without an error; otherwise it is rolled back.

A transaction that writes takes the write lock first, before it reads anything that its result
depends on (R7.3).

- SQLite: BEGIN IMMEDIATE. A transaction that begins with a read could not wait for another writer,
  whatever the time-out (docs/developer/adr/0003).
- PostgreSQL: a transaction-level lock on the table `nsync_kept`. Before this table exists, an
  advisory lock of the transaction, one for each schema. Session-level locks do not fit a connection
  pooler, which gives the session to others after each transaction.

On PostgreSQL the isolation level must be READ COMMITTED. This is enough, because writers run one
after the other: each statement sees all that the previous writer committed, since PostgreSQL makes
a commit visible before it releases the locks.

Some transactions must see one snapshot of what Rucio writes at the same time, and must fail if
Rucio changes the rows that they write. They run as REPEATABLE READ (`repeatable_read`). PostgreSQL
takes the snapshot at the first query. LOCK TABLE is not a query, so the snapshot is taken after the
wait for the lock.

What is committed is durable: `open_store` opens SQLite with `synchronous=FULL`. On PostgreSQL
`synchronous_commit` must not be off.
"""

from __future__ import annotations

import fcntl
import os
import sqlite3
import threading
from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Callable, ClassVar, Optional, TypeVar
from weakref import WeakValueDictionary

from sqlalchemy import (
    URL,
    ColumnElement,
    Connection,
    CursorResult,
    Engine,
    LargeBinary,
    String,
    any_,
    bindparam,
    create_engine,
    make_url,
    text,
)
from sqlalchemy.exc import ArgumentError, DBAPIError, NoSuchModuleError, OperationalError
from sqlalchemy.pool import StaticPool

from nsync.errors import ConfigError
from nsync.store import schema
from nsync.store.sql import pooler

CHUNK = 400
"""How many keys one statement may ask for. This is below the limit of bound parameters of every
database."""

WRITE_LOCK_WAIT_S_MAX = 30.0
"""How long a transaction waits for the write lock. This is longer than any write takes, and shorter
than the time-outs of HTTP."""

IDLE_TRANSACTION_S_MAX = 20
"""After how many idle seconds PostgreSQL ends a session that holds the write lock, because its node
was stopped or lost its network. Its transaction is rolled back.

This is shorter than the others wait for the lock, and longer than a busy machine delays the next
statement of a node.
"""

WAL_RESET_BUG = sqlite3.sqlite_version_info < (3, 51, 3)
"""Whether this SQLite is older than 3.51.3. In older versions, two connections that write and
checkpoint a file in WAL mode at the same moment can corrupt it."""

PRAGMAS = ("journal_mode=WAL", "synchronous=FULL", "cache_size=-65536")
"""The settings of each SQLite connection. The cache holds 64 MiB of pages. With the default of 2
MiB, a million entries take a tenth more CPU time, because pages are read again."""

_LOCK = "LOCK TABLE {table} IN SHARE ROW EXCLUSIVE MODE"
"""Lets readers continue, the triggers too. Only other transactions that take the write lock
wait."""
_SETTINGS = (
    "SET LOCAL lock_timeout = {wait_ms}; SET LOCAL idle_in_transaction_session_timeout = '{idle_s}s'; "
    "SET LOCAL jit = off; SET LOCAL plan_cache_mode = force_custom_plan; SET LOCAL work_mem = '32MB'"
)
"""The settings of a writing transaction on PostgreSQL.

JIT is off: for a table that was just filled, PostgreSQL expects a long query, and compiles 0.4 s
for a query of 2 ms. Plans are made for the given keys: a generic plan for 400 keys compares each
row with each key, and publishing 5000 files took 25 s instead of 5. With the usual 4 MB of memory,
the names of 50 000 files would be sorted on disk.
"""
_IF_THERE = "DO $$ BEGIN IF to_regclass('{table}') IS NOT NULL THEN {lock}; END IF; END $$"
LOCK_KEY = "hashtextextended('nsync writes in ' || current_schema(), 0)"
"""The key of the advisory lock, one for each schema. PostgreSQL keeps the locks of different
databases apart."""
_ADVISORY = text(
    f"SELECT pg_advisory_xact_lock({LOCK_KEY}), current_setting('transaction_isolation') AS level, "
    "current_setting('synchronous_commit') AS syncs"
)
_REPEATABLE_READ = "nsync repeatable read"
"""Marks a connection whose transactions run as REPEATABLE READ."""

CONFLICTS_MAX = 8
"""How many times a transaction is repeated after a conflict."""
_CONFLICTS = ("40001", "40P01")
"""The codes of serialization_failure and deadlock_detected."""
_KEY_VIOLATIONS = ("23503", "23505")
"""The codes of foreign_key_violation and unique_violation."""

T = TypeVar("T")


# ---- transactions


@contextmanager
def writing(engine: Engine) -> Iterator[Connection]:
    """Opens a connection with a transaction that may write."""
    with engine.connect() as connection, _thread_lock(connection), connection.begin():
        begin_writing(connection)
        yield connection


def begin_writing(connection: Connection) -> None:
    """Waits for the write lock. Raises OperationalError after the time-out, and ConfigError if
    writes would not be safe."""
    if connection.dialect.name == "sqlite":
        connection.exec_driver_sql("BEGIN IMMEDIATE")
    elif connection.dialect.name == "postgresql":
        _take_write_lock(connection)


def _take_write_lock(connection: Connection) -> None:
    repeatable_read = connection.info.get(_REPEATABLE_READ, False)
    lock = _LOCK.format(table=_lock_table())
    settings = _SETTINGS.format(wait_ms=f"{WRITE_LOCK_WAIT_S_MAX * 1000:.0f}", idle_s=IDLE_TRANSACTION_S_MAX)
    connection.exec_driver_sql(
        f"{settings}; {lock if repeatable_read else _IF_THERE.format(table=_lock_table(), lock=lock)}"
    )
    found = connection.execute(_ADVISORY).one()
    if found.level != "read committed" and not repeatable_read:
        raise ConfigError(
            f"transactions of this database run as {found.level.upper()}, in which a writer does not see what the"
            " previous writer committed; set default_transaction_isolation of the role or database, or isolation_level"
            " of the engine, to READ COMMITTED"
        )
    if found.syncs == "off":
        raise ConfigError(
            "synchronous_commit of this database is off, so a crash would lose data that peers believe is stored; "
            "set it to on (or local) for the role or the database"
        )


@contextmanager
def reading(engine: Engine) -> Iterator[Connection]:
    """Opens a connection that sees one snapshot of the database while others write. Nothing that it
    writes is kept."""
    with engine.connect() as connection:
        if connection.dialect.name == "sqlite":
            connection.exec_driver_sql("BEGIN")
        else:
            connection.execution_options(isolation_level="REPEATABLE READ")
        try:
            yield connection
        finally:
            connection.rollback()


@contextmanager
def repeatable_read(connection: Connection) -> Iterator[None]:
    """Lets the writing transactions of `connection` see only what was committed before they got the
    write lock.

    Use the connection for nothing else before it is closed. A transaction fails if it would
    overwrite what others have committed since (`retry_conflicts`). On SQLite nothing changes: there
    nobody can write at the same time.
    """
    if connection.dialect.name != "postgresql":
        yield
        return
    connection.execution_options(isolation_level="REPEATABLE READ")  # until it returns to the pool
    connection.info[_REPEATABLE_READ] = True
    try:
        yield
    finally:
        connection.info.pop(_REPEATABLE_READ, None)


def retry_conflicts(transaction: Callable[[], T]) -> T:
    """Runs `transaction`, and repeats it if others changed the rows that it was about to write.
    Returns its result. Raises OperationalError."""
    for retries_left in reversed(range(CONFLICTS_MAX + 1)):
        try:
            return transaction()
        except StaleSnapshot:
            if not retries_left:
                raise
        except OperationalError as error:
            if _sqlstate(error) not in _CONFLICTS:
                raise
            if not retries_left:
                raise TooManyConflicts(error.statement, error.params, error.orig or error) from error
    raise AssertionError("it returns or raises")


class StaleSnapshot(Exception):
    """Reports rows that were committed after the transaction began, and may conflict with its own.
    If the transaction is repeated, it sees them."""


def is_key_violation(error: Exception) -> bool:
    """Tells whether a write failed on a unique or foreign key. In a REPEATABLE READ transaction,
    the cause may be a row that it cannot see."""
    return _sqlstate(error) in _KEY_VIOLATIONS


def _sqlstate(error: Exception) -> Optional[str]:
    return getattr(getattr(error, "orig", None), "sqlstate", None)


class TooManyConflicts(OperationalError):
    """Reports a transaction that was repeated CONFLICTS_MAX times, and failed each time."""

    def __str__(self) -> str:
        return (
            f"a transaction was rolled back {CONFLICTS_MAX + 1} times, because others changed the same rows at the same"
            f" time ({self.orig}); it has changed nothing, and is tried again later. If this happens again and again,"
            " pg_stat_activity shows who changes the rows of shared DIDs all the time"
        )


def _lock_table() -> str:
    return ".".join(filter(None, (schema.metadata.schema, schema.kept.name)))


def _thread_lock(connection: Connection) -> AbstractContextManager[Any]:
    """Keeps the threads of this process apart, from the beginning of a write to the checkpoint
    after its commit, if SQLite needs this (`_OnlyWriter`)."""
    driver = connection.connection.dbapi_connection
    return driver.lock.threads if isinstance(driver, _OnlyWriter) and driver.lock is not None else nullcontext()


# ---- stand-alone databases


def open_store(url: str, *, only_writer: bool = WAL_RESET_BUG) -> Engine:
    """Opens a stand-alone database. Beside Rucio, nsync uses Rucio's own engine
    (rucio_bridge.host.engine).

    `url` is `sqlite:///FILE`, `sqlite://` for memory, or `postgresql+psycopg://…`. What is
    committed to a SQLite file survives a power cut. With `only_writer`, no second process may open
    the file; this is the default for a SQLite that could corrupt it. Use `writing` for all writes.
    Raises ConfigError.
    """
    try:
        parsed = make_url(url)
    except ArgumentError as error:
        raise ConfigError(f"the URL of the database cannot be read: {error}") from error
    if parsed.get_backend_name() != "sqlite" and parsed.drivername != "postgresql+psycopg":
        raise ConfigError(
            f"the URL of the database begins with {parsed.drivername!r}; nsync works on sqlite and postgresql+psycopg"
        )
    try:
        engine = create_engine(parsed, **_options(parsed, only_writer))
        pooler.allow_for(engine)
        engine.connect().close()
    except (ImportError, NoSuchModuleError) as error:
        raise ConfigError(f"the driver of {parsed.drivername} is not installed: {error}") from error
    except DBAPIError as error:
        raise ConfigError(f"the database {parsed} cannot be opened: {error.orig}") from error
    return engine


def _options(url: URL, only_writer: bool) -> dict[str, Any]:
    if url.get_backend_name() != "sqlite":
        return {}
    if url.database in (None, "", ":memory:"):
        return {"poolclass": StaticPool}
    return {"connect_args": {"factory": _OnlyWriter if only_writer else _Durable, "timeout": WRITE_LOCK_WAIT_S_MAX}}


def create_tables(engine: Engine) -> None:
    """Creates the nsync tables without a revision, for a database that is thrown away. One that is
    kept gets them from store.migrations."""
    schema.metadata.create_all(engine)


class _Durable(sqlite3.Connection):
    """Connects to SQLite so that commits survive a power cut, and readers can continue during a
    write."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        try:
            self.lock = self._lock()
            for pragma in PRAGMAS:
                self.execute(f"PRAGMA {pragma}")
        except BaseException:
            self.close()
            raise

    def _lock(self) -> Optional[_FileLock]:
        return None


class _OnlyWriter(_Durable):
    """Connects to SQLite, and keeps all other processes out of this file. All connections of this
    process share one lock, which ends with the last of them.

    SQLite's bug needs a checkpoint at the same time as a commit. SQLite makes the checkpoint after
    it has released its own lock. So the threads of this process must take turns too.
    """

    def _lock(self) -> Optional[_FileLock]:
        ((_, _, path),) = self.execute("PRAGMA database_list")
        return _FileLock.of(path) if path else None

    def close(self) -> None:
        super().close()
        self.lock = None


class _FileLock:
    """Holds the lock of this process on one database, until the last reference to it is gone."""

    _held: ClassVar[WeakValueDictionary[str, _FileLock]] = WeakValueDictionary()
    _guard: ClassVar = threading.Lock()

    def __init__(self, descriptor: int) -> None:
        self.threads = threading.RLock()
        self._descriptor = descriptor

    def __del__(self) -> None:
        os.close(self._descriptor)

    @classmethod
    def of(cls, database: str) -> _FileLock:
        """Returns the lock on `database`, and takes it if this process does not have it yet. Raises
        ConfigError if another process has it."""
        with cls._guard:
            held = cls._held.get(database)
            if held is None:
                held = cls(os.open(f"{database}-nsync.lock", os.O_RDONLY | os.O_CREAT, 0o600))
                held._take(database)
                cls._held[database] = held
            return held

    def _take(self, database: str) -> None:
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise ConfigError(
                f"another process has opened {database} and holds {database}-nsync.lock: SQLite"
                f" {sqlite3.sqlite_version} can corrupt a database that several processes write. End the other process,"
                " or use SQLite 3.51.3 or newer, or PostgreSQL"
            ) from error


def is_among(connection: Connection, column: ColumnElement[Any], values: Sequence[Any]) -> ColumnElement[bool]:
    """Returns the condition that `column`, of bytes, integers or names, has one of `values`.

    On PostgreSQL the values are passed as one text. Its driver would parse a statement with 400
    parameters again each time, and write an array element by element. Both take longer than to read
    the rows.
    """
    if connection.dialect.name != "postgresql":
        return column.in_(values)
    if isinstance(column.type, LargeBinary):
        return column == any_(_BYTES.bindparams(bindparam("values", ",".join(map(bytes.hex, values)), unique=True)))
    if isinstance(column.type, String):
        return column == any_(_TEXTS.bindparams(bindparam("values", "\n".join(values), unique=True)))
    return column == any_(_NUMBERS.bindparams(bindparam("values", ",".join(map(str, values)), unique=True)))


_BYTES = text("(ARRAY(SELECT decode(x, 'hex') FROM unnest(string_to_array(:values, ',')) x))")
_TEXTS = text("(string_to_array(:values, chr(10)))")
_NUMBERS = text("(CAST(string_to_array(:values, ',') AS bigint[]))")


def plain_rows(result: CursorResult[Any]) -> Sequence[Any]:
    """Returns all rows as the driver makes them. Those of SQLAlchemy are slower to take apart."""
    with result:
        return result.cursor.fetchall()


def chunks(items: Collection[T], size: int = CHUNK) -> Iterator[Sequence[T]]:
    """Splits `items` into lists of at most `size`."""
    ordered = list(items)
    for start in range(0, len(ordered), size):
        yield ordered[start : start + size]


def using_indexes(connection: Connection) -> AbstractContextManager[None]:
    """Lets PostgreSQL find the rows for staged ones one by one, by their keys, although it has no
    statistics about the stage. Otherwise it may read a large table of Rucio from end to end, which
    can take an hour.

    Foreign keys are checked with plans that PostgreSQL keeps. Writing transactions usually make a
    new plan for each row, which takes four times as long here.
    """
    return without(connection, "hashjoin", "mergejoin", "seqscan", "bitmapscan", "sort", plans="auto")


@contextmanager
def without(connection: Connection, *methods: str, plans: str = "force_custom_plan") -> Iterator[None]:
    """Lets PostgreSQL use these methods only where no other is possible."""
    if connection.dialect.name != "postgresql":
        yield
        return
    off, on = ("; ".join(f"SET LOCAL enable_{name} = {state}" for name in methods) for state in ("off", "default"))
    connection.exec_driver_sql(f"{off}; SET LOCAL plan_cache_mode = {plans}")
    yield
    connection.exec_driver_sql(f"{on}; SET LOCAL plan_cache_mode = force_custom_plan")
