"""Finds the embargoes that cover DIDs, wherever they are stated (R9.9).

An embargo is about bytes. So that of a draft covers all that the draft holds, also if these files
are reached through another dataset. Collections that are no drafts do not count: any user can put
files into one, and could so block a release.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from typing import Any

from sqlalchemy.orm import Session

from nsync.records.restrictions import Restriction, restrictions
from nsync.rucio_access.host.opendata_tables import DOCUMENTS, OPEN
from nsync.rucio_access.tables.lookup import Names, look_up
from nsync.rucio_access.tables.metadata import supports_json

_KEY = ("c.scope", "c.name")


def covering(session: Session, dids: Collection[Names], now_ms: int) -> dict[Names, Restriction]:
    """Returns those of `dids` and of the drafts above them that state an embargo or restricted
    access, each with its first such key."""
    if not supports_json(session):
        return {}
    states = look_up(
        session, "c.scope, c.name, CAST(c.state AS text)", f"{OPEN.name} c", _KEY, with_holders(session, dids)
    )
    drafts = [(scope, name) for scope, name, state in states if state == "D"]
    described = [*_json_of(session, DOCUMENTS.name, drafts), *_json_of(session, "did_meta", [*drafts, *dids])]
    found: dict[Names, Restriction] = {}
    for did, description in described:
        if stated := restrictions(description, now_ms):
            found.setdefault(did, stated[0])
    return found


def with_holders(session: Session, dids: Collection[Names]) -> list[Names]:
    """Returns `dids`, and the collections that hold them at any depth."""
    reached, level = set(dids), set(dids)
    while level:
        links = look_up(session, "c.scope, c.name", "contents c", ("c.child_scope", "c.child_name"), list(level))
        level = set(map(tuple, links)) - reached
        reached |= level
    return list(reached)


def _json_of(session: Session, table: str, dids: Collection[Names]) -> list[tuple[Names, Any]]:
    rows = look_up(session, "c.scope, c.name, CAST(c.meta AS text)", f"{table} c", _KEY, dids)
    return [((scope, name), json.loads(text or "null")) for scope, name, text in rows]
