"""Stages many rows in temporary tables, from which several statements write them into Rucio's
tables. So they are sent once. A staged table is filled again for each part of a changeset.

To fill one takes some milliseconds, however few the rows are. Rows that only one statement needs
are bound to it instead (`store.sql.bound_rows`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sqlalchemy import (
    BigInteger,
    Boolean,
    Column,
    ColumnElement,
    Enum,
    Integer,
    MetaData,
    PrimaryKeyConstraint,
    String,
    Table,
    Uuid,
    and_,
    cast,
    func,
)
from sqlalchemy.orm import Session

from nsync.rucio_access.tables.lookup import Names
from nsync.rucio_access.tables.metadata import COLUMNS, DIDS
from nsync.store.sql import temporary_tables
from nsync.store.sql.bulk_insert import bulk_insert

_METADATA = MetaData()


def staged_table(name: str, *columns: Column[Any]) -> Table:
    """Defines a temporary table that a `Stage` fills."""
    return Table(f"nsync_stage_{name}", _METADATA, *columns, prefixes=["TEMPORARY"])


def _text(*names: str) -> list[Column[Any]]:
    """Makes text columns. They also hold Rucio's enumerations and GUIDs, which are cast later."""
    return [Column(name, String) for name in names]


def _number(*names: str) -> list[Column[Any]]:
    return [Column(name, BigInteger) for name in names]


def _metadata(name: str) -> Column[Any]:
    kind = DIDS.c[name].type
    return Column(name, Boolean if isinstance(kind, Boolean) else BigInteger if isinstance(kind, Integer) else String)


FILES = staged_table(
    "sheet_files",
    *_number("sheet", "bytes"),
    *_text("name", "path", "adler32", "md5"),
    *(Column(name, Uuid) if name == "guid" else _metadata(name) for name in COLUMNS),
)
"""The new files of some sheets, each with the number of its sheet."""
DATASETS = staged_table("sheet_parents", *_number("sheet"), *_text("scope", "name"), Column("rule_evaluation", Boolean))
"""The datasets that hold the files of these sheets. Each file finds them by the key."""
DATASETS.append_constraint(PrimaryKeyConstraint("sheet", "scope", "name"))


class Stage:
    """Fills the staged tables of one transaction. Each is made when it is first used. It also
    collects what `CollectionWriter.recount` does at the end."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.used: set[str] = set()
        """The names of the tables that this transaction has used."""
        self.resized: set[Names] = set()
        """The collections whose sizes may have changed."""
        self.reevaluated: set[Names] = set()
        """The collections whose content changed, each with the letter that tells Rucio's
        judge why to evaluate their rules."""
        self.new_collections: set[Names] = set()
        """The collections that this transaction has added. Their content leaves no work for the
        judge: nobody else can have made a rule for them yet. A rule above reaches them through a
        new attachment to an older collection, and the judge evaluates all that lies below that."""

    def put(self, table: Table, rows: Sequence[tuple[Any, ...]], columns: Sequence[str] = ()) -> Table:
        """Replaces the content of `table` by `rows`. Returns the table."""
        was_used = self._prepare(table)
        if was_used:
            self._empty(table)
        bulk_insert(self.session.connection(), table.name, columns or [column.name for column in table.columns], rows)
        self.analyse(table)
        return table

    def gathered(self, table: Table) -> Table:
        """Makes `table` ready for rows that the caller inserts itself, and returns it. Earlier rows
        of this transaction stay."""
        self._prepare(table)
        return table

    def analyse(self, table: Table) -> None:
        """Tells PostgreSQL how many rows `table` has. It would assume hundreds, and for so many it
        may rather read all rows of Rucio's table."""
        if self.session.connection().dialect.name == "postgresql":
            self.session.connection().exec_driver_sql(f"ANALYZE {table.name} (name)")

    def _prepare(self, table: Table) -> bool:
        """Makes `table` at its first use in this transaction. Tells whether it was used before."""
        if table.name in self.used:
            return True
        self.used.add(table.name)
        temporary_tables.create(self.session.connection(), table)
        return False

    def _empty(self, table: Table) -> None:
        connection = self.session.connection()
        connection.exec_driver_sql(
            f"{'DELETE FROM' if connection.dialect.name == 'sqlite' else 'TRUNCATE'} {table.name}"
        )


def same_key(table: Any, stage: Any, *names: str) -> ColumnElement[bool]:
    """Returns the condition that a row of `table` is the staged one, by the columns `names`.

    GUIDs are compared as text, so that no index on them alone is used. Otherwise PostgreSQL would
    read all replicas of an RSE for each of them.
    """
    return and_(*(_as_staged(table.c[name]) == stage.c[name] for name in names))


def _as_staged(column: Any) -> Any:
    return func.replace(cast(column, String), "-", "") if type(column.type).__name__ == "GUID" else column


def as_column_value(column: Any, value: Any) -> Any:
    """Returns `value` with the type of `column`. It comes as text, or as another enumeration."""
    if isinstance(column.type, Enum):
        return cast(cast(value, String), column.type)
    return cast(value, column.type) if type(column.type).__name__ == "GUID" else value
