"""Lists the members for readers, and says of which ones this member may lack changes.

That tells a reader whether a list or a "not found" of this member is final.
"""

from __future__ import annotations

from typing import Any, Optional

from sqlalchemy import Connection, func, select

from nsync.core.charter.charter import Charter, organisation_of
from nsync.rucio_access.tables.scope_names import stored_swaps
from nsync.store import backlog, schema
from nsync.store.logs import progress
from nsync.store.peers import peer_table, running_nodes
from nsync.web.public.view import PublicView

_BRANCH = schema.branch.c


def listed(view: PublicView, scope: Optional[str], now_ms: int) -> list[dict[str, Any]]:
    """Returns the instances that are not closed, by name."""
    behind = pending(view.session.connection(), view.charter, scope, now_ms) - {view.me}
    return [
        {
            "name": instance.name,
            "rucio": instance.rucio,
            "me": instance.name == view.me,
            "changes_pending": instance.name in behind,
        }
        for instance in sorted(view.charter.instances, key=lambda instance: instance.name)
        if not instance.is_closed
    ]


def pending(connection: Connection, charter: Charter, scope: Optional[str], now_ms: int) -> set[str]:
    """Returns the open instances whose changes in a scope may be missing here. Only its home
    publishes in a scope. One without a home may have got any in a newer charter."""
    names = {instance.name for instance in charter.instances if not instance.is_closed}
    if scope and (home := charter.home(scope)):
        names = {name for name in names if organisation_of(name) == home.name}
    return names & _behind(connection, charter, now_ms)


def pending_for_user(connection: Connection, charter: Charter, scope: str, now_ms: int) -> set[str]:
    """Does the same for a scope by its name in this Rucio, or for "*". Users have private scopes
    too, which are those without a home."""
    if scope == "*":
        return pending(connection, charter, None, now_ms)
    common = stored_swaps(connection).get(scope, scope)
    if charter.home(common) is None:
        return set()
    return pending(connection, charter, common, now_ms)


def _behind(connection: Connection, charter: Charter, now_ms: int) -> set[str]:
    """Returns the instances with changes that are known and not applied; all if no node works."""
    if not running_nodes.any_works(connection, now_ms):
        return {instance.name for instance in charter.instances}
    query = select(_BRANCH.author, func.max(_BRANCH.last), func.max(_BRANCH.applied)).group_by(_BRANCH.author)
    logs = connection.execute(query).all()
    applied = {author: seq for author, _, seq in logs}
    ends = [(author, last) for author, last, _ in logs]
    ends += [(head.author, head.seq) for head in progress.believed_heads(peer_table.load(connection), charter)]
    ends += [(head.author, head.seq) for head in backlog.load(connection).targets]
    authors = {author for author, seq in ends if seq > applied.get(author, 0)}
    return {
        instance.name
        for instance in charter.instances
        if any(key.author in authors and key.ends is None for key in instance.keys)  # not what was revoked
    }
