"""Tells how old the data of each instance are in this database.

Everything that an instance had published this many seconds ago is shown here.
"""

from __future__ import annotations

from typing import Optional

from sqlalchemy import Connection, exists, select

from nsync.core.charter.charter import Charter, Instance
from nsync.core.log.branches import LogPosition
from nsync.crdt.clock import AHEAD_MS_MAX
from nsync.store import schema
from nsync.store.logs.branches import Branches
from nsync.store.peers import peer_table

LEFT, SILENT = "left", "silent"
"""The ways in which an instance can be absent."""

_BRANCH, _PEER = schema.branch.c, schema.peer.c


def silent(connection: Connection, branches: Branches, limit_ms: int) -> set[str]:
    """Returns the failing peers that had not answered, asked or signed anything for longer than a
    limit when the node last wrote their records."""
    found = set()
    times = select(_PEER.name, _PEER.written_ms, _PEER.contact_ms, _PEER.heads_ms, _PEER.since_ms)
    failing = connection.execute(times.where(_PEER.since_ms.is_not(None))).all()
    calls = peer_table.last_calls(connection) if failing else {}
    for peer in failing:
        if (instance := branches.charter.by_name(peer.name)) is not None:
            signed_ms = [
                branch.applied_stamp_ms
                for branch in branches.all_of(instance)
                if branches.counts(LogPosition(branch.id, branch.applied))  # a void stamp may be far ahead
            ]
            signs_of_life = [peer.contact_ms, peer.heads_ms, calls.get(peer.name), *signed_ms]
            heard_ms = max(filter(None, signs_of_life), default=peer.since_ms)
            if peer.written_ms - heard_ms > limit_ms:
                found.add(peer.name)
    return found


def ages_s(connection: Connection, charter: Charter, me: Instance, now_ms: int) -> dict[str, Optional[int]]:
    """Returns the age for each instance, by name; None if nothing of it is here."""
    applied: dict[bytes, int] = {}
    until_ms: dict[str, int] = {}
    for row in connection.execute(select(_BRANCH.author, _BRANCH.applied, _BRANCH.applied_stamp_ms)):
        applied[row.author] = max(applied.get(row.author, 0), row.applied)
        is_ahead = (row.applied_stamp_ms or 0) > now_ms + AHEAD_MS_MAX
        if (instance := charter.by_author(row.author)) is not None and not is_ahead:
            until_ms[instance.name] = max(until_ms.get(instance.name, 0), row.applied_stamp_ms or 0)
    for peer in peer_table.load(connection):
        known = charter.by_name(peer.name)
        if known is None or peer.heads is None or peer.contact_ms is None:
            continue
        authors = {key.author for key in known.keys}
        if all(head.seq <= applied.get(head.author, 0) for head in peer.heads if head.author in authors):
            until_ms[known.name] = max(until_ms.get(known.name, 0), peer.contact_ms)
    if not connection.execute(select(exists().where(schema.outbox.c.id.is_not(None)))).scalar():
        until_ms[me.name] = now_ms  # nothing waits to be published
    ages = {}
    for one in charter.instances:
        known_ms = until_ms.get(one.name)
        ages[one.name] = max(0, now_ms - known_ms) // 1000 if known_ms else None
    return ages
