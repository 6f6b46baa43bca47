"""Describes the branches of a log. If an author signs two histories, its log becomes a tree, and
every branch is valid (R4.4, R4.5).

This happens when a backup is restored, a machine is cloned, or a key is stolen. In each case what
was signed is valid, as if another author of the same instance had signed it. A branch begins with a
segment that does not continue the end of the stored log; it may begin within a changeset. The order
of arrival decides which of two histories becomes the branch, and which one continues the log before
it. No reading depends on that.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple, Optional, Protocol

BRANCHES_MAX = 64
"""How many branches one author may have. A database is restored now and then, and two machines
that run at once make one more. Only an attacker makes more. Then the honest instance continues with
another key, which is another author. The limit does not hold for segments that another
organisation's segment names (R4.6)."""

OPEN = (1 << 63) - 1
"""The end of a branch that is valid to its very end, however long it becomes."""


class Branch(Protocol):
    """Describes a sequence of segments of one author, each continuing the one before."""

    @property
    def parent(self) -> Optional[int]:
        """Returns the branch that it leaves after `first` - 1; None if it begins the log."""

    @property
    def first(self) -> int:
        """Returns the seq of its first op."""


class LogPosition(NamedTuple):
    """Names a position in a log with branches: op `seq` of `branch`."""

    branch: int
    seq: int


BranchPath = tuple[LogPosition, ...]
"""Stands for the path from the beginning of a log to a position: each branch on it, with the last
seq on that branch."""


def path_to(branches: Mapping[int, Branch], position: LogPosition) -> BranchPath:
    """Returns the path from the beginning of the log to `position`."""
    backwards = [position]
    branch = branches[position.branch]
    while branch.parent is not None:
        backwards.append(LogPosition(branch.parent, branch.first - 1))
        branch = branches[branch.parent]
    return tuple(reversed(backwards))


def passes(path: BranchPath, position: LogPosition) -> bool:
    """Tells whether `path` contains `position`."""
    return any(position.branch == part.branch and position.seq <= part.seq for part in path)


def counted_until(branches: Mapping[int, Branch], ends: Optional[Collection[LogPosition]]) -> dict[int, int]:
    """Returns the last valid seq on each branch of a log.

    While the key is valid, `ends` is None and every branch is valid to its end. Once the key is
    revoked, only what leads to one of `ends`, its last valid positions, stays valid.
    """
    if ends is None:
        return dict.fromkeys(branches, OPEN)
    last_valid = dict.fromkeys(branches, 0)
    for end in ends:
        for position in path_to(branches, end):
            last_valid[position.branch] = max(position.seq, last_valid[position.branch])
    return last_valid
