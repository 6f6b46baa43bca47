"""Removes from Rucio's answers what a user of another instance may not see.

This is private DIDs, and the metadata of shared DIDs that concern only this instance. Rucio's
answers are streams. So only `LINES` lines, or the text about one file, are in memory at a time.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any, Callable
from xml.sax.saxutils import unescape

import flask
from more_itertools import chunked

from nsync.rucio_access.tables.metadata import DIDS, SHARED_COLUMNS
from nsync.rucio_access.tables.private_values import PRIVATE_COLUMNS
from nsync.web.auth.accounts import Guest, reading
from nsync.web.auth.rights import DidName, Rights
from nsync.web.did_paths import did_in
from nsync.web.hidden_values import HiddenValues

LINES = 500
"""How many lines of an answer are checked together."""


Chunks = Iterable[bytes]
Filter = Callable[[Guest, Chunks], Iterator[bytes]]


def lines(guest: Guest, chunks: Chunks) -> Iterator[bytes]:
    """Yields the lines about DIDs that the guest may see, without the values of private columns."""
    for part in chunked(map(json.loads, _split(chunks, "\n")), LINES):
        named = {DidName(item["scope"], item["name"]) for item in part if "name" in item}
        parents = {_did(parent) for item in part for parent in (item.get("parents") or ())}
        with reading() as session:
            seen, hidden = Rights(session, guest).seen(named | parents), HiddenValues(session)
            items = (item for item in part if "name" not in item or DidName(item["scope"], item["name"]) in seen)
            shown = [_without_private(item, seen, hidden) for item in items]
        for item in shown:
            yield (json.dumps(item) + "\n").encode()


def rules(guest: Guest, chunks: Chunks) -> Iterator[bytes]:
    """Yields the guest's rules without the texts of their errors. Rucio copies them from transfers,
    so they can name any source and its protocols."""
    for part in chunked(map(json.loads, _split(chunks, "\n")), LINES):
        seen = _seen(guest, (DidName(rule["scope"], rule["name"]) for rule in part))
        for rule in part:
            if rule.get("error"):
                rule["error"] = f"the operator of {guest.host.me.name} can tell you what went wrong"
            if DidName(rule["scope"], rule["name"]) in seen:
                yield (json.dumps(rule) + "\n").encode()


def metadata(guest: Guest, chunks: Chunks) -> Iterator[bytes]:
    """Returns the metadata of the DID in the path, without private and doubtful values."""
    # The path is read now, since the answer is streamed after the request has ended.
    return _shown_metadata(guest, DidName(*did_in((flask.request.view_args or {})["scope_name"])), chunks)


def _shown_metadata(guest: Guest, did: DidName, chunks: Chunks) -> Iterator[bytes]:
    for values in map(json.loads, _split(chunks, "\n")):
        with reading() as session:
            hidden = PRIVATE_COLUMNS | HiddenValues(session).in_metadata(*did, values)
            Rights(session, guest).totals.correct([values])
        shown = {}
        for key, value in values.items():
            if key not in hidden:
                shown[key] = value
            elif key in DIDS.c:  # a private column looks empty, and a private JSON key is left out
                shown[key] = None
        yield (json.dumps(shown) + "\n").encode()


def metalink(guest: Guest, chunks: Chunks) -> Iterator[bytes]:
    """Yields a metalink document without the files and parents that the guest may not see.

    The document has one element for each file.
    """
    for element in _split(chunks, "</file>\n", keep=True):
        named = {_did(unescape(text)) for text in _DIDS.findall(element)}
        seen = _seen(guest, named) if named else set()
        hidden = {did for did in named if did not in seen}
        identity = _IDENTITY.search(element)
        if identity is not None and _did(unescape(identity[1])) in hidden:
            element = element.partition(" <file ")[0]  # what is before the first file stays
        yield _without_parents(element, hidden).encode()


def _without_private(item: dict[str, Any], seen: set[DidName], hidden: HiddenValues) -> dict[str, Any]:
    """Returns a line as a guest may see it. Rucio 38 adds a protocol's space token to replicas."""
    shown = {key: None if key in PRIVATE_COLUMNS else value for key, value in item.items() if key != "space_token"}
    if columns := {key: item[key] for key in item.keys() & SHARED_COLUMNS}:
        shown.update(dict.fromkeys(hidden.in_metadata(item.get("scope", ""), item.get("name", ""), columns)))
    parents = shown.get("parents")
    if parents:
        shown["parents"] = [parent for parent in parents if _did(parent) in seen]
    return shown


def _without_parents(element: str, hidden: set[DidName]) -> str:
    return _PARENT.sub(lambda match: "" if _did(unescape(match[1])) in hidden else match[0], element)


def _seen(guest: Guest, dids: Iterable[DidName]) -> set[DidName]:
    with reading() as session:
        return Rights(session, guest).seen(dids)


def _did(text: str) -> DidName:
    scope, _, name = text.partition(":")
    return DidName(scope, name)


def _split(chunks: Chunks, end: str, keep: bool = False) -> Iterator[str]:
    """Yields the parts of a text that end with `end`. A part can be spread over several chunks."""
    rest = b""
    for chunk in chunks:
        *whole, rest = (rest + chunk).split(end.encode())
        yield from (part.decode() + end if keep else part.decode() for part in whole)
    if rest.strip():
        yield rest.decode()


_IDENTITY = re.compile(r"<identity>(.*?)</identity>")
_PARENT = re.compile(r" *<did>(.*?)</did>\n")
_DIDS = re.compile(r"<(?:identity|did)>(.*?)</(?:identity|did)>")
