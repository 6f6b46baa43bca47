"""Makes the bytes of valid and odd deltas, without `nsync.crdt`."""

from __future__ import annotations

import zlib

import msgpack

CONTENT = [
    2,
    "map",
    [
        ["a", 0, 1, []],
        ["b", 0, 2, [[1, 5, 0, ["k", "list"], [7, b"\x90"], [[0, 1]]], [2, 5, 1, ["gone"], [None], []]]],
    ],
]
FORMAT_1 = [1, "map", [["a", 0, 1, []], ["b", 0, 2, [[1, 5, 0, "k", b"\x07", [[0, 1]]], [2, 5, 1, "gone", None, []]]]]]


def sealed(content):
    body = msgpack.packb(content)
    return body + zlib.crc32(body).to_bytes(4, "big")


def variants(content):
    """Yields `content` with each of its parts replaced by each odd value."""
    yield from (None, True, -1, 0, 3, (1 << 64) - 1, 1.5, "a", b"\xc1", [], [[]], {"a": 1}, msgpack.ExtType(1, b"x"))
    if isinstance(content, list):
        for index, part in enumerate(content):
            for variant in variants(part):
                yield [*content[:index], variant, *content[index + 1 :]]
