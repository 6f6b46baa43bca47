"""Finds the versions of records in the search index (R9.11).

The row of a new version has a word for the DID that it supersedes. Each row whose document may name
another version has the word LINKED. So no query reads the records that have no versions.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple, Optional

from sqlalchemy import ColumnElement, Connection, func, select

from nsync.core.namespace.keys import Did
from nsync.records.relations import NEWER
from nsync.records.versions import copied_links
from nsync.store import schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.records.documents import published_documents
from nsync.store.records.full_text import has_any
from nsync.store.records.rows import LINK_PATHS, LINKED, successor_word
from nsync.store.schema.records import RANKS
from nsync.store.sql.bound_rows import among_dids

LINKS_MAX = 200
"""How many links one query returns, since a search must stay quick."""

_ROW = schema.record.c
_COLUMNS = (_ROW.published_s, _ROW.scope, _ROW.name, _ROW.doi)


class Version(NamedTuple):
    """Describes a record that is PUBLIC or SUSPENDED."""

    did: Did
    doi: Optional[str]


def find(connection: Connection, names: Iterable[str]) -> dict[str, Version]:
    """Returns the records with these DIDs. A draft or a withdrawn one is not among them."""
    found = {}
    for is_named in among_dids(connection, schema.record, as_dids(names)):
        for row in connection.execute(select(*_COLUMNS).where(is_named)):
            found[f"{row.scope}:{row.name}"] = Version(Did(row.scope, row.name), row.doi)
    return found


def as_dids(names: Iterable[Any]) -> set[Did]:
    """Returns the DIDs among some values of documents."""
    return {Did(*name.split(":", 1)) for name in names if isinstance(name, str) and name.isprintable() and ":" in name}


def successors(catalogue: Catalogue, dids: Collection[Did]) -> dict[Did, list[Version]]:
    """Returns the next versions of each record, the latest one last."""
    connection, found = catalogue.connection, defaultdict(list)
    names_one = has_any(connection, RANKS[0], [successor_word(str(did)) for did in dids])
    query = select(*_COLUMNS, predecessor(connection).label("older")).where(names_one)
    for row in sorted(connection.execute(query.limit(LINKS_MAX))):
        found[Did(*row.older.split(":", 1))].append(Version(Did(row.scope, row.name), row.doi))

    with_links = select(_ROW.scope, _ROW.name).where(is_linked(connection))
    conditions = among_dids(connection, schema.record, dids)
    linked = [Did(*names) for is_named in conditions for names in connection.execute(with_links.where(is_named))]
    for did, document in published_documents(catalogue, linked):
        copied = find(connection, (link["did"] for link in copied_links(document, NEWER)[:LINKS_MAX]))
        found[did] += [version for _, version in sorted(copied.items()) if version not in found[did]]
    return found


def is_linked(connection: Connection) -> ColumnElement[bool]:
    """Returns the condition that a record has the word LINKED."""
    return has_any(connection, RANKS[0], [LINKED])


def lacks_words(connection: Connection) -> ColumnElement[bool]:
    """Returns the condition that a release which did not know these words has written a row."""
    return func.coalesce(*(_value_at(connection, path) for path in LINK_PATHS)).is_not(None) & ~is_linked(connection)


def predecessor(connection: Connection) -> ColumnElement[Any]:
    """Returns the DID that a record's document names, whether or not it may supersede that."""
    return _value_at(connection, LINK_PATHS[0])


def _value_at(connection: Connection, path: str) -> ColumnElement[Any]:
    if connection.dialect.name == "postgresql":
        return func.jsonb_extract_path_text(_ROW.document_keys, path, "0")
    return func.json_extract(_ROW.document_keys, f'$."{path}"[0]')
