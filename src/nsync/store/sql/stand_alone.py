"""Opens a database that has no Rucio in it.

What is committed is durable: SQLite runs with `synchronous=FULL`. If this SQLite can corrupt a file
that several processes write, a lock keeps the others out.
"""

from __future__ import annotations

import fcntl
import os
import sqlite3
import threading
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, ClassVar, Optional, Union
from weakref import WeakSet, WeakValueDictionary, finalize

from sqlalchemy import URL, Connection, Engine, event, make_url
from sqlalchemy.exc import ArgumentError, DBAPIError, NoSuchModuleError
from sqlalchemy.pool import QueuePool

from nsync.errors import ConfigError
from nsync.store import schema
from nsync.store.sql import engines

WRITE_LOCK_WAIT_S_MAX = 30.0
"""How long a transaction waits for the write lock. This is longer than any write takes, and
shorter than the time-outs of HTTP."""

WAL_RESET_BUG = sqlite3.sqlite_version_info < (3, 51, 3)
"""Tells whether this SQLite is older than 3.51.3. In older versions, two connections that write and
checkpoint a file in WAL mode at the same moment can corrupt it."""

PRAGMAS = ("journal_mode=WAL", "synchronous=FULL", "cache_size=-65536")
"""The settings of each SQLite connection. The cache holds 64 MiB of pages. With the default
of 2 MiB, a million entries take a tenth more CPU time, because pages are read again."""

AFTER_FORK = (
    "SQLite cannot use a file after a fork, if the parent process had it open. Use threads, or PostgreSQL, or open the"
    " namespace only after the fork"
)
"""SQLite would believe that the child holds the locks of its parent."""


def open_store(url: Union[str, URL], *, only_writer: bool = WAL_RESET_BUG) -> Engine:
    """Opens a stand-alone database. Rucio's is opened by rucio_access.host.engine.

    `url` is `sqlite:///FILE`, `sqlite://` for memory, or `postgresql+psycopg://…`. What is
    committed to a SQLite file survives a power cut. With `only_writer`, no second process may open
    the file; this is the default for a SQLite that could corrupt it. Write only through
    `transactions.writing`. Raises ConfigError.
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
        engine = engines.create(parsed, **_options(parsed, only_writer))
        if engines.is_in_memory(parsed):
            _InMemory.keep_in(engine)
        engine.connect().close()
    except (ImportError, NoSuchModuleError) as error:
        raise ConfigError(
            f"the driver of {parsed.drivername} is not installed: {error}; the extra [postgresql] of nsync has it,"
            " or run: pip install 'psycopg[binary]'"
        ) from error
    except DBAPIError as error:
        raise ConfigError(f"the database {parsed} cannot be opened: {error.orig}") from error
    return engine


def _options(url: URL, only_writer: bool) -> dict[str, Any]:
    if url.get_backend_name() != "sqlite":
        return {}
    if engines.is_in_memory(url):
        # Its only connection is the database. Threads wait in the pool for their turn.
        one_at_a_time = {"poolclass": QueuePool, "pool_size": 1, "max_overflow": 0, "pool_timeout": None}
        return {**one_at_a_time, "connect_args": {"check_same_thread": False, "factory": _InMemory}}
    return {"connect_args": {"factory": _OnlyWriter if only_writer else _Durable, "timeout": WRITE_LOCK_WAIT_S_MAX}}


def create_tables(engine: Engine) -> None:
    """Creates the nsync tables without a revision, for a database that is thrown away. One that
    stays gets them from store.migrations."""
    schema.metadata.create_all(engine)


def thread_lock(connection: Connection) -> AbstractContextManager[Any]:
    """Keeps the threads of this process apart, from the beginning of a write to the checkpoint
    after its commit, if SQLite needs this (`_OnlyWriter`)."""
    driver = connection.connection.dbapi_connection
    return driver.lock.threads if isinstance(driver, _OnlyWriter) and driver.lock is not None else nullcontext()


class _Interruptible(sqlite3.Connection):
    """Ends its statements when it is closed. After Ctrl-C, a traceback may hold a cursor for long,
    and SQLite would keep the write lock until that is gone."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._cursors: WeakSet[sqlite3.Cursor] = WeakSet()

    def cursor(self, *arguments: Any) -> Any:
        self._cursors.add(cursor := super().cursor(*arguments))
        return cursor

    def end_statements(self) -> None:
        """Closes all cursors, and rolls back."""
        with suppress(sqlite3.ProgrammingError):  # it is closed already
            for cursor in list(self._cursors):
                cursor.close()
            self.rollback()

    def close(self) -> None:
        self.end_statements()
        super().close()


class _InMemory(_Interruptible):
    """Is a database in memory. After Ctrl-C, SQLAlchemy replaces the connection that was in use,
    and would so lose all."""

    _is_reused = False

    @classmethod
    def keep_in(cls, engine: Engine) -> None:
        """Lets the pool get its connection back, in place of a new one."""
        invalidated: list[_InMemory] = []

        def keep(connection: _InMemory, *_: object) -> None:
            connection._is_reused = True
            invalidated.append(connection)

        def reuse(*_: object) -> Optional[_InMemory]:
            if not invalidated:
                return None
            invalidated[0]._is_reused = False
            return invalidated.pop()

        event.listen(engine, "invalidate", keep)
        event.listen(engine, "do_connect", reuse)

    def close(self) -> None:
        if self._is_reused:
            self.end_statements()
        else:
            super().close()


class _Durable(_Interruptible):
    """Connects to SQLite so that commits survive a power cut, and readers can continue during a
    write."""

    _open: ClassVar[dict[int, tuple[str, int]]] = {}
    """The file and the process of each open connection, by its id."""

    def __init__(self, database: str, *arguments: Any, **options: Any) -> None:
        """Opens the file. Raises ConfigError if a parent process had it open when it forked this
        one."""
        path, process = os.path.realpath(database), os.getpid()
        if any(file == path and owner != process for file, owner in self._open.copy().values()):
            raise ConfigError(AFTER_FORK)
        super().__init__(database, *arguments, **options)
        self._open[id(self)] = (path, process)
        self._forget = finalize(self, self._open.pop, id(self))
        try:
            self.lock = self._lock()
            for pragma in PRAGMAS:
                self.execute(f"PRAGMA {pragma}")
        except BaseException:
            self.close()
            raise

    def _lock(self) -> Optional[_FileLock]:
        return None

    def close(self) -> None:
        super().close()
        self._forget()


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
            lock = cls._held.get(database)
            if lock is None:
                lock = cls(os.open(f"{database}-nsync.lock", os.O_RDONLY | os.O_CREAT, 0o600))
                lock._take(database)
                cls._held[database] = lock
            return lock

    def _take(self, database: str) -> None:
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise ConfigError(
                f"another process has opened {database} and holds {database}-nsync.lock: SQLite"
                f" {sqlite3.sqlite_version} can corrupt a database that several processes write. End the other process,"
                " or use SQLite 3.51.3 or newer, or PostgreSQL"
            ) from error
