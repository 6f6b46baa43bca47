"""Reads what a reader asks for (records.pasted), and checks that it can be sent to a server."""

from __future__ import annotations

import re

from nsync.client.reader.errors import InvalidName
from nsync.records import doi, pasted
from nsync.records.pasted import CHARS_MAX
from nsync.records.pasted import WantedData as WantedData
from nsync.records.pasted import WantedKind as WantedKind


def parse(what: str, as_doi: bool = False) -> WantedData:
    """Returns what `what` names. With `as_doi` any text is a DOI, as it is for Rucio. Raises
    InvalidName."""
    text = pasted.cleaned(checked(what))
    if not text:
        raise InvalidName("no data were specified; write SCOPE:NAME, a DOI or a record id")
    if as_doi:
        return WantedData(WantedKind.DOI, doi.parse(text) or text)
    try:
        parsed = pasted.parse(what)
    except pasted.NotUnderstood as error:
        raise InvalidName(str(error)) from None
    checked(parsed.text)  # a link can have any byte
    return parsed


def checked(text: str) -> str:
    """Returns a text that can be sent to a server."""
    if len(text) > CHARS_MAX:
        raise InvalidName(f"{text[:30]!r}… has {len(text)} characters, but the limit is {CHARS_MAX}")
    if re.search("[\0\ud800-\udfff]", text):
        raise InvalidName(f"{text!a} has bytes that are not valid UTF-8; type it again")
    return text
