"""Finds DIDs by a part of their name, and pages through the datasets: for the dashboard.

No index helps with a part of a name. So one call compares a limited number of names, in the order
of the index, and returns where the next call goes on. Datasets and containers have an index of
their own, and come before the files.
"""

from __future__ import annotations

import re
from typing import NamedTuple, Optional

from sqlalchemy import ColumnElement, Connection, case, func, literal_column, or_, select, text, tuple_

from nsync.core.charter.charter import Charter
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.curation import did_list
from nsync.curation.did_list import ListedDid, Verdicts
from nsync.instance.names import with_doi
from nsync.records import doi
from nsync.rucio_access.tables import scope_names
from nsync.store import schema
from nsync.store.sql.name_patterns import matches

PAGE_DIDS = 20
"""Limits the DIDs that one call returns."""
COMPARED_MAX = 200_000
"""Limits the names that one query compares, so that it takes a fraction of a second."""

_DID = schema.did.c
_IS_COLLECTION = text("type IN ('C', 'D')")
"""Repeats the condition of the index. SQLite does not use it if the values are parameters."""


class SearchCursor(NamedTuple):
    """Says after which name a search goes on."""

    in_files: bool = False
    scope: str = ""
    name: str = ""


class SearchPage(NamedTuple):
    """The DIDs that one call has found. There may be none, although more follow."""

    dids: list[ListedDid]
    next: Optional[SearchCursor]
    """None if all names are compared."""


def page(connection: Connection, charter: Charter, part: str, after: SearchCursor, verdicts: Verdicts) -> SearchPage:
    """Returns the next shown DIDs that have `part` in their SCOPE:NAME. Without `part`, returns the
    next datasets and containers. If `part` is the DOI of a record, returns that.

    The case of the letters A to Z does not matter, and `*` stands for any text, as in Rucio. All
    other characters stand for themselves. A scope is also found by the name that `scope_map` gives
    it here.
    """
    if not did_list.can_be_stored(f"{part}{after.scope}{after.name}"):
        return SearchPage([], None)
    if doi.parse(part) and after == SearchCursor() and (records := with_doi(connection, part)):
        return SearchPage(did_list.described(connection, charter, records, verdicts), None)
    lowered = re.sub("[A-Z]+", lambda letters: letters[0].lower(), part)
    pattern = re.sub(r"\*+", "*", f"*{lowered}*")
    dids, following = _matching(connection, pattern, after)
    if following is None and part and not after.in_files:
        following = SearchCursor(in_files=True)
    return SearchPage(did_list.described(connection, charter, dids, verdicts), following)


def _matching(connection: Connection, pattern: str, after: SearchCursor) -> tuple[list[Did], Optional[SearchCursor]]:
    """Returns a page of matches among the next COMPARED_MAX names, and where the search goes on:
    after the last match if the page is full, else after the last name that was compared. None if no
    name is left."""
    names = select(_DID.scope, _DID.name, _DID.type).where(tuple_(_DID.scope, _DID.name) > (after.scope, after.name))
    names = (names if after.in_files else names.where(_IS_COLLECTION)).order_by(_DID.scope, _DID.name)
    compared = names.limit(COMPARED_MAX).subquery()
    scopes: list[ColumnElement[str]] = [compared.c.scope]
    if local_names := scope_names.stored_map(connection):
        scopes.append(case(local_names, value=compared.c.scope, else_=compared.c.scope))
    wholes = [func.lower(scope + literal_column("':'") + compared.c.name) for scope in scopes]
    query = select(compared.c.scope, compared.c.name).where(or_(*(matches(whole, pattern) for whole in wholes)))
    query = query.where(compared.c.type == fields.FILE) if after.in_files else query
    rows = connection.execute(query.order_by(compared.c.scope, compared.c.name).limit(PAGE_DIDS + 1)).all()
    dids = [Did(*row) for row in rows[:PAGE_DIDS]]
    if len(rows) > PAGE_DIDS:
        return dids, SearchCursor(after.in_files, *rows[PAGE_DIDS - 1])
    last = connection.execute(names.offset(COMPARED_MAX - 1).limit(1)).first()
    return dids, None if last is None else SearchCursor(after.in_files, last.scope, last.name)
