"""Encodes and decodes strict canonical msgpack: decoded bytes encode to the same bytes again
(R4.2).

Values are None, bool, 64-bit int, str, bytes and tuples of values. There are no maps (so no
duplicate keys), floats or extension types. To check this, `decode` refuses every other type,
encodes the value again and compares. A longer form of any integer, length or string then differs.

The library reserves the memory of an array as soon as it reads its length, so arrays have a limit.
A hostile input can cost at most that limit times 8 bytes times 1024, the greatest depth of the
library.
"""

from __future__ import annotations

import threading
from typing import Any, Callable, Optional

import msgpack

from nsync.errors import RejectedSegment

DEPTH_MAX = 8
"""How deep arrays may be nested. An op needs 5 levels at most."""
ITEMS_MAX = 256
"""How many values an array may have, unless the caller says otherwise. A hostile input then
costs 2 MiB at most."""


class _Packer(threading.local):
    """Caches one packer for each thread. To make a new one costs more than to pack most values."""

    def __init__(self) -> None:
        self.pack = msgpack.Packer(use_bin_type=True).pack


_packer = _Packer()


def encode(value: Any) -> bytes:
    """Returns the canonical bytes of `value`. Raises TypeError if it has none, which is a bug of
    the caller and never the fault of a peer."""
    _walk(value, 0)
    return pack(value)


def decode(raw: bytes, what: str, items_max: int = ITEMS_MAX) -> Any:
    """Returns the value whose canonical bytes are `raw`. Raises RejectedSegment, with `what` as the
    name of the value."""
    value = _load(raw, what, items_max)
    check(value, what)
    return _canonical(value, raw, what)


def unpack(raw: bytes, what: str, items_max: int = ITEMS_MAX, arrays_max: Optional[int] = None) -> Any:
    """Decodes like `decode`, but leaves the check of types to the caller: floats, empty maps and
    empty extensions pass. There can be a limit to the number of arrays, because small ones take 30
    times their bytes."""
    return _canonical(_load(raw, what, items_max, arrays_max), raw, what)


def load(raw: bytes) -> Any:
    """Returns the value of bytes that are known to be canonical, since they were checked before
    they were stored."""
    return msgpack.unpackb(raw, raw=False, use_list=False)


def split(raw: bytes, count_max: int) -> Optional[tuple[bytes, bytes, tuple[bytes, ...]]]:
    """Returns the parts of an array that has two byte strings and an array of at most `count_max`
    byte strings; None if `raw` is no such array.

    The result is the same as from `decode`. But no memory is reserved for arrays that only pretend
    to be long, since every part is cut out of `raw`.
    """
    try:
        (first, second), at = _strings(raw, 1, 2)
        # An array of up to 15 values has its length in its first byte, and a longer one in the next
        # two.
        count = raw[at] & 0x0F if raw[at] != _ARRAY16 else int.from_bytes(raw[at + 1 : at + 3], "big")
        strings, _ = _strings(raw, at + (3 if raw[at] == _ARRAY16 else 1), min(count, count_max))
    except (IndexError, KeyError):
        return None
    parts = (first, second, tuple(strings))
    # Nothing was checked so far. Encoding the parts again checks all of it.
    return parts if pack(parts) == raw else None


def check(value: Any, what: str, depth: int = 0) -> None:
    """Raises RejectedSegment unless `value`, which lies within `depth` arrays, has only the types
    of canonical msgpack."""
    try:
        _walk(value, depth)
    except TypeError as error:
        raise RejectedSegment(f"{what} is not canonical msgpack: TypeError: {error}") from error


def pack(value: Any) -> bytes:
    """Returns the bytes of a value that is known to be canonical."""
    packed: bytes = _packer.pack(value)
    return packed


def _load(raw: bytes, what: str, items_max: int, arrays_max: Optional[int] = None) -> Any:
    hook = None if arrays_max is None else _counter(arrays_max)
    try:
        return msgpack.unpackb(
            raw, raw=False, use_list=False, list_hook=hook, max_array_len=items_max, max_map_len=0, max_ext_len=0
        )
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise RejectedSegment(f"{what} is not canonical msgpack: {type(error).__name__}: {str(error)[:80]}") from error


def _counter(arrays_max: int) -> Callable[[Any], Any]:
    """Returns a function that accepts so many arrays."""
    left = iter(range(arrays_max))

    def count(array: Any) -> Any:
        if next(left, None) is None:
            raise ValueError(f"more than {arrays_max} arrays")
        return array

    return count


def _canonical(value: Any, raw: bytes, what: str) -> Any:
    try:
        same = pack(value) == raw
    except (ValueError, TypeError, RecursionError) as error:  # nested too deep for the library
        raise RejectedSegment(f"{what} is not canonical msgpack: {type(error).__name__}: {str(error)[:80]}") from error
    if not same:
        raise RejectedSegment(f"{what} is msgpack, but not in its canonical form")
    return value


_ARRAY16 = 0xDC
_LENGTH_BYTES = {0xC4: 1, 0xC5: 2, 0xC6: 4}
"""The first byte of a byte string → how many bytes its length has."""


def _strings(raw: bytes, at: int, count: int) -> tuple[list[bytes], int]:
    """Returns the `count` byte strings that follow one another from `at` on, and the position after
    them. Checks no length."""
    strings = []
    for _ in range(count):
        start = at + 1 + _LENGTH_BYTES[raw[at]]
        at = start + int.from_bytes(raw[at + 1 : start], "big")
        strings.append(raw[start:at])
    return strings, at


def _walk(value: Any, depth: int) -> None:
    if value is None or type(value) in (bool, int, str, bytes):
        return
    if type(value) is not tuple:
        raise TypeError(f"{type(value).__name__} has no place in canonical msgpack")
    if depth == DEPTH_MAX:
        raise TypeError(f"arrays are nested deeper than {DEPTH_MAX}")
    for item in value:
        _walk(item, depth + 1)
