"""Lists the members for readers, and says of which ones this member may lack changes.

That tells a reader whether a list or a "not found" of this member is final.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from typing import Any, NamedTuple, Optional

from sqlalchemy import Connection, func, select

from nsync.core.charter.charter import Charter, organisation_of
from nsync.rucio_access.tables.scope_names import stored_swaps
from nsync.store import backlog, schema
from nsync.store.logs import progress
from nsync.store.peers import peer_table, running_nodes
from nsync.store.peers.peer_record import PeerRecord
from nsync.web.public.view import PublicView

_BRANCH = schema.branch.c


class Doubts(NamedTuple):
    """Holds the instances whose changes may be missing here."""

    pending: Set[str] = frozenset()
    """Those with changes that are known and not applied; all if no node works."""
    cut_off: Set[str] = frozenset()
    """Those with which the last exchange has failed. They may be gone for good."""

    def of(self, name: str) -> dict[str, bool]:
        """Returns the fields of an instance in a list."""
        return {"changes_pending": name in self.pending, "cut_off": name in self.cut_off}


def listed(view: PublicView, scope: Optional[str], now_ms: int) -> list[dict[str, Any]]:
    """Returns the instances that are not closed, by name."""
    doubts = doubts_about(view.session.connection(), view.charter, view.me, scope, now_ms)
    return [
        {"name": instance.name, "rucio": instance.rucio, "me": instance.name == view.me, **doubts.of(instance.name)}
        for instance in sorted(view.charter.instances, key=lambda instance: instance.name)
        if not instance.is_closed
    ]


def doubts_about(
    connection: Connection, charter: Charter, me: Optional[str], scope: Optional[str], now_ms: int
) -> Doubts:
    """Returns the open instances whose changes in a scope may be missing here. Only its home
    publishes in a scope. One without a home may have got any in a newer charter."""
    names = {instance.name for instance in charter.instances if not instance.is_closed and instance.name != me}
    if scope and (home := charter.home(scope)):
        names = {name for name in names if organisation_of(name) == home.name}
    peers = peer_table.load(connection)
    return Doubts(
        names & _behind(connection, charter, peers, now_ms), names & {peer.name for peer in peers if peer.failures}
    )


def fields_for_user(
    connection: Connection, charter: Charter, me: str, scope: str, now_ms: int
) -> dict[str, dict[str, Any]]:
    """Returns the fields of each instance for a scope by its name in this Rucio, or for "*". Users
    have private scopes too, which are those without a home."""
    common = stored_swaps(connection).get(scope, scope)
    if scope == "*":
        doubts = doubts_about(connection, charter, me, None, now_ms)
    elif charter.home(common) is None:
        doubts = Doubts()
    else:
        doubts = doubts_about(connection, charter, me, common, now_ms)
    return {instance.name: {**doubts.of(instance.name), "common_scope": common} for instance in charter.instances}


def _behind(connection: Connection, charter: Charter, peers: Sequence[PeerRecord], now_ms: int) -> set[str]:
    """Returns the instances with changes that are known and not applied; all if no node works."""
    if not running_nodes.any_works(connection, now_ms):
        return {instance.name for instance in charter.instances}
    authors = _authors_with_unapplied_ops(connection, charter, peers)
    return {
        instance.name
        for instance in charter.instances
        if any(key.author in authors and key.ends is None for key in instance.keys)  # not what was revoked
    }


def _authors_with_unapplied_ops(connection: Connection, charter: Charter, peers: Sequence[PeerRecord]) -> set[bytes]:
    """Returns the logs that go on beyond what is applied: by the stored segments, by what peers
    have reported, or by the backlog of the node."""
    query = select(_BRANCH.author, func.max(_BRANCH.last), func.max(_BRANCH.applied)).group_by(_BRANCH.author)
    applied = {}
    authors = set()
    for author, last_stored, last_applied in connection.execute(query).all():
        applied[author] = last_applied
        if last_stored > last_applied:
            authors.add(author)
    reported = progress.believed_heads(peers, charter)
    for head in (*reported, *backlog.load(connection).targets):
        if head.seq > applied.get(head.author, 0):
            authors.add(head.author)
    return authors
