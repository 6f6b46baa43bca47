"""Follows a record to its datasets and its parts, and gives its files their true names."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from typing import TYPE_CHECKING

from nsync.client.reader.errors import DataNotFound
from nsync.client.reader.shapes import Json, did_of, printable
from nsync.errors import some_of
from nsync.records.file_lists import objects_in
from nsync.records.relations import NEWER, PART, relations_in
from nsync.records.true_names import TrueNames, may_have_true_name
from nsync.wording import counted

if TYPE_CHECKING:
    from nsync.client.reader.reader import Reader


def datasets_in(reader: Reader, record: Json) -> Iterator[Json]:
    """Yields the record of each dataset in a container, by name. Any other DID yields itself."""
    found, waiting = {did_of(record): record}, [record]
    while waiting:
        if (collection := waiting.pop())["did_type"] == "CONTAINER":
            new = {did_of(child): child for child in reader.content(collection) if did_of(child) not in found}
            found.update(new)
            waiting.extend(new.values())
    return (reader.record(found[did]) for did in sorted(found) if found[did]["did_type"] != "CONTAINER")


def with_all_parts(reader: Reader, records: Iterable[Json], on_missing: Callable[[str], object]) -> Iterator[Json]:
    """Yields records and their parts at any depth, each once, without the parents that have no
    files. `on_missing` gets a sentence for each part that cannot be found."""
    seen = set()
    for first in records:
        waiting = deque([first])
        while waiting:
            if did_of(record := waiting.popleft()) in seen:
                continue
            seen.add(did_of(record))
            parts = _related(record, PART)
            if record["length"] or record["incomplete"] or not parts:
                yield record
            for part in parts:
                try:
                    waiting.append(_record_of(reader, part))
                except DataNotFound:
                    on_missing(printable(f"{did_of(record)} is incomplete: its part {_label(part)} is not public here"))


def remarks_on(record: Json, takes_parts: bool) -> Iterator[str]:
    """Yields what a reader of a record's files may have expected, and does not get."""
    if not takes_parts and (parts := _related(record, PART)):
        named = f"{counted(len(parts), 'part')} ({some_of(list(map(_label, parts)))})"
        yield printable(f"{did_of(record)} has {named}, whose files are left out; add --with-parts to take them")
    if newer := _related(record, NEWER):
        yield printable(f"{did_of(record)} has a newer version: {some_of(list(map(_label, newer)))}")


def _related(record: Json, kind: str) -> list[Json]:
    if "related" in record:
        return [dict(related) for related in objects_in(record, "related") if related.get("relation") == kind]
    # An older server does not look them up. An import names its datasets after their recids.
    return [
        {**relation._asdict(), "scope": record["scope"], "name": relation.recid and f"record-{relation.recid}"}
        for relation in relations_in(record["document"])
        if relation.kind == kind
    ]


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

    def path_of(self, file: Json) -> str:
        """Returns the path of a file below its record, or else its name."""
        name: str = file["name"]
        if isinstance(path := file.get("path"), str) and path:
            return path
        if not may_have_true_name(name):
            return name
        if self._record["did_type"] == "CONTAINER":
            return self._in_datasets.get(did_of(file), name)
        return self._names.of(name)

    @cached_property
    def _names(self) -> TrueNames:
        record = self._record
        if record["did_type"] == "FILE" and record["within"]:
            record = self._reader.record(record["within"][0])
        elif record["document"] is None:  # the caller has dropped it
            record = self._reader.record({"scope": record["scope"], "name": record["name"]})
        return TrueNames(record["document"])

    @cached_property
    def _in_datasets(self) -> dict[str, str]:
        found: dict[str, str] = {}
        for dataset in datasets_in(self._reader, self._record):
            names = TrueNames(dataset["document"])
            for file in () if names.folder is None else self._reader.content(dataset):
                if (path := names.of(file["name"])) != file["name"]:
                    found.setdefault(did_of(file), f"{dataset['name']}/{path}")
        return found
