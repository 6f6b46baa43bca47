"""Defines what one copy of a set or map sends to another, and its bytes.

The bytes are this array in msgpack, followed by its CRC-32 in four bytes, big-endian:

    [format, kind, [log, ...]]
    log      [author, base, last, [write, ...]]
    write    [seq, ms, logical, key, value, [[index of a log, seq], ...]]

A value is msgpack within bytes, or nil for a removal. The pairs are the `seen` of a `Write`.
"""

from __future__ import annotations

import reprlib
import zlib
from collections import namedtuple
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Optional

import msgpack

from nsync.crdt.clock import STAMP_MAX
from nsync.errors import ProtocolError

FORMAT = 1
SET, MAP = "set", "map"
CHECKSUM_BYTES = 4
KEY_DEPTH_MAX = 16
"""The deepest nesting of tuples in a key. Hashing and comparing them is recursive."""

_MSGPACK_ERRORS = (ValueError, TypeError, OverflowError, RecursionError, msgpack.UnpackException)

Write = tuple[int, int, bytes, int, Any, Any, Optional[Mapping[bytes, int]]]
"""A statement: (ms, logical, author, seq, key, value, seen). Writes sort like `Slot.order`.

`value` is packed, or None for a removal. `seen` has the number of each other author's last
statement about the key, or is None if there is none. The tuple is a plain one, because the garbage
collector never stops visiting a named one."""
AUTHOR: Final = 2
SEQ: Final = 3
VALUE: Final = 5

KeyWrite = namedtuple("KeyWrite", "key slot seen")
"""A statement in a `Delta` that a release up to 0.6.0 has pickled."""


class LogPart(NamedTuple):
    """The statements of an author after number `base`, up to `last`, without those that have
    been replaced."""

    author: bytes
    base: int
    last: int
    writes: Sequence[Write]


@dataclass(frozen=True, repr=False)
class Delta:
    """Contains the changes of a set or map since some version. It is false if there are none."""

    _kind: str
    _logs: Sequence[LogPart]

    def __len__(self) -> int:
        return sum(len(log.writes) for log in self._logs)

    def __repr__(self) -> str:
        return f"<Delta of a {self._kind}, changes: {len(self)}>"

    def __bytes__(self) -> bytes:
        return self.to_bytes()

    def __reduce__(self) -> tuple[Any, ...]:
        """Gives `pickle` the bytes, which every release can read."""
        return (self.from_bytes, (self.to_bytes(),))

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        """Reads a pickle of a release up to 0.6.0."""
        vars(self).update(state)
        for log in state["_logs"]:
            log.writes[:] = [
                (*slot.stamp, slot.dot.author, slot.dot.seq, key, slot.value, seen or None)
                for key, slot, seen in log.writes
            ]

    def to_bytes(self) -> bytes:
        """Returns the form in which the delta is sent or stored."""
        indexes = {log.author: index for index, log in enumerate(self._logs)}
        logs = [(log.author.decode(), log.base, log.last, _encode_writes(log.writes, indexes)) for log in self._logs]
        body: bytes = msgpack.packb((FORMAT, self._kind, logs))
        return body + _checksum(body)

    @classmethod
    def from_bytes(cls, data: bytes) -> Delta:
        """Reads what `to_bytes` has returned. Raises ProtocolError for malformed bytes."""
        body, checksum = data[:-CHECKSUM_BYTES], data[-CHECKSUM_BYTES:]
        try:
            _require(_checksum(body) == checksum, "the checksum is wrong, so they may be truncated or damaged")
            number, kind, logs = _array(msgpack.unpackb(body, use_list=False))
            _require(number == FORMAT, f"this nsync reads only format {FORMAT}")
            _require(kind in (SET, MAP), "they describe neither a set nor a map")
            return cls(kind, _decode_logs(logs))
        except _MSGPACK_ERRORS as error:
            raise ProtocolError(
                f"these {len(data)} bytes are not a valid delta: {str(error) or 'invalid msgpack'}"
            ) from error


# ---- keys and values


