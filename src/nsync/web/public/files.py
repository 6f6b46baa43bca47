"""Lists what a collection contains, in pages.

The order is that of the bytes of the common scope and the name, whatever the database's collation
is. So each member can give the next page. The sums tell which ranges can have its names.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from functools import cmp_to_key
from typing import Any, NamedTuple, Optional

from rucio.common.exception import InvalidObject
from rucio.db.sqla.constants import DIDType
from sqlalchemy import Row, text

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did
from nsync.records.true_names import TrueNames, may_have_true_name
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.visibility import Audience, Located, as_in_nsync, as_in_rucio
from nsync.rucio_bridge.sums import SPANS, Span, SummedRange, links_sql
from nsync.store.records.documents import published_documents
from nsync.store.sql.queries import using_indexes
from nsync.web.public import storage
from nsync.web.public.hidden_parts import hides_parts
from nsync.web.public.view import PublicView

PAGE_MAX = 1000
"""How many DIDs a page has at most, as Rucio's own requests do."""


class Cursor(NamedTuple):
    """The name beyond which a page begins, and the direction in which it goes."""

    did: Did
    is_backward: bool = False

    @classmethod
    def read(cls, text: str, is_backward: bool = False) -> Cursor:
        """Raises InvalidObject."""
        if text and ":" not in text:
            raise InvalidObject("the parameter 'after' should be the value of 'next' from the previous page")
        scope, _, name = text.partition(":")
        return cls(Did(scope, name), is_backward)

    def place_of(self, did: Did) -> Any:
        """Returns a value that is greater for a DID that comes later in this direction."""
        return cmp_to_key(_compare_backward)(did) if self.is_backward else did

    def precedes(self, did: Did) -> bool:
        """Tells whether a DID lies beyond the cursor."""
        return bool(self.place_of(did) > self.place_of(self.did))


def _compare_backward(one: Did, other: Did) -> int:
    if one == other:
        return 0
    return -1 if one > other else 1


def page(view: PublicView, scope: str, name: str, after: str = "", limit: int = PAGE_MAX) -> dict[str, Any]:
    """Returns the next files in a collection at any depth, each once. A file lists itself."""
    return page_from(view, view.locate(scope, name), Cursor.read(after), limit)


def page_from(view: PublicView, located: Located, cursor: Cursor, limit: int) -> dict[str, Any]:
    """Does the same in either direction."""
    if located.did_type == fields.FILE:
        return page_of(view, located, [located.did] if cursor.precedes(located.did) else [], limit)
    return page_of(view, located, list(_children(view, view.datasets_in(located.did), cursor, limit)), limit)


def page_of(view: PublicView, located: Located, next_files: Sequence[Did], limit: int) -> dict[str, Any]:
    """Describes the first of these files, in ascending order. `next` goes on in their own one."""
    files = sorted(next_files[:limit])
    return {"files": storage.describe(view, files, true_names(view, located, files)), "next": _next(next_files, limit)}


def content(view: PublicView, scope: str, name: str, after: str = "", limit: int = PAGE_MAX) -> dict[str, Any]:
    """Returns the next DIDs that are directly in a collection."""
    children = _children(view, [view.locate(scope, name).did], Cursor.read(after), limit)
    rows = list(children.values())[:limit]
    shown = [
        {**view.named(Did(row.scope, row.name)), "did_type": DIDType(row.did_type).name, "bytes": row.bytes}
        for row in rows
    ]
    collections = {Did(row.scope, row.name): line for row, line in zip(rows, shown) if line["did_type"] != "FILE"}
    for did, hides in hides_parts(view, collections if view.audience is Audience.READER else ()).items():
        if hides:  # Rucio's size counts the hidden files too
            collections[did]["bytes"] = None
    return {"content": shown, "next": _next(list(children), limit)}


def _next(dids: Sequence[Did], limit: int) -> Optional[str]:
    """Returns where the page begins that follows the first `limit` of these."""
    return f"{dids[limit - 1].scope}:{dids[limit - 1].name}" if len(dids) > limit else None


def _children(view: PublicView, parents: Collection[Did], cursor: Cursor, limit: int) -> dict[Did, Row[Any]]:
    """Returns the next children of collections: more than `limit` if there are more. If some of the
    first ones are not shown, or are attached twice, it asks again."""
    ranges = [summed for its_ranges in view.sums.as_stored(parents).values() for summed in its_ranges]
    children: dict[Did, Row[Any]] = {}
    rows_max = limit + 1
    while len(children) <= limit:
        rows, read_until = _next_rows(view, ranges, cursor, rows_max)
        links = {_link(row): row for row in rows if row.is_shown}
        shown_links = view.visibility.shown_links(links)
        children.update((link.child, row) for link, row in links.items() if link in shown_links)
        if read_until is None:
            break
        cursor, rows_max = cursor._replace(did=read_until), PAGE_MAX + 1
    return children


def _next_rows(
    view: PublicView, ranges: Sequence[SummedRange], cursor: Cursor, rows_max: int
) -> tuple[list[Row[Any]], Optional[Did]]:
    """Returns the links to the next children, without a gap. Also returns the name up to which
    these are all; None if no child follows."""
    spans, complete_until = _spans_beyond(ranges, cursor, rows_max)
    rows = _first_children(view, spans, cursor, rows_max)
    if len(rows) == rows_max:  # the query was cut off
        last_read = Did(rows[-1].scope, rows[-1].name)
        complete_until = last_read if complete_until is None else min(complete_until, last_read, key=cursor.place_of)
    if complete_until is None:
        return list(rows), None
    # A range that was not read may have names before the later rows.
    end = cursor._replace(did=complete_until)
    return [row for row in rows if not end.precedes(Did(row.scope, row.name))], complete_until


