"""Lists what a collection contains, in pages.

The order is that of the bytes of the common scope and the name, whatever the database's collation
is. So each member can give the next page. The sums tell which ranges can have its names.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from operator import attrgetter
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


def page(view: PublicView, scope: str, name: str, after: str = "", limit: int = PAGE_MAX) -> dict[str, Any]:
    """Returns the next files in a collection at any depth, each once. A file lists itself."""
    located, start = view.locate(scope, name), _cursor_in(after)
    if located.did_type == fields.FILE:
        files, following = [located.did] if located.did > start else [], None
    else:
        rows, following = _children(view, view.datasets_in(located.did), start, limit)
        files = [Did(row.scope, row.name) for row in rows]
    return {"files": storage.describe(view, files, true_names(view, located, files)), "next": following}


def content(view: PublicView, scope: str, name: str, after: str = "", limit: int = PAGE_MAX) -> dict[str, Any]:
    """Returns the next DIDs that are directly in a collection."""
    rows, following = _children(view, [view.locate(scope, name).did], _cursor_in(after), limit)
    shown = [
        {**view.named(Did(row.scope, row.name)), "did_type": DIDType(row.did_type).name, "bytes": row.bytes}
        for row in rows
    ]
    collections = {Did(row.scope, row.name): line for row, line in zip(rows, shown) if line["did_type"] != "FILE"}
    for did, hides in hides_parts(view, collections if view.audience is Audience.READER else ()).items():
        if hides:  # Rucio's size counts the hidden files too
            collections[did]["bytes"] = None
    return {"content": shown, "next": following}


def _cursor_in(after: str) -> Did:
    if after and ":" not in after:
        raise InvalidObject("the parameter 'after' should be the value of 'next' from the previous page")
    scope, _, name = after.partition(":")
    return Did(scope, name)


def _children(
    view: PublicView, parents: Collection[Did], after: Did, limit: int
) -> tuple[list[Row[Any]], Optional[str]]:
    """Returns a page of the children of collections, and where the next one begins. If some of the
    first ones are not shown, or are attached twice, it asks for more."""
    ranges = [summed for its_ranges in view.sums.as_stored(parents).values() for summed in its_ranges]
    children: dict[Did, Row[Any]] = {}
    rows_max = limit + 1  # one more tells whether another page follows
    while len(children) <= limit:
        rows, read_until = _next_rows(view, ranges, after, rows_max)
        links = {_link(row): row for row in rows if row.is_shown}
        shown_links = view.visibility.shown_links(links)
        children.update((link.child, row) for link, row in links.items() if link in shown_links)
        if read_until is None:
            break
        after, rows_max = read_until, PAGE_MAX + 1
    rows = list(children.values())[:limit]
    has_more = len(children) > limit
    return rows, f"{rows[-1].scope}:{rows[-1].name}" if has_more else None


def _next_rows(
    view: PublicView, ranges: Sequence[SummedRange], after: Did, rows_max: int
) -> tuple[list[Row[Any]], Optional[Did]]:
    """Returns the links to the next children, without a gap. Also returns the name up to which
    these are all; None if no child follows."""
    spans, complete_until = _spans_after(ranges, after, rows_max)
    rows = _first_children(view, spans, after, rows_max)
    if len(rows) == rows_max:  # the query was cut off
        last_read = Did(rows[-1].scope, rows[-1].name)
        complete_until = last_read if complete_until is None else min(complete_until, last_read)
    if complete_until is None:
        return list(rows), None
    # A range that was not read may have names before the later rows.
    return [row for row in rows if Did(row.scope, row.name) <= complete_until], complete_until


def _link(row: Row[Any]) -> Attachment:
    return Attachment(Did(external(row.parent_scope), row.parent_name), Did(row.scope, row.name))


class _LaterRange(NamedTuple):
    """A range with valid sums that has names after the cursor."""

    least: Did
    greatest: Did
    links: int
    span: Span


def _spans_after(ranges: Sequence[SummedRange], after: Did, count: int) -> tuple[list[Span], Optional[Did]]:
    """Returns ranges that have the next `count` names, and the name up to which they have all; None
    if no other range has a later one."""
    unsummed: list[Span] = []  # these may have any names, so they are always read
    later: list[_LaterRange] = []
    for summed in ranges:
        if summed.sums is None or not summed.is_valid:
            unsummed.append(summed.span)
        elif summed.sums.bounds is not None:
            least, greatest = summed.sums.bounds
            if greatest > after:
                later.append(_LaterRange(least, greatest, summed.sums.links, summed.span))

    last = _end_of_enough_names(later, after, count)
    needed = [candidate.span for candidate in later if last is None or candidate.least <= last]
    return [*unsummed, *needed], last


def _end_of_enough_names(ranges: Sequence[_LaterRange], after: Did, count: int) -> Optional[Did]:
    """Returns a name up to which at least `count` names follow `after`; None if there may be
    fewer."""
    names = 0
    for candidate in sorted(ranges, key=attrgetter("greatest")):
        if candidate.least > after:  # otherwise it is unknown how many of its names follow
            names += candidate.links
        if names >= count:
            return candidate.greatest
    return None


def _first_children(view: PublicView, spans: Sequence[Span], after: Did, most: int) -> Sequence[Row[Any]]:
    """Returns the first children in these ranges. The database picks them without sorting all, and
    asks only of those whether they are shown."""
    connection = view.session.connection()
    scope, name = as_in_nsync(view.session, "c.child_scope", "c.child_name")
    local_scope, local_name = as_in_rucio(view.session, "s.scope", "s.name")
    sql = f"""
        SELECT s.*, {view.visibility.shows_sql(local_scope, local_name)} AS is_shown,
            (SELECT d.bytes FROM dids d WHERE d.scope = {local_scope} AND d.name = {local_name}) AS bytes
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
