"""Reads what a citation needs from a record (docs/user/citing.md).

Nothing is invented: what the curators have not said is empty, and `Citation.missing` names it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Optional

from nsync.records import doi, forms, markup
from nsync.records.authors import Creator, creators_of
from nsync.records.description import RecordKeys, describe, tombstone_reason
from nsync.records.funding import Funder, funders_of
from nsync.records.relations import leading_on, newest_version, parts_of, related_identifiers, successors_in

TEXT_AUTHORS_MAX = 10
"""Limits the authors in a line of text. A longer list becomes its first author and "et al."."""
SUSPENDED = "SUSPENDED: its publisher has suspended this record"
"""Marks the citation of a record that is no longer public."""
DRAFT = "DRAFT: this record is not published yet, and can still change"
"""Marks the citation of a draft."""

CITED_KEYS = forms.sources_of(
    {
        *("title", "title_additional", "subtitle", "abstract", "description", "methodology", "keywords"),
        *("collaboration", "authors", "author", "creators", "date_published", "year", "publisher", "version"),
        *("type", "license", "licence", "funding", "fundingReferences", "grants"),
    }
)
"""The keys of the metadata that can change a citation. They need the right to publish."""

_USUAL_LICENCES = (
    *("CC0-1.0", "MIT", "Apache-2.0", "BSD-2-Clause", "BSD-3-Clause", "ODbL-1.0", "ODC-By-1.0", "PDDL-1.0"),
    *(f"CC-BY{terms}-{version}.0" for terms in ("", "-SA", "-ND", "-NC", "-NC-SA", "-NC-ND") for version in (3, 4)),
    *(
        f"{name}-{versions}"
        for name in ("GPL-2.0", "GPL-3.0", "AGPL-3.0", "LGPL-2.1", "LGPL-3.0")
        for versions in ("only", "or-later")
    ),
)
_SPDX = {name.lower(): name for name in _USUAL_LICENCES} | {"cc-zero": "CC0-1.0", "mit-license": "MIT"}
"""Gives the SPDX identifier of the usual licences of data and software. Repositories write them in
lower case, and Zenodo has older names for some."""


@dataclass(frozen=True)
class Citation:
    """Holds what is cited of one record. A text that the record does not have is empty."""

    did: str
    """The DID of the record, as `SCOPE:NAME`."""
    doi: str
    """The DOI of the record."""
    record_id: Optional[int]
    """The record id in the open-data portal; None if it has none."""
    is_suspended: bool
    """Whether the record is SUSPENDED."""
    title: str
    """The title of the record."""
    subtitle: str
    """The additional title of the record."""
    creators: tuple[Creator, ...]
    """The collaborations, and then the authors."""
    year: str
    """The year of publication."""
    publisher: str
    """The name of the publisher."""
    version: str
    """The version of the data."""
    kind: str
    """The curators' word for what it is, such as Dataset or Software."""
    licence: str
    """The name of the licence."""
    licence_url: str
    """The URL of the licence text."""
    keywords: tuple[str, ...]
    """The keywords in the record's document."""
    abstract: str
    """The description of the record."""
    size: Optional[int]
    """Counts the bytes of its files; None if they are not all known, or if it has parts."""
    related: tuple[tuple[str, str, str], ...] = ()
    """For each related work the relation, the type of its identifier, and that identifier. Both
    types are DataCite's words, or the document's where DataCite has none."""
    tombstone: str = ""
    """Why a SUSPENDED record was retracted."""
    funders: tuple[Funder, ...] = ()
    """The funders, once for each award."""
    related_details: tuple[tuple[tuple[str, str], ...], ...] = ()
    """For each of `related` the further keys of DataCite that the document has, with their
    values."""
    is_draft: bool = False
    """Whether the record is a DRAFT."""
    superseded_by: str = ""
    """The DID of the newest version, if that is another record."""

    @classmethod
    def of(cls, record: Mapping[str, Any]) -> Citation:
        """Returns the citation of a record, as `Reader.record` gives it.

        The DOI is that of the open-data entry. One in the document does not count, because the
        federation decides who bears a DOI (R6.6). The private fields of a draft do not count
        either, because its citation is registered in public.
        """
        record = _without_private_keys(record)
        keys = RecordKeys(record.get("document"), record.get("metadata"))
        description = describe(record.get("document"), record.get("metadata") or {})
        bare, (licence, licence_url) = markup.line(record.get("doi")), _licence(keys)
        years = (re.search(r"(?<![0-9])[12][0-9]{3}(?![0-9])", keys.line(key)) for key in ("date_published", "year"))
        is_suspended = record.get("state") == "SUSPENDED"
        related = related_identifiers(record)
        has_all_files = record.get("length") and not record.get("incomplete") and not parts_of(record)
        return cls(
            did=markup.line(f"{record['scope']}:{record['name']}"),
            doi=doi.parse(bare) or "",
            record_id=record.get("record_id"),
            is_suspended=is_suspended,
            title=description.title,
            subtitle=description.subtitle,
            creators=creators_of(keys),
            year=next((match[0] for match in years if match), ""),
            publisher=keys.line("publisher"),
            version=keys.line("version"),
            kind=keys.line("type"),
            licence=licence,
            licence_url=licence_url,
            keywords=keys.lines("keywords"),
            abstract=description.abstract,
            size=record.get("bytes") if has_all_files else None,
            related=tuple(related),
            tombstone=tombstone_reason(record.get("document")) if is_suspended else "",
            funders=funders_of(keys),
            related_details=tuple(related.values()),
            is_draft=bool(record.get("is_draft")),
            superseded_by=newest_version(record),
        )

    @property
    def missing(self) -> tuple[str, ...]:
        """Names the keys that a citation should have, and that the record lacks."""
        has = {"title": self.title, "authors": self.creators, "year": self.year, "publisher": self.publisher}
        return tuple(key for key, value in {**has, "doi": self.doi}.items() if not value)


