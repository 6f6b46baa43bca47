"""Collects the short facts about a record's data, which stand beside its texts."""

from __future__ import annotations

import re
from itertools import islice

from nsync.records import facets, forms, markup
from nsync.records.description import LINES_MAX, RecordKeys
from nsync.web.public.pages.rendering import grouped

_PLAIN = {
    "Type": ("type", "datatype"),
    "Accelerator": ("accelerator",),
    "Collisions": ("collision_information", "collision", "energy"),
    "Category": ("categories", "category"),
    "Signature": ("signature",),
    "Created": ("date_created",),
    "Reprocessed": ("date_reprocessed",),
    "Run period": ("run_period",),
    "Magnet polarity": ("magnet_polarity",),
    "Configuration id": ("cms_confdb_id",),
    "Language": ("language",),
}
"""Gives the label for keys of the document or of the metadata."""
_OBJECTS = {"Cross section in pb": "cross_section", "Stripping": "stripping", "Prepublication": "prepublication"}
"""The same for objects, of which each value is shown with its key."""


def facts_of(keys: RecordKeys) -> dict[str, tuple[str, ...]]:
    """Returns what the record says of its data, by its label."""
    facts = {"Experiment": facets.experiments_of(keys), "Group": keys.inner("collaboration").lines("group")}
    facts.update((label, keys.lines(*names)) for label, names in _PLAIN.items())
    facts.update((label, _pairs(keys, name)) for label, name in _OBJECTS.items())
    facts["Events"] = tuple(map(_grouped, facets.events_of(keys)))
    facts["Entries"] = tuple(map(_grouped, keys.inner("distribution").lines("number_entries")))
    facts["Formats"] = facets.formats_of(keys)
    facts.update(facets.software_of(keys))
    return {label: values for label, values in facts.items() if values}


def _pairs(keys: RecordKeys, name: str) -> tuple[str, ...]:
    pairs = []
    for key, value in islice(forms.as_object(next(keys.values(name), None)).items(), LINES_MAX):
        if text := markup.line(value):
            pairs.append(f"{markup.line(key).replace('_', ' ')}: {text}")
    return tuple(pairs)


def _grouped(count: str) -> str:
    return grouped(int(count)) if re.fullmatch("[0-9]{1,20}", count) else count
