"""Tests the limits of a delta, at their exact values."""

from __future__ import annotations

import zlib

import msgpack
import pytest

from nsync.crdt import Delta, ORSet
from nsync.errors import ProtocolError


def nested(depth):
    return ("key",) if depth == 1 else (nested(depth - 1),)


def test_a_key_has_at_most_16_levels():
    files = ORSet([nested(16)])
    assert files.copy() == {nested(16)}
    with pytest.raises(TypeError, match="too deeply"):
        files.add(nested(17))


def read(number=2, base=2, last=5, seqs=(3, 5), ms=0, logical=0, seen=(0, 1), author="b", keys=("k",), values=(None,)):
    """Reads a delta with two logs, of which the second has writes."""
    writes = [[seq, ms, logical, keys, values, [seen]] for seq in seqs]
    body = msgpack.packb([number, "set", [["a", 0, 2, []], [author, base, last, writes]]])
    return Delta.from_bytes(body + zlib.crc32(body).to_bytes(4, "big"))


@pytest.mark.parametrize(
    "parts",
    [
        {},
        {"base": 0, "last": 1, "seqs": [1]},
        {"base": 5, "seqs": []},
        {"seqs": [3, 4, 5]},
        {"ms": 2**48, "logical": 2**48},
        {"seen": (0, 2)},
        {"seen": (1, 1)},
    ],
    ids=str,
)
def test_a_delta_at_a_limit_is_read(parts):
    assert len(read(**parts)) == len(parts.get("seqs", (3, 5)))


@pytest.mark.parametrize(
    ("parts", "problem"),
    [
        *(({"number": number}, "only formats 1 and 2") for number in (0, 3)),
        *(({"base": base, "seqs": []}, "version is out of range") for base in (-1, 6, True)),
        *(({"base": 0, "last": last, "seqs": []}, "version is out of range") for last in (-1, 0, True)),
        *(({"seqs": seqs}, "out of order") for seqs in ([2], [6], [3, 3], [4, 4], [4, 3])),
        *(({part: value}, "timestamp is out of range") for part in ("ms", "logical") for value in (-1, 2**48 + 1)),
        *(({"seen": (index, 1)}, "unknown author") for index in (-1, 2)),
        *(({"seen": (0, seq)}, "unknown change") for seq in (0, 3)),
        *(({"keys": keys}, "a value for each") for keys in ([], ["k", "l"], "k")),
        ({"keys": [], "values": []}, "a value for each"),
        *(({"keys": [key]}, "a key must be") for key in (True, 1.5, ["k", 1.5], [["k", {}]])),
        *(({"values": [value]}, "not packed") for value in (True, 1.5, [], {})),
        *(({"values": [value]}, "not a valid delta") for value in (b"", b"\xc1", b"\x01\x01")),
        ({"author": "a"}, "listed twice"),
    ],
    ids=str,
)
def test_a_delta_beyond_a_limit_is_refused(parts, problem):
    with pytest.raises(ProtocolError, match=problem):
        read(**parts)
