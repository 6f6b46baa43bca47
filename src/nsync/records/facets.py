"""Reads the facets of a record, by which readers narrow a search, and what it says of its data."""

from __future__ import annotations

import re

from nsync.records.authors import creators_of
from nsync.records.description import RecordKeys

FACETS = ("experiment", "type", "year", "energy", "format", "collision", "category")
VALUES_MAX, VALUE_CHARS_MAX = 20, 100
"""How many values a record has in one facet, and after how many characters each is cut."""

_YEAR = re.compile(r"(?<![0-9])[12][0-9]{3}(?![0-9])")
_UNIT = re.compile(r"(?<=[0-9]) ?(?=[kMGTP]eV)")
_COLLABORATION = re.compile(r"(?:the )?(.+) collaboration", re.IGNORECASE)
_INSIGNIFICANT = re.compile(r"(?<=\S)\s+physics\s*$|(?<=[a-z])-(?=[a-z]{2})|\s")
"""Matches what curators write or leave out as they like. The hyphen in `e-p` is a charge."""


def facets_of(keys: RecordKeys) -> dict[str, list[str]]:
    """Returns the values of each facet. The year is that in which the data were taken or made, if
    the record says it, and else that of its publication."""
    energies = keys.inner("collision_information").lines("energy") or keys.lines("energy")
    stated = {
        "experiment": experiments_of(keys),
        "type": keys.lines("type", "datatype"),
        "year": _YEAR.findall(" ".join(keys.lines("date_created", "year"))),
        "energy": [_UNIT.sub(" ", energy) for energy in energies],
        "format": [name.lower() for name in formats_of(keys)],
        "collision": keys.inner("collision_information").lines("type") or keys.lines("collision"),
        "category": keys.lines("categories", "category"),
    }
    facets = {}
    for facet, values in stated.items():
        different = {compared(value[:VALUE_CHARS_MAX]): value[:VALUE_CHARS_MAX] for value in values}
        facets[facet] = list(different.values())[:VALUES_MAX]
    return facets


def compared(value: str) -> str:
    """Returns a value as it is compared: `13 TeV` is `13tev`, `Pb-Pb` is `PbPb`, and
    `Higgs Physics` is `Higgs`."""
    return _INSIGNIFICANT.sub("", value.casefold())


def experiments_of(keys: RecordKeys) -> tuple[str, ...]:
    """Returns the experiments. A record that names none has those of its collaborations."""
    if stated := keys.lines("experiment"):
        return stated
    groups = keys.lines("collaboration")
    if not groups:
        groups = tuple(creator.name for creator in creators_of(keys) if _COLLABORATION.fullmatch(creator.name))
    return tuple(match[1] if (match := _COLLABORATION.fullmatch(group)) else group for group in groups)


def formats_of(keys: RecordKeys) -> tuple[str, ...]:
    """Returns the formats of the files."""
    return keys.inner("distribution").lines("formats") or keys.lines("formats", "format")


def events_of(keys: RecordKeys) -> tuple[str, ...]:
    """Returns the number of events, as it is written."""
    return keys.inner("distribution").lines("number_events") or keys.lines("number_events", "events")


def software_of(keys: RecordKeys) -> dict[str, tuple[str, ...]]:
    """Returns what is needed to read the data, by its label."""
    return {
        "Software": keys.inner("system_details").lines("release") or keys.lines("software"),
        "Global tag": keys.inner("system_details").lines("global_tag"),
        "Container images": keys.inner("system_details").lines("container_images"),
    }
