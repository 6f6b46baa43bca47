"""Tests the versions of a set or map, and deltas that overlap."""

from __future__ import annotations

import pytest

from nsync.crdt import ORSet


def test_a_version_may_say_that_nothing_of_an_author_is_known():
    files = ORSet("ab")
    assert len(files.delta(since=dict.fromkeys(files.version, 0))) == 2


@pytest.mark.parametrize("version", [{"a": -1}, {"a": True}, {"a": 1.0}, {b"a": 1}])
def test_a_version_has_names_and_counts(version):
    with pytest.raises(TypeError, match="since"):
        ORSet().delta(since=version)
