"""Tells what a node would do now: it does it in a transaction, and rolls that back (`nsync serve
--dry-run`).

Nobody sees what is signed in it. It writes the logs, so it takes the write lock as a node does. On
PostgreSQL it ends early when another writer waits (`store.sql.giving_way`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from sqlalchemy import select
from sqlalchemy.orm import Session

from nsync.core.namespace.ops import Assert, Retract, decode_op
from nsync.rucio_bridge import parked
from nsync.rucio_bridge.bridge import Bridge
from nsync.store import schema
from nsync.store.transaction import Applied

MS_MAX = 20_000
"""How long a dry run may take. On SQLite other writers wait for it, and give up after 30 s."""

Counts = dict[str, int]
"""How many statements there are, by what they are about."""


class DryRun(NamedTuple):
    """Says what a node would do."""

    published: Counts
    """The statements that it would publish."""
    changesets: Counts
    """How many changesets it would apply, by the instance that signed them."""
    applied: Counts
    """The statements in these changesets."""
    parked: list[tuple[str, str]]
    """What it would park anew, with the reasons."""
    is_all: bool
    """Tells whether this is all that there is to do. Otherwise there was no time for more, another
    writer needed the lock, or an audit waits for running transactions of Rucio."""


def dry_run(bridge: Bridge, shared_scopes: Sequence[str], scope_map: Mapping[str, str], now_ms: int) -> DryRun:
    """Finds out what a node would do now. Raises ConfigError if Rucio's schema is unknown."""
    results: list[DryRun] = []

    def inspect(session: Session, done: list[Applied], is_all: bool) -> None:
        mine = [changeset for changeset in done if changeset.author == bridge.me.author]
        theirs = [changeset for changeset in done if changeset.author != bridge.me.author]
        changesets = Counter(bridge.charter.name_of(changeset.author) for changeset in theirs)
        waits = sorted(_waiting(session) - before)
        results.append(DryRun(_counts(session, mine), changesets, _counts(session, theirs), waits, is_all))

    with Session(bridge.engine) as session:
        before = _waiting(session)
    bridge.dry_run(shared_scopes, scope_map, now_ms, MS_MAX, inspect)
    return results[-1]


def _waiting(session: Session) -> set[tuple[str, str]]:
    return {(str(parked_fact.fact), parked_fact.reason) for parked_fact in parked.listing(session)}


def _counts(session: Session, changesets: Iterable[Applied]) -> Counts:
    counts = Counter(kind for changeset in changesets for raw in _ops(session, changeset) for kind in _kinds(raw))
    return dict(sorted(counts.items()))


def _ops(session: Session, changeset: Applied) -> Iterator[bytes]:
    op, branch = schema.op.c, schema.branch.c
    query = select(op.raw).join(schema.branch, branch.id == op.branch).where(branch.author == changeset.author)
    yield from session.execute(query.where(op.seq.between(changeset.first, changeset.last))).scalars()


def _kinds(raw: bytes) -> Iterator[str]:
    stated = decode_op(raw)
    if not stated:
        yield "acknowledgement"
    for op in stated:
        if isinstance(op, (Assert, Retract)):
            yield f"{type(op.key).__name__.lower()}{' removed' if isinstance(op, Retract) else ''}"
        else:
            yield type(op).__name__.lower()
