"""Splits texts into the words by which records are found.

The names of datasets join their words: `/DoubleMuParked/Run2012B/AOD`. A database would take that
for one path. So nsync splits the text, and the database stems, indexes and matches the words.

    a text with         is found by
    DoubleMuParked      double, mu, parked, doublemu, muparked, doublemuparked
    8TeV                8, tev, 8tev
    Schrödinger         schrodinger, SCHRÖDINGER
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple

WORD_CHARS_MAX = 64
"""After how many characters a word is cut, in a record and in a query alike."""
JOINED_MAX = 4
"""How many neighbouring parts of a word are indexed together, beside the whole word."""
WORDS_MAX = 3000
"""How many different words of a record are indexed. PostgreSQL takes 1 MB of them."""

_WORD = re.compile(r"[^\W_]+")
_ASKED = re.compile(r"([^\W_]+)(\*?)")
_PART = re.compile(r"[kKMGTP]eV|[A-Z]+(?![a-z])|[A-Z]?[a-z]+|[0-9]+|[^A-Za-z0-9]+")


class QueryWord(NamedTuple):
    """Holds a word that a record must have."""

    text: str
    is_prefix: bool
    """Tells whether the word may go on in the record: the user has written `muo*`."""


def indexed(texts: Iterable[str]) -> list[str]:
    """Returns the different words under which `texts` are found, the earlier ones first."""
    found: dict[str, None] = {}
    for word in (word for text in texts for word in dict.fromkeys(_WORD.findall(_unaccented(text)))):
        found.update(dict.fromkeys(map(_folded, _forms(word[:WORD_CHARS_MAX]))))
        if len(found) >= WORDS_MAX:
            break
    return list(islice(found, WORDS_MAX))


def asked(text: str) -> list[QueryWord]:
    """Returns the different words of a query. It has no operators: all else is ignored."""
    return list(dict.fromkeys(QueryWord(_folded(word), bool(star)) for word, star in _ASKED.findall(_unaccented(text))))


def _forms(word: str) -> Iterator[str]:
    yield word
    parts = _PART.findall(word)
    for start in range(len(parts)) if len(parts) > 1 else ():
        yield from ("".join(parts[start : start + count]) for count in range(1, JOINED_MAX + 1))


def _unaccented(text: str) -> str:
    if text.isascii():
        return text
    return "".join(char for char in unicodedata.normalize("NFKD", text) if not unicodedata.combining(char))


def _folded(word: str) -> str:
    return word.casefold()[:WORD_CHARS_MAX]
