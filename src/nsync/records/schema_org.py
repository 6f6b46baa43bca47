"""Writes a citation as a Dataset of schema.org, which search engines for data read."""

from __future__ import annotations

from typing import Any

from nsync.records import doi
from nsync.records.authors import Creator
from nsync.records.citation import Citation

DESCRIPTION_CHARS_MAX = 5000
"""Limits the description, as Google's Dataset Search does."""


def as_schema_org(citation: Citation, url: str, downloads: list[dict[str, Any]]) -> dict[str, Any]:
    """Returns the JSON-LD of the record whose page is `url`. `downloads` are its files that HTTP
    serves, each with `name`, `bytes` and `url`."""
    funders = dict.fromkeys(funder.name for funder in citation.funders)
    dataset = {
        "@context": "https://schema.org",
        "@type": "Dataset",
        "name": citation.title or citation.did,
        "alternateName": citation.subtitle,
        "description": citation.abstract[:DESCRIPTION_CHARS_MAX],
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
        "distribution": [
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
