"""Follows a record to its datasets and its parts, and gives its files their true names."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from typing import TYPE_CHECKING

from nsync.client.reader.errors import DataNotFound
from nsync.client.reader.shapes import Json, did_of, printable
from nsync.client.reader.suspensions import check_suspension
from nsync.errors import some_of
from nsync.records.file_lists import index_files
from nsync.records.relations import IMPORTED, NEWER, PART, related_of
from nsync.records.true_names import TrueNames, may_have_true_name, paths_of
from nsync.wording import counted

if TYPE_CHECKING:
    from nsync.client.reader.reader import Reader


_Told = Callable[[str], object]


def datasets_in(reader: Reader, record: Json, prefix: str = "") -> Iterator[Json]:
    """Yields the record of each dataset in a container whose name begins with `prefix`, by name. A
    DID that is no container stands for itself."""
    found, waiting = {did_of(record): record}, [record]
    while waiting:
        if (collection := waiting.pop())["did_type"] == "CONTAINER":
            new = {did_of(child): child for child in reader.content(collection) if did_of(child) not in found}
            found.update(new)
            waiting.extend(new.values())
    for _, child in sorted(found.items()):
        if child["did_type"] != "CONTAINER" and child["name"].startswith(prefix):
            yield reader.record(child)


def index_files_in(reader: Reader, record: Json) -> set[str]:
    """Returns the files of a collection that are lists of its data files."""
    found: set[str] = set()
    for dataset in datasets_in(reader, record, IMPORTED):
        if index_files(dataset["document"]):
            names = TrueNames(dataset["document"])
            found.update(did_of(file) for file in reader.content(dataset) if names.is_index(file["name"]))
    return found


def chosen(
    reader: Reader,
    records: Iterable[Json],
    with_parts: bool,
    allow_suspended: bool,
    on_remark: _Told,
    on_missing: _Told,
) -> Iterator[Json]:
    """Yields each record once, and `with_parts` its parts at any depth, in place of a parent that
    has no files. `on_missing` is told of each part that cannot be found. Raises DataSuspended."""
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


class PathFinder:
    """Finds the true names that a listing lacks: those of Rucio itself, or of an older server."""

    def __init__(self, reader: Reader, record: Json) -> None:
        self._reader, self._record = reader, record

    def find(self, file: Json) -> list[str]:
        """Returns the paths of a file below its record, or else its name."""
        name: str = file["name"]
        if paths := paths_of(file):
            return paths
        if not may_have_true_name(name):
            return [name]
        if self._record["did_type"] == "CONTAINER":
            return self._in_datasets.get(did_of(file), [name])
        return [self._names.of(name)]

    @cached_property
    def _names(self) -> TrueNames:
        record = self._record
        if record["did_type"] == "FILE" and record["within"]:
            record = self._reader.record(record["within"][0])
        elif record["document"] is None:  # the caller has dropped it
            record = self._reader.record({"scope": record["scope"], "name": record["name"]})
        return TrueNames(record["document"])

    @cached_property
    def _in_datasets(self) -> dict[str, list[str]]:
        found: dict[str, list[str]] = {}
        for dataset in datasets_in(self._reader, self._record):
            names = TrueNames(dataset["document"])
            for file in () if names.folder is None else self._reader.content(dataset):
                if (path := names.of(file["name"])) != file["name"]:
                    found.setdefault(did_of(file), []).append(f"{dataset['name']}/{path}")
        return found
