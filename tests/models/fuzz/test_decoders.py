"""Tests of the wire decoders with random and hostile bytes (R4.2): they raise only RejectedSegment,
accept one form of each value, and use little memory.

These tests run twice: with the C extension of msgpack, and in another process with its pure Python
version, which PyPy and some platforms use. `python -m tests.models.fuzz SECONDS` runs the same
checks for as long as you like.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from nsync.core.log.segment import FRAME_BYTES_MAX
from nsync.core.namespace import codec, fields
from nsync.core.namespace.ops import checked_op
from tests.conformance import make, sheets
from tests.models.fuzz import oracle, wire
from tests.models.fuzz.targets import PEAK_BYTES_MAX, SHEET_PEAK_BYTES_MAX, TARGETS, peak_bytes, tried

FIELDS = [field for _, field in fields._FIELDS] + [*fields.FILE_IDENTITY, "json.x", "later"]
_OPS = [wire.unpacked(raw) for raw in wire.OPS]
_STATEMENTS = {(1, said) for op in _OPS if op[0] == 1 for said in op[1:]}
_OTHERS = {op for op in _OPS if op[0] != 1 and len(wire.places(op)) < 32}
_TREES = sorted(_STATEMENTS | _OTHERS, key=repr)
"""Each statement of the test vectors in an op of its own, and the ops of other kinds. Sheets with
many values would take minutes."""
PURE = bool(os.environ.get("MSGPACK_PUREPYTHON"))


@pytest.mark.parametrize("what", TARGETS)
@given(st.data())
def test_what_decodes_encodes_to_the_same_bytes_and_the_rest_is_refused(what: str, data: st.DataObject) -> None:
    target = TARGETS[what]
    target.check(data.draw(wire.hostile(target.good)))


@pytest.mark.long
@pytest.mark.parametrize("part", range(8))
def test_odd_values_in_every_place_of_every_op(part: int) -> None:
    for tree in _TREES[part::8]:
        for place in wire.places(tree):
            for odd in wire.ODD:
                TARGETS["op"].check(wire.pack_op(wire.put(tree, place, odd), iter(())))


@pytest.mark.parametrize("field", FIELDS)
def test_odd_values_of_every_field(field: str) -> None:
    for fact in ((1, "a"), (2, "a", "b"), (5, "a", "b"), (6, "a", "b", "c", "d")):
        for odd in wire.ODD:
            TARGETS["op"].check(wire.pack((1, ((7, field, *fact), odd)), iter(())))
    for odd in wire.ODD:
        same = tuple(sorted({"bytes": 10, field: odd}.items()))
        TARGETS["op"].check(wire.pack_op((5, *sheets.PLAIN._replace(same=same)), iter(())))


@pytest.mark.parametrize("what", TARGETS)
@pytest.mark.parametrize("raw", wire.BOMBS.values(), ids=wire.BOMBS.keys())
def test_a_bomb_costs_little_memory(what: str, raw: bytes) -> None:
    TARGETS[what].check(raw)
    assert peak_bytes(TARGETS[what].decode, raw) < PEAK_BYTES_MAX[what]


@pytest.mark.parametrize("raw", wire.SHEET_BOMBS.values(), ids=wire.SHEET_BOMBS.keys())
def test_a_sheet_costs_little_memory(raw: bytes) -> None:
    assert len(raw) < 1 << 16
    assert peak_bytes(checked_op, raw) < SHEET_PEAK_BYTES_MAX


def test_only_the_last_three_of_these_sheets_are_allowed() -> None:
    assert [tried(checked_op, raw) is not None for raw in wire.SHEET_BOMBS.values()] == [False] * 7 + [True] * 3


def test_the_greatest_frame_costs_a_few_times_its_size() -> None:
    segment = make.first_of_cms()
    frame = codec.encode((segment.header_bytes, segment.signature, (bytes(256),) * 4096))
    assert peak_bytes(TARGETS["frame"].decode, frame) < 4 * len(frame)
    arrays = b"\x93\xc4\x00\xc4\x00\xdc\x01\x00" + (b"\xdc\x01\x00" + b"\x91\xc0" * 256) * 256
    assert len(arrays) < FRAME_BYTES_MAX
    assert peak_bytes(TARGETS["frame"].decode, arrays) < 60 * len(arrays)


def test_the_oracle_knows_the_vectors() -> None:
    assert all(map(oracle.is_op, wire.OPS))
    assert not any(oracle.is_op(raw) for raw, _ in {**make.refused_ops(), **sheets.refused_sheets()}.values())


@pytest.mark.long
@pytest.mark.skipif(PURE, reason="this process already runs without the C extension")
def test_all_of_this_and_the_vectors_without_the_c_extension() -> None:
    root = Path(__file__).parents[3]
    paths = ["tests/models/fuzz/test_decoders.py", "tests/core/namespace/test_codec.py", "tests/conformance"]
    command = [sys.executable, "-m", "pytest", "--noconftest", "-q", *paths]
    run = subprocess.run(
        command, cwd=root, env={**os.environ, "MSGPACK_PUREPYTHON": "1"}, capture_output=True, text=True
    )
    assert run.returncode == 0, run.stdout


def test_this_is_the_msgpack_that_was_asked_for() -> None:
    assert (msgpack.Packer.__module__ == "msgpack.fallback") == PURE
