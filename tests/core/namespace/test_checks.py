"""Tests the form in which the result of a check travels (R7.12)."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nsync.core.namespace import checks, codec, fields
from nsync.core.namespace.checks import BadFile, SignedCheck
from nsync.core.namespace.keys import Attribute, Did, Rse

pytestmark = pytest.mark.quick


KEY = checks.result_key(Rse("cms", "DISK"), Did("atlas", "d"))
BAD = BadFile("atlas", "f", checks.MISSING, False, (("atlas", "DISK"),))
RESULT = SignedCheck("atlas", "d", 1_700_000_000_000, checks.BY_READING, 3, 30, 1, 1, (BAD,))
VALUE = checks.result_value(RESULT)


def test_the_key_and_the_value_keep_their_bytes():
    assert KEY.field == "check.30984cb9055bc869b329f5fc55680e2c"
    assert codec.pack(VALUE[:9]).hex() == (
        "99a561746c6173a164cf0000018bcfe56800a472656164031e01019195a561746c"
        "6173a166a76d697373696e67c29192a561746c6173a44449534b"
    )
    assert checks.result_in(codec.load(codec.pack(VALUE))) == RESULT


def test_opened_and_unreadable_files_are_told_after_the_parts_that_released_nodes_read():
    result = RESULT._replace(is_opened=True, unreadable=1)
    value = checks.result_value(result)
    assert value == (*VALUE[:9], True, 1)
    assert checks.result_in(value) == result
    assert checks.result_in(value[:9]) == RESULT


def test_only_a_field_of_an_rse_is_a_result():
    assert checks.digest_in(KEY) == checks.digest_of(Did("atlas", "d"))
    assert checks.digest_in(Attribute(Did("atlas", "d"), KEY.field)) is None


def test_parts_that_later_versions_add_are_ignored():
    assert checks.result_in((*VALUE[:8], ((*VALUE[8][0], "more"),), "more")) == RESULT


@pytest.mark.parametrize("chars", [1, fields.NAME_CHARS_MAX])
def test_any_number_of_bad_files_fits_a_field_with_the_undeclared_ones_first(chars):
    many = [BAD._replace(name="\U0001f600" * chars, declared=number < 900) for number in range(1000)]
    value = checks.result_value(RESULT._replace(bad_files=1000, undeclared=100, bad=tuple(many)))
    fields.check_value(KEY, value)
    declared = [one.declared for one in checks.result_in(value).bad]
    assert declared == sorted(declared)
    assert declared.count(False) == min(100, len(declared)) > 0


@pytest.mark.parametrize(
    "wrong", [{"checked_ms": 1 << 62}, {"checked_ms": -1}, {"files": -1}, {"undeclared": 2}, {"method": "\x1b[2J"}]
)
def test_values_that_no_check_can_have_are_ignored(wrong):
    assert checks.result_in(checks.result_value(RESULT._replace(**wrong))) is None


@given(
    st.integers(0, len(VALUE) - 1),
    st.recursive(st.none() | st.booleans() | st.integers() | st.text(), lambda one: st.lists(one).map(tuple)),
)
def test_no_value_of_a_peer_raises_an_error(index, part):
    found = checks.result_in((*VALUE[:index], part, *VALUE[index + 1 :]))
    assert found is None or list(map(type, found)) == list(map(type, RESULT))
