"""Finds DIDs in the shared namespace, in pages.

DIDs are ordered by scope and name, as bytes. This order is the same at each instance, so pages of
several instances can be merged. A page begins after a name, so it stays right while DIDs are added.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from time import monotonic
from typing import Any, NamedTuple, Optional

from rucio.common.types import InternalScope
from sqlalchemy import ColumnElement, Select, and_, bindparam, exists, select
from sqlalchemy.orm import Session

from nsync.core.namespace.ops import Grant
from nsync.rucio_access.filters.sql import TYPES, Groups, where
from nsync.rucio_access.tables.metadata import DIDS
from nsync.store import schema
from nsync.store.sql.name_patterns import matches_later, parameters, prefix_range
from nsync.web.auth import totals
from nsync.web.auth.accounts import QUERY_S_MAX
from nsync.web.auth.rights import DidName, Rights
from nsync.web.query.replies import Line

DIDS_MAX = 1000
"""How many DIDs a page has at most."""

_DID, _PARKED = schema.did.c, schema.parked.c


class DidSearch(NamedTuple):
    """Says which DIDs to find. Scopes have the names that all instances use."""

    scope: Optional[str]
    """None for all scopes."""
    name: str = "*"
    type: str = "all"
    filters: Groups = ()
    after: Optional[DidName] = None
    """The last DID of the page before."""
    limit: int = DIDS_MAX
    is_draft: bool = False
    """Whether the name is that of a draft which the user gets, so that it need not be shared."""


def page(session: Session, search: DidSearch, names: Mapping[str, str], guest: Optional[Rights] = None) -> list[Line]:
    """Returns the next DIDs, with the columns of `rucio did list`.

    `names` are the scopes that have another name in this Rucio. The grants of a `guest` also show
    private DIDs.
    """
    lines: list[Line] = []
    after = search.after or DidName("", "")
    is_postgresql = session.connection().dialect.name == "postgresql"
    grants = () if guest is None else guest.queries
    if guest is not None and any(condition.key in totals.KEYS for group in search.filters for condition in group):
        meets = where(search.filters, "all", bindparam("scope"), is_postgresql, guest.totals.column)
    else:
        meets = _meets(is_postgresql, search.filters)
    began_s = monotonic()
    for scope in _scopes(session, search, grants):
        if scope < after.scope:
            continue
        if is_postgresql and (spent_s := monotonic() - began_s) > 1:
            left_ms = max(1, int((QUERY_S_MAX - spent_s) * 1000))  # for all scopes together
            session.connection().exec_driver_sql(f"SET LOCAL statement_timeout = {left_ms}")
        values = {
            **parameters(search.name),
            "scope": scope,
            "local": InternalScope(names.get(scope, scope)),
            "after": after.name if scope == after.scope else "",
            "limit": search.limit - len(lines),
        }
        rows = set(session.execute(_shared(is_postgresql, search.type).where(meets), values).all())
        prefixes = {search.name} if search.is_draft else {grant.prefix for grant in grants if grant.scope == scope}
        for prefix in prefixes:
            low, high = prefix_range(prefix)
            private = _private(is_postgresql, search.type).where(meets)
            rows.update(session.execute(private, {**values, "low": low, "high": high}).all())
        for row in sorted(rows, key=lambda row: row.name)[: values["limit"]]:
            lines.append({"scope": names.get(scope, scope), **row._mapping, "did_type": row.did_type.name})
        if len(lines) == search.limit:
            break
    if guest is not None:
        guest.totals.correct(lines)
    return [{**line, "scope": names.get(line["scope"], line["scope"])} for line in lines]


def _scopes(session: Session, search: DidSearch, grants: Sequence[Grant]) -> list[str]:
    """Returns the scopes to search, sorted."""
    if search.scope is not None:
        return [search.scope]
    shared = session.execute(select(schema.entry.c.scope).where(schema.entry.c.scope.is_not(None))).scalars()
    return sorted({*shared, *(grant.scope for grant in grants)})


@lru_cache(maxsize=100)
def _shared(is_postgresql: bool, type_: str) -> Select[Any]:
    """Returns the query for the shared DIDs of a scope. To make it takes longer than to run it."""
    types = [kind.value for kind in TYPES[type_]]
    # With another collation, PostgreSQL does not use Rucio's index.
    name = _DID.name.collate("default") if is_postgresql else _DID.name
    is_parked = exists().where(_PARKED.scope == _DID.scope, _PARKED.name == _DID.name)
    return (
        _dids()
        .join(schema.did, DIDS.c.name == name)
        .where(_DID.scope == bindparam("scope"), _in_page(_DID.name))
        .where(_DID.type.is_not(None) if type_ == "all" else _DID.type.in_(types), ~is_parked)
        .order_by(_DID.name)
    )


@lru_cache(maxsize=100)
def _private(is_postgresql: bool, type_: str) -> Select[Any]:
    """Returns the query for the DIDs of a scope that have a prefix, also private ones."""
    name = DIDS.c.name.collate("C") if is_postgresql else DIDS.c.name
    covered = and_(name >= bindparam("low"), name < bindparam("high"))
    is_of_type = DIDS.c.did_type.in_(TYPES[type_])
    return _dids().where(_in_page(name), covered, is_of_type).order_by(name)


@lru_cache(maxsize=100)
def _meets(is_postgresql: bool, filters: Groups) -> ColumnElement[bool]:
    return where(filters, "all", bindparam("scope"), has_json=is_postgresql)


def _dids() -> Select[Any]:
    query = select(DIDS.c.name, DIDS.c.did_type, DIDS.c.bytes, DIDS.c.length)
    return query.where(DIDS.c.scope == bindparam("local")).limit(bindparam("limit"))


def _in_page(name: ColumnElement[Any]) -> ColumnElement[bool]:
    return and_(matches_later(name), name > bindparam("after"))
