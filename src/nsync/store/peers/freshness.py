"""Tells how old the data of each instance are in this database.

Everything that an instance had published this many seconds ago is shown here.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Optional

from sqlalchemy import Connection, exists, select

from nsync.core.charter.charter import Charter, Instance
from nsync.core.log.branches import LogPosition
from nsync.crdt.clock import AHEAD_MS_MAX
from nsync.store import schema
from nsync.store.backlog import applied_seqs
from nsync.store.logs.branches import Branches
from nsync.store.peers import peer_table

LEFT, SILENT = "left", "silent"
"""The ways in which an instance can be absent."""

_PEER = schema.peer.c


def silent(connection: Connection, branches: Branches, limit_ms: int) -> set[str]:
    """Returns the failing peers that had not answered, asked or signed anything for longer than a
    limit when the node last wrote their records."""
    names = set()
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
                names.add(peer.name)
    return names


def ages_s(connection: Connection, charter: Charter, me: Instance, now_ms: int) -> dict[str, Optional[int]]:
    """Returns the age for each instance, by name; None if nothing of it is here."""
    branches = Branches(connection, charter)
    complete_at_ms = _newest_stamps_ms(charter, branches, now_ms)
    # An instance that has published nothing for long has old stamps, although its data are current.
    for name, contact_ms in _contacts_with_nothing_new(connection, charter, branches):
        complete_at_ms[name] = max(complete_at_ms.get(name, 0), contact_ms)
    if not connection.execute(select(exists().where(schema.outbox.c.id.is_not(None)))).scalar():
        complete_at_ms[me.name] = now_ms  # nothing waits to be published

    ages = {}
    for instance in charter.instances:
        at_ms = complete_at_ms.get(instance.name)
        ages[instance.name] = max(0, now_ms - at_ms) // 1000 if at_ms else None
    return ages


def _newest_stamps_ms(charter: Charter, branches: Branches, now_ms: int) -> dict[str, int]:
    """Returns the newest applied stamp of each instance, without stamps that lie in the future."""
    newest_ms: dict[str, int] = {}
    for branch in branches.by_id.values():
        instance, stamp_ms = charter.by_author(branch.author), branch.applied_stamp_ms or 0
        if instance is not None and stamp_ms <= now_ms + AHEAD_MS_MAX:
            newest_ms[instance.name] = max(newest_ms.get(instance.name, 0), stamp_ms)
    return newest_ms


def _contacts_with_nothing_new(
    connection: Connection, charter: Charter, branches: Branches
) -> Iterator[tuple[str, int]]:
    """Yields the name and the time of the last contact of each peer whose own logs are applied here
    as far as it has reported them."""
    applied = applied_seqs(branches)
    for peer in peer_table.load(connection):
        instance = charter.by_name(peer.name)
        if instance is None or peer.heads is None or peer.contact_ms is None:
            continue
        authors = {key.author for key in instance.keys if not branches.is_finished(key.author)}
        if all(head.seq <= applied.get(head.author, 0) for head in peer.heads if head.author in authors):
            yield instance.name, peer.contact_ms