def plain_key(key: object) -> Any:
    """Returns a key as other copies will read it. Raises TypeError if it cannot be sent."""
    if type(key) is str and key.isascii():
        return key
    try:
        _check_key(key)
        return msgpack.unpackb(msgpack.packb(key), use_list=False)
    except _MSGPACK_ERRORS as error:
        raise TypeError(f"{reprlib.repr(key)} cannot be a key or an element: {error}") from error


def _check_key(key: object, depth: int = 0) -> None:
    # 1, 1.0 and True are the same key in Python, and copies would differ in which they show.
    if isinstance(key, tuple):
        _require(depth < KEY_DEPTH_MAX, "the tuples of a key are nested too deeply")
        for part in key:
            _check_key(part, depth + 1)
    elif isinstance(key, bool) or not (key is None or isinstance(key, (str, bytes, int))):
        raise ValueError("a key must be a str, bytes, an int, None, or a tuple of these")


def pack_value(value: object) -> bytes:
    """Returns a value as bytes, which no caller can change later. Raises TypeError if it cannot be
    sent."""
    try:
        packed: bytes = msgpack.packb(value)
        unpack_value(packed)  # msgpack writes dicts with tuples as keys, but cannot read them
    except _MSGPACK_ERRORS as error:
        raise TypeError(f"{reprlib.repr(value)} cannot be a value: {error}") from error
    return packed


def unpack_value(packed: bytes) -> Any:
    """Returns a new copy of a value."""
    return msgpack.unpackb(packed, strict_map_key=False)


# ---- bytes


def _checksum(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(CHECKSUM_BYTES, "big")


def _encode_writes(writes: Sequence[Write], indexes: Mapping[bytes, int]) -> list[tuple[object, ...]]:
    return [
        (seq, ms, logical, key, value, sorted((indexes[author], last) for author, last in seen.items()) if seen else ())
        for ms, logical, _, seq, key, value, seen in writes
    ]


def _decode_logs(encoded: object) -> list[LogPart]:
    # A write may refer to any log, so all authors are read before the first write.
    logs, encoded_writes = [], []
    for author, base, last, writes in map(_array, _array(encoded)):
        _require(isinstance(author, str), "an author is not a string")
        _require(type(last) is int and last > 0 and _is_within(base, 0, last), "a version is out of range")
        logs.append(LogPart(author.encode(), base, last, ()))
        encoded_writes.append(writes)
    _require(len({log.author for log in logs}) == len(logs), "an author is listed twice")
    return [log._replace(writes=_decode_writes(writes, log, logs)) for log, writes in zip(logs, encoded_writes)]


def _decode_writes(encoded: object, log: LogPart, logs: Sequence[LogPart]) -> list[Write]:
    writes: list[Write] = []
    author, previous, last = log.author, log.base, log.last
    # This loop runs for each key, and a call would cost more than the check that it makes.
    for seq, ms, logical, key, value, seen in map(_array, _array(encoded)):
        if not (type(seq) is int and previous < seq <= last):
            raise ValueError("a change is out of order")
        if not (type(ms) is int and type(logical) is int and 0 <= ms <= STAMP_MAX and 0 <= logical <= STAMP_MAX):
            raise ValueError("a stamp is out of range")
        if type(key) is not str:
            _check_key(key)
        if value is not None:
            unpack_value(value)  # a bad value must fail now, not when it is read
        writes.append((ms, logical, author, seq, key, value, None if seen == () else _decode_seen(seen, logs)))
        previous = seq
    return writes


def _decode_seen(encoded: object, logs: Sequence[LogPart]) -> dict[bytes, int]:
    seen = {}
    for index, seq in map(_array, _array(encoded)):
        _require(_is_within(index, 0, len(logs) - 1), "a change follows an unknown author")
        _require(_is_within(seq, 1, logs[index].last), "a change follows an unknown change")
        seen[logs[index].author] = seq
    return seen


def _array(value: object) -> tuple[Any, ...]:
    if not isinstance(value, tuple):
        raise ValueError(f"an array is expected, not {type(value).__name__}")
    return value


def _is_within(number: object, least: int, most: int) -> bool:
    return type(number) is int and least <= number <= most


def _require(condition: bool, problem: str) -> None:
    if not condition:
        raise ValueError(problem)
