"""Finds where the branches of each log end, as far as this instance has applied them. A manifest
that revokes a key names these last valid positions (R5.1)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from sqlalchemy import Connection, select

from nsync.core.catalogue.entries import time_of
from nsync.core.charter.charter import AuthorId, Charter, Place
from nsync.core.log.branches import LogPosition
from nsync.core.namespace.keys import fact_of
from nsync.core.namespace.ops import Assert, Retract, decode_op
from nsync.crdt.clock import Stamp
from nsync.store import schema
from nsync.store.transaction import Transaction

_OP = schema.op.c
NAMED_MAX = 3
"""Limits the facts that describe a branch."""


def applied_ends(connection: Connection, charter: Charter, signed_here: bool = False) -> dict[AuthorId, list[Place]]:
    """Returns the applied ends of each author of `charter`, as far as they are valid. An author
    without ops has none. With `signed_here`, returns only what this database has signed."""
    log = Transaction(connection, charter)
    ends: dict[AuthorId, list[Place]] = {key.author: [] for instance in charter.instances for key in instance.keys}
    # What this database has signed ends there even if another one has continued it.
    own_branches = []
    for author in ends:
        branch_id = log.branches.own_branch(author)
        if branch_id is not None:
            own_branches.append(log.branches.by_id[branch_id])

    for branch in own_branches if signed_here else log.heads().values():
        head = branch.head
        if head is not None and head.author in ends and log.branches.counts(LogPosition(branch.id, head.seq)):
            ends[head.author].append(Place(head.seq, head.hash))
    return {author: sorted(positions) for author, positions in ends.items()}


class BranchEnd(NamedTuple):
    """Describes one branch of a log, for the operator who revokes its key."""

    end: Place
    since_ms: int
    """The stamp of the first op that only this branch has."""
    ops: int
    """How many ops only this branch has."""
    about: tuple[str, ...]
    """The first DIDs and other facts that these ops name."""
    signed_here: bool

    def __str__(self) -> str:
        whose = "signed by this database" if self.signed_here else "signed elsewhere"
        about = f", about {', '.join(self.about)}" if self.about else ""
        return (
            f"up to {self.end.seq}:{self.end.hash.hex()}, since {time_of(Stamp(self.since_ms, 0))}: {self.ops} log "
            f"entries, {whose}{about}"
        )


def branch_ends(connection: Connection, charter: Charter, author: AuthorId) -> list[BranchEnd]:
    """Returns the branches of one log, as far as they are applied here."""
    log = Transaction(connection, charter)
    ends = []
    for branch in log.branches.of(author):
        if branch.head is None:  # nothing of it is applied
            continue
        query = select(_OP.stamp_ms, _OP.raw).where(_OP.branch == branch.id, _OP.seq >= branch.first)
        first_ops = connection.execute(query.order_by(_OP.seq).limit(NAMED_MAX)).all()
        ends.append(
            BranchEnd(
                end=Place(branch.head.seq, branch.head.hash),
                since_ms=first_ops[0].stamp_ms if first_ops else 0,
                ops=branch.applied - branch.first + 1,
                about=_first_facts([op.raw for op in first_ops]),
                signed_here=log.branches.own_branch(author) == branch.id,
            )
        )
    return ends


def _first_facts(raw_ops: Sequence[bytes]) -> tuple[str, ...]:
    """Returns the first NAMED_MAX distinct facts that these ops are about."""
    facts = []
    for raw in raw_ops:
        for content in decode_op(raw):
            if isinstance(content, (Assert, Retract)):
                facts.append(str(fact_of(content.key)))
    return tuple(dict.fromkeys(facts))[:NAMED_MAX]
