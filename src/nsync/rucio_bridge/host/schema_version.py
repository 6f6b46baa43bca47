"""Checks Rucio's columns at the start and in each transaction, so that nsync writes only into
tables that it is tested with (R7.7).

It does not ask for the revision of the schema: databases made by Rucio's own images have an empty
`alembic_version`.
"""

from __future__ import annotations

from typing import Optional

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from nsync.rucio_bridge.host import release
from nsync.store.sql import direct
from nsync.store.sql.watch import BY_KEY

COLUMNS = {
    "account_map": "account identity identity_type",
    "accounts": "account account_type status",
    "archive_contents": "adler32 bytes child_name child_scope created_at guid length md5 name scope updated_at",
    "archive_contents_history": "adler32 bytes child_name child_scope created_at guid length md5 name scope updated_at",
    "bad_replicas": "name rse_id scope state",
    "collection_replicas": (
        "available_bytes available_replicas_cnt bytes created_at did_type length name rse_id scope state updated_at"
    ),
    "configs": "opt section value",
    "contents": (
        "adler32 bytes child_name child_scope child_type created_at did_type events guid md5 name rule_evaluation scope"
        " updated_at"
    ),
    "contents_history": (
        "adler32 bytes child_name child_scope child_type created_at deleted_at did_created_at did_type events guid md5 "
        "name rule_evaluation scope updated_at"
    ),
    "dataset_locks": "bytes length name rse_id scope updated_at",
    "did_meta": "created_at did_type meta name scope updated_at",
    "dids": (
        "account adler32 availability bytes campaign closed_at constituent created_at datatype did_type events"
        " expired_at guid hidden is_archive is_new is_open length lumiblocknr md5 monotonic name obsolete panda_id"
        " phys_group prod_step project provenance purge_replicas run_number scope stream_name suppressed task_id"
        " transient updated_at version"
    ),
    "dids_followed": "name scope",
    "dids_opendata": "created_at name scope state updated_at",
    "dids_opendata_doi": "created_at doi name scope updated_at",
    "dids_opendata_meta": "created_at meta name scope updated_at",
    "dids_opendata_record": "created_at name record_id scope updated_at",
    "distances": "created_at dest_rse_id distance src_rse_id updated_at",
    "locks": "name rse_id rule_id scope state",
    "replicas": "adler32 bytes created_at lock_cnt md5 name path rse_id scope state tombstone updated_at",
    "requests": "dest_rse_id name scope state",
    "rse_attr_map": "created_at key rse_id updated_at value",
    "rse_protocols": (
        "created_at delete_lan delete_wan extended_attributes hostname impl port prefix read_lan read_wan rse_id scheme"
        " third_party_copy_read third_party_copy_write updated_at write_lan write_wan"
    ),
    "rses": "availability_read deleted deterministic id rse rse_type staging_area updated_at volatile",
    "rules": "account deleted_at expires_at id locked name scope",
    "scopes": "account scope updated_at",
    "sources": "name rse_id scope",
    "updated_dids": "created_at id name rule_evaluation_action scope updated_at",
    "virtual_placements": "name scope",
}
"""All columns of Rucio that nsync names in its own SQL, by table. `rules.deleted_at` is for Rucio's
core: it shows that the database was migrated to the installed release."""

_NAMED = " OR ".join(
    f"EXISTS (SELECT {columns.replace(' ', ', ')} FROM {table} WHERE FALSE)"
    for table, columns in release.own_columns(COLUMNS).items()
)
"""Names all columns and reads no row, so it fails if one is missing. It is ten times faster than a
query of the database's own catalogue."""

_ASK = f"SELECT {_NAMED} {BY_KEY}"
_IN_SAVEPOINT = f"SAVEPOINT nsync_columns; {_ASK}; RELEASE nsync_columns"
"""Asks in one round trip, and so that an error does not end the transaction on PostgreSQL."""

_NO_SUCH = ("42", "no such")
"""How the error for a missing column or table begins: its SQLSTATE on PostgreSQL, its text on
SQLite."""


def unknown_schema(connection: Connection, goes_on: bool = True) -> Optional[str]:
    """Says why nsync must not write rows into this database; None if it has all the columns.

    Without `goes_on`, the caller must end its transaction if there is a reason. The query is then
    sent alone, so PostgreSQL prepares it, and parses it again only when a table has changed.
    """
    needs_savepoint = goes_on and connection.dialect.name == "postgresql"
    try:
        direct.run(connection, _IN_SAVEPOINT if needs_savepoint else _ASK)
    except DBAPIError as error:
        problem = str(error.orig).partition("\n")[0]
        if not str(getattr(error.orig, "sqlstate", problem)).startswith(_NO_SUCH):
            raise
        if needs_savepoint:
            connection.exec_driver_sql("ROLLBACK TO nsync_columns; RELEASE nsync_columns")
        if getattr(error.orig, "sqlstate", None) == "42501":
            return (
                f"the database role lacks a right on Rucio's own tables ({problem}); their owner must run 'GRANT"
                " SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA … TO …' again. Until then nsync exchanges"
                " logs, but writes no rows"
            )
        if release.is_untested():
            tested, fix = release.TESTED[-1], f"install an nsync that knows Rucio {release.installed()}"
        else:
            tested = release.installed()
            fix = "after an upgrade of Rucio run its 'alembic upgrade head', or else correct [database] in rucio.cfg"
        return (
            f"Rucio's tables are not those of release {tested}, as nsync knows them ({problem}); {fix}. Until then"
            " nsync exchanges logs, but writes no rows"
        )
    return None
