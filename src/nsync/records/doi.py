"""Reads a DOI in the forms that people paste. A DOI is only text here: no resolver is asked."""

from __future__ import annotations

import re
from typing import Optional
from urllib.parse import quote, unquote

_LABEL = re.compile(r"(?:urn:doi:|info:doi/|doi\s*:?)\s*", re.IGNORECASE)
_RESOLVER = re.compile(r"(?:https?://)?(?:(?:dx\.|www\.)?doi\.org|hdl\.handle\.net)/([^?#]*).*", re.IGNORECASE)
_BARE = re.compile(r"10\.[0-9][0-9.]*/\S+")
INVISIBLE = "\u00ad\u200b\u200c\u200d\u2060\ufeff\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069"
"""The byte order mark, and the characters by which web pages and PDF files allow a line break or
set the direction of writing."""
_INVISIBLE = dict.fromkeys(map(ord, INVISIBLE))
_AROUND = dict(zip("<([{\"'`\u201c\u2018\u00ab", ">)]}\"'`\u201d\u2019\u00bb"))
_AFTER = ".,;"


def trimmed(text: str) -> str:
    """Returns a text without white space and invisible characters at its ends."""
    return text.strip().strip(INVISIBLE).strip()


def unwrapped(text: str) -> str:
    """Returns a text without the quotes or brackets around it."""
    rest = trimmed(text)
    if rest[:1] in _AROUND and rest.rstrip(_AFTER).endswith(_AROUND[rest[0]]):
        return rest.rstrip(_AFTER)[1:-1].strip()
    return rest


def parse(text: str) -> Optional[str]:
    """Returns the DOI in `text`, without label, resolver and brackets; None if it is no DOI."""
    rest = unwrapped(text.translate(_INVISIBLE))
    if not _RESOLVER.fullmatch(rest) and (label := _LABEL.match(rest)):
        rest = rest[label.end() :]
    if link := _RESOLVER.fullmatch(rest):
        rest = unquote(link[1])
    elif "/" not in rest:
        rest = unquote(rest)
    return rest if _BARE.fullmatch(rest) and rest.isprintable() else None


def key(doi: str) -> str:
    """Returns what is equal for two spellings of a DOI: letter case does not count."""
    return doi.upper()


def keys(text: str) -> list[str]:
    """Returns the keys under which a pasted DOI may be stored, the most exact one first.

    Rucio stores any text as a DOI. And a DOI may end with a full stop, as the sentence around it.
    """
    bare = parse(text) or text.strip()
    ends = _AFTER + ("/)" if bare.count(")") > bare.count("(") else "/")
    return list(dict.fromkeys(map(key, (bare, bare.rstrip(ends)))))


def url(doi: str) -> str:
    """Returns the link under which a DOI is cited."""
    return f"https://doi.org/{quote(parse(doi) or doi, safe='/:;()')}"
