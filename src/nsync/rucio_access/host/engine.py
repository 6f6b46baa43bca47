"""Provides nsync's engines for the database in rucio.cfg.

They have the URL and the options of Rucio's engine, and connections of their own. nsync runs inside
Rucio's daemons and servers, and must change no setting, pool or listener there. So a function of
Rucio's core is always called with a session of one of these engines.

`get_engine` returns its engine only if nsync can work with it. So no command and no node starts on
an unsuitable database.

On PostgreSQL, Rucio writes the schema of its tables ([database] schema) before each table name.
nsync writes table names alone and searches that schema first. Its own tables are in the same
schema.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from configparser import NoOptionError, NoSectionError
from contextlib import contextmanager, suppress
from typing import Any, Optional

from rucio.common.config import config_get, config_get_bool
from rucio.db.sqla import session
from sqlalchemy import URL, Connection, Engine, QueuePool, event, text
from sqlalchemy.exc import ArgumentError, DBAPIError, NoSuchModuleError

from nsync.errors import ConfigError
from nsync.rucio_access.host import process
from nsync.rucio_access.host.server_file import not_set
from nsync.store.sql import engines, lock_waits, single_statements

OLDEST = 14
"""The oldest PostgreSQL that the tests run with."""

NODE_POOL = {"pool_size": 12, "max_overflow": 3}
"""The pool of a node, unless the operator has configured one. It has a connection for each thread
that can be at work. SQLAlchemy's default allows 15 too, but keeps only 5: it opens and closes the
others for single statements. A command or a program opens only those that it needs."""

SERVER_CONNECTIONS_MAX = 4
"""How many connections each of nsync's two pools has in a process of Rucio's server."""

OPTIONS: dict[str, Callable[[str], Any]] = {
    **dict.fromkeys(("pool_size", "max_overflow", "pool_timeout", "pool_recycle", "echo"), int),
    **dict.fromkeys(("echo_pool", "pool_reset_on_return"), str),
    "poolclass": lambda name: session.SQLA_CONFIG_POOLCLASS_MAPPING[name.lower()],
}
"""The options of [database] that Rucio gives to SQLAlchemy, and how it reads them."""

_SIDECAR = "A sidecar can publish its data (docs/operator/sidecar.md)"

_MADE: dict[tuple[str, URL], Engine] = {}


def get_engine() -> Engine:
    """Returns the engine of the node, the commands and the library. Raises ConfigError if nsync
    cannot share its database with Rucio."""
    engine = any_engine()
    problem = engine_problem(engine)
    if problem is not None:
        raise ConfigError(problem)
    return engine


def any_engine() -> Engine:
    """Returns the same engine, whatever its dialect, after it has opened the database once. Raises
    ConfigError."""
    try:
        engine = _made_once("work", _for_work)
    except (NoSectionError, NoOptionError) as error:
        raise not_set("[database] default") from error
    except ModuleNotFoundError as error:
        raise ConfigError(_wrong_driver(str(error.name))) from error
    except (ArgumentError, NoSuchModuleError) as error:
        raise ConfigError(f"[database] default is not a database URL: {error}") from error
    if engine.dialect.name == "postgresql" and engine.dialect.driver != "psycopg":  # Rucio knows no other
        raise ConfigError(_wrong_driver(engine.dialect.driver))
    try:
        engine.connect().close()
    except DBAPIError as error:
        reason = " ".join(str(error.orig).split())
        raise ConfigError(
            f"[database] default: the database cannot be opened: {reason}; is it running there, and is the URL right?"
        ) from error
    return engine


def server_engine() -> Engine:
    """Returns the engine for requests to Rucio's server. The time limits of the role apply to it.

    A stream of Rucio keeps its connection until the end, and a filter needs another one meanwhile.
    With this pool, guests and readers never take that from Rucio's own users.
    """
    return _made_once("requests", _for_server)


def upload_engine() -> Engine:
    """Returns another such engine. An upload can keep its connection for minutes, and no check of a
    token shall wait for that."""
    return _made_once("uploads", _for_server)


def _made_once(kind: str, make: Callable[[URL], Engine]) -> Engine:
    """Returns this process's engine of one kind. It takes no lock, which a fork could inherit: of
    two engines that are made at once, one is dropped before it has connected."""
    rucios = session.get_engine()
    if process.is_own():  # Rucio's core reads some options and protocols without the session it was given
        engines.look_after(rucios)
    key = (kind, rucios.url)
    return _MADE.get(key) or _MADE.setdefault(key, make(rucios.url))


def _for_work(url: URL) -> Engine:
    options = _configured_options()
    if url.get_backend_name() != "postgresql":
        return _like_rucios(url, "nsync", options)
    if not options.keys() & {"pool_size", "max_overflow", "poolclass"}:
        options.update(NODE_POOL)
    engine = _like_rucios(url, "nsync", options)
    event.listen(engine, "begin", _lift_time_limit)
    return engine


def _for_server(url: URL) -> Engine:
    options = _configured_options()
    if options.get("poolclass", QueuePool) is QueuePool:
        # For SQLAlchemy a size of 0 and an overflow of -1 mean no limit.
        size = min(options.get("pool_size") or SERVER_CONNECTIONS_MAX, SERVER_CONNECTIONS_MAX)
        overflow = SERVER_CONNECTIONS_MAX - size
        if 0 <= options.get("max_overflow", -1) < overflow:
            overflow = options["max_overflow"]
        options.update(pool_size=size, max_overflow=overflow)
    # A node repeats what has failed. A request would fail for good.
    return _like_rucios(url, "nsync-server", {**options, "pool_pre_ping": True})


def _configured_options() -> dict[str, Any]:
    """Returns the `OPTIONS` that are set. As in Rucio, one that cannot be read is left out, and a
    daemon may have a section of its own, such as [conveyor-database]."""
    options = {}
    for name, read in OPTIONS.items():
        with suppress(NoSectionError, NoOptionError, KeyError, ValueError):
            options[name] = read(config_get(session.DATABASE_SECTION, name, check_config_table=False))
    return options


def _like_rucios(url: URL, name: str, options: dict[str, Any]) -> Engine:
    """Returns a new engine that prepares its connections as Rucio's does."""
    engine = engines.create(url.difference_update_query(["application_name"]), name, **options)
    if engine.dialect.name == "postgresql":
        event.listen(engine, "connect", session.psql_convert_decimal_to_float)
        search_schema(engine)
    elif engine.dialect.name == "sqlite":
        event.listen(engine, "connect", lambda driver, _: driver.execute("PRAGMA foreign_keys=ON"))
    return engine


