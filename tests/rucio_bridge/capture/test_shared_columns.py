"""Every metadata column of the installed Rucio is shared, or is left out for a stated reason."""

from __future__ import annotations

from rucio.db.sqla import models
from sqlalchemy import Integer, String

from nsync.core.namespace import fields
from nsync.rucio_access.host import later_columns

IDENTITY = {"scope", "name", "did_type", "bytes", "adler32", "md5"}
FIELDS = {"is_open", fields.MONOTONIC, fields.HIDDEN, fields.OBSOLETE}
DERIVED = {"length", "is_archive", "constituent", "availability", "complete"}
LOCAL = {
    "account",
    "suppressed",
    "is_new",
    "purge_replicas",
    "expired_at",
    "eol_at",
    "accessed_at",
    "access_cnt",
    "closed_at",
    "deleted_at",
}
BOOKKEEPING = {"created_at", "updated_at"}


def test_every_column_of_dids_has_its_place() -> None:
    places = [IDENTITY, FIELDS, DERIVED, LOCAL, BOOKKEEPING, set(fields.METADATA), set(later_columns.HERE)]
    assert set(models.DataIdentifier.__table__.columns.keys()) == set().union(*places)
    assert sum(map(len, places)) == len(set().union(*places))
    for name in later_columns.HERE:
        column = models.DataIdentifier.__table__.c[name]
        assert isinstance(column.type, (Integer, String))
        assert (column.nullable, column.default, column.server_default) == (True, None, None)


def test_the_columns_of_the_log_are_frozen() -> None:
    """A released node would refuse the log. Add a new column to `later_columns.NAMES` instead."""
    assert " ".join(sorted(fields.METADATA)) == (
        "campaign datatype events guid lumiblocknr panda_id phys_group prod_step project provenance run_number"
        " stream_name task_id transient version"
    )
