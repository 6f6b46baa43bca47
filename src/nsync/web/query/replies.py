"""Checks and merges what several instances answer about DIDs.

Any of them may be wrong, or may lie. Then it can add lines of its own, which have its name. It
cannot hide or change what others answer.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Optional

from nsync.web.auth.rights import DidName

Line = dict[str, Any]
"""What Rucio says about a DID. `instances` has the names of those who say so."""


class Reply(NamedTuple):
    """Holds what one instance answers."""

    lines: Sequence[Line] = ()
    problem: Optional[str] = None
    """Why it has no answer; None in the normal case."""
    has_more: bool = False
    """Tells whether more DIDs follow after these."""
    is_absent: bool = False
    """Tells whether it says that there is no such DID."""
    timed_out: bool = False
    """Tells whether the problem is that it did not answer this query in time."""

    def state(self) -> dict[str, Any]:
        """Returns what the header Nsync-Instances says of the instance."""
        return {} if self.problem is None else {"problem": self.problem, "timed_out": self.timed_out}


def read_lines(raw: bytes) -> list[Line]:
    """Returns the lines of an answer. Raises ValueError if one of them is not about a DID."""
    lines = [json.loads(line) for line in raw.splitlines() if line.strip()]
    for line in lines:
        if not isinstance(line, dict) or not all(isinstance(line.get(key), str) for key in ("scope", "name")):
            raise ValueError("a line does not describe a DID")
        f"{line['scope']}:{line['name']}".encode()  # raises UnicodeEncodeError for half characters
    return lines


def did_in(line: Line) -> DidName:
    """Returns the DID that a line is about."""
    return DidName(line["scope"], line["name"])


def check_page(reply: Reply, after: Optional[DidName], limit: int) -> Reply:
    """Returns a reply with DIDs that are in order, and that follow `after`. Only a page with
    `limit` DIDs may have another one after it. Otherwise, returns a reply with this problem: to
    merge such a page could hide other DIDs, or never end."""
    dids = [after or DidName("", ""), *map(did_in, reply.lines)]
    least = limit if reply.has_more else 0
    if least <= len(reply.lines) <= limit and all(a < b for a, b in zip(dids, dids[1:])):
        return reply
    return Reply(problem="its answer is wrong: the DIDs are not in order, or do not follow the previous page")


def merge(replies: Mapping[str, Reply]) -> list[Line]:
    """Returns each different line once, sorted by DID, with the instances that say so."""
    by_content: dict[str, Line] = {}
    for name, reply in replies.items():
        for line in reply.lines:
            merged = by_content.setdefault(json.dumps(line, sort_keys=True), {**line, "instances": []})
            if name not in merged["instances"]:
                merged["instances"].append(name)
    return sorted(by_content.values(), key=did_in)


def merge_pages(replies: Mapping[str, Reply], limit: int) -> tuple[list[Line], Optional[DidName]]:
    """Merges the next page of each instance to one with at most `limit` DIDs.

    Also returns the DID after which the following page begins; None if there is none. What follows
    the last DID of an unfinished page is not known yet. So no later DID is shown.
    """
    lines = merge(replies)
    ends = [did_in(reply.lines[-1]) for reply in replies.values() if reply.has_more]
    dids = sorted(set(map(did_in, lines)))
    if len(dids) > limit:
        ends.append(dids[limit - 1])
    if not ends:
        return lines, None
    return [line for line in lines if did_in(line) <= min(ends)], min(ends)
