"""Defines what one copy of a set or map sends to another, and its bytes.

The bytes are this array in msgpack, followed by its CRC-32 in four bytes, big-endian:

    [format, kind, [log, ...]]
    log      [author, base, last, [change, ...]]
    change   [seq, ms, logical, [key, ...], [value, ...], [[index of a log, seq], ...]]

A log has the changes of an author after number `base`, up to `last`, without the keys that later
changes have replaced. A value is `Stored`. The pairs are the `seen` of a `Change`.

In format 1, a change has one key and one value in place of the arrays, and each value is packed.
"""

from __future__ import annotations

import reprlib
import zlib
from collections import namedtuple
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgpack

from nsync.crdt.clock import STAMP_MAX
from nsync.crdt.values import MSGPACK_ERRORS, Stored, check_keys, check_values, from_packed
from nsync.errors import ProtocolError

FORMAT = 2
SET, MAP = "set", "map"
CHECKSUM_BYTES = 4

SentChange = tuple[int, int, int, tuple[Any, ...], tuple[Stored, ...], tuple[tuple[int, int], ...]]
Log = tuple[str, int, int, tuple[SentChange, ...]]

# The pickles of a `Delta` by releases up to 0.6.0 name these two.
LogPart = namedtuple("LogPart", "author base last writes")
KeyWrite = namedtuple("KeyWrite", "key slot seen")


@dataclass(frozen=True, repr=False)
class Delta:
    """Contains the changes of a set or map since some version. Its length is the number of
    additions, values and removals, so it is false if there are none."""

    _kind: str
    _logs: tuple[Log, ...]

    def __len__(self) -> int:
        return sum(len(keys) for keys in self._keys())

    def __repr__(self) -> str:
        keys = [key for keys in self._keys() for key in keys]
        return f"<Delta of a {self._kind}, changes: {len(keys)}, keys: {reprlib.repr(keys)}>"

    def _keys(self) -> list[tuple[Any, ...]]:
        return [keys for _, _, _, changes in self._logs for _, _, _, keys, _, _ in changes]

    def __bytes__(self) -> bytes:
        return self.to_bytes()

    def __reduce__(self) -> tuple[Any, ...]:
        """Gives `pickle` the bytes, which every later release can read."""
        return (self.from_bytes, (self.to_bytes(),))

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        """Reads a pickle of a release up to 0.6.0."""
        logs, indexes = [], {log.author: index for index, log in enumerate(state["_logs"])}
        for author, base, last, writes in state["_logs"]:
            changes = []
            for key, slot, seen in writes:
                pairs = tuple(sorted((indexes[other], seq) for other, seq in seen.items()))
                changes.append((slot.dot.seq, *slot.stamp, key, slot.value, pairs))
            logs.append((author.decode(), base, last, tuple(changes)))
        vars(self).update(state, _logs=tuple(map(_from_format_1, logs)))

    def to_bytes(self) -> bytes:
        """Returns the form in which the delta is sent or stored."""
        body: bytes = msgpack.packb((FORMAT, self._kind, self._logs))
        return body + zlib.crc32(body).to_bytes(CHECKSUM_BYTES, "big")

    @classmethod
    def from_bytes(cls, data: bytes) -> Delta:
        """Reads what `to_bytes` has returned, in any release. Raises ProtocolError for malformed
        bytes."""
        return cls(*decode(data))


def contents_of(delta: Delta) -> tuple[str, tuple[Log, ...]]:
    """Returns the kind and the logs of a delta. It is no method, since those are all public."""
    return delta._kind, delta._logs


def decode(data: bytes) -> tuple[str, tuple[Log, ...]]:
    """Returns the kind and the logs in the bytes of a delta. Raises ProtocolError."""
    body, checksum = data[:-CHECKSUM_BYTES], data[-CHECKSUM_BYTES:]
    try:
        if zlib.crc32(body).to_bytes(CHECKSUM_BYTES, "big") != checksum:
            raise ValueError("the checksum is wrong, so they may be truncated or damaged")
        number, kind, logs = _array(msgpack.unpackb(body, use_list=False))
        if number == 1:
            logs = tuple(map(_from_format_1, _array(logs)))
        elif number != FORMAT:
            raise ValueError(f"this nsync reads only formats 1 and {FORMAT}")
        if kind not in (SET, MAP):
            raise ValueError("they describe neither a set nor a map")
        _check_logs(logs)
    except MSGPACK_ERRORS as error:
        raise ProtocolError(
            f"these {len(data)} bytes are not a valid delta: {str(error) or 'invalid msgpack'}"
        ) from error
    return kind, logs


def _from_format_1(log: object) -> Log:
    author, base, last, writes = _array(log)
    changes = tuple(
        (seq, ms, logical, (key,), (None if value is None else from_packed(value),), seen)
        for seq, ms, logical, key, value, seen in map(_array, _array(writes))
    )
    return (author, base, last, changes)


def _check_logs(logs: Any) -> None:
    # A change may refer to any log, so all logs are checked before the first change.
    authors = set()
    for log in _array(logs):
        author, base, last, _ = _array(log)
        if type(author) is not str:
            raise ValueError("an author is not a string")
        if author in authors:
            raise ValueError("an author is listed twice")
        if not (type(base) is type(last) is int and 0 <= base <= last and last > 0):
            raise ValueError("a version is out of range")
        authors.add(author)
    for _, previous, last, changes in logs:
        for change in _array(changes):
            seq, ms, logical, keys, values, seen = _array(change)
            if not (type(seq) is int and previous < seq <= last):
                raise ValueError("a change is out of order")
            if not (type(ms) is type(logical) is int and 0 <= ms <= STAMP_MAX and 0 <= logical <= STAMP_MAX):
                raise ValueError("a timestamp is out of range")
            if not (type(keys) is type(values) is tuple and len(keys) == len(values) > 0):
                raise ValueError("a change must have keys, and a value for each")
            check_keys(keys)
            check_values(values)
            if seen != ():
                _check_seen(seen, logs)
            previous = seq


def _check_seen(seen: object, logs: Sequence[Log]) -> None:
    for index, seq in map(_array, _array(seen)):
        if not (type(index) is int and 0 <= index < len(logs)):
            raise ValueError("a change follows an unknown author")
        _, _, last, _ = logs[index]
        if not (type(seq) is int and 0 < seq <= last):
            raise ValueError("a change follows an unknown change")


def _array(value: object) -> tuple[Any, ...]:
    if type(value) is not tuple:
        raise ValueError(f"an array is expected, not {type(value).__name__}")
    return value
