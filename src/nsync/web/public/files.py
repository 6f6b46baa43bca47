"""Lists what a collection holds, in pages.

The order is that of the bytes of the common scope and the name, whatever the database's collation
is. So each member can give the next page.
"""

from __future__ import annotations

from typing import Any, Optional

from rucio.common.exception import InvalidObject
from rucio.db.sqla.constants import DIDType
from sqlalchemy import Row

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.tables.visibility import as_in_nsync, as_in_rucio
from nsync.web.public import storage
from nsync.web.public.view import PublicView

PAGE_MAX = 1000
"""How many DIDs a page has at most, as Rucio's own requests do."""

FILES_BELOW = "below b JOIN contents c ON c.scope = b.scope AND c.name = b.name AND b.did_type = 'D'"
"""The SQL for the attachments of all files below a collection (`Visibility.below_sql`)."""


def page(view: PublicView, scope: str, name: str, after: str = "", limit: int = PAGE_MAX) -> dict[str, Any]:
    """Returns the next files in a collection at any depth, each once. A file lists itself."""
    found, start = view.locate(scope, name), _read(after)
    if found.did_type == fields.FILE:
        return {"files": storage.describe(view, [found.did] if found.did > start else []), "next": None}
    rows, following = _children(view, found.did, FILES_BELOW, start, limit)
    return {"files": storage.describe(view, [Did(row.scope, row.name) for row in rows]), "next": following}


def content(view: PublicView, scope: str, name: str, after: str = "", limit: int = PAGE_MAX) -> dict[str, Any]:
    """Returns the next DIDs that are directly in a collection."""
    source = "(SELECT * FROM contents WHERE scope = :scope AND name = :name) c"
    rows, following = _children(view, view.locate(scope, name).did, source, _read(after), limit)
    shown = [
        {**view.named(Did(row.scope, row.name)), "did_type": DIDType(row.did_type).name, "bytes": row.bytes}
        for row in rows
    ]
    return {"content": shown, "next": following}


def _read(after: str) -> Did:
    if after and ":" not in after:
        raise InvalidObject("after should be the value of next in the page before")
    return Did(*after.partition(":")[::2])


def _children(view: PublicView, did: Did, source: str, after: Did, limit: int) -> tuple[list[Row[Any]], Optional[str]]:
    """Returns a page of the children in the attachments `source`, and where the next one begins.

    The database picks the first ones without sorting all, and asks only of those whether they are
    shown. If some are not, or are attached twice, it is asked for more.
    """
    scope, name = as_in_nsync(view.session, "c.child_scope", "c.child_name")
    row = as_in_rucio(view.session, "s.scope", "s.name")
    sql = f"""{view.visibility.below_sql()}
        SELECT s.*, {view.visibility.shows_sql(*row)} AS is_shown,
            (SELECT d.bytes FROM dids d WHERE d.scope = {row[0]} AND d.name = {row[1]}) AS bytes
        FROM (
            SELECT {scope} AS scope, {name} AS name, CAST(c.child_type AS TEXT) AS did_type FROM {source}
            WHERE ({scope}, {name}) > (:after_scope, :after_name) ORDER BY 1, 2 LIMIT {PAGE_MAX + 1}
        ) s ORDER BY s.scope, s.name
        """
    found: dict[Did, Row[Any]] = {}
    while len(found) <= limit:
        rows = view.query(sql, did, {"after_scope": after.scope, "after_name": after.name}).all()
        found.update((Did(row.scope, row.name), row) for row in rows if row.is_shown)
        if len(rows) <= PAGE_MAX:
            break
        after = Did(rows[-1].scope, rows[-1].name)
    shown = list(found.values())[:limit]
    return shown, f"{shown[-1].scope}:{shown[-1].name}" if len(found) > limit else None
