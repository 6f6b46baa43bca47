"""Makes every engine of nsync, so that none waits for a connection that is useless, or keeps one.

These accidents are handled:

    accident                     how it is noticed       what follows
    packets vanish               TCP's time-outs         the statement fails after about 30 s
    an unused session was ended  its socket can be read  the pool opens another connection
    a session in use was ended   the driver's error      the pool replaces all connections
    the server is read-only      SQLSTATE 25006          the same: there may be a new primary
    the process was forked       a hook of Python        the child opens its own connections

It also detects a pooler, such as PgBouncer, behind which a connection prepares no statements.
"""

from __future__ import annotations

import os
import select
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakSet

from sqlalchemy import URL, Connection, Engine, create_engine, event
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import DBAPIError, DisconnectionError
from sqlalchemy.pool import ConnectionPoolEntry, Pool

TIME_OUTS = {
    "connect_timeout": 10,  # s; the driver waits for two minutes
    "tcp_user_timeout": 30_000,  # ms, for data that was sent; Linux repeats it for 16 minutes
    "keepalives_idle": 10,  # s, while an answer is awaited or nothing happens; Linux begins after two hours
    "keepalives_interval": 5,  # s
    "keepalives_count": 4,
}
"""The options of libpq that apply unless the URL has them. A long query is not ended, because the
server's kernel answers the probes."""
SERVER_TIME_OUTS = (
    "SET tcp_user_timeout = '30s'; SET tcp_keepalives_idle = '10s'; SET tcp_keepalives_interval = '5s';"
    " SET tcp_keepalives_count = 4"
)
"""The same for the server's end of a connection. Else a session that is cut off within a
transaction keeps its locks for two hours."""

POOL_NAME = "nsync"
"""The end of the name of each pool's logger, which Rucio's pool does not share."""

_READ_ONLY = "25006"
_OPENED_BY = "nsync opened by"
"""The key under which a connection has the id of its process."""

_ENGINES: WeakSet[Engine] = WeakSet()
_DRIVERS: WeakSet[Any] = WeakSet()
"""The connections to PostgreSQL, also those in use."""
_POOLS_OF_PARENT: list[Pool] = []
"""The pools that this process has inherited. The garbage collector must not close their files."""


def create(url: URL, name: str = "nsync", **options: Any) -> Engine:
    """Returns a new engine with these options of SQLAlchemy. `name` is the application_name of its
    sessions in PostgreSQL, unless the URL has one."""
    engine = create_engine(url, pool_logging_name=POOL_NAME, **options)
    look_after(engine, name)
    return engine


def look_after(engine: Engine, name: str = "nsync") -> None:
    """Does for `engine` what `create` promises. Does nothing the second time."""
    if engine in _ENGINES or is_in_memory(engine.url):  # a child has its own copy of such a database
        return
    _ENGINES.add(engine)
    if engine.dialect.driver == "psycopg":
        engine.dispose()  # its connections have no time-outs
        event.listen(engine, "do_connect", partial(_add_defaults, name))  # the time-outs at this end
        event.listen(engine, "connect", _note_process)  # for a fork
        event.listen(engine, "checkout", _require_usable)  # for an ended session, and a fork
        event.listen(engine, "handle_error", _discard_read_only)
        event.listen(engine, "connect", _detect_pooler)  # first, since the next one asks for its result
        event.listen(engine, "connect", _set_server_time_outs)


def is_in_memory(url: URL) -> bool:
    """Tells whether the database of `url` exists only within its one connection."""
    return url.get_backend_name() == "sqlite" and url.database in (None, "", ":memory:")


def _add_defaults(name: str, _dialect: object, _entry: object, _arguments: object, options: dict[str, Any]) -> None:
    defaults = {**TIME_OUTS, "application_name": name}
    if "PGCONNECT_TIMEOUT" in os.environ:  # the other time-outs have no variable
        del defaults["connect_timeout"]
    for option, value in defaults.items():
        options.setdefault(option, value)


def _set_server_time_outs(driver: Any, entry: ConnectionPoolEntry) -> None:
    """Behind a pooler the sessions belong to others too, and the pooler has its own options."""
    if not is_pooled(entry):
        driver.execute(SERVER_TIME_OUTS, prepare=False)
        driver.commit()


# ---- useless connections


