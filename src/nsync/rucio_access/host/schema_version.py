"""Checks Rucio's columns at the start and in each transaction, so that nsync writes only into
tables that it is tested with (R7.7). Suspensions need only a few of them, and are checked apart.

It does not ask for the revision of the schema: databases made by Rucio's own images have an empty
`alembic_version`.

On PostgreSQL it reads the catalogue. A query would lock each table that it names until its
transaction ends, and a migration of Rucio would wait for that, or end in a deadlock.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Optional

from sqlalchemy import Connection, select
from sqlalchemy.exc import DBAPIError

from nsync.rucio_access.host import later_columns, references, release
from nsync.rucio_access.host.opendata_tables import DOCUMENTS, DOIS, OPEN, RECORD_TABLE, has_table
from nsync.store.logs.branches import IS_BEHIND
from nsync.store.sql import direct, named_values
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
    OPEN.name: "created_at name scope state updated_at",
    DOIS.name: "created_at doi name scope updated_at",
    DOCUMENTS.name: "created_at meta name scope updated_at",
    RECORD_TABLE: "created_at name record_id scope updated_at",
    "distances": "created_at dest_rse_id distance src_rse_id updated_at",
    "locks": "name rse_id rule_id scope state",
    "replicas": "adler32 bytes created_at lock_cnt md5 name path rse_id scope state tombstone updated_at",
    "requests": "dest_rse_id name scope state",
    "rse_attr_map": "created_at key rse_id updated_at value",
    "rse_protocols": (
        "created_at delete_lan delete_wan extended_attributes hostname impl port prefix read_lan read_wan rse_id scheme"
        " third_party_copy_read third_party_copy_write updated_at write_lan write_wan"
    ),
    "rses": (
        "availability_delete availability_read availability_write deleted deterministic id rse rse_type staging_area"
        " updated_at volatile"
    ),
    "rules": "account copies deleted_at did_type expires_at id locked name rse_expression scope",
    "scopes": "account scope updated_at",
    "sources": "name rse_id scope",
    "subscriptions": "account filter lifetime name replication_rules state",
    "updated_dids": "created_at id name rule_evaluation_action scope updated_at",
}
"""All columns of Rucio that nsync names in its own SQL, by table, apart from `references`.
`rules.deleted_at` is for Rucio's core: it shows that the database was migrated to the installed
release."""

FOR_SUSPENSIONS = {
    "archive_contents": "child_name child_scope name scope",
    "contents": "child_name child_scope name scope",
    "dids": "account adler32 bytes created_at did_type expired_at is_open md5 name scope",
    OPEN.name: COLUMNS[OPEN.name],
}
"""The columns with which nsync can still publish and apply suspensions."""


def needed_columns() -> dict[str, list[str]]:
    """Returns the columns that nsync needs beside the installed Rucio, by table."""
    columns = {table: set(names.split()) for table, names in COLUMNS.items() if has_table(table)}
    columns["dids"].update(later_columns.HERE)
    if not release.keeps_record_ids():
        columns["rules"].remove("deleted_at")
    for use in references.USES:
        columns.setdefault(use.table, set()).update((use.scope, use.name))
    return {table: sorted(names) for table, names in columns.items()}


class _Check:
    """Looks for some columns, in one statement."""

    def __init__(self, columns: Mapping[str, Sequence[str]]) -> None:
        # This names all columns and reads no row, so SQLite refuses it if one is missing.
        self._named = " OR ".join(
            f"EXISTS (SELECT {', '.join(names)} FROM {table} WHERE FALSE)" for table, names in columns.items()
        )
        wanted = ", ".join(f"('{table}', '{{{','.join(names)}}}')" for table, names in columns.items())
        self._first_misfit = f"""
            SELECT name, found IS NOT NULL, CAST(wanted AS text[]), present FROM (
                SELECT name, found, wanted,
                    ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = found AND attnum > 0)
                FROM (VALUES {wanted}) w (name, wanted), to_regclass(name) found OFFSET 0
            ) t (name, found, wanted, present)
            WHERE NOT (CAST(wanted AS name[]) <@ present AND has_any_column_privilege(found, 'SELECT'))
            LIMIT 1 {BY_KEY}"""

    def problem(self, connection: Connection) -> Optional[str]:
        """Describes the first table that is missing, lacks a column, or may not be read."""
        if connection.dialect.name != "postgresql":
            try:
                direct.run(connection, f"SELECT {self._named}")
            except DBAPIError as error:
                if not str(error.orig).startswith("no such"):
                    raise
                return _other_tables(str(error.orig))
            return None
        for table, is_there, needed, present in direct.tuples(connection, self._first_misfit):
            if not is_there:
                return _other_tables(f'relation "{table}" does not exist')
            if missing := [column for column in needed if column not in present]:
                return _other_tables(f'column "{missing[0]}" of {table} does not exist')
            return (
                f"the database role lacks a right on Rucio's own tables (permission denied for table {table}); their"
                " owner must run 'GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA … TO …' again"
            )
        return None


_ALL = _Check(needed_columns())
_OF_SUSPENSIONS = _Check({table: names.split() for table, names in FOR_SUSPENSIONS.items()})
_MISSED = "suspensions could not be applied"


def unknown_schema(connection: Connection) -> Optional[str]:
    """Says why nsync must not write rows into this database; None if it has all the columns."""
    if (problem := _ALL.problem(connection)) is None:
        return None
    if takes_suspensions(connection):
        return f"{problem}. Until then nsync exchanges logs and suspensions, and parks all other changes"
    return f"{problem}. Until then nsync exchanges logs, but writes no rows, and readers and guests get 503"


def takes_suspensions(connection: Connection) -> bool:
    """Tells whether the database has the columns FOR_SUSPENSIONS."""
    return _OF_SUSPENSIONS.problem(connection) is None


def note_missing_suspensions(connection: Connection, is_missing: bool) -> None:
    """Stores whether changesets have waited because not even suspensions could be applied."""
    if is_missing != bool(named_values.read(connection, _MISSED)):
        named_values.write(connection, _MISSED, b"true" if is_missing else b"")


def may_miss_suspensions(connection: Connection) -> bool:
    """Tells whether the schema keeps the node from applying suspensions, or has done so and the
    node has not caught up since. Beside an unknown schema, a changeset can also fail for a column
    that suspensions do not need."""
    if not connection.scalar(select(IS_BEHIND)):
        return not takes_suspensions(connection)
    return bool(named_values.read(connection, _MISSED)) or _ALL.problem(connection) is not None


def _other_tables(problem: str) -> str:
    if release.is_untested():
        tested, fix = release.TESTED[-1], f"install an nsync that knows Rucio {release.installed()}"
    else:
        tested = release.installed()
        fix = "after an upgrade of Rucio run its 'alembic upgrade head', or else correct [database] in rucio.cfg"
    return f"Rucio's tables are not those of release {tested}, as nsync knows them ({problem}); {fix}"
