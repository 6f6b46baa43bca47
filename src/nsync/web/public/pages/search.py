"""Shows the search. Its one field takes words, a DOI, a record id or a DID."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any

import flask

from nsync.records import doi, facets
from nsync.rucio_bridge.gate import CannotTell
from nsync.web.public import access, records
from nsync.web.public.pages.rendering import render, search_link
from nsync.web.public.view import PublicView

RECORDS_PER_PAGE = 20
"""Limits the results of a page to a few screens of a phone."""

_HEADINGS = {
    400: "This request is not understood",
    403: "This server shows no public pages",
    404: "There is no such public record",
    408: "The request takes too long",
    429: "Too many requests at once",
}


def show() -> flask.Response:
    """Shows the records that match, or all of them."""
    typed, after = _typed(), flask.request.args.get("after", "")
    with access.viewing(is_search=True) as view:
        results = _find(view, typed, after)
    site = {
        "federation": view.charter.name,
        "me": view.me,
        "members": [organisation.name for organisation in view.charter.organisations],
    }
    return render(
        "search.html",
        **site,
        **results,
        typed=typed,
        chosen=_chosen(typed),
        facets=[_linked(facet, typed) for facet in results["counts"]["facets"] if facet["values"]],
        after=after,
        is_doi=doi.parse(typed["text"]) is not None,
    )


def show_error(status: int, sentence: str) -> flask.Response:
    """Shows why a request failed, with the form as it was filled. It asks no database."""
    heading = _HEADINGS.get(status, "This server cannot answer now")
    typed = {key: value[: access.VALUE_CHARS_MAX] for key, value in _typed().items()}
    return render("error.html", status, typed=typed, heading=heading, sentence=sentence, code=status)


def _typed() -> dict[str, str]:
    return {key: flask.request.args.get(key, "").strip() for key in ("text", "filters", *records.FACET_PARAMETERS)}


def _chosen(typed: dict[str, str]) -> dict[str, str]:
    """Returns each chosen facet with the link to the search without it."""
    return {
        f"{facet.title()}: {typed[parameter]}": search_link(**{**typed, parameter: ""})
        for parameter, facet in records.FACET_PARAMETERS.items()
        if typed[parameter]
    }


def _linked(facet: dict[str, Any], typed: dict[str, str]) -> dict[str, Any]:
    """Gives each value of a facet the link that chooses it. Of a chosen facet only that value is
    left: another one would replace it, and so have other hits than were counted."""
    parameter = f"facet.{facet['name']}"
    if chosen := facets.compared(typed[parameter]):
        values = [{**value, "link": None} for value in facet["values"] if facets.compared(value["value"]) == chosen]
        return {**facet, "values": values, "more_values": 0}
    values = [{**value, "link": search_link(**{**typed, parameter: value["value"]})} for value in facet["values"]]
    return {**facet, "values": values}


def _find(view: PublicView, typed: dict[str, str], after: str) -> dict[str, Any]:
    """Returns a page of results. A number can be a record id or a year, so it is both: the record
    with that id is `numbered`, and stands apart from the hits."""

    def search(**args: str) -> dict[str, Any]:
        return records.search(view, {**typed, "text": "", "limit": str(RECORDS_PER_PAGE), **args})

    text = typed["text"]
    if (did := re.fullmatch(r"([^\s:]+):(\S+)", text)) and search(scope=did[1], name=did[2], limit="1")["records"]:
        return {**search(scope=did[1], name=did[2], after=after, counts="true"), "numbered": []}
    results = search(text=text, after=after, counts="true")
    numbered = []
    if re.fullmatch("[0-9]{1,9}", text) and not after:
        with suppress(CannotTell):  # the results say that they are incomplete
            numbered = search(record_id=text)["records"]
    if numbered and numbered == results["records"][: len(numbered)]:  # it comes first anyway
        numbered = []
    return {**results, "numbered": numbered}
