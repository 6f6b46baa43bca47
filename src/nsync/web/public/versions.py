"""Derives the links between the versions of a record, as they are at this moment (R9.11)."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Optional

from sqlalchemy import Select

from nsync.core.namespace.keys import Did
from nsync.records.relations import NEWER, OLDER, Relation
from nsync.records.search_text import SearchText
from nsync.records.versions import changing_copied_links, copied_links, link_in, with_link
from nsync.store import schema
from nsync.store.records import ranking, versions
from nsync.store.records.versions import Version

if TYPE_CHECKING:
    from nsync.web.public.view import PublicView

STEPS_MAX = 100
"""How many versions are followed, one after the other. Each takes two queries."""

_ROW = schema.record.c


class Successions:
    """Knows the later versions of some records."""

    def __init__(self, view: PublicView, dids: Collection[Did]) -> None:
        self._view = view
        self._next: dict[Did, list[Version]] = {}
        waiting = set(dids)
        for _ in range(STEPS_MAX):
            if not waiting:
                break
            found = versions.successors(view.catalogue, waiting)
            self._next.update((did, found.get(did, [])) for did in waiting)
            waiting = {version.did for did in waiting for version in self._next[did]} - self._next.keys()
        later = {version.did for its_next in self._next.values() for version in its_next}
        self._public = view.public_among(later) if later else set()

    def newer(self, did: Did) -> list[Version]:
        """Returns the PUBLIC records that supersede one, the newest last. The way to them may lead
        through suspended ones. Records that name each other in a circle supersede nothing."""
        later = list(self._next.get(did, ()))
        for version in later:  # it grows meanwhile
            later += [following for following in self._next.get(version.did, ()) if following not in later]
        if any(version.did == did for version in later):
            return []
        return [version for version in later if version.did in self._public]

    def mark(self, did: Did) -> dict[str, Any]:
        """Returns the key by which an answer leads to the newest version; nothing if there is none."""
        newer = self.newer(did)
        return {"superseded_by": {**self._view.named(newer[-1].did), "doi": newer[-1].doi}} if newer else {}

    def links(self, did: Did, document: Any) -> list[Relation]:
        """Returns the relations to the versions before and after a record, unless its document has
        them. Tell of one only if it is PUBLIC or has a tombstone."""
        older = versions.find(self._view.session.connection(), link_in(document).values()).values()
        copied = {link["did"] for link in copied_links(document, OLDER, NEWER)}
        return [
            Relation(kind, "", "", "", version.doi or "", str(version.did))
            for kind, others in ((OLDER, older), (NEWER, self._next.get(did, ())))
            for version in others
            if str(version.did) not in copied
        ]


def as_shown(view: PublicView, document: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a document without the stored predecessor, which may have been taken back. A copied
    link gets the present DOI of its record, and goes if that is withdrawn."""
    found = versions.find(view.session.connection(), (link["did"] for link in copied_links(document, OLDER, NEWER)))
    public = view.public_among({version.did for version in found.values()}) if found else set()

    def present(link: Mapping[str, Any]) -> Optional[Mapping[str, Any]]:
        if (version := found.get(link["did"])) is None:
            return None
        if version.did in public and version.doi:
            return {"type": link["type"], "did": link["did"], "doi": version.doi}
        return link

    return changing_copied_links(with_link(document, {}), present)


def mark_superseded(view: PublicView, lines: Sequence[dict[str, Any]]) -> None:
    """Gives each line about a superseded record the key `superseded_by`."""
    dids = [Did(view.rename(line["scope"]), line["name"]) for line in lines]
    successions = Successions(view, dids)
    for did, line in zip(dids, lines):
        line.update(successions.mark(did))


def superseded_among(view: PublicView, matching: Select[Any], text: SearchText) -> dict[Did, int]:
    """Returns the records that must rank below a hit of a search, each with the number of its newer
    versions."""
    connection = view.session.connection()
    linked = matching.with_only_columns(_ROW.scope, _ROW.name, versions.predecessor(connection).label("older"))
    linked = linked.where(versions.is_linked(connection), ranking.has_text(connection, text))
    # Not by an index of the order: the database would read all records to find these few.
    rows = connection.execute(linked.order_by((_ROW.published_s + 0).desc(), _ROW.id).limit(versions.LINKS_MAX)).all()
    dids = {Did(row.scope, row.name) for row in rows} | versions.as_dids(row.older for row in rows)
    successions = Successions(view, dids)
    return {did: len(newer) for did in dids if (newer := successions.newer(did))}
