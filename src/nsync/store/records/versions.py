"""Derives the links between the versions of records from the search index (R9.11).

The row of a new version has a word for the DID that it supersedes. Each row whose document may name
another version has the word LINKED. So no query reads the records that have no versions.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, NamedTuple, Optional

from sqlalchemy import ColumnElement, Connection, func, select

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did
from nsync.records.relations import NEWER, OLDER, Relation
from nsync.records.versions import changing_copied_links, copied_links, link_in, with_link
from nsync.store import schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.records.documents import published_documents
from nsync.store.records.full_text import has_any
from nsync.store.records.rows import LINK_PATHS, LINKED, is_of_publisher, successor_word
from nsync.store.schema.records import RANKS
from nsync.store.sql.bound_rows import among_dids

LINKS_MAX = 200
"""How many links one query returns, since a search must stay quick."""
STEPS_MAX = 100
"""How many versions are followed, one after the other. Each takes two queries."""

PublicAmong = Callable[[set[Did]], set[Did]]
"""A function that returns those of some records which the reader gets as PUBLIC."""

_ROW = schema.record.c
_COLUMNS = (_ROW.published_s, _ROW.scope, _ROW.name, _ROW.doi)


class Version(NamedTuple):
    """Describes a record that is PUBLIC or SUSPENDED."""

    did: Did
    doi: Optional[str]


def may_supersede(catalogue: Catalogue, did: Did, older: Did) -> bool:
    """Tells whether two records have one home, and the publisher of `did` could have written the
    document of `older` too."""
    key, home = Attribute(did, fields.OPENDATA_META), catalogue.charter.home
    stated = [slot for slot in catalogue.values([key]).get(key, ()) if is_of_publisher(catalogue, did, slot)]
    return home(older.scope) == home(did.scope) and all(is_of_publisher(catalogue, older, slot) for slot in stated)


class Successions:
    """Knows the later versions of some records."""

    def __init__(self, catalogue: Catalogue, dids: Collection[Did], public_among: PublicAmong) -> None:
        self._connection = catalogue.connection
        self._next: dict[Did, list[Version]] = {}
        waiting = set(dids)
        for _ in range(STEPS_MAX):
            if not waiting:
                break
            found = _successors(catalogue, waiting)
            self._next.update((did, found.get(did, [])) for did in waiting)
            waiting = {version.did for did in waiting for version in self._next[did]} - self._next.keys()
        later = {version.did for its_next in self._next.values() for version in its_next}
        self._public = public_among(later) if later else set()

    def newer(self, did: Did) -> list[Version]:
        """Returns the PUBLIC records that supersede one, the newest last. The way to them may lead
        through suspended ones. Records that name each other in a circle supersede nothing."""
        later = list(self._next.get(did, ()))
        for version in later:  # it grows meanwhile
            later += [following for following in self._next.get(version.did, ()) if following not in later]
        if any(version.did == did for version in later):
            return []
        return [version for version in later if version.did in self._public]

    def mark(self, did: Did, rename: Callable[[str], str] = str) -> dict[str, Any]:
        """Returns the key by which an answer leads to the newest version, if there is one."""
        if not (newer := self.newer(did)):
            return {}
        newest = newer[-1]
        return {"superseded_by": {"scope": rename(newest.did.scope), "name": newest.did.name, "doi": newest.doi}}

    def links(self, did: Did, document: Any) -> list[Relation]:
        """Returns the relations to the versions before and after a record, unless its document has
        them. Tell of one only if it is PUBLIC or has a tombstone."""
        older = _find(self._connection, link_in(document).values()).values()
        copied = {link["did"] for link in copied_links(document, OLDER, NEWER)}
        return [
            Relation(kind, "", "", "", version.doi or "", str(version.did))
            for kind, others in ((OLDER, older), (NEWER, self._next.get(did, ())))
            for version in others
            if str(version.did) not in copied
        ]


def as_shown(connection: Connection, document: Mapping[str, Any], public_among: PublicAmong) -> dict[str, Any]:
    """Returns a document without the stored predecessor, which may have been taken back. A copied
    link gets the present DOI of its record, and goes if that is withdrawn."""
    found = _find(connection, (link["did"] for link in copied_links(document, OLDER, NEWER)))
    public = public_among({version.did for version in found.values()}) if found else set()

    def present(link: Mapping[str, Any]) -> Optional[Mapping[str, Any]]:
        if (version := found.get(link["did"])) is None:
            return None
        if version.did in public and version.doi:
            return {"type": link["type"], "did": link["did"], "doi": version.doi}
        return link

    return changing_copied_links(with_link(document, {}), present)


def _find(connection: Connection, names: Iterable[str]) -> dict[str, Version]:
    """Returns the records with these DIDs. A draft or a withdrawn one is not among them."""
    found = {}
    for is_named in among_dids(connection, schema.record, as_dids(names)):
        for row in connection.execute(select(*_COLUMNS).where(is_named)):
            found[f"{row.scope}:{row.name}"] = Version(Did(row.scope, row.name), row.doi)
    return found


def as_dids(names: Iterable[Any]) -> set[Did]:
    """Returns the DIDs among some values of documents."""
    return {Did(*name.split(":", 1)) for name in names if isinstance(name, str) and name.isprintable() and ":" in name}


def _successors(catalogue: Catalogue, dids: Collection[Did]) -> dict[Did, list[Version]]:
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
        copied = _find(connection, (link["did"] for link in copied_links(document, NEWER)[:LINKS_MAX]))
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


def names_dids(connection: Connection) -> ColumnElement[bool]:
    """Returns the condition that a record's document has relations with DIDs."""
    return is_linked(connection) & _value_at(connection, LINK_PATHS[1]).is_not(None)


def _value_at(connection: Connection, path: str) -> ColumnElement[Any]:
    if connection.dialect.name == "postgresql":
        return func.jsonb_extract_path_text(_ROW.document_keys, path, "0")
    return func.json_extract(_ROW.document_keys, f'$."{path}"[0]')
