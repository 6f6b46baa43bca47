"""Writes a citation as JSON of DataCite's metadata schema 4.5."""

from __future__ import annotations

import re
from typing import Any

from nsync.records.authors import Creator
from nsync.records.citation import DRAFT, SUSPENDED, Citation
from nsync.records.forms import UNAVAILABLE, UNKNOWN_YEAR
from nsync.records.funding import Funder
from nsync.records.relations import IDENTIFIER_TYPES, RELATION_TYPES

_TYPES = {"": "Dataset", "dataset": "Dataset", "software": "Software", "documentation": "Text"}
"""Maps the curators' types to those of DataCite. All others are "Other"."""


def general_type(citation: Citation) -> str:
    """Returns the kind of a record in DataCite's words."""
    return _TYPES.get(citation.kind.lower(), "Other")


def as_datacite(citation: Citation) -> dict[str, Any]:
    """Returns the attributes of a DOI, as DataCite's REST API takes them."""
    rights = _without_empty(rights=citation.licence, rightsUri=citation.licence_url)
    related, other_relations = _related(citation)
    return _without_empty(
        doi=citation.doi if re.match(r"10\.[0-9]{4,9}/", citation.doi) else "",
        creators=[_creator(creator) for creator in citation.creators] or [{"name": UNAVAILABLE}],
        titles=_titles(citation),
        publisher={"name": citation.publisher or UNAVAILABLE},
        publicationYear=citation.year or UNKNOWN_YEAR,
        types=_without_empty(resourceTypeGeneral=general_type(citation), resourceType=citation.kind),
        version=citation.version,
        subjects=[{"subject": keyword} for keyword in citation.keywords],
        alternateIdentifiers=_alternate_identifiers(citation),
        relatedIdentifiers=related,
        fundingReferences=[_funder(funder) for funder in dict.fromkeys(citation.funders)],
        sizes=[f"{citation.size} bytes"] if citation.size is not None else [],
        rightsList=[rights] if rights else [],
        descriptions=_descriptions(citation, other_relations),
        schemaVersion="http://datacite.org/schema/kernel-4",
    )


def _titles(citation: Citation) -> list[dict[str, str]]:
    titles = [{"title": citation.title or UNAVAILABLE}]
    if citation.subtitle:
        titles.append({"title": citation.subtitle, "titleType": "AlternativeTitle"})
    return titles


def _alternate_identifiers(citation: Citation) -> list[dict[str, str]]:
    identifiers = [{"alternateIdentifier": citation.did, "alternateIdentifierType": "Rucio DID"}]
    if citation.record_id is not None:
        identifiers.append({"alternateIdentifier": str(citation.record_id), "alternateIdentifierType": "Record ID"})
    return identifiers


def _descriptions(citation: Citation, other_relations: list[str]) -> list[dict[str, str]]:
    """Returns the abstract, and as "Other" what the schema has no field for."""
    descriptions = []
    if citation.abstract:
        descriptions.append({"description": citation.abstract, "descriptionType": "Abstract"})
    marks = {DRAFT: citation.is_draft, SUSPENDED: citation.is_suspended}
    for remark in [*(mark for mark, applies in marks.items() if applies), *other_relations]:
        descriptions.append({"description": remark, "descriptionType": "Other"})
    return descriptions


def _related(citation: Citation) -> tuple[list[dict[str, Any]], list[str]]:
    """Returns the related identifiers, and a line of text for each relation that the schema has no
    types for."""
    related, as_text = [], []
    details = dict(zip(citation.related, citation.related_details))
    for relation, kind, identifier in citation.related:
        if relation in RELATION_TYPES and kind in IDENTIFIER_TYPES:
            entry = {"relationType": relation, "relatedIdentifierType": kind, "relatedIdentifier": identifier}
            related.append({**entry, **dict(details.get((relation, kind, identifier), ()))})
        else:
            as_text.append(f"{relation}: {kind} {identifier}")
    return related, as_text


def _funder(funder: Funder) -> dict[str, Any]:
    return _without_empty(
        funderName=funder.name or UNAVAILABLE,
        funderIdentifier=funder.identifier,
        funderIdentifierType=funder.identifier_type,
        awardNumber=funder.award_number,
        awardUri=funder.award_url,
        awardTitle=funder.award_title,
    )


def _creator(creator: Creator) -> dict[str, Any]:
    orcid = {"nameIdentifier": creator.orcid, "nameIdentifierScheme": "ORCID", "schemeUri": "https://orcid.org"}
    return _without_empty(
        name=creator.name,
        nameType="Organizational" if creator.is_collaboration else ("Personal" if creator.is_person else ""),
        **dict(zip(("familyName", "givenName"), creator.family_and_given)),
        nameIdentifiers=[orcid] if creator.orcid else [],
        affiliation=[{"name": affiliation} for affiliation in creator.affiliations],
    )


def _without_empty(**values: Any) -> dict[str, Any]:
    return {key: value for key, value in values.items() if value}
