"""Lists the members for readers, and says of which ones this member may lack changes.

When a member fails, that tells a reader whether this one can answer in its place.
"""

from __future__ import annotations

from typing import Any

from sqlalchemy import Connection, func, select

from nsync.core.charter.charter import Charter
from nsync.store import schema
from nsync.store.logs import progress
from nsync.store.peers import peer_table, running_nodes
from nsync.web.public.view import PublicView

_BRANCH = schema.branch.c


def listed(view: PublicView, now_ms: int) -> list[dict[str, Any]]:
    """Returns the instances that are not closed, by name."""
    behind = _behind(view.session.connection(), view.charter, now_ms) - {view.me}
    return [
        {"name": one.name, "rucio": one.rucio, "me": one.name == view.me, "changes_pending": one.name in behind}
        for one in sorted(view.charter.instances, key=lambda one: one.name)
        if not one.is_closed
    ]


def _behind(connection: Connection, charter: Charter, now_ms: int) -> set[str]:
    """Returns the instances with changes that are known and not applied; all if no node runs."""
    if not any(node.runs(now_ms) for node in running_nodes.load(connection)):
        return {instance.name for instance in charter.instances}
    query = select(_BRANCH.author, func.max(_BRANCH.last), func.max(_BRANCH.applied)).group_by(_BRANCH.author)
    logs = connection.execute(query).all()
    applied = {author: seq for author, _, seq in logs}
    ends = [(author, last) for author, last, _ in logs]
    ends += [(head.author, head.seq) for head in progress.believed_heads(peer_table.load(connection), charter)]
    authors = {author for author, seq in ends if seq > applied.get(author, 0)}
    return {
        instance.name
        for instance in charter.instances
        if any(key.author in authors and key.ends is None for key in instance.keys)  # not what was revoked
    }
