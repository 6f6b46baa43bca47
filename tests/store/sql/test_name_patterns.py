"""Tests the range of all texts with a prefix, in the order of their bytes."""

from __future__ import annotations

from hypothesis import example, given
from hypothesis import strategies as st

from nsync.store.sql.name_patterns import prefix_range

CHARS = "ab\ud7ff\ue000"


@given(st.text(f"{CHARS}\U0010ffff", max_size=4), st.text(CHARS, max_size=4))
@example("\ud7ff", "\ue000")
def test_the_range_has_the_texts_with_the_prefix(prefix: str, text: str) -> None:
    first, end = prefix_range(prefix)
    is_in_range = first.encode() <= text.encode() < end.encode()
    assert is_in_range == text.startswith(prefix.rstrip("\U0010ffff"))
