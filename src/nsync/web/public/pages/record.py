"""Shows one record, or a file or a dataset within one."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Mapping
from typing import Any, Callable, Optional

import flask
from rucio.common.exception import DataIdentifierNotFound, InvalidObject

from nsync.core.namespace.keys import Did
from nsync.records import doi, facets, root_files, tree_paths
from nsync.records.bibtex import as_bibtex
from nsync.records.citation import Citation, as_text
from nsync.records.datacite import as_datacite
from nsync.records.description import RecordKeys
from nsync.records.relations import HEADINGS
from nsync.records.tombstones import citation_in
from nsync.store import comparisons
from nsync.web.public import access, addresses, files, records
from nsync.web.public.pages import file_list
from nsync.web.public.pages.head import has_parts, head_of
from nsync.web.public.pages.rendering import grouped, render
from nsync.web.public.pages.texts import texts_of
from nsync.web.public.view import PublicView, RecordGone

FILES_PER_PAGE = 50
"""Limits the files of a page. Who wants all of them takes their list."""

_FACTS = {
    "Type": ("type", "datatype"),
    "Collisions": ("collision_information", "collision", "energy"),
    "Category": ("categories", "category"),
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
    after = args.get("after", "")
    if "cite" in args and args["cite"] not in _DOWNLOADS:
        raise InvalidObject(f"cite should be {' or '.join(_DOWNLOADS)}")
    if "list" in args and args["list"] not in file_list.PROGRAMS:
        raise InvalidObject(f"list should be {' or '.join(file_list.PROGRAMS)}")
    with access.viewing() as view:
        try:
            record = records.record(view, *_asked(view, args))
        except RecordGone as gone:
            return _tombstone_page(view, citation_in(gone.tombstone))
        server = addresses.own_server(view)
        if "list" in args:
            lines = file_list.written(view, server, record, args["list"], after)
            return _attachment(file_list.name_of(record), _TEXT, lines)
        # A part of a record is cited as that record.
        cited = records.record(view, **record["within"][0]) if record["within"] else record
        citation = Citation.of(cited)
        if "cite" in args:
            name, media_type, write = _DOWNLOADS[args["cite"]]
            return _attachment(name, media_type, f"{write(citation)}\n")
        page_of_files = files.page(view, record["scope"], record["name"], after, FILES_PER_PAGE)
        content = _content(view, record, args.get("after_dataset", ""))
        keys = RecordKeys(record["document"], record["metadata"])
        texts = texts_of(view, record, keys)
        lacks = record["incomplete"] or _unreadable(view, record) or _missing_parts(record)
    rows = [_row(record, file) for file in page_of_files["files"]]
    address = addresses.canonical(view, record)
    return render(
        "record.html",
        federation=view.charter.name,
        me=view.me,
        record=record,
        lacks=lacks,
        has_parts=has_parts(record),
        cited=cited,
        texts=texts,
        facts=_facts(keys),
        canonical=address,
        files=rows,
        content=content,
        after_dataset=args.get("after_dataset", ""),
        relations=HEADINGS,
        stated_types={doi.key(identifier): relation for relation, _, identifier in citation.related},
        after=after,
        next=page_of_files["next"],
        problems=_PROBLEMS,
        plain_commands=file_list.commands(server, record, rows),
        lists=file_list,
        commands=_commands(server, record, rows),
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
    for hit in page["records"]:
        return hit["scope"], hit["name"]
    raise DataIdentifierNotFound(f"no public record at {view.me} has the DOI {args['doi']}")


def _content(view: PublicView, record: Mapping[str, Any], after: str) -> dict[str, Any]:
    """Returns a page of what is directly in a container."""
    if record["did_type"] != "CONTAINER":
        return {"content": [], "next": None}
    return files.content(view, record["scope"], record["name"], after, FILES_PER_PAGE)


def _attachment(name: str, media_type: str, text: str) -> flask.Response:
    headers = {"Content-Disposition": f"attachment; filename={name}"}
    return flask.Response(text.encode(errors="replace"), headers=headers, content_type=media_type)


def _facts(keys: RecordKeys) -> dict[str, tuple[str, ...]]:
    """Returns what the record says of its data, by its label."""
    facts = {"Experiment": facets.experiments_of(keys)}
    facts.update((label, keys.lines(*names)) for label, names in _FACTS.items())
    facts["Events"] = tuple(map(_grouped, facets.events_of(keys)))
    facts["Formats"] = facets.formats_of(keys)
    facts.update(facets.software_of(keys))
    return {label: values for label, values in facts.items() if values}


def _grouped(count: str) -> str:
    return grouped(int(count)) if re.fullmatch("[0-9]{1,20}", count) else count


def _row(record: Mapping[str, Any], file: Mapping[str, Any]) -> dict[str, Any]:
    label = file["path"] if file["scope"] == record["scope"] else f"{file['scope']}:{file['path']}"
    return {**file, "label": label, "url": file_list.link_for_browsers(file), "checksum": file_list.checksum_of(file)}


def _stream_url(record: Mapping[str, Any], file: Mapping[str, Any], rows: list[dict[str, Any]]) -> str:
    """Returns the URL of a file in the tree of its record. A file's own page gives its DID."""
    if record["did_type"] == "FILE":
        return f"nsync://{file['scope']}:{file['name']}"
    tree = tree_paths.FileTree((f"{row['scope']}:{row['name']}", row["path"]) for row in rows)
    (path,) = (path for path, did in tree.dids.items() if did == f"{file['scope']}:{file['name']}")
    return tree_paths.url_of(f"{record['scope']}:{record['name']}", path)


def _suits_uproot(row: Mapping[str, Any]) -> bool:
    """Tells whether a file can be the example. fsspec and uproot split an address at a colon."""
    return bool(row["replicas"]) and ":" not in row["path"] and not root_files.is_of_macos(row["path"])


def _commands(server: str, record: Mapping[str, Any], rows: list[dict[str, Any]]) -> dict[str, str]:
    """Returns the commands of nsync's client, for a shell or for Python, by what they do."""
    where = ["--from", server, f"{record['scope']}:{record['name']}"]
    if has_parts(record):
        where.insert(0, "--with-parts")
    commands = {
        "Download and verify the files": shlex.join(["nsync", "download", "--true-names", *where]),
        "List their addresses": shlex.join(["nsync", "files", *where]),
    }
    for_root = [row for row in rows if root_files.is_root(row["path"])]
    has_others = has_parts(record) or len(rows) < record["length"]
    if for_root or has_others:
        label = f"List only the ROOT files{'' if for_root else ', if there are any'}, for ROOT or coffea"
        commands[label] = shlex.join(["nsync", "files", *where, "--filter-name", root_files.PATTERNS])
    if readable := [row for row in for_root if _suits_uproot(row)]:
        path = _stream_url(record, readable[0], rows)
        lines = ["import os, uproot", f"os.environ['NSYNC_FROM'] = {server!r}", f"uproot.open({path!r})"]
        commands["Read a file in Python, without a download"] = "\n".join(lines)
    return commands if rows or has_parts(record) else {}
