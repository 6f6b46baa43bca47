"""Says which rights nsync needs in PostgreSQL where its tables belong to another role."""

from __future__ import annotations

from typing import Optional

from sqlalchemy import Connection, text

from nsync.errors import some_of
from nsync.store import schema

_ONLY_READ = f"nsync_alembic_version, {schema.shared.name}"
_ROWS = "SELECT, INSERT, UPDATE, DELETE"
_WRITES = "coalesce(has_table_privilege(to_regclass('dids'), 'INSERT'), FALSE)"
"""A role that may not write Rucio's own rows is one for monitoring. It needs only to read."""

_LACKING = text(
    f"""
    WITH me AS (SELECT {_WRITES} AS writes)
    SELECT t.relname FROM me, pg_class t JOIN pg_namespace n ON n.oid = t.relnamespace
    WHERE n.nspname = current_schema() AND t.relname >= 'nsync_' AND t.relname < 'nsync`' AND NOT CASE
      WHEN t.relkind = 'S' THEN NOT writes OR has_sequence_privilege(t.oid, 'USAGE')
      WHEN t.relkind NOT IN ('r', 'p', 'v') THEN TRUE
      WHEN NOT writes OR t.relkind = 'v' OR t.relname = 'nsync_alembic_version'
        THEN has_table_privilege(t.oid, 'SELECT')
      ELSE has_table_privilege(t.oid, 'SELECT') AND has_table_privilege(t.oid, 'INSERT')
        AND has_table_privilege(t.oid, 'UPDATE') AND has_table_privilege(t.oid, 'DELETE') END
    UNION ALL
    SELECT 'temporary tables' FROM me WHERE writes AND NOT has_database_privilege(current_database(), 'TEMPORARY')
    ORDER BY 1
    """  # noqa: S608 - a constant
)
_WHO = text(
    "SELECT quote_ident(current_user), quote_ident(current_database()),"
    f" has_database_privilege(current_database(), 'TEMPORARY'), {_WRITES}"
)


def lacking(connection: Connection) -> list[str]:
    """Returns the names of all that nsync needs and the role of this connection may not use."""
    return list(connection.execute(_LACKING).scalars()) if connection.dialect.name == "postgresql" else []


def problem(connection: Connection) -> Optional[str]:
    """Says which rights the role of this connection lacks, and what to do; None if it has all."""
    if not (names := lacking(connection)):
        return None
    return (
        f"the database role {connection.execute(_WHO).scalar()} lacks rights on {some_of(names)};"
        " 'nsync bridge install --dry-run' prints the GRANTs, which the owner of the tables must run"
    )


def grants(connection: Connection) -> list[str]:
    """Returns the statements that give the role of this connection all that nsync needs, and no
    more. They name the tables without their schema."""
    if connection.dialect.name != "postgresql":
        return []
    role, database, makes_temporary, writes = connection.execute(_WHO).one()
    tables = sorted(schema.metadata.tables.values(), key=lambda table: table.name)
    counted = ((table, table.autoincrement_column) for table in tables)
    sequences = [f"{table.name}_{column.name}_seq" for table, column in counted if column is not None]
    names = ", ".join(table.name for table in tables)
    if not writes:
        return [f"GRANT SELECT ON {names}, {_ONLY_READ} TO {role}"]
    return [
        f"GRANT {_ROWS} ON {names} TO {role}",
        f"GRANT SELECT ON {_ONLY_READ} TO {role}",
        f"GRANT USAGE ON SEQUENCE {', '.join(sequences)} TO {role}",
        *([] if makes_temporary else [f"GRANT TEMPORARY ON DATABASE {database} TO {role}"]),
    ]
