"""Counts what leaves this Rucio because it is public: for people who decide about it, and for
`nsync doctor`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from rucio.db.sqla.constants import DIDType, OpenDataDIDState, ReplicaState
from sqlalchemy import Column, Label, Text, and_, cast, func, select
from sqlalchemy.orm import Session

from nsync.rucio_bridge.capture import shared_rses
from nsync.rucio_bridge.tables.lookup import external
from nsync.rucio_bridge.tables.opendata import OPEN
from nsync.rucio_bridge.tables.rows import CONTENTS, DIDS, REPLICAS, RSES


class NotShared(NamedTuple):
    """Says that public files have no replica that other instances can read."""

    rse: str
    """Says where they have one, and which is not shared."""
    files: int


class Outgoing(NamedTuple):
    """Says what is public in the scopes of one organisation."""

    collections: int
    files: int
    scopes: tuple[str, ...]
    shared_at: tuple[str, ...]
    """Holds the RSEs that are shared."""
    not_shared: tuple[NotShared, ...]

    def __str__(self) -> str:
        if not self.collections and not self.files:
            return "nothing yet, since nothing is public in your scopes"
        what = f"public datasets and containers: {self.collections}, files: {self.files}"
        where = f", in the scopes {', '.join(self.scopes)}" if self.scopes else ""
        return f"{what}{where}; replicas at {', '.join(self.shared_at) or 'no RSE, because none is shared'}"


def _any_width(column: Column[Any]) -> Label[str]:
    """Returns a column as text. A recursive query fails if its parts have columns of different
    widths, and sites widen the columns of names."""
    return cast(column, Text).label(column.name)


def outgoing(session: Session, prefixes: Sequence[str], expression: str) -> Outgoing:
    """Returns what is public in the scopes that begin with one of `prefixes`, with everything in
    it. `expression` selects the RSEs that are shared."""
    top = select(_any_width(OPEN.c.scope), _any_width(OPEN.c.name)).where(OPEN.c.state == OpenDataDIDState.PUBLIC)
    public = top.cte("public", recursive=True)
    held = select(CONTENTS.c.child_scope, CONTENTS.c.child_name)
    public = public.union(held.join(public, and_(CONTENTS.c.scope == public.c.scope, CONTENTS.c.name == public.c.name)))
    at = and_(DIDS.c.scope == public.c.scope, DIDS.c.name == public.c.name)
    kinds = (DIDS.c.scope, DIDS.c.did_type)
    counted = select(*kinds, func.count()).join(public, at).group_by(*kinds)
    rows = [row for row in session.execute(counted) if external(str(row[0])).startswith(tuple(prefixes))]
    shared_at = list(shared_rses.selected(session, expression))
    stored = and_(
        REPLICAS.c.scope == public.c.scope,
        REPLICAS.c.name == public.c.name,
        REPLICAS.c.state == ReplicaState.AVAILABLE,
    )
    elsewhere = REPLICAS.alias()
    readable = select(elsewhere.c.name).where(
        elsewhere.c.scope == public.c.scope,
        elsewhere.c.name == public.c.name,
        elsewhere.c.state == ReplicaState.AVAILABLE,
        elsewhere.c.rse_id.in_(shared_at),
    )
    hidden = (
        select(REPLICAS.c.scope, RSES.c.rse, func.count())
        .join(public, stored)
        .join(RSES, RSES.c.id == REPLICAS.c.rse_id)
        .where(~readable.exists())
        .group_by(REPLICAS.c.scope, RSES.c.rse)
    )
    files: dict[str, int] = {}
    for scope, rse, count in session.execute(hidden):
        if external(str(scope)).startswith(tuple(prefixes)):
            files[rse] = files.get(rse, 0) + count
    return Outgoing(
        collections=sum(count for _, kind, count in rows if kind != DIDType.FILE),
        files=sum(count for _, kind, count in rows if kind == DIDType.FILE),
        scopes=tuple(sorted({external(str(scope)) for scope, _, _ in rows})),
        shared_at=tuple(
            session.execute(select(RSES.c.rse).where(RSES.c.id.in_(shared_at)).order_by(RSES.c.rse)).scalars()
        ),
        not_shared=tuple(NotShared(rse, count) for rse, count in sorted(files.items())),
    )
