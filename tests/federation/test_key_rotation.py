"""Tests when the records of the nodes allow an old key to be revoked."""

from __future__ import annotations

import pytest

from nsync.federation.key_rotation import why_old_key_is_needed
from nsync.store.peers.running_nodes import NodeRecord

NOW_MS, HOUR_MS = 10**12, 3_600_000


def node(key: str, file: str, ended_ms_ago: int | None = None) -> NodeRecord:
    return NodeRecord("another host 1 1", NOW_MS - (ended_ms_ago or 0), ended_ms_ago is not None, "", key, file)


@pytest.mark.parametrize(
    ("nodes", "file_with_new", "is_needed"),
    [
        ([node("new", "pod")], None, False),
        ([node("old", "pod")], "here", True),
        ([node("old", "here")], "here", True),
        ([node("new", "pod"), node("old", "second pod")], "here", True),
        ([node("new", "pod"), node("old", "replaced pod", 30_000)], None, False),
        ([node("old", "pod", HOUR_MS)], "here", True),
        ([node("old", "here", HOUR_MS)], "here", False),
        ([node("old", "here", HOUR_MS)], None, True),
        ([node("new", "pod", HOUR_MS)], None, False),
        ([node("", "", HOUR_MS)], "here", True),  # as an earlier release has left it
        ([], "here", False),
        ([], None, True),
    ],
)
def test_a_key_is_needed_unless_each_node_is_known_to_have_the_new_one(
    nodes: list[NodeRecord], file_with_new: str | None, is_needed: bool
) -> None:
    assert (why_old_key_is_needed(nodes, "new", file_with_new, NOW_MS) is not None) is is_needed
