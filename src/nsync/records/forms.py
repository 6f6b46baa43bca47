"""Translates the documents of DataCite, InvenioRDM and Zenodo into nsync's plain keys.

docs/reference/records.md has the table. A form is not recognised as a whole: each key is read by
itself, since curators mix them. Nothing here raises an error. The forms of an author are in
`authors`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

UNAVAILABLE, UNKNOWN_YEAR = ":unav", "9999"
"""Stands for a mandatory value that is unknown, as the appendix on unknown information of
DataCite's schema has it."""
ENTRIES_MAX = 100
"""Limits the titles, subjects or other entries that are read from one list."""

_UNKNOWN_CODES = {UNAVAILABLE, ":unac", ":unal", ":unap", ":unas", ":unkn", ":none", ":null", ":tba", ":etal"}


def is_unknown(text: str) -> bool:
    """Tells whether a text is one of DataCite's codes for a missing value."""
    return text.strip("()") in _UNKNOWN_CODES


def in_plain_keys(document: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the document with the plain keys that follow from its other keys. A plain key that
    it has already stays."""
    fields = _unwrapped(document)
    for other_key, plain_key, translate in _TRANSLATIONS:
        if other_key in fields and not fields.get(plain_key):
            fields[plain_key] = translate(fields[other_key])
    return fields


def sources_of(plain_keys: Collection[str]) -> set[str]:
    """Returns these plain keys, the other keys that give one of them, and the envelopes."""
    others = (other_key for other_key, plain_key, _ in _TRANSLATIONS if plain_key in plain_keys)
    return {*plain_keys, *others, "attributes", "data", "metadata"}


def entries(value: Any) -> list[dict[str, Any]]:
    """Returns the first objects of a list. A single object counts as a list of one."""
    candidates = value[:ENTRIES_MAX] if isinstance(value, list) else [value]
    return [entry for entry in candidates if isinstance(entry, dict)]


def as_object(value: Any) -> dict[str, Any]:
    """Returns a value that is an object, and an empty object for any other."""
    return value if isinstance(value, dict) else {}


def _unwrapped(document: Mapping[str, Any]) -> dict[str, Any]:
    """Takes the fields out of the envelope in which a repository's API sends them."""
    if document.get("type") == "dois":  # an entry of DataCite's list: this is not the type of the data
        return {**as_object(document.get("attributes")), **document, "type": None}
    of_datacite = as_object(as_object(document.get("data")).get("attributes"))
    return {**of_datacite, **as_object(document.get("metadata")), **document}


def _titles(titles: Any) -> list[Any]:
    """Returns DataCite's titles, the main one first. That is the one without a type."""
    return [entry.get("title") for entry in sorted(entries(titles), key=lambda entry: bool(entry.get("titleType")))]


def _subtitles(titles: Any) -> list[Any]:
    return [entry for entry in entries(titles) if entry.get("titleType") in ("Subtitle", "AlternativeTitle")]


def _descriptions(descriptions: Any, *kinds: Any) -> list[Any]:
    return [entry.get("description") for entry in entries(descriptions) if entry.get("descriptionType") in kinds]


def _subjects(subjects: Any) -> list[Any]:
    return [entry.get("subject") or entry.get("term") for entry in entries(subjects)]


def _datacite_kind(types: Any) -> Any:
    general = as_object(types).get("resourceTypeGeneral")
    if general in ("Dataset", "Software"):
        return general
    return as_object(types).get("resourceType") or general


def _invenio_kind(resource_type: Any) -> Any:
    fields = as_object(resource_type)
    return in_english(fields.get("title")) or fields.get("id") or fields.get("type")


def _datacite_licences(rights: Any) -> list[dict[str, Any]]:
    """Leaves out entries such as "Open Access", which OpenAIRE puts into the same list."""
    return [
        {"id": entry.get("rightsIdentifier"), "name": entry.get("rights"), "url": entry.get("rightsUri")}
        for entry in entries(rights)
        if not str(entry.get("rightsUri")).startswith("info:eu-repo/")
    ]


def _invenio_licences(rights: Any) -> list[dict[str, Any]]:
    return [
        {
            "id": entry.get("id"),
            "name": in_english(entry.get("title")),
            "url": entry.get("link") or as_object(entry.get("props")).get("url"),
        }
        for entry in entries(rights)
    ]


def in_english(text: Any) -> Any:
    """Chooses among InvenioRDM's translations of a text: the English one, or else the first."""
    if isinstance(text, dict):
        return text.get("en") or next(iter(text.values()), None)
    return text


_TRANSLATIONS: tuple[tuple[str, str, Callable[[Any], Any]], ...] = (
    # DataCite
    ("titles", "title", _titles),
    ("titles", "subtitle", _subtitles),
    ("descriptions", "description", lambda texts: _descriptions(texts, "Abstract", None)),
    ("descriptions", "methodology", lambda texts: _descriptions(texts, "Methods")),
    ("publicationYear", "year", lambda year: year),
    ("rightsList", "licence", _datacite_licences),
    ("types", "type", _datacite_kind),
    ("subjects", "keywords", _subjects),
    # InvenioRDM and Zenodo
    ("additional_titles", "subtitle", lambda titles: [entry.get("title") for entry in entries(titles)]),
    ("publication_date", "year", lambda date: date),
    ("rights", "licence", _invenio_licences),
    ("resource_type", "type", _invenio_kind),
    ("pids", "doi", lambda pids: as_object(as_object(pids).get("doi")).get("identifier")),
    ("upload_type", "type", lambda kind: kind),
    ("links", "url", lambda links: as_object(links).get("self_html") or as_object(links).get("html")),
)
"""Lists each key of another form, the plain key that it gives, and how its value is translated."""
