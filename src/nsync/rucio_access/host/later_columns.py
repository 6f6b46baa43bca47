"""Shares the metadata columns that Rucio has gained since the log was frozen (R7.11).

Such a column travels as the JSON key of its name, which each release of nsync shows and compares.
Rucio does the same: `set_metadata` writes a key into its column if there is one, and else into the
JSON. So `fill_number = 7` is in the column at a member that has it, and in the JSON at all others.
A value that does not fit the column, such as "7a", is in the JSON everywhere.
"""

from __future__ import annotations

import json
from typing import Any, Optional

from rucio.db.sqla import models
from sqlalchemy import BigInteger, SmallInteger, String

NAMES: tuple[str, ...] = ()
"""The list that grows. Each column holds a text or a whole number, and is NULL by default."""

_COLUMNS = models.DataIdentifier.__table__.c

HERE = tuple(name for name in NAMES if name in _COLUMNS)
"""Those that this Rucio has."""


def keys_sql(row: str, stored_keys: str) -> str:
    """Returns PostgreSQL's SQL for the JSON keys of a row of `dids`, with its later columns."""
    if not HERE:
        return stored_keys
    pairs = ", ".join(f"'{name}', {row}.{name}" for name in HERE)
    stored = f"CASE WHEN jsonb_typeof({stored_keys}) = 'object' THEN {stored_keys} ELSE '{{}}' END"
    return f"NULLIF({stored} || jsonb_strip_nulls(jsonb_build_object({pairs})), '{{}}')"


def are_empty(row: str) -> list[str]:
    """Returns the conditions for a row of `dids` without a value in these columns."""
    return [f"{row}.{name} IS NULL" for name in HERE]


def column_value(name: str, json_text: Optional[str]) -> Any:
    """Returns a JSON value as the column takes it; None if it does not fit."""
    try:
        value = json.loads(json_text or "null")
    except (ValueError, RecursionError):
        return None
    kind = _COLUMNS[name].type
    if isinstance(kind, String):
        fits = isinstance(value, str) and len(value) <= (kind.length or len(value))
    else:
        bits = {SmallInteger: 15, BigInteger: 63}.get(type(kind), 31)
        fits = type(value) is int and value.bit_length() <= bits
    return value if fits else None
