"""Holds the metadata of the `nsync_*` tables, and the types of columns that they share."""

from __future__ import annotations

from typing import Any

from sqlalchemy import (
    BigInteger,
    Column,
    Integer,
    LargeBinary,
    MetaData,
    String,
    text,
)

metadata = MetaData()

ID = LargeBinary(16)
SERIAL = BigInteger().with_variant(Integer, "sqlite")  # SQLite numbers rows only by an INTEGER primary key

EMPTY = text("''")
"""The default of a text column. On SQLite, alembic would report a plain "" as a difference."""


def by_bytes(chars: int) -> String:
    """Returns the type of a text that each database orders in the same way: by the bytes of
    UTF-8."""
    return String(chars).with_variant(String(chars, collation="C"), "postgresql")


def partial_index(condition: str) -> dict[str, Any]:
    """Returns the options of an index that has only some rows of its table."""
    return {f"{dialect}_where": text(condition) for dialect in ("postgresql", "sqlite")}


def position_columns() -> tuple[Column[int], Column[int]]:
    """Returns the columns that name an op: its branch and its seq."""
    return (
        Column("branch", Integer, primary_key=True, autoincrement=False),
        Column("seq", BigInteger, primary_key=True, autoincrement=False),
    )
