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
    authors = _authors_with_unapplied_ops(connection, charter)
    return {
        instance.name
        for instance in charter.instances
        if any(key.author in authors and key.ends is None for key in instance.keys)  # not what was revoked
    }


def _authors_with_unapplied_ops(connection: Connection, charter: Charter) -> set[bytes]:
    """Returns the logs that go on beyond what is applied: by the stored segments, by what peers
    have reported, or by the backlog of the node."""
    query = select(_BRANCH.author, func.max(_BRANCH.last), func.max(_BRANCH.applied)).group_by(_BRANCH.author)
    applied = {}
    authors = set()
    for author, last_stored, last_applied in connection.execute(query).all():
        applied[author] = last_applied
        if last_stored > last_applied:
            authors.add(author)
    reported = progress.believed_heads(peer_table.load(connection), charter)
    for head in (*reported, *backlog.load(connection).targets):
        if head.seq > applied.get(head.author, 0):
            authors.add(head.author)
    return authors
