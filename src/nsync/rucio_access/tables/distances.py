"""Gives foreign RSEs what Rucio's conveyor needs of a source: the attribute `fts`, and a distance
to each local RSE (R7.4). The node and the follower both ask here.

A local RSE with `oidc_support` gets no distance. Rucio adds each disk replica at a distance to the
sources of a job, and uses tokens only if all sources take them (rucio/transfertool/fts3.py). So
another member's copy would switch tokens off for transfers between two RSEs of this site.

What an operator has set, changed or deleted by hand stays so:

- nsync gives its rows the `updated_at` UNTOUCHED, and Rucio replaces that with each change. Only
  rows that still have it follow the options.
- nsync remembers the RSEs that it has connected, and adds no row among them a second time.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from datetime import datetime
from typing import Any, NamedTuple, Optional

from rucio.common.constants import RseAttr
from rucio.db.sqla import models
from sqlalchemy import ColumnElement, Table, delete, exists, false, insert, literal, select, update
from sqlalchemy.orm import Session

from nsync.rucio_access.tables.lookup import utc_now
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.store.sql.queries import chunks

UNTOUCHED = datetime(1970, 1, 1)

_RSES = models.RSE.__table__
_ATTRIBUTES = models.RSEAttrAssociation.__table__
_DISTANCES = models.Distance.__table__


class _Connected(NamedTuple):
    """Says which values nsync has given last, and to which RSEs."""

    fts: Optional[str]
    distance: Optional[int]
    foreign: list[str]
    local: list[str]


_NONE = _Connected(None, None, [], [])


def connect_rses(session: Session, fts: Optional[str], distance: int, memory: Optional[str], vo: str = "def") -> str:
    """Gives each foreign RSE of a VO the attribute `fts`, and a distance to each local RSE that
    uses no tokens. Without `fts`, it takes these away. What an operator has changed stays.

    Store the result in the same transaction, and pass it as `memory` next time. At first, pass
    None.
    """
    before = _NONE if memory is None else _Connected(*json.loads(memory))
    now = _NONE if fts is None else _Connected(fts, distance, *_rses(session, vo))
    if now == before and memory is not None:
        return memory
    # Existing rows follow the options. Only new RSEs get rows, so none deleted by hand returns.
    of_vo = select(_RSES.c.id).where(_RSES.c.vo == vo)
    is_fts = (_ATTRIBUTES.c.key == RseAttr.FTS) & _ATTRIBUTES.c.rse_id.in_(of_vo)
    _follow(session, _ATTRIBUTES, "value", before.fts, now.fts, is_fts)
    _follow(session, _DISTANCES, "distance", before.distance, now.distance, _DISTANCES.c.src_rse_id.in_(of_vo))
    _remove_distances(session, set(session.scalars(of_vo)) - set(now.local))
    new_foreign = set(now.foreign) - set(before.foreign)
    _add_fts(session, new_foreign, now.fts)
    _add_distances(session, new_foreign, now.local, now.distance)
    _add_distances(session, now.foreign, set(now.local) - set(before.local), now.distance)
    return json.dumps(now)


def _rses(session: Session, vo: str) -> tuple[list[str], list[str]]:
    """Returns the ids of the foreign RSEs, and those of the local ones without tokens."""
    attribute = select(_ATTRIBUTES.c.value).where(_ATTRIBUTES.c.rse_id == _RSES.c.id)
    origin = attribute.where(_ATTRIBUTES.c.key == ORIGIN).label("origin")
    tokens = attribute.where(_ATTRIBUTES.c.key == RseAttr.OIDC_SUPPORT).label("tokens")
    rows = session.execute(select(_RSES.c.id, origin, tokens).where(_RSES.c.deleted == false(), _RSES.c.vo == vo)).all()
    foreign = sorted(row.id for row in rows if row.origin is not None)
    local = sorted(row.id for row in rows if row.origin is None and row.tokens is not True)
    return foreign, local


def _follow(session: Session, table: Table, column: str, was: Any, value: Any, where: ColumnElement[bool]) -> None:
    """Gives nsync's own rows another value, or deletes them if that is None. Where `was` is None,
    an earlier installation may have left some."""
    if was is None or was != value:
        own = [where, table.c.updated_at == UNTOUCHED]
        if was is not None:
            own.append(table.c[column] == was)
        change = delete(table) if value is None else update(table).values({column: value, "updated_at": UNTOUCHED})
        session.execute(change.where(*own))


def _add_fts(session: Session, foreign: Collection[str], fts: Optional[str]) -> None:
    has_one = exists().where(_ATTRIBUTES.c.rse_id == _RSES.c.id, _ATTRIBUTES.c.key == RseAttr.FTS)
    values = {"rse_id": _RSES.c.id, "key": literal(RseAttr.FTS), "value": literal(fts)}
    for some in chunks(sorted(foreign)):
        _insert(session, _ATTRIBUTES, values, _RSES.c.id.in_(some), ~has_one)


def _add_distances(session: Session, foreign: Collection[str], local: Collection[str], distance: Optional[int]) -> None:
    source, target = _RSES.alias().c.id, _RSES.alias().c.id
    has_one = exists().where(_DISTANCES.c.src_rse_id == source, _DISTANCES.c.dest_rse_id == target)
    values = {"src_rse_id": source, "dest_rse_id": target, "distance": literal(distance)}
    for sources in chunks(sorted(foreign)):
        for targets in chunks(sorted(local)):
            _insert(session, _DISTANCES, values, source.in_(sources), target.in_(targets), source != target, ~has_one)


def _remove_distances(session: Session, local: Collection[str]) -> None:
    is_own = _DISTANCES.c.updated_at == UNTOUCHED
    for targets in chunks(sorted(local)):
        session.execute(delete(_DISTANCES).where(_DISTANCES.c.dest_rse_id.in_(targets), is_own))


def _insert(session: Session, table: Table, values: dict[str, Any], *where: ColumnElement[bool]) -> None:
    values = {**values, "created_at": literal(utc_now()), "updated_at": literal(UNTOUCHED)}
    session.execute(insert(table).from_select(list(values), select(*values.values()).where(*where)))
