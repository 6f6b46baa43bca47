"""Tests how amounts of bytes are read."""

from __future__ import annotations

import pytest

from nsync.cli.amounts import bytes_in


@pytest.mark.parametrize(
    ("text", "count"), [("7B", 7), ("10TB", 10**13), ("1.5 gb", 15 * 10**8), ("2TiB", 2**41), ("3k", 3000)]
)
def test_a_size_is_read_by_its_unit(text: str, count: int) -> None:
    assert bytes_in(text) == count


@pytest.mark.parametrize("text", ["", "10", "0GB", "-1TB", "1,5TB", "10 TBs", "1iB", "10EB", "nanTB"])
def test_what_is_no_size_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"is no size|should be between"):
        bytes_in(text)
