"""Shows the search. Its one field takes words, a DOI, a record id or a DID."""

from __future__ import annotations

import re
from typing import Any

import flask

from nsync.records import doi
from nsync.web.public import access, records
from nsync.web.public.pages.rendering import render
from nsync.web.public.view import PublicView

RECORDS_PER_PAGE = 20
"""Limits the results of a page to a few screens of a phone."""

_HEADINGS = {
    400: "This request is not understood",
    403: "This server shows no public pages",
    404: "There is no such public record",
    408: "This takes too long",
    429: "Too many requests at once",
}


def show() -> flask.Response:
    """Shows the records that match, or all of them."""
    typed, after = _typed(), flask.request.args.get("after", "")
    with access.viewing(is_search=True) as view:
        found = _find(view, typed["text"], typed["filters"], after)
    site = {
        "federation": view.charter.name,
        "me": view.me,
        "members": [organisation.name for organisation in view.charter.organisations],
    }
    return render("search.html", **site, **typed, **found, after=after, is_doi=doi.parse(typed["text"]) is not None)


def show_error(status: int, sentence: str) -> flask.Response:
    """Shows why a request failed, with the form as it was filled. It asks no database."""
    heading = _HEADINGS.get(status, "This server cannot answer now")
    typed = {key: value[: access.VALUE_CHARS_MAX] for key, value in _typed().items()}
    return render("error.html", status, **typed, heading=heading, sentence=sentence, code=status)


def _typed() -> dict[str, str]:
    return {key: flask.request.args.get(key, "").strip() for key in ("text", "filters")}


def _find(view: PublicView, text: str, filters: str, after: str) -> dict[str, Any]:
    """Returns a page of results. A number can be a record id or a year, so it is both."""

    def search(**args: str) -> dict[str, Any]:
        return records.search(view, {"filters": filters, "limit": str(RECORDS_PER_PAGE), **args})

    if (did := re.fullmatch(r"([^\s:]+):(\S+)", text)) and search(scope=did[1], name=did[2], limit="1")["records"]:
        return search(scope=did[1], name=did[2], after=after)
    found = search(text=text, after=after)
    if re.fullmatch("[0-9]{1,9}", text):
        first = [] if after else search(record_id=text)["records"]
        return {**found, "records": first + [one for one in found["records"] if one["record_id"] != int(text)]}
    return found
