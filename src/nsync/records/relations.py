"""Reads which other records a document names: its parts, its parent and its other versions.

It knows the portal's `relations`, and the related identifiers of DataCite, InvenioRDM and Zenodo.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from nsync.records import doi
from nsync.records.description import RecordKeys

NEWER, PARENT, PART, OLDER = "IsPreviousVersionOf", "IsPartOf", "HasPart", "IsNewVersionOf"
SOURCE, OTHER = "IsDerivedFrom", "References"
HEADINGS = {
    NEWER: "Newer version",
    PARENT: "Part of",
    PART: "Parts",
    OLDER: "Older version",
    SOURCE: "Derived from",
    OTHER: "Related records",
}
"""The groups of relations, each with what a page calls it. They have DataCite's names, but a group
holds several types, so a citation takes its types from `related_identifiers`."""

IMPORTED = "record-"
"""Stands before the recid in the name of an imported dataset."""

_KINDS = {
    **{kind.lower(): kind for kind in HEADINGS},
    **dict.fromkeys(("isobsoletedby", "issupersededby", "isreplacedby"), NEWER),
    **dict.fromkeys(("obsoletes", "supersedes", "replaces"), OLDER),
    "isparentof": PART,
    "ischildof": PARENT,
}
_BY_DESCRIPTION = {
    "^the corresponding": OTHER,
    "(is|was) (derived|processed) from": SOURCE,
    "(is|was) (replaced|superseded) by|^an? (upgraded|updated|newer) .{0,30}version": NEWER,
    "^an (earlier|older).{0,30} version": OLDER,
}
"""The portal uses the same types for releases, derived data, versions, and the same events in
another format. Only its sentences tell them apart."""


class Relation(NamedTuple):
    """Names another record as a document does. What it does not say is empty."""

    kind: str
    title: str
    description: str
    recid: str
    doi: str


def relations_in(document: Any) -> list[Relation]:
    """Returns the relations that name a record, each once."""
    found = dict.fromkeys(relation for relation, _ in with_entries(document))
    return [relation for relation in found if relation.recid or relation.doi or relation.title]


def with_entries(document: Any) -> Iterator[tuple[Relation, Mapping[str, Any]]]:
    """Yields each relation with the entry of the document from which it was read."""
    keys = RecordKeys(document, None)
    for listed in keys.values("relations", "relatedIdentifiers", "related_identifiers"):
        if isinstance(listed, list):
            yield from ((_relation(entry, keys), entry) for entry in listed if isinstance(entry, Mapping))


def written_type(entry: Mapping[str, Any]) -> str:
    """Returns the type of a relation as its entry has it."""
    said = RecordKeys(entry, None).line("relationType", "relation", "type")
    return said or RecordKeys(entry.get("relation_type"), None).line("id")


def related_of(record: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Returns `related` of a record that a server has described. An older server has none, and then
    a recid stands for the dataset that an import makes of it."""
    if isinstance(listed := record.get("related"), list):
        return [entry for entry in listed if isinstance(entry, dict) and str(entry.get("relation")) in HEADINGS]
    found = []
    for relation in relations_in(record.get("document")):
        name = relation.recid and IMPORTED + relation.recid
        found.append({**relation._asdict(), "relation": relation.kind, "scope": record["scope"], "name": name})
    return found


def _relation(entry: Mapping[str, Any], record: RecordKeys) -> Relation:
    said = RecordKeys(entry, None)
    description = said.line("description")
    its_doi = doi.parse(said.line("doi", "relatedIdentifier", "identifier")) or ""
    kind = _kind(written_type(entry).lower(), description.lower(), record)
    return Relation(kind, said.line("title"), description, said.line("recid"), its_doi)


def _kind(written: str, description: str, record: RecordKeys) -> str:
    if written in ("isparentof", "ischildof", "isrelatedto"):
        for words, kind in _BY_DESCRIPTION.items():
            if re.search(words, description):
                return kind
    if written == "ischildof" and not description and "Derived" in record.lines("type"):
        return SOURCE
    return _KINDS.get(written, OTHER)
