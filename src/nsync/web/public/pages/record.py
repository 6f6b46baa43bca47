"""Shows one record, or a file or a dataset within one."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Mapping
from typing import Any, Callable, Optional

import flask
from rucio.common.exception import DataIdentifierNotFound, InvalidObject

from nsync.records import facets, markup, pfn, tree_paths
from nsync.records.bibtex import as_bibtex
from nsync.records.citation import Citation, as_text
from nsync.records.datacite import as_datacite
from nsync.records.description import LINES_MAX, RecordKeys
from nsync.records.markup import Paragraph, Phrase
from nsync.records.relations import HEADINGS, PART
from nsync.records.schema_org import as_schema_org
from nsync.records.tombstones import citation_in
from nsync.web.public import access, addresses, files, records
from nsync.web.public.pages.rendering import grouped, render, search_link
from nsync.web.public.view import PublicView, RecordGone

FILES_PER_PAGE = 50
"""Limits the files of a page. Who wants all of them takes `nsync files`."""

_SECTIONS = {
    "About": ("abstract", "description"),
    "How the data were made": ("methodology",),
    "How to use": ("usage",),
    "Note": ("note",),
}
_FACTS = {
    "Experiment": ("experiment",),
    "Type": ("type", "datatype"),
    "Collisions": ("collision_information", "energy"),
    "Created": ("date_created",),
}
"""Gives the label for keys of the document or of the metadata."""
_PROBLEMS = {
    "tape": "only on tape",
    "damaged": "its copies are damaged",
    "storage-down": "its storage is down",
    "archive": "only inside an archive",
    "no-replica": "no public copy",
}
_DOWNLOADS: dict[str, tuple[str, str, Callable[[Citation], str]]] = {
    "bibtex": ("citation.bib", "text/plain; charset=utf-8", as_bibtex),
    "datacite": ("datacite.json", "application/json", lambda citation: json.dumps(as_datacite(citation), indent=2)),
}
"""Gives the file name, the media type and the writer for each value of the parameter `cite`."""


def show() -> flask.Response:
    """Shows the page of a DID or a DOI. With `cite`, it gives only the citation."""
    args = flask.request.args
    if "cite" in args and args["cite"] not in _DOWNLOADS:
        raise InvalidObject(f"cite should be {' or '.join(_DOWNLOADS)}")
    with access.viewing() as view:
        try:
            record = records.record(view, *_asked(view, args))
        except RecordGone as gone:
            return _tombstone_page(view, citation_in(gone.tombstone))
        cited = records.record(view, **record["within"][0]) if record["within"] else record
        citation = Citation.of(cited)
        if "cite" in args:
            return _download(citation, args["cite"])
        listed = files.page(view, record["scope"], record["name"], args.get("after", ""), FILES_PER_PAGE)
        content = _content(view, record, args.get("after_dataset", ""))
    rows, server = [{**one, "url": _url(one)} for one in listed["files"]], addresses.own_server(view)
    keys = RecordKeys(record["document"], record["metadata"])
    address = addresses.canonical(view, record)
    return render(
        "record.html",
        federation=view.charter.name,
        me=view.me,
        record=record,
        sections={heading: found for heading, its in _SECTIONS.items() if (found := _section(keys, its))},
        facts=_facts(keys),
        canonical=address,
        files=rows,
        content=content,
        after_dataset=args.get("after_dataset", ""),
        relations=HEADINGS,
        after=args.get("after", ""),
        next=listed["next"],
        problems=_PROBLEMS,
        commands=_commands(server, record, rows),
        citation=citation,
        text_citation=as_text(citation),
        bibtex=as_bibtex(citation),
        schema_org=None if record["within"] else as_schema_org(citation, address, [row for row in rows if row["url"]]),
    )


def _tombstone_page(view: PublicView, citation: Citation) -> flask.Response:
    formats = {"text_citation": as_text(citation), "bibtex": as_bibtex(citation)}
    return render("tombstone.html", 410, federation=view.charter.name, me=view.me, citation=citation, **formats)


def _asked(view: PublicView, args: Mapping[str, str]) -> tuple[str, str]:
    if args.get("scope") and args.get("name"):
        return args["scope"], args["name"]
    if not args.get("doi", "").strip():
        raise InvalidObject("name the record with the parameters scope and name, or with doi")
    page = records.search(view, {"doi": args["doi"], "limit": "1"})
    if "tombstone" in page:
        raise RecordGone(page["tombstone"])
    for found in page["records"]:
        return found["scope"], found["name"]
    raise DataIdentifierNotFound(f"no public record at {view.me} has the DOI {args['doi']}")


def _content(view: PublicView, record: Mapping[str, Any], after: str) -> dict[str, Any]:
    """Returns a page of what is directly in a container."""
    if record["did_type"] != "CONTAINER":
        return {"content": [], "next": None}
    return files.content(view, record["scope"], record["name"], after, FILES_PER_PAGE)


def _download(citation: Citation, form: str) -> flask.Response:
    name, media_type, write = _DOWNLOADS[form]
    headers = {"Content-Disposition": f"attachment; filename={name}"}
    return flask.Response(f"{write(citation)}\n", headers=headers, content_type=media_type)


def _facts(keys: RecordKeys) -> dict[str, tuple[str, ...]]:
    """Returns what the record says of its data, by its label."""
    facts = {label: keys.lines(*names) for label, names in _FACTS.items()}
    facts["Events"] = tuple(map(_grouped, facets.events_of(keys)))
    facts["Formats"] = facets.formats_of(keys)
    facts.update(facets.software_of(keys))
    return {label: values for label, values in facts.items() if values}


def _grouped(count: str) -> str:
    return grouped(int(count)) if re.fullmatch("[0-9]{1,20}", count) else count


def _url(file: Mapping[str, Any]) -> Optional[str]:
    """Returns the address of the best replica that a browser can fetch."""
    return next(filter(None, (markup.link(pfn.address(one["pfn"])) for one in file["replicas"])), None)


def _section(keys: RecordKeys, names: tuple[str, ...]) -> list[Paragraph]:
    """Returns a text of the document. The portal's texts end with a list of links."""
    links = next((one.get("links") for one in keys.values(*names) if isinstance(one, dict)), None)
    phrases = filter(None, map(_linked, links[:LINES_MAX] if isinstance(links, list) else []))
    return [*keys.paragraphs(*names), *(Paragraph("text", (phrase,)) for phrase in phrases)]


