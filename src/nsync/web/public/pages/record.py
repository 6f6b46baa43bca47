"""Shows one record, or a file or a dataset within one."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Callable, Optional

import flask
from rucio.common.exception import DataIdentifierNotFound, InvalidObject

from nsync.core.namespace.keys import Did
from nsync.records import doi
from nsync.records.bibtex import as_bibtex
from nsync.records.citation import Citation, as_text
from nsync.records.datacite import as_datacite
from nsync.records.description import RecordKeys
from nsync.records.relations import HEADINGS
from nsync.records.tombstones import citation_in
from nsync.store import comparisons
from nsync.web.public import access, addresses, files, records
from nsync.web.public.hits import mark_parts, mark_superseded
from nsync.web.public.pages import file_list, file_table, snippets
from nsync.web.public.pages.facts import facts_of
from nsync.web.public.pages.head import has_parts, head_of
from nsync.web.public.pages.rendering import render
from nsync.web.public.pages.texts import texts_of
from nsync.web.public.view import PublicView, RecordGone

_PROBLEMS = {
    "tape": "only on tape",
    "damaged": "its copies are damaged",
    "storage-down": "its storage is down",
    "archive": "only inside an archive",
    "no-replica": "no public copy",
}
_TEXT = "text/plain; charset=utf-8"
_DOWNLOADS: dict[str, tuple[str, str, Callable[[Citation], str]]] = {
    "bibtex": ("citation.bib", _TEXT, as_bibtex),
    "datacite": ("datacite.json", "application/json", lambda citation: json.dumps(as_datacite(citation), indent=2)),
}
"""Gives the file name, the media type and the writer for each value of the parameter `cite`."""


def show() -> flask.Response:
    """Shows the page of a DID or a DOI. With `cite`, it gives only the citation, and with `list`
    only the files."""
    args = flask.request.args
    if "cite" in args and args["cite"] not in _DOWNLOADS:
        raise InvalidObject(f"cite should be {' or '.join(_DOWNLOADS)}")
    if "list" in args and args["list"] not in file_list.SCHEMES:
        raise InvalidObject(f"list should be one of {', '.join(file_list.SCHEMES)}")
    with access.viewing() as view:
        try:
            record = records.record(view, *_asked(view, args))
        except RecordGone as gone:
            return _tombstone_page(view, gone.tombstone)
        server = addresses.own_server(view)
        if "list" in args:
            lines = file_list.written(view, server, record, args["list"], args.get("after", ""))
            return _attachment(file_list.name_of(record), _TEXT, lines)
        # A part of a record is cited as that record.
        cited = records.record(view, **record["within"][0]) if record["within"] else record
        citation = Citation.of(cited)
        if "cite" in args:
            name, media_type, write = _DOWNLOADS[args["cite"]]
            return _attachment(name, media_type, f"{write(citation)}\n")
        table = file_table.table_of(view, record, args)
        content = _content(view, record, args.get("after_dataset", ""))
        keys = RecordKeys(record["document"], record["metadata"])
        texts = texts_of(view, record, keys)
        lacks = record["incomplete"] or _unreadable(view, record) or _missing_parts(record)
        address = addresses.canonical(view, record)
    rows = table.rows
    return render(
        "record.html",
        federation=view.charter.name,
        me=view.me,
        record=record,
        lacks=lacks,
        has_parts=has_parts(record),
        cited=cited,
        texts=texts,
        facts=facts_of(keys),
        canonical=address,
        files=rows,
        content=content,
        after_dataset=args.get("after_dataset", ""),
        relations=HEADINGS,
        stated_types={doi.key(identifier): relation for relation, _, identifier in citation.related},
        table=table,
        has_filter=file_table.can_be_searched(record) and bool(table.links or table.text),
        problems=_PROBLEMS,
        plain_commands=file_list.commands(server, record, rows),
        lists=file_list,
        commands=snippets.commands(server, record, rows),
        for_pandas=snippets.for_pandas(rows),
        citation=citation,
        text_citation=as_text(citation),
        bibtex=as_bibtex(citation),
        for_machines=None if record["within"] else head_of({**record, "incomplete": lacks}, citation, address, rows),
    )


def _unreadable(view: PublicView, record: Mapping[str, Any]) -> Optional[str]:
    """Says so if the node's last comparison has found files without a usable copy."""
    did = Did(view.rename(record["scope"]), record["name"])
    cause = comparisons.last_causes(view.session.connection(), {did}).get(did)
    return "some of its files have no copy that can be read" if cause == comparisons.UNREADABLE else None


def _missing_parts(record: Mapping[str, Any]) -> Optional[str]:
    """Says so if the record names parts that readers cannot get here."""
    missing = records.count_missing_parts(record["related"])
    return f"this member lacks {missing} of its parts" if missing else None


def _tombstone_page(view: PublicView, tombstone: Mapping[str, Any]) -> flask.Response:
    citation = citation_in(tombstone)
    shown = {"citation": citation, "text_citation": as_text(citation), "bibtex": as_bibtex(citation)}
    return render("tombstone.html", 410, federation=view.charter.name, me=view.me, newer=tombstone["newer"], **shown)


def _asked(view: PublicView, args: Mapping[str, str]) -> tuple[str, str]:
    if args.get("scope") and args.get("name"):
        return args["scope"], args["name"]
    if not args.get("doi", "").strip():
        raise InvalidObject("name the record with the parameters scope and name, or with doi")
    page = records.search(view, {"doi": args["doi"], "limit": "1"})
    if "tombstone" in page:
        raise RecordGone(page["tombstone"])
    for hit in page["records"]:
        return hit["scope"], hit["name"]
    raise DataIdentifierNotFound(f"no public record at {view.me} has the DOI {args['doi']}")


def _content(view: PublicView, record: Mapping[str, Any], after: str) -> dict[str, Any]:
    """Returns a page of what is directly in a container."""
    if record["did_type"] != "CONTAINER":
        return {"content": [], "next": None}
    page = files.content(view, record["scope"], record["name"], after, file_table.FILES_PER_PAGE)
    mark_parts(view, page["content"])
    mark_superseded(view, page["content"])
    return page


def _attachment(name: str, media_type: str, text: str) -> flask.Response:
    headers = {"Content-Disposition": f"attachment; filename={name}"}
    return flask.Response(text.encode(errors="replace"), headers=headers, content_type=media_type)
