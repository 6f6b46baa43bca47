"""Reads what people type to name data: a DID, a pattern, a DOI, a record id, or a link to a page of
a record."""

from __future__ import annotations

import re
from enum import Enum
from typing import NamedTuple
from urllib.parse import parse_qsl

from nsync.client.reader.errors import InvalidName
from nsync.records import doi

CHARS_MAX = 1000
"""Limits what is typed. A name in Rucio has 250 characters, and in some installations 500."""
RECORD_ID_MAX = 2**31 - 1
"""The greatest number that fits Rucio's column."""

_FORMS = "write SCOPE:NAME, a DOI or a record id"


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


def parse(what: str, as_doi: bool = False) -> WantedData:
    """Returns what `what` names. With `as_doi` any text is a DOI, as it is for Rucio."""
    text = checked(what).strip()
    if not text:
        raise InvalidName(f"no data were specified; {_FORMS}")
    if (bare := doi.parse(text)) or as_doi:
        return WantedData(WantedKind.DOI, bare or text)
    if re.fullmatch("[0-9]+", text):
        if int(text) > RECORD_ID_MAX:
            raise InvalidName(f"{text} is too large for a record id; {_FORMS}")
        return WantedData(WantedKind.RECORD_ID, str(int(text)))
    if re.match("(?i)https?://", text):
        return _linked(text)
    return _named(text.removeprefix("nsync://"))


def checked(text: str) -> str:
    """Returns a text that can be sent to a server."""
    if len(text) > CHARS_MAX:
        raise InvalidName(f"{text[:30]!r}… has {len(text)} characters, but the limit is {CHARS_MAX}")
    if re.search("[\0\ud800-\udfff]", text):
        raise InvalidName(f"{text!a} has bytes that are not valid UTF-8; type it again")
    return text


def _named(text: str) -> WantedData:
    scope, colon, name = text.partition(":")
    if not colon:
        raise InvalidName(f"{text!r} has no scope; {_FORMS}, or search for it with 'nsync query --text'")
    if not scope or not name:
        raise InvalidName(f"{text!r} has no {'name' if scope else 'scope'}; {_FORMS}")
    if "*" in scope:
        raise InvalidName(f"{text!r} has * in its scope; * is allowed only in the name")
    return WantedData(WantedKind.PATTERN if "*" in name else WantedKind.DID, text)


def _linked(link: str) -> WantedData:
    path, _, query = link.partition("#")[0].partition("?")
    given = dict(parse_qsl(query)) if path.endswith("/nsync/public/page") else {}
    if "doi" in given:
        return parse(given["doi"], as_doi=True)
    if "scope" in given and "name" in given:
        return _named(checked(f"{given['scope']}:{given['name']}"))
    raise InvalidName(f"{link!r} is a link, but neither to a DOI nor to nsync's page of a record; {_FORMS}")
