"""Runs the migrations for alembic, on the connection that `nsync.store.migrations` passes in."""

from alembic import context

from nsync.store import schema
from nsync.store.migrations import VERSION_TABLE, is_declared, schema_of

connection = context.config.attributes["connection"]
context.configure(
    connection=connection,
    target_metadata=schema.metadata,
    version_table=VERSION_TABLE,
    version_table_schema=schema_of(connection),
    include_name=lambda name, kind, parents: kind != "table" or is_declared(name or ""),
)
context.run_migrations()
