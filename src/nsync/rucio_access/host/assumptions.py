"""Compares the installed Rucio with what nsync assumes about it (R7.11).

`assumptions.json` has the *facts* of each table that nsync uses, and of each function that it
replaces or calls privately, with the lines of releases in which they hold. `tools/assumptions.py`
writes it. A difference need not be a fault: it tells a maintainer and an operator where to look.
"""

from __future__ import annotations

import inspect
import json
import pkgutil
from collections.abc import Iterator
from pathlib import Path

from rucio.db.sqla import models
from sqlalchemy import Enum, PrimaryKeyConstraint, Table, UniqueConstraint

FILE = Path(__file__).with_name("assumptions.json")
MISSING = "does not exist"


def stored() -> dict[str, dict[str, list[int]]]:
    """Returns the file: for each table or function its facts, each with its lines of releases."""
    assumed: dict[str, dict[str, list[int]]] = json.loads(FILE.read_text(encoding="utf-8"))
    return assumed


def differences(line: int) -> list[str]:
    """Describes each table or function of the installed Rucio that is not as in a tested line."""
    found = []
    for subject, lines_by_fact in stored().items():
        assumed, present = {fact for fact, lines in lines_by_fact.items() if line in lines}, facts_of(subject)
        if MISSING in present - assumed:
            found.append(f"{subject} {MISSING}")
        elif assumed != present:
            changes = [f"lost {fact}" for fact in sorted(assumed - present)]
            changes += [f"gained {fact}" for fact in sorted(present - assumed)]
            found.append(f"{subject} has {', and '.join(changes)}")
    return found


def facts_of(subject: str) -> set[str]:
    """Returns the facts of a table, or of a function that is written `module:name`."""
    if ":" in subject:
        return {_signature(subject)}
    tables = {table.name: table for table in models.BASE.metadata.tables.values()}
    return set(_of_table(tables[subject])) if subject in tables else {MISSING}


def _signature(function: str) -> str:
    try:
        parameters = inspect.signature(pkgutil.resolve_name(function)).parameters.values()
    except (ImportError, AttributeError):
        return MISSING
    names = (
        parameter.name if parameter.default is parameter.empty else f"[{parameter.name}]" for parameter in parameters
    )
    return f"the arguments ({', '.join(names)})"


def _of_table(table: Table) -> Iterator[str]:
    for column in table.columns:
        if not column.nullable:
            yield f"the required column {column.name}"
        if isinstance(column.type, Enum):
            yield f"the values {' '.join(sorted(column.type.enums))} in {column.name}"
    unique = [key for key in table.constraints if isinstance(key, (PrimaryKeyConstraint, UniqueConstraint))]
    for key in (*unique, *(index for index in table.indexes if index.unique)):
        yield f"the unique key ({', '.join(key.columns.keys())})"
    for reference in table.foreign_key_constraints:
        action = f"ON DELETE {reference.ondelete or 'NO ACTION'}"
        yield f"the foreign key ({', '.join(reference.column_keys)}) to {reference.referred_table.name}, {action}"