def _lift_time_limit(connection: Connection) -> None:
    """Switches the role's time limits off for this transaction, as pg_dump does. They are meant for
    requests of users. A changeset that exceeds one would fail at each try.

    It limits the waits for locks instead, so that no reader stands in the way of a migration. A
    writer sets its own limit (`lock_waits`).
    """
    if single_statements.is_single(connection):
        return
    # SQLAlchemy knows only the version at its first connection, perhaps before an upgrade.
    driver: Any = connection.connection.driver_connection
    has_transaction_timeout = driver.info.server_version >= 170_000
    sql = f"SET LOCAL statement_timeout = 0; {lock_waits.limit(lock_waits.READER_WAIT_MS)}"
    if has_transaction_timeout:
        sql += "; SET LOCAL transaction_timeout = 0"
    connection.exec_driver_sql(sql)


def _wrong_driver(name: str) -> str:
    return f"[database] default is read with {name}; for PostgreSQL write 'postgresql+psycopg:' at its beginning"


def search_schema(engine: Engine) -> None:
    """Lets each transaction find the tables in [database] schema by their names alone."""
    if session.DEFAULT_SCHEMA_NAME and engine.dialect.name == "postgresql":
        event.listen(engine, "begin", _search)
        engine.update_execution_options(**{single_statements.SCHEMA: session.DEFAULT_SCHEMA_NAME})


def _search(connection: Connection) -> None:
    """Sets the search path for this transaction only, since behind a connection pooler the next one
    has another session.

    The default path follows, because PostgreSQL creates Rucio's enumeration types there.
    """
    if single_statements.is_single(connection):
        return
    schema = connection.dialect.identifier_preparer.quote_identifier(session.DEFAULT_SCHEMA_NAME)
    connection.exec_driver_sql(f'SET LOCAL search_path = {schema}, "$user", public')


@contextmanager
def searching_schema(connection: Connection) -> Iterator[None]:
    """Does the same within a transaction of Rucio, and restores the path at its end. An error ends
    the transaction and the setting with it."""
    if not session.DEFAULT_SCHEMA_NAME or connection.dialect.name != "postgresql":
        yield
        return
    before = connection.execute(text("SELECT current_setting('search_path')")).scalar_one()
    _search(connection)
    yield
    connection.execute(text("SELECT set_config('search_path', :before, true)"), {"before": before})


def engine_problem(engine: Engine) -> Optional[str]:
    """Says why nsync cannot work beside Rucio with this URL, and what to do; None if it can."""
    name, driver = engine.dialect.name, engine.dialect.driver
    if config_get_bool("common", "multi_vo", raise_exception=False, default=False, check_config_table=False):
        return (
            "this Rucio has several virtual organisations ([common] multi_vo); nsync works beside a Rucio with one."
            f" {_SIDECAR}"
        )
    version = getattr(engine.dialect, "server_version_info", None) or (OLDEST,)
    if name == "postgresql" and version[0] < OLDEST:
        return f"the database is PostgreSQL {version[0]}; nsync needs {OLDEST} or newer"
    if driver == "nsync" or (name, driver) == ("postgresql", "psycopg"):
        return None
    if name == "sqlite":
        return (
            "[database] default begins with 'sqlite:', with which Rucio's requests can fail while another process"
            " writes; write 'sqlite+nsync:' in its place, here and as sqlalchemy.url in alembic.ini, and restart Rucio"
            " (docs/operator/installing.md)"
        )
    if name == "postgresql":
        return _wrong_driver(driver)
    return f"[database] default uses {name}; nsync works on PostgreSQL and SQLite. {_SIDECAR}"
