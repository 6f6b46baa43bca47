"""Gives foreign RSEs what Rucio's conveyor needs of a source: the attribute `fts`, and a distance
to each local RSE (R7.4).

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
from sqlalchemy import ColumnElement, Table, delete, exists, false, insert, literal, select, true, update
from sqlalchemy.orm import Session

from nsync.rucio_access.tables.lookup import utc_now
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.rucio_bridge.storage import settings
from nsync.store.sql import named_values
from nsync.store.sql.queries import chunks

UNTOUCHED = datetime(1970, 1, 1)

WITHOUT_TOKENS = "Rucio uses X.509 in place of tokens for each file that such a source has, also among your own RSEs"
"""What a distance from a foreign RSE means for a local RSE with `oidc_support`."""

_NAME = "connected RSEs"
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


def connect(session: Session) -> None:
    """Makes attributes and distances follow the settings in effect. Call it when these or the RSEs
    have changed."""
    connection = session.connection()
    options, stored = settings.stored(connection), named_values.read(connection, _NAME)
    before = _NONE if stored is None else _Connected(*json.loads(stored))
    now = _NONE if options.fts is None else _Connected(options.fts, options.distance, *_rses(session))
    if now == before:
        return
    # Existing rows follow the options. Only new RSEs get rows, so none deleted by hand returns.
    _follow(session, _ATTRIBUTES, "value", before.fts, now.fts, _ATTRIBUTES.c.key == RseAttr.FTS)
    _follow(session, _DISTANCES, "distance", before.distance, now.distance, true())
    _remove_distances(session, set(before.local) - set(now.local))
    new_foreign = set(now.foreign) - set(before.foreign)
    _add_fts(session, new_foreign, now.fts)
    _add_distances(session, new_foreign, now.local, now.distance)
    _add_distances(session, now.foreign, set(now.local) - set(before.local), now.distance)
    named_values.write(connection, _NAME, json.dumps(now).encode())


def uses_tokens(rse: LocalRse) -> bool:
    """Tells whether Rucio authorises the transfers of an RSE with tokens, where it can."""
    return rse.attributes.get(RseAttr.OIDC_SUPPORT) is True


def _rses(session: Session) -> tuple[list[str], list[str]]:
    """Returns the ids of the foreign RSEs, and those of the local ones without tokens."""
    attribute = select(_ATTRIBUTES.c.value).where(_ATTRIBUTES.c.rse_id == _RSES.c.id)
    is_foreign = attribute.where(_ATTRIBUTES.c.key == ORIGIN).exists().label("is_foreign")
    tokens = attribute.where(_ATTRIBUTES.c.key == RseAttr.OIDC_SUPPORT).label("tokens")
    rows = session.execute(select(_RSES.c.id, is_foreign, tokens).where(_RSES.c.deleted == false())).all()
    foreign = sorted(row.id for row in rows if row.is_foreign)
    local = sorted(row.id for row in rows if not row.is_foreign and row.tokens is not True)
    return foreign, local


def _follow(session: Session, table: Table, column: str, was: Any, value: Any, where: ColumnElement[bool]) -> None:
    """Gives nsync's own rows another value, or deletes them if that is None."""
    if was is not None and was != value:
        own = (where, table.c[column] == was, table.c.updated_at == UNTOUCHED)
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
