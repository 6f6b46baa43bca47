"""Keeps the numbers of new rows above those of old rows, also after PostgreSQL's sequences have
restarted. That happens after a move by logical replication, which copies rows and no sequences.

    tables                          a new row gets
    segments, conflicts             the highest number plus one, as on SQLite (`insert_numbered`)
    the tables in `_DRAWN`          a number from the sequence, which `catch_up` corrects

Triggers, imports and previews write the latter without the write lock, so they need a sequence.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import cache

from sqlalchemy import Column, Connection, Select, Table, cast, func, select, text
from sqlalchemy.dialects.postgresql import REGCLASS

from nsync.store import schema
from nsync.store.sql import direct, single_statements
from nsync.store.sql.bulk_insert import RowValues, bulk_insert
from nsync.store.sql.watch import BY_KEY

LOG = logging.getLogger(__name__)

_DRAWN = {
    table.name: table for table in (schema.audit, schema.imported, schema.outbox, schema.unwritten, schema.withheld)
}

_USABLE = text(
    """
    SELECT name, sequence, has_sequence_privilege(sequence, 'UPDATE')
    FROM unnest(CAST(:names AS text[])) AS name, pg_get_serial_sequence(to_regclass(name)::text, 'id') AS sequence
    WHERE has_sequence_privilege(sequence, 'USAGE') AND current_setting('transaction_read_only') = 'off'
    """
)
"""Finds the sequences from which this transaction can draw numbers, and whether it may set them."""
_SET = text("SELECT setval(:sequence, greatest(:highest, nextval(:sequence)))")
_DRAW = text("SELECT count(nextval(:sequence)) FROM (SELECT generate_series(1, CAST(:count AS bigint))) AS numbers")
"""The slower way, for a role that does not own the tables, and so may not set their sequences."""


def insert_numbered(
    connection: Connection, number: Column[int], columns: Sequence[str], rows: Sequence[RowValues]
) -> None:
    """Inserts `rows`, and numbers them in their order, after all rows that the table has. The
    caller must hold the write lock."""
    if rows:
        (highest,) = direct.scalars(connection, _highest(number))
        numbered = [(value, *row) for value, row in enumerate(rows, (highest or 0) + 1)]
        bulk_insert(connection, number.table.name, (number.name, *columns), numbered, is_plain=True)


def catch_up(connection: Connection) -> None:
    """Advances each sequence that is behind the rows of its table. A rollback does not undo it."""
    if connection.dialect.name != "postgresql":
        return
    for table, sequence, may_set in connection.execute(_USABLE, {"names": list(_DRAWN)}).all():
        regclass = cast(sequence, REGCLASS)
        # The sequence is read after the snapshot is taken, so it has given the numbers of all rows.
        query = select(_highest(_DRAWN[table].c.id).scalar_subquery(), func.pg_sequence_last_value(regclass))
        highest, last = (value or 0 for value in connection.execute(query).one())
        if highest > last:
            LOG.warning("the sequence %s was at %d, behind its table, and is advanced to %d", sequence, last, highest)
            values = {"sequence": sequence, "highest": highest, "count": highest - last}
            connection.execute(_SET if may_set else _DRAW, values)


def last_drawn(connection: Connection, table: Table) -> int:
    """Returns the last number that a table's sequence has given. It needs no search path."""
    names = (connection.get_execution_options().get(single_statements.SCHEMA), table.name)
    name = ".".join(map(connection.dialect.identifier_preparer.quote_identifier, filter(None, names)))
    sequence = cast(func.pg_get_serial_sequence(name, "id"), REGCLASS)
    return connection.scalar(select(func.pg_sequence_last_value(sequence))) or 0


@cache
def _highest(number: Column[int]) -> Select[tuple[int]]:
    return select(func.max(number)).suffix_with(BY_KEY)
