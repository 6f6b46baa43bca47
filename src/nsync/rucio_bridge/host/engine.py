"""Provides Rucio's own engine: the database in rucio.cfg, with the connection pool that its
operator configured.

`get_engine` returns it only if nsync can work with it. So no command and no node starts on an
unsuitable database.

On PostgreSQL, Rucio writes the schema of its tables ([database] schema) before each table name.
nsync writes table names alone and searches that schema first. Its own tables are in the same
schema.
"""

from __future__ import annotations

from collections.abc import Iterator
from configparser import NoOptionError, NoSectionError
from contextlib import contextmanager
from typing import Optional

from rucio.common.config import config_get_bool, get_config
from rucio.common.exception import RucioException
from rucio.db.sqla import session
from sqlalchemy import Connection, Engine, QueuePool, event, text
from sqlalchemy.exc import ArgumentError, DBAPIError, NoSuchModuleError

from nsync.errors import ConfigError
from nsync.rucio_bridge.host.server_file import not_set
from nsync.store.sql import pooler, single_statements

OLDEST = 14
"""The oldest PostgreSQL that the tests run with."""

NODE_POOL_SIZE, NODE_POOL_OVERFLOW = 12, 3
"""The pool of a node, with a connection for each thread that can be at work. SQLAlchemy's default
allows 15 too, but keeps only 5: it opens and closes the others for single statements."""

_SIDECAR = "A sidecar can publish its data (docs/operator/sidecar.md)"


def get_engine() -> Engine:
    """Returns the engine. Raises ConfigError if nsync cannot share its database with Rucio."""
    engine = any_engine()
    problem = engine_problem(engine)
    if problem is not None:
        raise ConfigError(problem)
    return engine


def use_node_pool(engine: Engine) -> None:
    """Gives `engine` the pool of a node on PostgreSQL, unless the operator has configured one."""
    options = ("pool_size", "max_overflow", "poolclass")
    is_configured = any(get_config().has_option("database", option) for option in options)
    if is_configured or engine.dialect.name != "postgresql" or not isinstance(engine.pool, QueuePool):
        return
    # Rucio makes its engine while it is imported, and SQLAlchemy has no call that resizes a pool.
    engine.pool._pool.maxsize = NODE_POOL_SIZE
    engine.pool._max_overflow = NODE_POOL_OVERFLOW
    engine.dispose()  # makes a new pool with these sizes


def any_engine() -> Engine:
    """Returns the engine, whatever its dialect, after it has opened the database once. Raises
    ConfigError."""
    try:
        engine: Engine = session.get_engine()
    except (NoSectionError, NoOptionError) as error:
        raise not_set("[database] default") from error
    except ModuleNotFoundError as error:
        raise ConfigError(_wrong_driver(str(error.name))) from error
    except (ArgumentError, NoSuchModuleError) as error:
        raise ConfigError(f"[database] default is not a database URL: {error}") from error
    search_schema(engine)
    pooler.allow_for(engine)
    if engine.dialect.name == "postgresql" and not event.contains(engine, "begin", _lift_time_limit):
        event.listen(engine, "begin", _lift_time_limit)
    try:
        engine.connect().close()
    except RucioException as error:  # Rucio prepares each connection to PostgreSQL, and knows only one driver
        raise ConfigError(_wrong_driver(engine.dialect.driver)) from error
    except DBAPIError as error:
        reason = " ".join(str(error.orig).split())
        raise ConfigError(
            f"[database] default: the database cannot be opened: {reason}; is it running there, and is the URL right?"
        ) from error
    return engine


def _lift_time_limit(connection: Connection) -> None:
    """Switches the role's time limits off for this transaction, as pg_dump does. They are meant for
    requests of users. A changeset that exceeds one would fail at each try."""
    if single_statements.is_single(connection):
        return
    has_both = (connection.dialect.server_version_info or ()) >= (17,)
    sql = "SET LOCAL statement_timeout = 0"
    if has_both:
        sql += "; SET LOCAL transaction_timeout = 0"
    connection.exec_driver_sql(sql)


def _wrong_driver(name: str) -> str:
    return f"[database] default is read with {name}; for PostgreSQL write 'postgresql+psycopg:' at its beginning"


def search_schema(engine: Engine) -> None:
    """Lets each transaction find the tables in [database] schema by their names alone."""
    if (
        session.DEFAULT_SCHEMA_NAME
        and engine.dialect.name == "postgresql"
        and not event.contains(engine, "begin", _search)
    ):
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
    if config_get_bool("common", "multi_vo", raise_exception=False, default=False):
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
