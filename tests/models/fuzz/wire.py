"""Makes bytes for the fuzz tests: random ones, good ones with small changes, and values that are
almost correct, some of them not in their canonical form."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgpack
import zstandard
from hypothesis import strategies as st

from nsync.core.namespace import fields
from tests.conformance import make, sheets
from tests.conformance.vocabulary import JSON_TEXT

OPS = [*(bytes.fromhex(row["bytes"]) for row in make.make_ops()), *sheets.ROWS.values()]
SEGMENTS = [make.first_of_cms(), *make.changeset(), make.with_sheets()]
HEADERS = [segment.header_bytes for segment in SEGMENTS]
FRAMES = [segment.frame for segment in SEGMENTS]


class Raw(bytes):
    """Holds bytes that are packed as they are, for forms that the library does not write."""


def nested(depth: int) -> Any:
    """Returns `depth` arrays, one inside the other."""
    return (nested(depth - 1),) if depth else None


ODD: list[Any] = [
    *(None, True, False, 0, 1, -1, 2, 3, 4, 5, 6, 7, 8, 9, 256, 65536, 1 << 32, 1 << 48, (1 << 48) + 1),
    *(
        fields.BYTES_MAX,
        fields.BYTES_MAX + 1,
        1 << 62,
        (1 << 62) + 1,
        (1 << 63) - 1,
        1 << 63,
        (1 << 64) - 1,
        -(1 << 63),
    ),
    *(0.0, 1.0, -1.5, float("nan"), float("inf")),
    *("", "F", "D", "C", "a", "a\nb", "a\x7fb", "\u2028", "\u2029", "ü"),
    *("x" * length for length in (255, 256, 260, 261, 1024, 1025)),
    *(
        fields.PUBLIC,
        fields.SUSPENDED,
        "10.5072/X",
        JSON_TEXT,
        "{}",
        "[1,2]",
        '"\\u0000"',
        "1.0",
        "1e5",
        "-0",
        "[[]]",
        '{"b":1,"a":2}',
    ),
    *(
        str(1 << 63),
        "1e999",
        "NaN",
        "[" * 32 + "]" * 32,
        "[" * 33 + "]" * 33,
        '"' + "x" * 59_998 + '"',
        '"' + "x" * 59_999 + '"',
    ),
    *("BAD", "meta", "events", "closed", "state", "opendata_meta", "json.x"),
    *(b"", bytes(4), bytes(15), bytes(16), b"F", b"PUBLIC"),
    *(
        (),
        (None,),
        ("a", "1"),
        (("a", "1"),),
        (("b", "1"), ("a", "1")),
        (("a", "1"), ("a", "1")),
        ("meta",),
        ("meta", "meta"),
    ),
    *(*map(nested, range(2, 10)), (None,) * 256, (None,) * 257),
    *(
        {},
        {"a": 1},
        Raw(b"\x82\xa1a\x01\xa1a\x02"),
        msgpack.ExtType(1, b""),
        msgpack.ExtType(1, b"x"),
        msgpack.Timestamp(1),
    ),
    *(
        Raw(b"\xc1"),
        Raw(b"\xc7\x00\x01"),
        Raw(b"\xa1\xff"),
        Raw(b"\xa3\xed\xa0\x80"),
        Raw(b"\xdc\xff\xff"),
        Raw(b"\xdd\xff\xff\xff\xff"),
    ),
]

_LEAVES = st.sampled_from(ODD) | st.integers(-(1 << 63), (1 << 64) - 1) | st.text(max_size=40) | st.binary(max_size=40)
VALUES = st.recursive(_LEAVES, lambda inner: st.lists(inner, max_size=4).map(tuple), max_leaves=12)


def unpacked(raw: bytes) -> Any:
    """Returns the value of good bytes. The body of a sheet is replaced by its columns."""
    tree = msgpack.unpackb(raw, use_list=False)
    if type(tree) is not tuple or len(tree) != 8 or tree[0] != 5:
        return tree
    return (*tree[:7], msgpack.unpackb(zstandard.ZstdDecompressor().decompress(tree[7]), use_list=False))


def pack_op(tree: Any, wide: Iterator[bool]) -> bytes:
    """Packs what `unpacked` returned, or what has become of it."""
    if type(tree) is tuple and len(tree) == 8 and tree[0] == 5 and type(tree[7]) is tuple:
        tree = (*tree[:7], sheets.stored(pack(tree[7], wide)))
    return pack(tree, wide)


def pack(value: Any, wide: Iterator[bool]) -> bytes:
    """Returns `value` as msgpack. If the next item of `wide` is true, a value takes the longest
    form of its kind."""
    longest = next(wide, False)
    if isinstance(value, Raw):
        return bytes(value)
    if isinstance(value, tuple) and not isinstance(value, msgpack.ExtType):
        head = b"\xdd" + len(value).to_bytes(4, "big") if longest else msgpack.Packer().pack_array_header(len(value))
        return head + b"".join(pack(item, wide) for item in value)
    if longest and type(value) is int and value < 1 << 63:
        return b"\xd3" + value.to_bytes(8, "big", signed=True)
    if longest and type(value) in (str, bytes):
        raw = value if type(value) is bytes else value.encode()
        return (b"\xc6" if type(value) is bytes else b"\xdb") + len(raw).to_bytes(4, "big") + raw
    return msgpack.packb(value)


def places(value: Any) -> list[tuple[int, ...]]:
    """Returns the position of each value in the tree `value`."""
    found: list[tuple[int, ...]] = [()]
    if isinstance(value, tuple):
        found += [(index, *below) for index, item in enumerate(value) for below in places(item)]
    return found


def put(value: Any, place: tuple[int, ...], other: Any) -> Any:
    if not place:
        return other
    return (*value[: place[0]], put(value[place[0]], place[1:], other), *value[place[0] + 1 :])


@st.composite
def almost(draw: st.DrawFn, good: list[bytes]) -> bytes:
    """Draws a good value with up to two parts replaced, doubled or dropped. Sometimes one part has
    a longer form than the canonical one."""
    tree = unpacked(draw(st.sampled_from(good)))
    for _ in range(draw(st.integers(0, 2))):
        place = draw(st.sampled_from(places(tree)))
        how = draw(st.sampled_from(["replace", "replace", "replace", "double", "drop"]))
        if how == "replace" or not place:
            tree = put(tree, place, draw(VALUES))
        else:
            *above, last = place
            parent = tree
            for index in above:
                parent = parent[index]
            tree = put(
                tree,
                tuple(above),
                parent[:last] + (parent[last : last + 1] * 2 if how == "double" else ()) + parent[last + 1 :],
            )
    longer = draw(st.none() | st.integers(0, 40))
    return pack_op(tree, iter([index == longer for index in range(41)]))


@st.composite
def mangled(draw: st.DrawFn, good: list[bytes]) -> bytes:
    """Draws good bytes with one to three small changes."""
    raw = bytearray(draw(st.sampled_from(good)))
    for _ in range(draw(st.integers(1, 3))):
        at = draw(st.integers(0, len(raw)))
        part = draw(st.binary(max_size=3))
        raw[at : at + draw(st.integers(0, 3))] = part
    return bytes(raw)


def hostile(good: list[bytes]) -> st.SearchStrategy[bytes]:
    """Draws anything that a peer may send in the place of one of `good`."""
    noise = st.binary(max_size=200)
    return st.one_of(almost(good), almost(good), mangled(good), VALUES.map(lambda value: pack(value, iter(()))), noise)


BOMBS = {
    f"{name} {count} deep": (head * count)[:65536]
    for count in (8, 200, 1100, 20_000)
    for name, head in {
        "arrays of 1": b"\x91",
        "arrays of 15": b"\x9f",
        "arrays of 256": b"\xdc\x01\x00",
        "arrays of 1000": b"\xdc\x03\xe8",
        "arrays of 4096": b"\xdc\x10\x00",
        "arrays of 65535": b"\xdc\xff\xff",
        "arrays of 4 thousand million": b"\xdd\xff\xff\xff\xff",
        "arrays of 15 that hold maps": b"\x9f\x81\xa0",
        "maps": b"\x81\xa0",
        "maps of 65535": b"\xde\xff\xff",
    }.items()
} | {
    "a byte string of 4 GB": b"\x91\xc6\xff\xff\xff\xff",
    "a text of 4 GB": b"\x91\xdb\xff\xff\xff\xff",
    "an extension of 4 GB": b"\x91\xc9\xff\xff\xff\xff\x01",
    "a frame of byte strings of 4 GB": b"\x93" + b"\xc6\xff\xff\xff\xff" * 10_000,
    "a frame of 4096 ops that are bombs": b"\x93\xc4\x00\xc4\x00\xdc\x10\x00" + b"\xdc\x10\x00" * 2000,
    "a statement of nothing but arrays": b"\x92\x01" + b"\x92\x92\x02\x90" * 5000,
    "JSON of nothing but arrays": msgpack.packb((1, ((7, "json.x", 2, "a", "b"), "[" * 60_000))),
    "JSON of empty arrays": msgpack.packb((1, ((7, "json.x", 2, "a", "b"), "[" + "[],[]," * 9_999 + "[]]"))),
    "JSON of one number": msgpack.packb((1, ((7, "json.x", 2, "a", "b"), "9" * 60_000))),
    "JSON of quotes": msgpack.packb((1, ((7, "json.x", 2, "a", "b"), '"' + "\\\\" * 29_000 + '"'))),
}
"""Inputs that cost a careless decoder much time or memory."""


def _sheet(columns: bytes, places: Any = (), **changes: Any) -> bytes:
    body = zstandard.ZstdCompressor().compress(columns)
    return sheets.Parts(4096, places=places, **changes).with_body(body)


_NAMES = tuple(f"{number:04}" for number in range(4096))
_PLACES = tuple(("cms", f"RSE{number:02}") for number in range(16))
_HOLDERS = tuple((3, "atlas", f"d{number:02}") for number in range(16))

SHEET_BOMBS = {
    "no columns, but 4 GB announced": sheets.Parts(4096).with_body(sheets.frame((1 << 32) - 1, b"")),
    "1 GiB of zeros": sheets.Parts(4096).with_body(sheets.repeated(b"\0", 1 << 30)),
    "1 GiB of zeros, and 4 MiB announced": sheets.Parts(4096).with_body(
        sheets.frame(1 << 22, sheets.repeated(b"\0", 1 << 30)[9:])
    ),
    "2 million small arrays": _sheet(b"\xdc\x10\x00" * 2 + b"\x91\xc0" * 2_000_000),
    "4 million empty arrays": _sheet(b"\xdc\x10\x00" * 2 + b"\x90" * 4_000_000),
    "arrays of 4096, 1000 deep": _sheet(b"\xdc\x10\x00" * 1000),
    "arrays of 4096, 9000 deep": _sheet(b"\xdc\x10\x00" * 9000),
    "long paths, with 4 bytes for each character": _sheet(
        msgpack.packb((_NAMES, tuple("x" * 1000 + "\U0001f600" for _ in _NAMES))), (("cms", "DISK", False),)
    ),
    "16 holders and 16 places": _sheet(
        msgpack.packb((_NAMES,)), tuple((*rse, True) for rse in _PLACES), holders=_HOLDERS
    ),
    "16 places with paths of their own": _sheet(
        msgpack.packb((_NAMES,) * 17), tuple((*rse, False) for rse in _PLACES), holders=_HOLDERS
    ),
}
"""Sheets of 4096 files that cost a careless decoder much memory. Only the last three are
allowed."""