def _linked(link: Any) -> Optional[Phrase]:
    said = RecordKeys(link, None)
    text, url, number = said.line("description", "title"), said.line("url"), said.line("recid")
    if number:
        return Phrase(text or f"Record {number}", search_link(text=number))
    return Phrase(text or url, markup.link(url)) if text or url else None


def _stream_url(record: Mapping[str, Any], file: Mapping[str, Any], rows: list[dict[str, Any]]) -> str:
    """Returns the URL of a file in the tree of its record. A file's own page gives its DID."""
    if record["did_type"] == "FILE":
        return f"nsync://{file['scope']}:{file['name']}"
    tree = tree_paths.FileTree((f"{row['scope']}:{row['name']}", row["path"]) for row in rows)
    (path,) = (path for path, did in tree.dids.items() if did == f"{file['scope']}:{file['name']}")
    return tree_paths.url_of(f"{record['scope']}:{record['name']}", path)


def _commands(server: str, record: Mapping[str, Any], rows: list[dict[str, Any]]) -> dict[str, str]:
    """Returns what a reader can paste into a shell or into Python, by what it does."""
    where = ["--from", server, f"{record['scope']}:{record['name']}"]
    has_parts = any(related["relation"] == PART for related in record["related"])
    if has_parts:
        where.insert(0, "--with-parts")
    commands = {
        "Download and verify the files": shlex.join(["nsync", "download", "--true-names", *where]),
        "List their addresses, for ROOT or coffea": shlex.join(["nsync", "files", *where]),
    }
    for file in [row for row in rows if row["name"].endswith(".root") and row["replicas"]][:1]:
        path = _stream_url(record, file, rows)
        lines = ["import os, uproot", f"os.environ['NSYNC_FROM'] = {server!r}", f"uproot.open({path!r})"]
        commands["Read a file in Python, without a download"] = "\n".join(lines)
    return commands if rows or has_parts else {}
