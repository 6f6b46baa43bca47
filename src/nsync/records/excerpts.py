"""Shortens a description for a list of hits, and finds the words of a query in it."""

from __future__ import annotations

import re
from collections.abc import Iterator

from nsync.records import search_text, words

CHARS_MAX = 240
"""Limits an excerpt to some five lines of a phone."""

_WORD = re.compile(r"([^\W_]+)")
_ENDING = re.compile(r"(?<=[a-z]{3})(ations?|ated|ing|ies|e[ds]|[esy])$")
"""Stands in for the stemmer of the database. A mistake only marks a word wrongly."""


def start_of(description: str) -> str:
    """Returns the first words of a text, in one line."""
    line = " ".join(description.replace("\0", "").split())
    if len(line) <= CHARS_MAX:
        return line
    start = line[:CHARS_MAX]
    if start.count("$") % 2:  # half a formula could not be shown
        start = start.rpartition("$")[0] or start
    return f"{start.rpartition(' ')[0] or start} …"


class Marker:
    """Knows the words that a query asks for, with their parts and synonyms."""

    def __init__(self, query: str) -> None:
        spellings = [spelling for choice in search_text.parse(query).choices for spelling in choice]
        self._prefixes = tuple(spelling.words[-1] for spelling in spellings if spelling.is_prefix)
        typed = set(_forms(query))
        # One word of a synonym such as "top pair" says nothing.
        asked = (word for spelling in spellings for word in spelling.words if word in typed or len(spelling.words) == 1)
        self._stems = {_ENDING.sub("", word) for word in asked if word not in search_text.STOP_WORDS}

    def __call__(self, text: str) -> list[tuple[str, bool]]:
        """Cuts a text into pieces, each with whether it is such a word."""
        if not self._stems:
            return [(text, False)]
        return [(piece, any(map(self._is_asked, _forms(piece)))) for piece in _WORD.split(text)]

    def _is_asked(self, word: str) -> bool:
        return word.startswith(self._prefixes) or _ENDING.sub("", word) in self._stems


def _forms(text: str) -> Iterator[str]:
    for word in words.split(words.normalised(text)):
        yield words.folded(word)
        yield from words.parts_of(word)
