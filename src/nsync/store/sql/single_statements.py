"""Reads without a transaction, for the small queries that a node repeats all the time.

On PostgreSQL a transaction adds BEGIN, its settings and its end to each query. Here a query is the
only statement. It sees what it would see under READ COMMITTED, and needs no state of a session, so
it also works behind a connection pooler.
"""

from __future__ import annotations

from sqlalchemy import Connection, Engine

SCHEMA = "nsync_schema"
"""Names the execution option of an engine that has the schema of the tables, if they have one."""
_IS_SINGLE = "nsync_single_statements"


def connect(engine: Engine) -> Connection:
    """Opens a connection that only reads. No search path is set, so its queries must be built from
    `store.schema`, and not written as text. The time limits of the role apply."""
    connection = engine.connect()
    if connection.dialect.name != "postgresql":
        return connection
    names = {None: connection.get_execution_options().get(SCHEMA)}
    return connection.execution_options(isolation_level="AUTOCOMMIT", schema_translate_map=names, **{_IS_SINGLE: True})


def is_single(connection: Connection) -> bool:
    """Tells whether `connect` has opened this connection, so that it has no transaction to set
    up."""
    return _IS_SINGLE in connection.get_execution_options()
