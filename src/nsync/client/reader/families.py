"""Follows a record to its parts, its newer versions and its index files."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator

from nsync.client.reader.errors import DataNotFound
from nsync.client.reader.reader import Reader, datasets_in
from nsync.client.reader.shapes import Json, did_of
from nsync.client.reader.suspensions import check_suspension
from nsync.errors import some_of
from nsync.records.file_lists import index_files
from nsync.records.relations import IMPORTED, NEWER, PART, related_of
from nsync.records.true_names import TrueNames
from nsync.wording import counted, printable

_Listener = Callable[[str], object]


def index_files_in(reader: Reader, record: Json) -> set[str]:
    """Returns the files of a collection that are lists of its data files."""
    index_dids: set[str] = set()
    for dataset in datasets_in(reader, record, IMPORTED):
        if index_files(dataset["document"]):
            names = TrueNames(dataset["document"])
            index_dids.update(did_of(file) for file in reader.content(dataset) if names.is_index(file["name"]))
    return index_dids


def chosen(
    reader: Reader,
    records: Iterable[Json],
    with_parts: bool,
    allow_suspended: bool,
    on_remark: _Listener,
    on_missing: _Listener,
) -> Iterator[Json]:
    """Yields each record once. With `with_parts` it also yields their parts at any depth, and
    leaves out a parent that has no files of its own.

    `on_remark` is told of what a reader may have expected and does not get, and `on_missing` of
    each part that cannot be found. Raises DataSuspended.
    """
    seen = set()
    for first in records:
        waiting = deque([first])
        while waiting:
            if did_of(record := waiting.popleft()) in seen:
                continue
            seen.add(did_of(record))
            check_suspension(record, allow_suspended)
            for remark in remarks_on(record, with_parts):
                on_remark(remark)
            parts = _related(record, PART) if with_parts else []
            if record["length"] or record["incomplete"] or not parts:
                yield record
            for part in parts:
                try:
                    waiting.append(_record_of(reader, part))
                except DataNotFound:
                    on_missing(printable(f"{did_of(record)} is incomplete: its part {_label(part)} is not public here"))


def remarks_on(record: Json, takes_parts: bool, advice: str = "add --with-parts to include them") -> Iterator[str]:
    """Yields what a reader of a record's files may have expected, and does not get."""
    if not takes_parts and (parts := _related(record, PART)):
        named = f"{counted(len(parts), 'part')} ({some_of(list(map(_label, parts)))})"
        yield printable(f"{did_of(record)} has {named}, whose files are left out; {advice}")
    if newer := _related(record, NEWER):
        yield printable(f"{did_of(record)} has a newer version: {some_of(list(map(_label, newer)))}")


def _related(record: Json, kind: str) -> list[Json]:
    return [related for related in related_of(record) if related["relation"] == kind]


def _record_of(reader: Reader, related: Json) -> Json:
    if not (related.get("name") or related.get("doi")):
        raise DataNotFound(_label(related))
    return reader.record(_label(related))


def _label(related: Json) -> str:
    if related.get("name"):
        return f"{related.get('scope')}:{related['name']}"
    return str(related.get("doi") or related.get("recid") or related.get("title"))
