"""Defines in SQL what a plain file is, for the three readers that read files column by column.

A plain file is a row of `dids` with the type FILE and no flag set, so that its identity and its
metadata columns say all that is shared of that row. A file that is not plain is never skipped: it
is read fact by fact, which is slower and gives the same result.

Each reader leaves out further files, for its own reason:

    reader       also leaves out              because
    -----------  ---------------------------  ------------------------------------------------------
    all          open data                    neither a sheet nor a run carries their fields
    new sheets   an archive                   what is in it may become shared with it
                 one with `later_columns`     only `did_meta` is read for JSON keys
    nsync diff   a file that is marked LOST   that mark is drift, and is not in a sheet
                 a file with JSON metadata    the columns of a sheet have none
    runs         nothing                      they read all JSON keys

A value in one of `later_columns` counts as JSON metadata. Which values may be published is not
decided here (`bulk_values`).

Sheets and `nsync diff` read the other tables apart, by ranges of names, and so they get lists of
tables here. Runs join them to the outbox.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from nsync.core.namespace import fields
from nsync.rucio_access.host import later_columns
from nsync.rucio_access.host.opendata_tables import OPEN
from nsync.rucio_access.tables.archives import ARCHIVES
from nsync.rucio_access.tables.metadata import COLUMNS, DID_META, FLAGS, shared_values
from nsync.store.sql.bound_rows import has_row

FIELDS = (*fields.FILE_IDENTITY, *COLUMNS)
"""The columns of `dids` that are shared of a plain file."""

NOT_IN_A_NEW_SHEET = (OPEN, ARCHIVES)
"""The tables in which a file must have no row to be published in a sheet."""
NOT_COMPARED_BY_COLUMNS = (OPEN, DID_META)
"""The tables in which a packed file must have no row for `nsync diff` to compare it by columns."""


def selected_columns(row: str) -> list[str]:
    """Returns the SQL for each of FIELDS in the row of `dids` with the alias `row`. A GUID comes as
    hexadecimal digits without dashes in every database."""
    guid = f"replace(CAST({row}.guid AS VARCHAR(36)), '-', '')"
    return [guid if field == "guid" else f"{row}.{field}" for field in FIELDS]


def fits_a_new_sheet(row: str) -> str:
    """Returns the condition on `row` for a file that may be published in a sheet."""
    return _is_plain(row, *later_columns.are_empty(row))


def is_compared_by_columns(row: str) -> str:
    """Returns the condition on `row` for a file that `nsync diff` may compare with its sheet."""
    return _is_plain(row, f"({row}.availability = 'L') IS NOT TRUE", *later_columns.are_empty(row))


def fits_a_run(row: str, is_its_row: str) -> str:
    """Returns the condition on `row` for a file whose changes may be published in a run.
    `is_its_row` is the condition that a row `x` of another table has the file's scope and name."""
    return _is_plain(row, f"NOT {has_row(OPEN.name, 'x', is_its_row)}")


def _is_plain(row: str, *further_conditions: str) -> str:
    without_flags = (f"{row}.{flag} IS NOT TRUE" for flag in FLAGS)
    return " AND ".join((f"{row}.did_type = 'F'", *without_flags, *further_conditions))


def shared_columns(rows: Sequence[Sequence[Any]]) -> tuple[Sequence[str], dict[str, Sequence[Any]]]:
    """Turns rows of a name and `selected_columns` into the names, and the shared values of each
    field in the same order. It leaves out the fields that no file has."""
    if not rows:
        return (), {}
    names, *columns = zip(*rows)
    by_field = {}
    for field, column in zip(FIELDS, columns):
        # Asked twice: most columns are empty and need no conversion, which can empty others.
        if _has_values(column) and _has_values(values := shared_values(field, column)):
            by_field[field] = values
    return names, by_field


def _has_values(column: Sequence[Any]) -> bool:
    return column[0] is not None or column.count(None) < len(column)
