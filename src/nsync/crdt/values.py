"""Checks the keys and values of sets and maps, and gives them the form in which copies hold them.

The functions for many keys or values look at the types first. The usual ones then need no call for
each item.
"""

from __future__ import annotations

import reprlib
from collections.abc import Collection
from contextlib import suppress
from itertools import chain
from typing import Any, Union

import msgpack

Stored = Union[str, int, bytes, None]
"""A value as copies hold and send it: a str or an int as it is, any other as msgpack, and None for
a removal. So no caller can change it, and 1, 1.0 and True differ."""

KEY_DEPTH_MAX = 16
"""The deepest nesting of tuples in a key. Hashing and comparing them is recursive."""

MSGPACK_ERRORS = (ValueError, TypeError, OverflowError, RecursionError, msgpack.UnpackException)

_KEY_TYPES = frozenset({str, bytes, int, type(None)})
_UNPACKED_TYPES = frozenset({str, int})
_STORED_TYPES = _UNPACKED_TYPES | {bytes, type(None)}


# ---- keys


def plain_key(key: object) -> Any:
    """Returns a key as other copies will read it. Raises TypeError if it cannot be sent."""
    if type(key) is str and key.isascii():
        return key
    try:
        _check_key(key)
        return msgpack.unpackb(msgpack.packb(key), use_list=False)
    except MSGPACK_ERRORS as error:
        raise TypeError(f"{reprlib.repr(key)} cannot be a key or an element: {error}") from error


def plain_keys(keys: list[Any]) -> list[Any]:
    """Returns the `plain_key` of each key."""
    with suppress(*MSGPACK_ERRORS):  # `plain_key` then names the key
        if _have_plain_types(keys):
            msgpack.packb(keys)  # an int may be too large, and a str no Unicode
            return keys
    return [plain_key(key) for key in keys]


def check_keys(keys: Collection[Any]) -> None:
    """Raises ValueError if a peer has sent something that cannot be a key."""
    if not _have_plain_types(keys):
        for key in keys:
            _check_key(key)


def _have_plain_types(keys: Collection[Any]) -> bool:
    if _KEY_TYPES.issuperset(map(type, keys)):
        return True
    return set(map(type, keys)) == {tuple} and _KEY_TYPES.issuperset(map(type, chain.from_iterable(keys)))


def _check_key(key: object, depth: int = 0) -> None:
    # 1, 1.0 and True are the same key in Python, and copies would differ in which they show.
    if isinstance(key, tuple):
        if depth >= KEY_DEPTH_MAX:
            raise ValueError("the tuples of a key are nested too deeply")
        for part in key:
            _check_key(part, depth + 1)
    elif isinstance(key, bool) or not (key is None or isinstance(key, (str, bytes, int))):
        raise ValueError("a key must be a str, bytes, an int, None, or a tuple of these")


# ---- values


def stored_value(value: object) -> Stored:
    """Returns a value as copies hold it. Raises TypeError if it cannot be sent."""
    if type(value) is str and value.isascii():
        return value
    try:
        return from_packed(msgpack.packb(value))
    except MSGPACK_ERRORS as error:
        raise TypeError(f"{reprlib.repr(value)} cannot be a value: {error}") from error


def stored_values(values: list[Any]) -> list[Stored]:
    """Returns the `stored_value` of each value."""
    with suppress(*MSGPACK_ERRORS):  # `stored_value` then names the value
        if _UNPACKED_TYPES.issuperset(map(type, values)):
            msgpack.packb(values)  # as for keys
            return values
        return list(map(from_packed, map(msgpack.Packer().pack, values)))
    return [stored_value(value) for value in values]


def from_packed(packed: bytes) -> Stored:
    """Returns the msgpack of a value as copies hold it. Fails if it cannot be read, as a dict with
    tuples as keys."""
    value = msgpack.unpackb(packed, strict_map_key=False)
    return value if type(value) in _UNPACKED_TYPES else packed


def check_values(values: Collection[Any]) -> None:
    """Fails if a peer has sent a value that would fail later, when it is read."""
    types = set(map(type, values))
    if not types <= _STORED_TYPES:
        raise ValueError("a value is not packed")
    if bytes in types:
        for value in set(values):
            read_value(value)


def read_value(stored: Stored) -> Any:
    """Returns a new copy of a value."""
    return msgpack.unpackb(stored, strict_map_key=False) if type(stored) is bytes else stored
