"""Tests when bad files are too many."""

from __future__ import annotations

from nsync.core.namespace.keys import Did
from nsync.preservation.verify.scan import BadWindow


def test_a_bad_file_counts_once_although_it_is_in_several_datasets():
    window = BadWindow()
    for name in ("shared", "other", "shared", "shared"):
        window = window.after(Did("atlas", name), is_right=False)
    assert not window.is_too_bad(0.1, is_last=True)
    assert window.after(Did("atlas", "third"), is_right=False).is_too_bad(0.1, is_last=True)
