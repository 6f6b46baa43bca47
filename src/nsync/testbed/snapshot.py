"""Reads the rows of the shared namespace in a normal form, so that two instances can be compared:
their sets are equal, or the difference shows what is wrong.

It uses plain SQL and no code of Rucio. So one process can read the databases of several instances,
and the comparison does not depend on the code that wrote the rows.

It reads JSON only on PostgreSQL, since Rucio has none elsewhere. It leaves out the paths of
replicas, which a deterministic RSE does not have, and the columns `is_archive` and `constituent`
(see `archives`).
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

from sqlalchemy import Connection, TextClause, text

from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did, Replica, Rse
from nsync.rucio_access.host import release
from nsync.rucio_access.tables import scope_names
from nsync.rucio_access.tables.rse_names import shared_rse
from nsync.store.catalogue.index import name_hashes
from nsync.store.catalogue.packed_files import PackedColumns
from nsync.store.catalogue.run_index import RunIndex
from nsync.store.logs.op_reader import OpReader
from nsync.store.sql.long_keys import key_column

SharedRows = dict[str, frozenset[tuple[Any, ...]]]
"""Stands for the rows of each table."""


def _shown(table: str) -> str:
    return f"JOIN nsync_did e ON e.type IS NOT NULL AND e.scope = {table}.scope AND e.name = {table}.name"


def _guid(column: str) -> str:
    return f"lower(replace(CAST({column} AS VARCHAR(36)), '-', ''))"


_TEXTS = ("project", "datatype", "stream_name", "prod_step", "version", "campaign", "provenance", "phys_group")
_NUMBERS = ("run_number", "task_id", "panda_id", "lumiblocknr")
_FLAGS = ("monotonic", "hidden", "obsolete", "transient")
_METADATA = ", ".join((*_TEXTS, *_NUMBERS, *(f"coalesce({name}, FALSE)" for name in _FLAGS)))

_OPEN = f"{_shown('o')} JOIN dids_opendata s ON s.scope = o.scope AND s.name = o.name AND s.state <> 'D'"
"""What a draft has is not shared."""

_QUERIES = {
    "scopes": "SELECT s.scope FROM scopes s JOIN nsync_entry e ON e.scope = s.scope",
    # The sizes of collections are left out: Rucio lets them become old, and nsync changes no row at
    # the origin of a change (R6.7).
    "dids": f"""
        SELECT dids.scope, dids.name, did_type, is_open,
            CASE did_type WHEN 'F' THEN bytes END,
            CASE did_type WHEN 'F' THEN events END,
            lower(adler32), lower(md5), {_guid("guid")}, {_METADATA}
        FROM dids {_shown("dids")}
        """,
    "contents": f"""
        SELECT contents.scope, contents.name, child_scope, child_name, did_type, child_type,
            bytes, lower(adler32), lower(md5), {_guid("guid")}, events
        FROM contents {_shown("contents")}
        """,
    # Rucio copies the GUID and the events of a constituent once, and never updates or returns them.
    "archive_contents": f"""
        SELECT a.scope, a.name, child_scope, child_name, bytes, lower(adler32), lower(md5)
        FROM archive_contents a {_shown("a")}
        """,
    "dids_opendata": f"SELECT o.scope, o.name, o.state FROM dids_opendata o {_shown('o')} WHERE o.state <> 'D'",
    "dids_opendata_doi": f"SELECT o.scope, o.name, o.doi FROM dids_opendata_doi o {_OPEN}",
    "dids_opendata_record": f"SELECT o.scope, o.name, o.record_id FROM dids_opendata_record o {_OPEN}",
}

_JSON = {
    "did_meta": f"SELECT m.scope, m.name, CAST(m.meta AS text) FROM did_meta m {_shown('m')}",
    "dids_opendata_meta": f"SELECT o.scope, o.name, CAST(o.meta AS text) FROM dids_opendata_meta o {_OPEN}",
}

_ORIGIN = (
    "LEFT JOIN rse_attr_map a ON a.rse_id = s.id AND a.key = 'nsync_origin'"
    " LEFT JOIN rse_attr_map n ON n.rse_id = s.id AND n.key = 'nsync_rse'"
)
_REPLICAS = f"""
    SELECT r.scope, r.name, s.rse, a.value, n.value, r.bytes, lower(r.adler32), lower(r.md5), r.state
    FROM replicas r
    JOIN rses s ON s.id = r.rse_id
    {_ORIGIN}
    {_shown("r")}
    """
_RSES = f"""
    SELECT s.id, s.rse, a.value, n.value, s.rse_type FROM rses s {_ORIGIN}
    WHERE NOT s.deleted
        AND (a.value IS NOT NULL OR replace(CAST(s.id AS VARCHAR(36)), '-', '') IN (SELECT rse_id FROM nsync_lent))
    """
_PROTOCOLS = f"""
    SELECT rse_id, scheme, hostname, port, coalesce(prefix, ''), impl, read_wan
    FROM rse_protocols
    WHERE {release.priority_sql("read_wan")} IS NOT NULL
    """
_ATTRIBUTES = "SELECT rse_id, key, value FROM rse_attr_map WHERE key = 'OpenData'"


def shared_rows(connection: Connection, instance: str) -> SharedRows:
    """Returns Rucio's rows for all that the catalogue shows at `instance`, by table. Scopes have
    the names of the catalogue, and an RSE is (instance, name)."""
    with scope_names.in_effect(connection):
        return _shared_rows(connection, instance)


def _shared_rows(connection: Connection, instance: str) -> SharedRows:
    """Does the work of `shared_rows`, while the names of scopes can be translated."""
    rows = {
        table: frozenset(map(tuple, connection.execute(_in_catalogue_names(query))))
        for table, query in _QUERIES.items()
        if table != "dids_opendata_record" or release.keeps_record_ids()
    }
    if connection.dialect.name == "postgresql":
        rows.update((table, frozenset(_documents(connection, table, query))) for table, query in _JSON.items())
    return {
        **rows,
        "replicas": frozenset(_replicas(connection, instance)),
        "rses": frozenset(_rses(connection, instance)),
    }


def _documents(connection: Connection, table: str, query: str) -> Iterator[tuple[str, str, str]]:
    """Yields JSON documents in a normal form. An empty one in `did_meta` counts as none."""
    for scope, name, document in connection.execute(_in_catalogue_names(query)):
        if document not in (None, "null", "{}") or table != "did_meta":
            yield scope, name, json.dumps(json.loads(document or "null"), sort_keys=True)


def _replicas(connection: Connection, instance: str) -> Iterator[tuple[Any, ...]]:
    """Yields the replicas that are shared: all at the RSEs of others, and those own ones that the
    catalogue shows."""
    shared = _shown_keys(connection, fields.REPLICA).union(_in_sheets(connection, instance))
    for scope, name, rse, origin, shared_name, *rest, state in connection.execute(_in_catalogue_names(_REPLICAS)):
        shared_as = shared_rse(instance, rse, origin, shared_name)
        if origin is not None or key_column(Replica(Did(scope, name), shared_as)) in shared:
            shown = "T" if origin is None and state == "D" else state  # BAD, as other instances write it
            yield (scope, name, shared_as.instance, shared_as.rse, *rest, shown)


def _rses(connection: Connection, instance: str) -> Iterator[tuple[Any, ...]]:
    """Yields the RSEs that can be read from outside, with these protocols, the attribute
    `OpenData` and their type."""
    shared = _shown_keys(connection, fields.RSE)
    protocols, attributes = connection.execute(text(_PROTOCOLS)).all(), connection.execute(text(_ATTRIBUTES)).all()
    for rse_id, rse, origin, shared_name, kind in connection.execute(text(_RSES)):
        shared_as = shared_rse(instance, rse, origin, shared_name)
        own = [protocol for protocol in protocols if protocol.rse_id == rse_id]
        priorities = release.without_zero([protocol.read_wan for protocol in own])
        its_protocols = sorted((*protocol[1:-1], priority) for protocol, priority in zip(own, priorities))
        if key_column(shared_as) in shared and its_protocols:
            its_attributes = sorted((key, str(value)) for its_rse, key, value in attributes if its_rse == rse_id)
            yield (shared_as.instance, shared_as.rse, tuple(its_protocols), tuple(its_attributes), kind)


def _shown_keys(connection: Connection, kind: int) -> set[bytes]:
    return set(
        map(bytes, connection.execute(text("SELECT key FROM nsync_entry WHERE kind = :kind"), {"kind": kind}).scalars())
    )


def _in_sheets(connection: Connection, instance: str) -> Iterator[bytes]:
    """Yields the keys of all replicas of packed files at the RSEs of `instance`."""
    reader, by_scope = OpReader(connection), dict[str, dict[str, LogPosition]]()
    query = text("SELECT scope, name, branch, seq FROM nsync_did WHERE branch IS NOT NULL")
    for scope, name, branch, seq in connection.execute(query):
        by_scope.setdefault(scope, {})[name] = LogPosition(branch, seq)
    for scope, files in by_scope.items():
        for sheet in PackedColumns(
            reader, RunIndex(connection, reader, name_hashes(connection)), scope, files
        ).sheets():
            rses = [Rse(instance, location.rse) for location in sheet.locations if location.instance == instance]
            yield from (key_column(Replica(Did(scope, name), rse)) for rse in rses for name in sheet.names)


def _in_catalogue_names(query: str) -> TextClause:
    """Returns the query with the catalogue's names of scopes in place of Rucio's."""
    return text(_SCOPES.sub(lambda match: scope_names.swapped_sql(match[0]), query))


_SCOPES = re.compile(r"\b(?!e\.)[a-z]+\.scope\b|\bchild_scope\b")
