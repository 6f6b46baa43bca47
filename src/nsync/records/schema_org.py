"""Writes a citation in the terms of schema.org, which search engines for data read."""

from __future__ import annotations

from typing import Any

from nsync.records import doi
from nsync.records.authors import Creator
from nsync.records.citation import Citation, as_text
from nsync.records.datacite import general_type

DESCRIPTION_CHARS_MIN, DESCRIPTION_CHARS_MAX = 50, 5000
"""Limit the description, as Google's Dataset Search does."""

_TYPES = {"Dataset": "Dataset", "Software": "SoftwareSourceCode"}
"""Maps the types of DataCite to those of schema.org. All others are a "CreativeWork"."""


def type_of(citation: Citation) -> str:
    """Returns the kind of a record in the words of schema.org."""
    return _TYPES.get(general_type(citation), "CreativeWork")


def description_of(citation: Citation) -> str:
    """Returns the abstract. If that is missing or too short, the citation follows it."""
    text = citation.abstract
    if len(text) < DESCRIPTION_CHARS_MIN:
        text = f"{text}\n\nThis record of open data is cited as: {as_text(citation)}".lstrip()
    return text[:DESCRIPTION_CHARS_MAX]


def as_schema_org(citation: Citation, url: str, downloads: list[dict[str, Any]]) -> dict[str, Any]:
    """Returns the JSON-LD of the record whose page is `url`. `downloads` are all its files, or
    none, each with `name`, `bytes` and `url`."""
    funders = dict.fromkeys(funder.name for funder in citation.funders)
    files_key = "distribution" if type_of(citation) == "Dataset" else "associatedMedia"
    dataset = {
        "@context": "https://schema.org",
        "@type": type_of(citation),
        "name": citation.title or citation.did,
        "alternateName": citation.subtitle,
        "description": description_of(citation),
        "url": url,
        "identifier": [doi.url(citation.doi), citation.did] if citation.doi else [citation.did],
        "creator": [_creator(creator) for creator in citation.creators],
        "publisher": citation.publisher and {"@type": "Organization", "name": citation.publisher},
        "datePublished": citation.year,
        "version": citation.version,
        "license": citation.licence_url or (citation.licence and {"@type": "CreativeWork", "name": citation.licence}),
        "keywords": list(citation.keywords),
        "funder": [{"@type": "Organization", "name": name} for name in funders if name],
        "isAccessibleForFree": True,
        files_key: [
            {
                "@type": "DataDownload",
                "name": download["name"],
                "contentUrl": download["url"],
                "contentSize": f"{download['bytes']} B",
            }
            for download in downloads
        ],
    }
    return {key: value for key, value in dataset.items() if value}


def _creator(creator: Creator) -> dict[str, Any]:
    kind = "Person" if creator.is_person else ""
    if creator.is_collaboration:
        kind = "Organization"
    values = {"@type": kind, "name": creator.name, "sameAs": creator.orcid}
    return {key: value for key, value in values.items() if value}
