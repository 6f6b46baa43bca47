"""Checks that a server's answer has the keys and types of docs/developer/openapi.yaml.

A shape is a type, a dict of shapes, a list with the shape of its items, or a tuple of choices.
A key that ends with ? may be absent. Keys that a shape does not name may be added by later
releases.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

Json = dict[str, Any]
"""An object of the REST API."""

_NULL = type(None)
_TEXT, _COUNT = (str, _NULL), (int, _NULL)
_DID = {"scope": str, "name": str}
_HALF_CHARACTER = re.compile("[\ud800-\udfff]")

SUMMARY = {
    **_DID,
    "did_type": str,
    **dict.fromkeys(("state", "home", "title", "doi"), _TEXT),
    **dict.fromkeys(("record_id", "length", "bytes"), _COUNT),
}
_WITHOUT_COPIES = {
    **SUMMARY,
    "document": object,
    "metadata": dict,
    "incomplete": _TEXT,
    "within": [_DID],
    "suspended": [_DID],
}
RECORD = {**_WITHOUT_COPIES, "copies": [{"rse": str, "instance": _TEXT, "files": int, "tape": bool}]}
FILE = {
    **_DID,
    "bytes": int,
    **dict.fromkeys(("adler32", "md5", "problem"), _TEXT),
    "replicas": [{"rse": str, "instance": _TEXT, "pfn": str}],
}
COUNTS = {
    "hits": int,
    "capped": bool,
    "facets": [{"name": str, "values": [{"value": str, "hits": int}], "more_values": int}],
}
_VERSION = {"scope": _TEXT, "name": _TEXT, "doi": _TEXT}
TOMBSTONE = {**_DID, "doi": _TEXT, "reason": str, "datacite": dict, "newer?": [_VERSION]}
ANSWERS: dict[str, Json] = {
    "instances": {"instances": [{"name": str, "rucio": _TEXT, "me": bool}]},
    "records": {
        "records": [{**SUMMARY, "lacks?": [str]}],
        "next": _TEXT,
        "tombstone?": TOMBSTONE,
        "changes_pending?": [str],
    },
    "record": {**RECORD, "file?": FILE, "inner_scopes?": [str]},
    "lookup": {"record?": {**RECORD, "files?": [FILE]}},
    "small_records": {"read": int, "records": [{**_WITHOUT_COPIES, "files": [FILE]}]},
    "sums": {
        "read": int,
        "parts": [{**_DID, "sums": [{"files": int, "bytes": int, "instead": [_DID]}]}],
        "inner_scopes": [str],
    },
    "files": {"files": [FILE], "next": _TEXT},
    "content": {"content": [{**_DID, "did_type": str, "bytes": _COUNT}], "next": _TEXT},
}
"""The shape of the answer of each route."""


def check(value: Any, shape: Any, key: str = "the answer") -> None:
    """Raises ValueError with the first key that does not have its shape."""
    if isinstance(shape, dict) and isinstance(value, dict):
        for field, field_shape in shape.items():
            name = field.removesuffix("?")
            if name in value:
                check(value[name], field_shape, name)
            elif name == field:
                raise ValueError(f"{name} is missing")
    elif isinstance(shape, list) and isinstance(value, list):
        for item in value:
            check(item, shape[0], key)
    elif shape is not object and not _is_plain(value, shape if isinstance(shape, tuple) else (shape,)):
        raise ValueError(f"{key} has a wrong value")


def _is_plain(value: Any, types: tuple[Any, ...]) -> bool:
    if type(value) not in types:
        return False
    if isinstance(value, str):
        return value.isascii() or not _HALF_CHARACTER.search(value)
    return not isinstance(value, int) or value >= 0


def did_of(item: Mapping[str, Any]) -> str:
    """Returns SCOPE:NAME of a record or a file."""
    return f"{item['scope']}:{item['name']}"
