"""Reads who has paid for a record, in the forms of DataCite, InvenioRDM and Zenodo."""

from __future__ import annotations

import re
from typing import Any, NamedTuple

from nsync.records import doi, forms, markup
from nsync.records.description import RecordKeys

_ROR = re.compile(r"(?:https://ror\.org/)?(0[a-z0-9]{6}[0-9]{2})")
_CROSSREF = "10.13039/"
"""Begins the DOI of each funder in Crossref's registry."""


class Funder(NamedTuple):
    """Holds a funder and one of its awards. What the record does not say is empty."""

    name: str
    identifier: str = ""
    identifier_type: str = ""
    """DataCite's name for the type, such as ROR."""
    award_number: str = ""
    award_url: str = ""
    award_title: str = ""


def funders_of(keys: RecordKeys) -> tuple[Funder, ...]:
    """Returns the funders of the first list that names any. A text is the name of one."""
    for value in keys.values("funding", "fundingReferences", "grants"):
        entries = value if isinstance(value, list) else [value]
        if funders := tuple(funder for funder in map(_funder, entries) if any(funder)):
            return funders
    return ()


def _funder(value: Any) -> Funder:
    """Reads one entry of a list of funding. Each value is taken from the first of the keys that
    DataCite, InvenioRDM and Zenodo have for it."""
    entry = value if isinstance(value, dict) else {"name": value}
    funder = forms.as_object(entry.get("funder"))
    award = forms.as_object(entry.get("award")) or entry  # only InvenioRDM has an object for it
    identifier = markup.line(entry.get("funderIdentifier") or funder.get("doi") or funder.get("id"))
    name = markup.line(entry.get("funderName") or funder.get("name") or entry.get("name") or entry.get("funder"))
    urls = [award.get("awardUri"), award.get("awardURI"), award.get("url")]
    urls += [other.get("identifier") for other in forms.entries(award.get("identifiers"))]
    return Funder(
        "" if forms.is_unknown(name) else name,
        *_typed(identifier, markup.line(entry.get("funderIdentifierType"))),
        award_number=markup.line(
            award.get("awardNumber") or award.get("number") or award.get("code") or award.get("id")
        ),
        award_url=next(filter(None, map(markup.link, urls)), ""),
        award_title=markup.line(forms.in_english(award.get("awardTitle") or award.get("title"))),
    )


def _typed(identifier: str, stated_type: str) -> tuple[str, str]:
    """Returns an identifier with its type, which only DataCite's form states."""
    if stated_type or not identifier:
        return identifier, stated_type
    if ror := _ROR.fullmatch(identifier):
        return f"https://ror.org/{ror[1]}", "ROR"
    if (doi.parse(identifier) or "").startswith(_CROSSREF):
        return doi.url(identifier), "Crossref Funder ID"
    return identifier, "Other"