def _link(row: Row[Any]) -> Attachment:
    return Attachment(Did(external(row.parent_scope), row.parent_name), Did(row.scope, row.name))


class _LaterRange(NamedTuple):
    """A range with valid sums that has names beyond the cursor."""

    nearest: Did
    farthest: Did
    links: int
    span: Span


def _spans_beyond(ranges: Sequence[SummedRange], cursor: Cursor, count: int) -> tuple[list[Span], Optional[Did]]:
    """Returns ranges that have the next `count` names, and the name up to which they have all; None
    if no other range has a later one."""
    unsummed: list[Span] = []  # these may have any names, so they are always read
    later: list[_LaterRange] = []
    for summed in ranges:
        if summed.sums is None or not summed.is_valid:
            unsummed.append(summed.span)
        elif summed.sums.bounds is not None:
            nearest, farthest = sorted(summed.sums.bounds, key=cursor.place_of)
            if cursor.precedes(farthest):
                later.append(_LaterRange(nearest, farthest, summed.sums.links, summed.span))

    last = _end_of_enough_names(later, cursor, count)
    if last is not None:
        end = cursor._replace(did=last)
        later = [candidate for candidate in later if not end.precedes(candidate.nearest)]
    return [*unsummed, *(candidate.span for candidate in later)], last


def _end_of_enough_names(ranges: Sequence[_LaterRange], cursor: Cursor, count: int) -> Optional[Did]:
    """Returns a name up to which at least `count` names follow the cursor; None if there may be
    fewer."""
    names = 0
    for candidate in sorted(ranges, key=lambda candidate: cursor.place_of(candidate.farthest)):
        if cursor.precedes(candidate.nearest):  # otherwise it is unknown how many of its names follow
            names += candidate.links
        if names >= count:
            return candidate.farthest
    return None


def _first_children(view: PublicView, spans: Sequence[Span], cursor: Cursor, most: int) -> Sequence[Row[Any]]:
    """Returns the first children in these ranges. The database picks them without sorting all, and
    asks only of those whether they are shown."""
    connection = view.session.connection()
    scope, name = as_in_nsync(view.session, "c.child_scope", "c.child_name")
    local_scope, local_name = as_in_rucio(view.session, "s.scope", "s.name")
    beyond, order = ("<", "DESC") if cursor.is_backward else (">", "ASC")
    sql = f"""
        SELECT s.*, {view.visibility.shows_sql(local_scope, local_name)} AS is_shown,
            (SELECT d.bytes FROM dids d WHERE d.scope = {local_scope} AND d.name = {local_name}) AS bytes
        FROM (
            SELECT {scope} AS scope, {name} AS name, CAST(c.child_type AS TEXT) AS did_type,
                c.scope AS parent_scope, c.name AS parent_name
            FROM ({links_sql(SPANS.sql(connection))}) c
            WHERE ({scope}, {name}) {beyond} (:cursor_scope, :cursor_name) ORDER BY 1 {order}, 2 {order} LIMIT {most}
        ) s ORDER BY s.scope {order}, s.name {order}
        """
    values = SPANS.values(connection, [span.row() for span in spans])
    values = {**values, "cursor_scope": cursor.did.scope, "cursor_name": cursor.did.name}
    with using_indexes(connection):
        return connection.execute(text(sql), values).all()


# ---- the true names of the files in a listing


_CHILD = ("c.child_scope", "c.child_name")


def true_names(view: PublicView, located: Located, files: Sequence[Did]) -> dict[Did, list[str]]:
    """Returns the true names of the files that have any. In a container, each begins with the name
    of its dataset, since two datasets can have the same path."""
    by_record = _by_record(view, located, [file for file in files if may_have_true_name(file.name)])
    paths: dict[Did, list[str]] = {}
    for record, document in published_documents(view.catalogue, sorted(by_record)):
        names = TrueNames(document)
        folder = f"{record.name}/" if located.did_type == fields.CONTAINER else ""
        for file in by_record[record]:
            if (path := names.of(file.name)) != file.name:
                paths.setdefault(file, []).append(folder + path)
    return paths


def _by_record(view: PublicView, located: Located, files: list[Did]) -> dict[Did, list[Did]]:
    """Groups files by the records whose documents may have their true names."""
    if not files:
        return {}
    if located.did_type == fields.DATASET:
        return {located.did: files}
    if located.did_type == fields.FILE:
        return dict.fromkeys(located.within[:1], files)
    datasets, by_dataset = view.datasets_in(located.did), defaultdict(list)
    columns = f"c.scope, c.name, {', '.join(_CHILD)}"
    links = []
    for row in look_up(view.session, columns, "contents c", _CHILD, list(map(names_of, files))):
        if (dataset := Did(external(row.scope), row.name)) in datasets:
            links.append(Attachment(dataset, Did(external(row.child_scope), row.child_name)))
    for link in view.visibility.without_absent(links):
        by_dataset[link.parent].append(link.child)
    return by_dataset
