"""Compares the index of contents with a comparison in pairs."""

from __future__ import annotations

from itertools import product

from nsync.records.same_bytes import SameBytes


def test_files_fit_if_they_agree_in_the_size_and_in_each_checksum_that_both_have():
    contents = list(product([1, 2], ["a", "b", None], ["m", "n", None]))
    index = SameBytes((content, content) for content in contents)
    for asked in contents:
        expected = [
            other for other in contents if all(None in pair or pair[0] == pair[1] for pair in zip(asked, other))
        ]
        assert sorted(index.fitting(asked), key=contents.index) == expected
        assert [other for other in contents if SameBytes([(other, None)]).has(asked)] == expected
