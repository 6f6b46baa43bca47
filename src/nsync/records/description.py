"""Reads what a record says about itself from its open-data document, which can be any JSON.

The keys are those of the CERN Open Data portal, and plain ones (docs/user/citing.md); `forms`
translates others. Nothing here raises an error: a value of an unexpected type says nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple

from nsync.records import forms, markup
from nsync.records.markup import Paragraph

LINES_MAX = 100
"""Limits the keywords, or the other values, that are read from one key."""

_KEYWORDS = (
    *("keywords", "experiment", "collaboration", "collections", "categories", "type"),
    *("accelerator", "collision_information", "run_period", "date_created"),
)
_INNER = ("name", "title", "description", "primary", "secondary", "energy", "type")
"""Names the keys that hold the texts of an object."""
_LEVELS_MAX = 3
"""Limits how deep texts are looked for: in a list in an object in a list."""


class Description(NamedTuple):
    """Holds the texts of a record, without markup. What the record does not say is empty."""

    title: str
    subtitle: str
    keywords: tuple[str, ...]
    """The keywords, and the experiments, categories, energies and years of data taking."""
    abstract: str
    methodology: str


class RecordKeys:
    """Reads the keys of a record. One that says something in its document wins over its metadata,
    and then an earlier key over a later one."""

    def __init__(self, document: Any, metadata: Any) -> None:
        self._sources = [forms.in_plain_keys(source) for source in (document, metadata) if isinstance(source, Mapping)]

    def values(self, *keys: str) -> Iterator[Any]:
        """Yields the values of these keys, the one that wins first."""
        return (source[key] for source in self._sources for key in keys if key in source)

    def inner(self, key: str) -> RecordKeys:
        """Returns the keys of the object that wins."""
        return RecordKeys(next(self.values(key), None), None)

    def lines(self, *keys: str) -> tuple[str, ...]:
        """Returns the different texts in the value that wins."""
        for value in self.values(*keys):
            texts = dict.fromkeys(map(markup.line, _leaves(value)))
            if lines := tuple(text for text in texts if text and not forms.is_unknown(text)):
                return lines
        return ()

    def line(self, *keys: str) -> str:
        """Returns the first text in the value that wins."""
        return next(iter(self.lines(*keys)), "")

    def paragraphs(self, *keys: str, read_link: markup.LinkReader = markup.link) -> tuple[Paragraph, ...]:
        """Returns the paragraphs of the value that wins, which may hold HTML."""
        for value in self.values(*keys):
            texts = (leaf[: markup.TEXT_CHARS_MAX + 1] for leaf in _leaves(value) if isinstance(leaf, str))
            if paragraphs := markup.paragraphs("\n\n".join(texts), read_link):
                return paragraphs
        return ()


def describe(document: Any, metadata: Mapping[str, Any]) -> Description:
    """Returns the description of a record. A key of its document wins over one of its metadata."""
    keys = RecordKeys(document, metadata)
    title, subtitle = keys.line("title"), keys.line("title_additional", "subtitle")
    return Description(
        title,
        "" if subtitle == title else subtitle,
        tuple(islice(dict.fromkeys(keyword for key in _KEYWORDS for keyword in keys.lines(key)), LINES_MAX)),
        markup.plain(keys.paragraphs("abstract", "description")),
        markup.plain(keys.paragraphs("methodology")),
    )


def tombstone_reason(document: Any) -> str:
    """Returns why a record was retracted, if its document says so in a text; otherwise nothing."""
    reason = forms.as_object(document).get("tombstone")
    return markup.line(reason) if isinstance(reason, str) else ""


def _leaves(value: Any) -> list[Any]:
    """Returns the first values within lists and objects, in their order."""
    level = [value]
    for _ in range(_LEVELS_MAX):
        level = list(islice((inner for outer in level for inner in _inside(outer)), LINES_MAX))
    return level


def _inside(value: Any) -> list[Any]:
    if isinstance(value, dict):
        return [value[key] for key in _INNER if key in value]
    return value if isinstance(value, list) else [value]
