"""Reads what people type or paste to name data: a DID, a pattern, a DOI, a record id, a URL with
`nsync://`, or a link to the page of a record.

All commands and `nsync://` paths use this reader. It asks no server, so `NotUnderstood` says
nothing about whether data exist.
"""

from __future__ import annotations

import re
from enum import Enum
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote

from nsync.records import doi
from nsync.records.tree_paths import PREFIX

CHARS_MAX = 1000
"""Limits what is typed. A name in Rucio has 250 characters, and in some installations 500."""
RECORD_ID_MAX = 2**31 - 1
"""The greatest number that fits Rucio's column."""

_FORMS = "write SCOPE:NAME, a DOI or a record id"
_SCOPE = re.compile(r"""[^\s/\\"'`<>()\[\]{},;?“”‘’«»]+""")
"""Excludes only what shows a slip, since each Rucio has its own schema."""
_BROKEN_DOI = re.compile(r"(?i)(urn:doi:|info:doi/|doi[\s:]+)10\.[0-9]|10\.[0-9]+/|doi(:\s|\s+:)")
_LINK = re.compile(r"(?i)https?:(/|\Z)|[a-z][a-z0-9+]*://[^/]+\.[^/]+/")
_JOINERS = "\u200c\u200d"
"""Invisible, but part of the spelling in some scripts."""
_NOT_IN_NAMES = dict.fromkeys(ord(char) for char in doi.INVISIBLE if char not in _JOINERS)


class NotUnderstood(ValueError):
    """Reports a text that can name no data. The message is `repr` of the text, and `why`."""

    def __init__(self, text: str, why: str) -> None:
        super().__init__(f"{text!r} {why}")
        self.why = why


class WantedKind(Enum):
    """Says how data are named. The value is the word for people."""

    DID = "DID"
    PATTERN = "pattern"
    DOI = "DOI"
    RECORD_ID = "record id"


class WantedData(NamedTuple):
    """Holds what was typed, in its plain form."""

    kind: WantedKind
    text: str


def parse(what: str) -> WantedData:
    """Returns what a text names. Raises NotUnderstood."""
    text = cleaned(what).removeprefix("nsync://")
    if text.startswith(PREFIX):
        text = unquote(text.removeprefix(PREFIX).rstrip("/"))
    if bare := doi.parse(text):
        if "*" in bare:
            raise NotUnderstood(text, "is a DOI with *, but only the name of a DID can be a pattern")
        return WantedData(WantedKind.DOI, bare)
    if re.fullmatch("[0-9]+", text):
        if len(text) > CHARS_MAX or int(text) > RECORD_ID_MAX:
            raise NotUnderstood(text, f"is too large for a record id; {_FORMS}")
        return WantedData(WantedKind.RECORD_ID, str(int(text)))
    if _BROKEN_DOI.match(text):
        raise NotUnderstood(text, "is not a whole DOI; write one such as 10.5072/atlas.d1, without spaces")
    return _linked(text) if is_link(text) else _named(text)


def cleaned(what: str) -> str:
    """Returns a text without what copying adds: invisible characters, and the white space, quotes
    and brackets around it. What stands in double quotes stays exactly as it is, so that any name
    can be written."""
    if exact := re.fullmatch('(?s)"(.+)"', doi.trimmed(what)):
        return exact[1]
    return doi.unwrapped(what.translate(_NOT_IN_NAMES))


def is_link(text: str) -> bool:
    """Tells whether a text is the address of something, although it has a colon as a DID has."""
    return _LINK.match(text) is not None


def are_words(text: str) -> bool:
    """Tells whether a text has several words, and does not begin as a DID does."""
    return len(text.split()) > 1 and not re.match(r"[^\s:]+:\S", text) and not doi.parse(text)


def _named(text: str) -> WantedData:
    scope, colon, name = text.partition(":")
    if not colon:
        raise NotUnderstood(text, f"has no scope; {_FORMS}, or search for it with 'nsync query --text'")
    if not scope or not name:
        raise NotUnderstood(text, f"has no {'name' if scope else 'scope'}; {_FORMS}")
    if "*" in scope:
        raise NotUnderstood(text, "has * in its scope; * is allowed only in the name")
    if not _SCOPE.fullmatch(scope):
        raise NotUnderstood(text, f"begins with {scope!r}, which cannot be a scope; {_FORMS}")
    return WantedData(WantedKind.PATTERN if "*" in name else WantedKind.DID, text)


def _linked(link: str) -> WantedData:
    path, _, query = link.partition("#")[0].partition("?")
    given = dict(parse_qsl(query)) if path.endswith("/nsync/public/page") else {}
    if "doi" in given:  # Rucio stores any text as a DOI
        return WantedData(WantedKind.DOI, doi.parse(given["doi"]) or given["doi"].strip())
    if "scope" in given and "name" in given:
        return _named(f"{given['scope']}:{given['name']}")
    raise NotUnderstood(link, f"is a link, but neither to a DOI nor to nsync's page of a record; {_FORMS}")