def _require_usable(driver: Any, entry: ConnectionPoolEntry, _: object) -> None:
    """Lets the pool replace a connection that has ended while it was unused. This needs no round
    trip: PostgreSQL sends nothing to an idle client, except why it ends the session."""
    if entry.info[_OPENED_BY] != os.getpid():  # a fork in C, as uWSGI's, runs no hook of Python
        _cut_off(driver)
        raise DisconnectionError("the connection belongs to the parent process")
    if driver.closed or _can_be_read(driver.fileno()):
        raise DisconnectionError("the session has ended")


def _can_be_read(socket: int) -> bool:
    if not hasattr(select, "poll"):  # Windows
        return bool(select.select([socket], [], [], 0)[0])
    unread = select.poll()  # `select` fails in a process with many open files
    unread.register(socket, select.POLLIN)
    return bool(unread.poll(0))


def _discard_read_only(context: ExceptionContext) -> None:
    if _is_read_only(context.original_exception):
        context.is_disconnect = True  # type: ignore[misc]  # SQLAlchemy documents this assignment


def _is_read_only(error: BaseException) -> bool:
    return getattr(error, "sqlstate", None) == _READ_ONLY


def wrapped_error(connection: Connection, sql: str, error: Exception) -> Exception:
    """Returns SQLAlchemy's error for one of psycopg, from a statement that was sent past
    SQLAlchemy. If the connection has become useless, the pool replaces all."""
    driver: Any = connection.connection.dbapi_connection
    if _is_read_only(error):
        driver.close()
    if driver.closed:
        with suppress(DBAPIError):
            connection.exec_driver_sql("")  # by this SQLAlchemy finds it too
    # None: the parameters of the statement. False: `hide_parameters`.
    return DBAPIError.instance(sql, None, error, driver.Error, False, connection.invalidated, connection.dialect)


# ---- forks


def _note_process(driver: Any, entry: ConnectionPoolEntry) -> None:
    entry.info[_OPENED_BY] = os.getpid()
    _DRIVERS.add(driver)


def _leave_connections_to_parent() -> None:
    """Gives each engine an empty pool, in a process that was just forked."""
    for driver in list(_DRIVERS):
        _cut_off(driver)
    for engine in list(_ENGINES):
        _POOLS_OF_PARENT.append(engine.pool)
        engine.dispose(close=False)


def _cut_off(driver: Any) -> None:
    """Replaces the socket of an inherited connection by /dev/null.

    The parent may be in a transaction, which the child would roll back when it leaves a `with` or
    ends. Also, a socket that stays open in the child would keep the locks of a dead parent.
    """
    if not driver.closed:
        with Path(os.devnull).open("r+b") as nothing:
            os.dup2(nothing.fileno(), driver.fileno(), inheritable=False)


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_leave_connections_to_parent)


# ---- connection poolers, such as PgBouncer in transaction mode
#
# There each transaction may get another session of PostgreSQL. So nsync leaves no lock, setting or
# temporary table beyond a transaction. What is left is the driver: psycopg prepares each statement
# that it has sent five times, and the next session does not know it, or has another one by that
# name.

_IS_POOLED = "nsync is pooled"


def is_pooled(connection: Connection | ConnectionPoolEntry) -> bool:
    """Tells whether a pooler is in front of the database. The engine must have passed
    `look_after`."""
    return bool(connection.info.get(_IS_POOLED))


def is_direct(connection: Connection) -> bool:
    """Tells whether psycopg has a session of PostgreSQL for itself, whoever has made the engine.
    Call it within a transaction. It raises the errors of the driver."""
    if _IS_POOLED not in connection.info:
        connection.info[_IS_POOLED] = _has_other_session(connection.connection.driver_connection)
    return not is_pooled(connection)


def _has_other_session(driver: Any) -> bool:
    (session,) = driver.execute("SELECT pg_backend_pid()", prepare=False).fetchone()
    return bool(session != driver.info.backend_pid)


def _detect_pooler(driver: Any, entry: ConnectionPoolEntry) -> None:
    """Finds a pooler by the process number that it makes up when a client connects, and then lets
    the connection prepare no statements."""
    entry.info[_IS_POOLED] = _has_other_session(driver)
    driver.rollback()
    if entry.info[_IS_POOLED]:
        driver.prepare_threshold = None
