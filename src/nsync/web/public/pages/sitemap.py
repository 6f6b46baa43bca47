"""Lists the pages of all PUBLIC records for search engines (https://www.sitemaps.org/protocol.html).

The sitemap is an index of parts. Each part is a range of the records' ids, which are hashes. So the
parts are equally large, and none has to be read to name them.
"""

from __future__ import annotations

import re

import flask
from rucio.common.exception import InvalidObject
from sqlalchemy import func, select

from nsync.store import schema
from nsync.web.public import access, addresses, records
from nsync.web.public.pages.rendering import render
from nsync.web.public.view import PublicView

PART_RECORDS = 5000
"""How many records a part has on average, at most. The protocol allows 50 000."""

_ROW = schema.record.c
_FIRST_ID, _IDS = -(2**63), 2**64


def show() -> flask.Response:
    """Shows the index, or with `part` one of its parts."""
    part = flask.request.args.get("part")
    with access.viewing() as view:
        indexed = view.session.execute(select(func.count()).select_from(schema.record)).scalar_one()
        parts = indexed // PART_RECORDS + 1
        if part is None:
            links = [f"sitemap.xml?part={number}" for number in range(parts)]
        elif re.fullmatch("[0-9]{1,9}", part) and int(part) < parts:
            links = _pages(view, int(part), parts)
        else:
            raise InvalidObject(f"part should be 0 to {parts - 1}")
    answer = render("sitemap.xml", is_index=part is None, server=addresses.own_server(view), links=links)
    answer.content_type = "application/xml"
    return answer


def _pages(view: PublicView, part: int, parts: int) -> list[str]:
    first, end = (_FIRST_ID + _IDS * number // parts for number in (part, part + 1))
    query = select(_ROW.scope, _ROW.name).where(records.is_visible(view), _ROW.id.between(first, end - 1))
    return [addresses.page_link(row._asdict()) for row in view.session.execute(query.order_by(_ROW.id))]
