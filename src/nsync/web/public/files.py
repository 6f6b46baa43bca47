"""Lists what a collection holds, in pages.

The order is that of the bytes of the common scope and the name, whatever the database's collation
is. So each member can give the next page. The sums tell which ranges can have its names.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from operator import itemgetter
from typing import Any, Optional

from rucio.common.exception import InvalidObject
from rucio.db.sqla.constants import DIDType
from sqlalchemy import Row, text

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did
from nsync.rucio_access.tables.lookup import external
from nsync.rucio_access.tables.visibility import as_in_nsync, as_in_rucio
from nsync.rucio_bridge.sums import SPANS, Span, SummedRange, links_sql
from nsync.store.sql.queries import using_indexes
from nsync.web.public import storage
from nsync.web.public.paths import true_names
from nsync.web.public.view import PublicView

PAGE_MAX = 1000
"""How many DIDs a page has at most, as Rucio's own requests do."""


def page(
    view: PublicView, scope: str, name: str, after: str = "", limit: int = PAGE_MAX, all_protocols: bool = False
) -> dict[str, Any]:
    """Returns the next files in a collection at any depth, each once. A file lists itself. A reader
    who has only one program needs `all_protocols`."""
    found, start = view.locate(scope, name), _read(after)
    if found.did_type == fields.FILE:
        files, following = [found.did] if found.did > start else [], None
    else:
        rows, following = _children(view, view.datasets_in(found.did), start, limit)
        files = [Did(row.scope, row.name) for row in rows]
    return {"files": storage.describe(view, files, true_names(view, found, files), all_protocols), "next": following}


def content(view: PublicView, scope: str, name: str, after: str = "", limit: int = PAGE_MAX) -> dict[str, Any]:
    """Returns the next DIDs that are directly in a collection."""
    rows, following = _children(view, [view.locate(scope, name).did], _read(after), limit)
    shown = [
        {**view.named(Did(row.scope, row.name)), "did_type": DIDType(row.did_type).name, "bytes": row.bytes}
        for row in rows
    ]
    return {"content": shown, "next": following}


def _read(after: str) -> Did:
    if after and ":" not in after:
        raise InvalidObject("the parameter 'after' should be the value of 'next' from the previous page")
    return Did(*after.partition(":")[::2])


def _children(
    view: PublicView, holders: Collection[Did], after: Did, limit: int
) -> tuple[list[Row[Any]], Optional[str]]:
    """Returns a page of the children of collections, and where the next one begins. If some of the
    first ones are not shown, or are attached twice, it asks for more."""
    ranges = [summed for its_ranges in view.sums.as_stored(holders).values() for summed in its_ranges]
    found: dict[Did, Row[Any]] = {}
    most = limit + 1
    while len(found) <= limit:
        spans, last = _spans_after(ranges, after, most)
        rows = _first_children(view, spans, after, most)
        if len(rows) == most:
            read_until = Did(rows[-1].scope, rows[-1].name)
            last = min(last or read_until, read_until)
        links = {_link(row): row for row in rows if row.is_shown and (last is None or Did(row.scope, row.name) <= last)}
        shown_links = view.visibility.shown_links(links)
        found.update((link.child, row) for link, row in links.items() if link in shown_links)
        if last is None:
            break
        after, most = last, PAGE_MAX + 1
    shown = list(found.values())[:limit]
    return shown, f"{shown[-1].scope}:{shown[-1].name}" if len(found) > limit else None


def _link(row: Row[Any]) -> Attachment:
    return Attachment(Did(external(row.parent_scope), row.parent_name), Did(row.scope, row.name))


def _spans_after(ranges: Sequence[SummedRange], after: Did, count: int) -> tuple[list[Span], Optional[Did]]:
    """Returns ranges that have the next `count` names, and the name up to which they have all; None
    if no other range has a later one."""
    unsummed, later = [], []
    for summed in ranges:
        if summed.sums is None or not summed.is_valid:
            unsummed.append(summed.span)
        elif summed.sums.bounds is not None:
            least, greatest = summed.sums.bounds
            if greatest > after:
                later.append((greatest, least, summed.sums.links, summed.span))
    for last, least, links, _ in sorted(later, key=itemgetter(0)):
        if least > after:
            count -= links
        if count <= 0:
            return [*unsummed, *(span for _, its_least, _, span in later if its_least <= last)], last
    return [*unsummed, *(span for _, _, _, span in later)], None


def _first_children(view: PublicView, spans: Sequence[Span], after: Did, most: int) -> Sequence[Row[Any]]:
    """Returns the first children in these ranges. The database picks them without sorting all, and
    asks only of those whether they are shown."""
    connection = view.session.connection()
    scope, name = as_in_nsync(view.session, "c.child_scope", "c.child_name")
    row = as_in_rucio(view.session, "s.scope", "s.name")
    sql = f"""
        SELECT s.*, {view.visibility.shows_sql(*row)} AS is_shown,
            (SELECT d.bytes FROM dids d WHERE d.scope = {row[0]} AND d.name = {row[1]}) AS bytes
        FROM (
            SELECT {scope} AS scope, {name} AS name, CAST(c.child_type AS TEXT) AS did_type,
                c.scope AS parent_scope, c.name AS parent_name
            FROM ({links_sql(SPANS.sql(connection))}) c
            WHERE ({scope}, {name}) > (:after_scope, :after_name) ORDER BY 1, 2 LIMIT {most}
        ) s ORDER BY s.scope, s.name
        """
    values = SPANS.values(connection, [span.row() for span in spans])
    with using_indexes(connection):
        return connection.execute(text(sql), {**values, "after_scope": after.scope, "after_name": after.name}).all()
