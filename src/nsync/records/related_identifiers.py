"""Reads the relations of a record for its citation, with the types that its document states.

A relation is a claim about two works, and `IsCitedBy` is the opposite of `Cites`. So a type is only
translated where DataCite has a word of the same meaning.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from nsync.records import doi, markup, relations
from nsync.records.description import RecordKeys
from nsync.records.relations import Relation

RELATION_TYPES = (
    *("IsCitedBy", "Cites", "IsSupplementTo", "IsSupplementedBy", "IsContinuedBy", "Continues", "IsDescribedBy"),
    *("Describes", "HasMetadata", "IsMetadataFor", "HasVersion", "IsVersionOf", "IsNewVersionOf"),
    *("IsPreviousVersionOf", "IsPartOf", "HasPart", "IsPublishedIn", "IsReferencedBy", "References"),
    *("IsDocumentedBy", "Documents", "IsCompiledBy", "Compiles", "IsVariantFormOf", "IsOriginalFormOf"),
    *("IsIdenticalTo", "IsReviewedBy", "Reviews", "IsDerivedFrom", "IsSourceOf", "IsRequiredBy", "Requires"),
    *("IsObsoletedBy", "Obsoletes", "IsCollectedBy", "Collects"),
)
IDENTIFIER_TYPES = (
    *("ARK", "arXiv", "bibcode", "DOI", "EAN13", "EISSN", "Handle", "IGSN", "ISBN", "ISSN", "ISTC", "LISSN", "LSID"),
    *("PMID", "PURL", "UPC", "URL", "URN", "w3id"),
)
"""The words of DataCite's schema 4.5."""

_RELATIONS = {name.lower(): name for name in RELATION_TYPES}
_IDENTIFIERS = {name.lower(): name for name in IDENTIFIER_TYPES} | {"ads": "bibcode"}
_DETAILS = ("resourceTypeGeneral", "relatedMetadataScheme", "schemeUri", "schemeType")


class RelatedIdentifier(NamedTuple):
    """Holds one relation. Its types are DataCite's if there are such, and else as they were
    written."""

    relation: str
    kind: str
    identifier: str


def related_identifiers(record: Mapping[str, Any]) -> dict[RelatedIdentifier, tuple[tuple[str, str], ...]]:
    """Returns the relations of a record, each with the further keys that DataCite has for it."""
    by_recid = {str(other.get("recid")): other for other in relations.related_of(record)}
    found = {}
    for relation, entry in relations.with_entries(record.get("document")):
        said = RecordKeys(entry, None)
        kind, identifier = _identifier(said, relation, by_recid.get(relation.recid, {}))
        if identifier:
            details = tuple((key, said.line(key)) for key in _DETAILS if said.line(key))
            found[RelatedIdentifier(_type(relation, relations.written_type(entry)), kind, identifier)] = details
    return found


def _type(relation: Relation, written: str) -> str:
    if written.lower() in _RELATIONS:
        return _RELATIONS[written.lower()]
    if relation.kind == relations.OTHER:  # a group for pages, which says nothing
        return written or "isRelatedTo"
    return relation.kind


def _identifier(said: RecordKeys, relation: Relation, found_here: Mapping[str, Any]) -> tuple[str, str]:
    """Returns the type and the text of what names the other work. A recid means nothing outside its
    portal, so the DOI or the page of the record that has it stands for it."""
    written, scheme = said.line("relatedIdentifier", "identifier"), said.line("relatedIdentifierType", "scheme")
    if written and scheme and scheme.lower() != "doi":
        return _IDENTIFIERS.get(scheme.lower(), scheme), written
    if its_doi := relation.doi or doi.parse(markup.line(found_here.get("doi"))):
        return "DOI", its_doi
    if url := markup.link(found_here.get("url")) or markup.link(written or said.line("url")):
        return "URL", url
    if relation.recid:
        return "record id", relation.recid
    return ("identifier", written) if written else ("title", relation.title)
