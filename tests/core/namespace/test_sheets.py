"""Tests of sheets: a sheet says the same as one op for each of its files, in fewer bytes."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nsync.core.log.segment import EMPTY, OPS_MAX, Segment, build_changeset, decode_frame
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, Identity, Replica, Rse
from nsync.core.namespace.ops import (
    Assert,
    checked_op,
    count_ops,
    decode_op,
    decode_ops,
    encode_op,
    is_sheet,
    numbered,
    stored_op,
)
from nsync.core.namespace.sheets import (
    FILES_MAX,
    LINKS_MAX,
    NAME_CHARS_MAX,
    SHEET_BYTES_MAX,
    Location,
    Sheet,
    SheetParent,
    encode_sheet,
    hashed_paths,
    make_sheet,
    read_sheet,
)
from nsync.crdt.clock import Stamp
from nsync.errors import RejectedSegment
from tests.conformance.make import NOW_MS, UNKNOWN_OP
from tests.conformance.vocabulary import METADATA
from tests.support.fixed_keys import AUTHOR, CHARTER, KEYS

pytestmark = pytest.mark.quick


DATASET = SheetParent(fields.ATTACHMENT, "atlas", "d1")
ARCHIVE = SheetParent(fields.CONSTITUENT, "atlas", "a1.zip")


def sheet_of(count: int, **changes: Any) -> Sheet:
    """Returns a sheet of `count` files of different sizes."""
    names = [f"f{number:04}" for number in range(count)]
    parts = {
        "scope": "atlas",
        "parents": [DATASET],
        "locations": [],
        "names": names,
        "columns": {"bytes": range(count)},
    }
    return make_sheet(**{**parts, **changes})


def test_a_sheet_says_everything_about_each_file() -> None:
    places = [Location("belle2", "TAPE", ("x/f0000", "x/f0001")), Location("cms", "DISK", None)]
    columns = {"bytes": (5, 6), "md5": (bytes(16),) * 2, "events": (7, 7), "project": ("p", "q"), "guid": (None, None)}
    raw = encode_sheet(sheet_of(2, parents=[DATASET, ARCHIVE], locations=places, columns=columns))
    file = Did("atlas", "f0001")
    assert decode_ops(raw)[1] == (
        Assert(file, Identity("F", 6, None, bytes(16))),
        Assert(Attachment(Did("atlas", "d1"), file), True),
        Assert(Constituent(Did("atlas", "a1.zip"), file), True),
        Assert(Replica(file, Rse("belle2", "TAPE")), "x/f0001"),
        Assert(Replica(file, Rse("cms", "DISK")), hashed_paths("atlas", ["f0001"])[0]),
        Assert(Attribute(file, "events"), 7),
        Assert(Attribute(file, "project"), "q"),
    )
    assert decode_op(raw) == decode_ops(raw)[0] + decode_ops(raw)[1]


_TEXTS = st.text(st.characters(exclude_categories=["Cs", "Cc", "Zl", "Zp"]), min_size=1, max_size=8)
_VALUES: dict[str, st.SearchStrategy[Any]] = {
    "bytes": st.integers(0, fields.BYTES_MAX),
    "adler32": st.binary(min_size=4, max_size=4),
    "md5": st.binary(min_size=16, max_size=16),
    **{
        name: {str: _TEXTS, bool: st.booleans(), bytes: st.just(value)}.get(type(value), st.integers(0, 1 << 50))
        for name, value in METADATA.items()
    },
}


@st.composite
def sheets(draw: st.DrawFn) -> Sheet:
    names = sorted(draw(st.sets(_TEXTS, min_size=1, max_size=5)))

    def column(values: st.SearchStrategy[Any]) -> Any:
        return draw(st.lists(values, min_size=len(names), max_size=len(names)).map(tuple))

    stated = {"bytes", *draw(st.sets(st.sampled_from(sorted(_VALUES)), max_size=4))}
    holders = draw(st.sets(st.builds(SheetParent, st.sampled_from([3, 4]), st.just("other"), _TEXTS), max_size=3))
    rses = sorted(draw(st.sets(st.tuples(_TEXTS, _TEXTS), max_size=3)))
    places = [Location(*rse, column(_TEXTS) if draw(st.booleans()) else None) for rse in rses]
    return make_sheet(draw(_TEXTS), sorted(holders), places, names, {name: column(_VALUES[name]) for name in stated})


@given(sheets())
def test_a_sheet_comes_back_and_is_equal_to_single_ops(sheet: Sheet) -> None:
    raw = encode_sheet(sheet)
    assert is_sheet(raw)
    assert count_ops(raw) == len(sheet.names)
    assert read_sheet(checked_op(raw)) == read_sheet(stored_op(raw)) == sheet
    for index, said in enumerate(decode_ops(raw)):
        assert {tuple(one.key): one.value for one in said if isinstance(one, Assert)} == sheet.statements(index)
        assert decode_ops(encode_op(said)) == (said,)  # type: ignore[arg-type]


@given(sheets(), st.data())
def test_a_part_of_a_sheet_says_the_same_about_its_files(sheet: Sheet, data: st.DataObject) -> None:
    indexes = sorted(data.draw(st.sets(st.integers(0, len(sheet.names) - 1), min_size=1)))
    part = sheet.only(indexes)
    assert [part.statements(i) for i in range(len(indexes))] == [sheet.statements(i) for i in indexes]
    assert read_sheet(checked_op(encode_sheet(part))) == part
    assert sheet.only(range(len(sheet.names))) == sheet


def test_equal_values_are_said_once_and_missing_ones_never() -> None:
    sheet = sheet_of(2, columns={"bytes": (5, 5), "events": (1, 2), "guid": (None, None)})
    assert (sheet.same, sheet.columns) == ({"bytes": 5}, {"events": (1, 2)})
    assert (sheet.only([1]).same, sheet.only([1]).columns) == ({"bytes": 5, "events": 2}, {})


@pytest.mark.parametrize(
    "changes",
    [
        {"names": ["f"] * 2},
        {"names": ["g", "f"]},
        {"names": ["f", "x" * (NAME_CHARS_MAX + 1)]},
        {"parents": [ARCHIVE, DATASET]},
        {"parents": [SheetParent(fields.ATTACHMENT, "atlas", f"d{i:02}") for i in range(LINKS_MAX + 1)]},
        {"parents": [SheetParent(fields.CONSTITUENT, "atlas", "f0001")]},
        {"locations": [Location("cms", f"RSE{i:02}", None) for i in range(LINKS_MAX + 1)]},
        {"locations": [Location("cms", "DISK", ("a",))]},
        {"columns": {"events": (1, 2)}},
        {"columns": {"bytes": (1, None)}},
        {"columns": {"bytes": (1, 2), "closed": (True, True)}},
    ],
)
def test_nobody_writes_a_sheet_that_peers_refuse(changes: dict[str, Any]) -> None:
    encode_sheet(sheet_of(2))
    with pytest.raises(RejectedSegment):
        encode_sheet(sheet_of(2, **changes))


def test_a_sheet_has_limits() -> None:
    largest = encode_sheet(sheet_of(FILES_MAX))
    assert len(decode_ops(largest)) == count_ops(largest) == FILES_MAX
    with pytest.raises(RejectedSegment, match="1 to 4096 files"):
        encode_sheet(sheet_of(FILES_MAX + 1))
    with pytest.raises(RejectedSegment, match=f"an op has {SHEET_BYTES_MAX + 1} bytes; at most {SHEET_BYTES_MAX}"):
        checked_op(largest + bytes(SHEET_BYTES_MAX + 1 - len(largest)))


def test_paths_are_those_of_rucio() -> None:
    assert hashed_paths("data18", ["f1"]) == ["data18/7f/1f/f1"]
    translation = pytest.importorskip("rucio.rse.translation").RSEDeterministicTranslation
    for scope in ("data18", "mc.x", "user.jdoe", "group.phys-higgs", "größe"):
        expected = translation._RSEDeterministicTranslation__hash(scope, "ü.root", "RSE", {}, {})
        assert hashed_paths(scope, ["ü.root"]) == [expected]


def changeset(ops: list[bytes]) -> list[Segment]:
    ends = {"federation": CHARTER.federation, "author": AUTHOR["atlas"], "tip": EMPTY, "stamp": Stamp(NOW_MS, 0)}
    return list(build_changeset(ops, **ends, deps=[], sign=KEYS["atlas"].sign))  # type: ignore[arg-type]


def test_each_file_of_a_sheet_has_its_own_number() -> None:
    ops = [UNKNOWN_OP, encode_sheet(sheet_of(300)), encode_sheet(sheet_of(1)), UNKNOWN_OP]
    (segment,) = changeset(ops)
    assert (segment.header.n, segment.header.last) == (303, 303)
    assert decode_frame(segment.frame) == segment
    assert list(numbered(segment.ops, segment.header.first, segment.header.n)) == list(zip([1, 2, 302, 303], ops))


def test_a_segment_has_no_more_numbers_than_ops_are_allowed() -> None:
    half, whole = encode_sheet(sheet_of(OPS_MAX // 2)), encode_sheet(sheet_of(OPS_MAX))
    segments = changeset([half, half, UNKNOWN_OP, whole, half, UNKNOWN_OP, half])
    assert [segment.header.n for segment in segments] == [OPS_MAX, 1, OPS_MAX, OPS_MAX // 2 + 1, OPS_MAX // 2]
    assert [segment.header.first for segment in segments] == [1, 4097, 4098, 8194, 10243]
    assert all(decode_frame(segment.frame) == segment for segment in segments)
