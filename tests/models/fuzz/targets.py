"""Checks what must hold for every decoder, whatever bytes it gets. It raises RejectedSegment, or
finds a value that has exactly these bytes. It accepts what the protocol allows (`oracle`), and
nothing else. It takes little memory."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from typing import Any, NamedTuple, Optional

from nsync.core.log.segment import FRAME_BYTES_MAX, OPS_MAX, decode_frame, decode_header, encode_header
from nsync.core.namespace import codec
from nsync.core.namespace.keys import anchor_of, fact_of, from_key_bytes, from_wire, key_bytes, scope_of, typed_key
from nsync.core.namespace.ops import STATEMENTS_KIND, checked_op, count_ops, decode_ops, is_sheet
from nsync.errors import RejectedSegment
from tests.conformance.vocabulary import encoded
from tests.models.fuzz import oracle, wire


class Target(NamedTuple):
    good: list[bytes]
    check: Callable[[bytes], None]
    decode: Callable[[bytes], Any]


def tried(decode: Callable[[bytes], Any], raw: bytes) -> Optional[Any]:
    """Returns what `decode` makes of `raw`, in a tuple. Returns None if it refuses `raw` with a
    text that fits into a log."""
    try:
        return (decode(raw),)
    except RejectedSegment as error:
        assert 0 < len(str(error)) < 300, error
        assert "\n" not in str(error), error
        return None


def check_value(raw: bytes) -> None:
    found = tried(lambda raw: codec.decode(raw, "value"), raw)
    try:
        expected = oracle.value_of(raw)
    except oracle.NotCanonical:
        assert found is None, found
        return
    assert found is not None
    assert repr(found[0]) == repr(expected)  # as texts: 1 is equal to True
    assert codec.encode(found[0]) == raw


def check_op(raw: bytes) -> None:
    found = tried(decode_ops, raw)
    assert (found is not None) == oracle.is_op(raw), found
    if found is None:
        return
    op = checked_op(raw)
    assert codec.encode(op) == raw
    assert len(found[0]) == count_ops(raw)
    if is_sheet(raw):
        assert [encoded(said) for said in found[0]] == [codec.encode(one) for one in oracle.ops_of(raw)]
        return
    ((said,),) = found
    assert not said or encoded(said) == raw
    for one, at in zip(said, op[1:]) if op[0] == STATEMENTS_KIND else ():
        assert one.key == from_wire(at[0]) == typed_key(at[0]) == from_key_bytes(key_bytes(at[0]))
        assert type(one.key) is type(typed_key(at[0]))
        assert scope_of(one.key) == scope_of(at[0]) == scope_of(fact_of(one.key))
        assert anchor_of(at[0]) == anchor_of(one.key) == anchor_of(anchor_of(one.key))


def check_header(raw: bytes) -> None:
    found = tried(decode_header, raw)
    assert found is None or encode_header(found[0]) == raw


def check_frame(raw: bytes) -> None:
    found = tried(decode_frame, raw)
    assert found is None or found[0].frame == raw
    parts = codec.split(raw, OPS_MAX)
    slowly = tried(lambda raw: codec.decode(raw, "segment", items_max=OPS_MAX), raw)
    assert parts == (slowly[0] if slowly is not None and _is_frame(slowly[0]) else None)


def _is_frame(parts: Any) -> bool:
    if type(parts) is not tuple or len(parts) != 3 or type(parts[2]) is not tuple:
        return False
    return all(type(part) is bytes for part in (*parts[:2], *parts[2]))


TARGETS = {
    "value": Target([*wire.OPS, *wire.HEADERS], check_value, lambda raw: codec.decode(raw, "value")),
    "op": Target(wire.OPS, check_op, decode_ops),
    "header": Target(wire.HEADERS, check_header, decode_header),
    "frame": Target(wire.FRAMES, check_frame, decode_frame),
}

PEAK_BYTES_MAX = {"value": 3 << 20, "op": 3 << 20, "header": 10 << 20, "frame": 3 << 20}
"""For inputs of at most 64 KiB. The msgpack library can make an array on each of its 1024 levels:
with 256 items, or with 1001 items in headers."""

SHEET_PEAK_BYTES_MAX = 48 << 20
"""For a sheet of 4096 files. Its columns may have 4 MiB. Texts with 4 bytes for each character take
four times as much, and the same once more while they are checked. And msgpack can reserve 32 KiB on
each of its 1024 levels."""


def peak_bytes(decode: Callable[[bytes], Any], raw: bytes) -> int:
    """Returns how many bytes decoding allocates at most, without its input."""
    assert len(raw) <= FRAME_BYTES_MAX
    tracemalloc.start()
    try:
        tried(decode, raw)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
