"""Reads the collaborations and authors of a record."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, NamedTuple

from nsync.records import forms, markup
from nsync.records.description import RecordKeys

CREATORS_MAX = 10_000
"""Limits the authors of a record, as DataCite does. ATLAS and CMS together have about 5000."""

_ORCID = re.compile(r"(?:https?://orcid\.org/)?((?:[0-9]{4}-){3}[0-9]{3}[0-9X])")


class Creator(NamedTuple):
    """Holds a collaboration or an author."""

    name: str
    is_collaboration: bool = False
    orcid: str = ""
    """The address of the author's ORCID, or nothing."""
    affiliations: tuple[str, ...] = ()

    @property
    def family_and_given(self) -> tuple[str, ...]:
        """Returns both parts of a name that is written "Family, Given". Other names have no known
        parts."""
        parts = tuple(part.strip() for part in self.name.split(","))
        return parts if len(parts) == 2 and all(parts) and not self.is_collaboration else ()

    @property
    def is_person(self) -> bool:
        """Tells whether it is known to be a person."""
        return bool(self.orcid or self.family_and_given)


def creators_of(keys: RecordKeys) -> tuple[Creator, ...]:
    """Returns the collaborations of a record, and then its authors."""
    groups = dict.fromkeys(creator.name for creator in _named(keys.values("collaboration")))
    authors = [
        creator for creator in _named(keys.values("authors", "author", "creators")) if creator.name not in groups
    ]
    return (*(Creator(name, is_collaboration=True) for name in groups), *authors)[:CREATORS_MAX]


def _named(values: Iterable[Any]) -> list[Creator]:
    """Returns the creators in the first of these values that names any."""
    for value in values:
        entries = value[:CREATORS_MAX] if isinstance(value, list) else [value]
        if creators := [creator for creator in map(_author, entries) if creator.name]:
            return creators
    return []


def _author(value: Any) -> Creator:
    """Reads a name, or an author in the form of the portal, DataCite, InvenioRDM or Zenodo."""
    author = value if isinstance(value, dict) else {"name": value}
    author = {**author, **forms.as_object(author.get("person_or_org"))}
    is_organisation = markup.line(author.get("nameType") or author.get("type")).lower() == "organizational"
    name = _name(author)
    return Creator(
        name,
        is_collaboration=is_organisation or name.lower().endswith(" collaboration"),
        orcid=_orcid(author),
        affiliations=RecordKeys(author, None).lines("affiliation", "affiliations"),
    )


def _name(author: dict[str, Any]) -> str:
    whole = markup.line(author.get("name"))
    family = markup.line(author.get("familyName") or author.get("family_name"))
    given = markup.line(author.get("givenName") or author.get("given_name"))
    if family and given and "," not in whole:
        return f"{family}, {given}"
    name = whole or family or given
    return "" if forms.is_unknown(name) else name


def _orcid(author: dict[str, Any]) -> str:
    """Returns the address of an author's ORCID. An ISNI looks the same, so the scheme decides."""
    identifiers = [author.get("orcid")]
    for entry in forms.entries(author.get("nameIdentifiers") or author.get("identifiers")):
        if markup.line(entry.get("nameIdentifierScheme") or entry.get("scheme")).lower() == "orcid":
            identifiers.append(entry.get("nameIdentifier") or entry.get("identifier"))
    for identifier in identifiers:
        if match := _ORCID.fullmatch(markup.line(identifier)):
            return f"https://orcid.org/{match[1]}"
    return ""