def as_text(citation: Citation) -> str:
    """Returns a citation as one line: AUTHORS (YEAR). TITLE. VERSION. PUBLISHER. DOI."""
    names = [creator.name for creator in citation.creators]
    authors = f"{names[0]} et al." if len(names) > TEXT_AUTHORS_MAX else "; ".join(names)
    title, year = citation.title or citation.did, f"({citation.year or 'no date'})"
    parts = [f"{authors} {year}", title] if authors else [f"{title} {year}"]
    if citation.version:
        parts.append(f"Version {citation.version}")
    if citation.publisher:
        parts.append(citation.publisher)
    sentences = [part if part.endswith((".", "?", "!")) else f"{part}." for part in parts if part]
    if citation.doi:
        sentences.append(doi.url(citation.doi))
    elif citation.title:  # otherwise the DID is the title already
        sentences.append(f"Rucio DID {citation.did}")
    if citation.is_draft:
        sentences.append(f"[{DRAFT}]")
    if citation.is_suspended:
        sentences.append(f"[{suspension_remark(citation)}]")
    return " ".join(sentences)


def suspension_remark(citation: Citation) -> str:
    """Returns what each form of a citation says of a SUSPENDED record."""
    return leading_on(SUSPENDED, successors_in(citation.related))


def draft_sentence(did: str) -> str:
    """Returns the warning for somebody who uses a draft."""
    return f"{did} is a DRAFT: it is not published yet, and can still change"


def _without_private_keys(record: Mapping[str, Any]) -> Mapping[str, Any]:
    if not (private := record.get("private_keys")):
        return record
    public = dict(record)
    for part in ("document", "metadata"):
        public[part] = {key: value for key, value in record[part].items() if key not in private}
    return public


def _licence(keys: RecordKeys) -> tuple[str, str]:
    """Returns the name and the address of the licence. Several licences have no common address."""
    for value in keys.values("license", "licence"):
        licences = value[: forms.ENTRIES_MAX] if isinstance(value, list) else [value]
        addresses = {name: url for name, url in map(_single_licence, licences) if name}
        if len(addresses) == 1:
            return addresses.popitem()
        if addresses:
            return " and ".join(addresses), ""
    return "", ""


def _single_licence(value: Any) -> tuple[str, str]:
    keys = RecordKeys(value if isinstance(value, dict) else {"name": value}, None)
    name = " and ".join(keys.lines("attribution", "id", "name", "title", "url"))
    url = markup.link(keys.line("url") or name)
    if identifier := _SPDX.get(name.lower()):
        return identifier, url or f"https://spdx.org/licenses/{identifier}.html"
    return name, url or ""
