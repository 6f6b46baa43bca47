"""Chooses the files that a record's page shows, and links to those before and after them.

    parameter   meaning
    file        a part of the names
    after       the DID after which the files begin
    before      the DID before which they end
    at          the position of that DID in the list

Only the links carry the position, so no request counts the files before its own.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple, Optional

from rucio.common.exception import InvalidObject

from nsync.records.true_names import paths_of
from nsync.web.public import files, named_files
from nsync.web.public.addresses import page_link
from nsync.web.public.pages import file_list
from nsync.web.public.view import PublicView

FILES_PER_PAGE = 50
"""Limits the files of a page. Who wants all of them takes their list."""
_END = "\U0010ffff:"
"""Comes after each DID."""


class FileTable(NamedTuple):
    """Holds one page of files."""

    rows: list[dict[str, Any]]
    text: str
    """What their names must contain."""
    first: Optional[int]
    """The position of the first row; None if the address does not tell."""
    links: dict[str, str]
    """The other pages, by their relation: "first", "prev", "next" or "last"."""


def can_be_searched(record: Mapping[str, Any]) -> bool:
    """Tells whether the files of a record can be filtered by name."""
    return record["did_type"] != "FILE" and (record["length"] or 0) <= named_files.FILES_MAX


def table_of(view: PublicView, record: Mapping[str, Any], args: Mapping[str, str]) -> FileTable:
    """Returns the files that the parameters ask for. Raises InvalidObject."""
    text, before, after = args.get("file", "").strip(), args.get("before", ""), args.get("after", "")
    located, cursor = view.locate(record["scope"], record["name"]), files.Cursor.read(before or after, bool(before))
    if not text:
        page = files.page_from(view, located, cursor, FILES_PER_PAGE)
    elif can_be_searched(record):
        page = named_files.page(view, located, text, cursor, FILES_PER_PAGE)
    else:
        raise InvalidObject(
            f"only a collection of up to {named_files.FILES_MAX} files can be searched here;"
            " open one of its datasets, or use 'nsync files --filter-name'"
        )
    rows = [_row(record, file) for file in page["files"]]
    has_earlier, has_later = (page["next"], before != _END) if before else (after, page["next"])
    first = _position(args, len(rows)) if has_earlier else 1

    def link(**paging: Any) -> str:
        return page_link(record, **{key: str(value) for key, value in {"file": text, **paging}.items() if value})

    links = {"first": link()} if has_earlier or (not rows and before) else {}
    if rows and has_earlier:
        links["prev"] = link(before=_did(rows[0]), at=first)
    if rows and has_later:
        links["next"] = link(after=_did(rows[-1]), at=first and first + len(rows) - 1)
        links["last"] = link(before=_END, at=None if text else record["length"] + 1)
    return FileTable(rows, text, first, links)


def _position(args: Mapping[str, str], rows: int) -> Optional[int]:
    if not re.fullmatch("[0-9]{1,12}", args.get("at", "")):
        return None
    first = int(args["at"]) - rows if args.get("before") else int(args["at"]) + 1
    return first if first > 1 else None  # files were added since the link was made


def _did(row: Mapping[str, Any]) -> str:
    return f"{row['scope']}:{row['name']}"


def _row(record: Mapping[str, Any], file: Mapping[str, Any]) -> dict[str, Any]:
    labels = [path if file["scope"] == record["scope"] else f"{file['scope']}:{path}" for path in paths_of(file)]
    return {**file, "labels": labels, "url": file_list.link_for_browsers(file), "checksum": file_list.checksum_of(file)}
