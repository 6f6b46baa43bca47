"""Says in the head of a record's page what its body says to people: meta tags for reference
managers, links of FAIR Signposting, and JSON-LD for search engines."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from nsync.records import doi, schema_org
from nsync.records.authors import Creator
from nsync.records.citation import Citation
from nsync.records.relations import parts_of
from nsync.web.public.addresses import page_link


class Link(NamedTuple):
    """Holds a typed link."""

    relation: str
    url: str
    media_type: str = ""


class Head(NamedTuple):
    """Holds plain texts, which the template escapes."""

    tags: list[tuple[str, str]]
    links: list[Link]
    json_ld: dict[str, Any]


def head_of(record: Mapping[str, Any], citation: Citation, url: str, rows: Sequence[Mapping[str, Any]]) -> Head:
    """Describes the record whose canonical page is `url`. `rows` are the files on this page."""
    downloads = [{"name": row["labels"][0], "bytes": row["bytes"], "url": row["url"]} for row in rows if row["url"]]
    # A program takes the listed files for the whole record, so it gets all of them or none.
    if record["incomplete"] or len(downloads) != record["length"] or has_parts(record):
        downloads = []
    links = [*_links(record, citation), *(Link("item", download["url"]) for download in downloads)]
    json_ld = schema_org.as_schema_org(citation, url, downloads)
    if record["incomplete"]:
        json_ld["creativeWorkStatus"] = "Incomplete"
    return Head(_tags(citation, url), links, json_ld)


def has_parts(record: Mapping[str, Any]) -> bool:
    """Tells whether other records hold data of this one."""
    return bool(parts_of(record))


def _tags(citation: Citation, url: str) -> list[tuple[str, str]]:
    tags = [
        ("DC.title", citation.title or citation.did),  # with citation_title, Zotero assumes a journal article
        ("DC.type", citation.kind or "Dataset"),  # it assumes that for DataCite's "Text" too
        ("DC.identifier", doi.url(citation.doi) if citation.doi else url),
        ("DC.date", citation.year),
        ("DC.publisher", citation.publisher),
        ("DC.rights", citation.licence),
        ("DC.description", schema_org.description_of(citation)),
        *(("DC.subject", keyword) for keyword in citation.keywords),
        *(("citation_author", _author(creator)) for creator in citation.creators),
        ("citation_doi", citation.doi),
    ]
    return [(name, value) for name, value in tags if value]


def _author(creator: Creator) -> str:
    """Without a comma, Zotero takes "CMS" for the given name of "Collaboration"."""
    return f"{creator.name}," if creator.is_collaboration else creator.name


def _links(record: Mapping[str, Any], citation: Citation) -> list[Link]:
    links = [
        Link("cite-as", citation.doi and doi.url(citation.doi)),
        Link("type", f"https://schema.org/{schema_org.type_of(citation)}"),
        Link("type", "https://schema.org/AboutPage"),
        Link("license", citation.licence_url),
        Link("describedby", page_link(record, cite="datacite"), "application/vnd.datacite.datacite+json"),
        Link("describedby", page_link(record, cite="bibtex"), "application/x-bibtex"),
        *(Link("author", creator.orcid) for creator in citation.creators),
    ]
    return [link for link in links if link.url]
