"""Writes a citation as JSON of DataCite's metadata schema 4.5."""

from __future__ import annotations

import re
from typing import Any

from nsync.records.authors import Creator
from nsync.records.citation import SUSPENDED, Citation
from nsync.records.forms import UNAVAILABLE, UNKNOWN_YEAR
from nsync.records.funding import Funder
from nsync.records.related_identifiers import IDENTIFIER_TYPES, RELATION_TYPES

_TYPES = {"": "Dataset", "dataset": "Dataset", "software": "Software", "documentation": "Text"}
"""Maps the curators' words to those of DataCite. All others are "Other"."""


def as_datacite(citation: Citation) -> dict[str, Any]:
    """Returns the attributes of a DOI, as DataCite's REST API takes them."""
    rights = _said(rights=citation.licence, rightsUri=citation.licence_url)
    others = {"Rucio DID": citation.did, "Record ID": citation.record_id}
    related, in_words = _related(citation)
    texts = [("Abstract", citation.abstract), ("Other", SUSPENDED if citation.is_suspended else "")]
    texts += [("Other", sentence) for sentence in in_words]
    return _said(
        doi=citation.doi if re.match(r"10\.[0-9]{4,9}/", citation.doi) else "",
        creators=[_creator(creator) for creator in citation.creators] or [{"name": UNAVAILABLE}],
        titles=[{"title": citation.title or UNAVAILABLE}]
        + ([{"title": citation.subtitle, "titleType": "AlternativeTitle"}] if citation.subtitle else []),
        publisher={"name": citation.publisher or UNAVAILABLE},
        publicationYear=citation.year or UNKNOWN_YEAR,
        types=_said(resourceTypeGeneral=_TYPES.get(citation.kind.lower(), "Other"), resourceType=citation.kind),
        version=citation.version,
        subjects=[{"subject": keyword} for keyword in citation.keywords],
        alternateIdentifiers=[
            {"alternateIdentifier": str(value), "alternateIdentifierType": kind}
            for kind, value in others.items()
            if value is not None
        ],
        relatedIdentifiers=related,
        fundingReferences=[_funder(funder) for funder in dict.fromkeys(citation.funders)],
        sizes=[f"{citation.size} bytes"] if citation.size is not None else [],
        rightsList=[rights] if rights else [],
        descriptions=[{"description": text, "descriptionType": kind} for kind, text in texts if text],
        schemaVersion="http://datacite.org/schema/kernel-4",
    )


def _related(citation: Citation) -> tuple[list[dict[str, Any]], list[str]]:
    """Returns the related identifiers, and a line of text for each relation that the schema has no
    words for."""
    related, in_words = [], []
    details = dict(zip(citation.related, citation.related_details))
    for relation, kind, identifier in citation.related:
        if relation in RELATION_TYPES and kind in IDENTIFIER_TYPES:
            said = {"relationType": relation, "relatedIdentifierType": kind, "relatedIdentifier": identifier}
            related.append({**said, **dict(details.get((relation, kind, identifier), ()))})
        else:
            in_words.append(f"{relation}: {kind} {identifier}")
    return related, in_words


def _funder(funder: Funder) -> dict[str, Any]:
    return _said(
        funderName=funder.name or UNAVAILABLE,
        funderIdentifier=funder.identifier,
        funderIdentifierType=funder.identifier_type,
        awardNumber=funder.award_number,
        awardUri=funder.award_url,
        awardTitle=funder.award_title,
    )


def _creator(creator: Creator) -> dict[str, Any]:
    orcid = {"nameIdentifier": creator.orcid, "nameIdentifierScheme": "ORCID", "schemeUri": "https://orcid.org"}
    return _said(
        name=creator.name,
        nameType="Organizational" if creator.is_collaboration else ("Personal" if creator.is_person else ""),
        **dict(zip(("familyName", "givenName"), creator.family_and_given)),
        nameIdentifiers=[orcid] if creator.orcid else [],
        affiliation=[{"name": affiliation} for affiliation in creator.affiliations],
    )


def _said(**values: Any) -> dict[str, Any]:
    return {key: value for key, value in values.items() if value}
