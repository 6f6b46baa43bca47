"""Decides whether a result is all that was asked for (R9.5).

The commands, `Reader`, downloads and `nsync://` all list and count files through a `Selection`. It
notes each gap, and a result with a gap is an error.

gap                                         unless the user
a record has files that cannot be listed
its parts are left out                      names them too, filters the files, or says so
a wanted part is not public
with its parts it has less than it states
a plain name in a filter matches no file
an instance that was asked has not answered

The record of a public collection says all this, so a complete one costs no further request.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import NamedTuple, Optional

from nsync.client.reader.errors import DataNotFound
from nsync.client.reader.finder import Finder, warn_of_draft
from nsync.client.reader.name_filter import IsWanted, NameFilter, every_name
from nsync.client.reader.shapes import Json, did_of
from nsync.common.wording import counted, printable
from nsync.errors import some_of
from nsync.records.file_lists import object_in, shortfall
from nsync.records.relations import NEWER, newest_version, parts_of, related_of

_PARTS_BY_OPTION = (
    "add --with-parts to include them, or --without-parts to leave them out (in Python, with_parts=True or"
    " with_parts=False)"
)
_PARTS_BY_COMMAND = "'nsync files' includes them with --with-parts, and leaves them out with --without-parts"
"""The advice of a listing that has no such options itself."""

log = logging.getLogger("nsync.client")


def gaps_in(finder: Finder, record: Json, is_of_files: bool) -> list[str]:
    """Returns the gaps in a listing of one record: of its files, or of what is directly in it."""
    selection = Selection(finder, None if is_of_files else False, parts_advice=_PARTS_BY_COMMAND)
    list(selection.records([record]))
    return selection.gaps()


class _Extent(NamedTuple):
    """Holds what a record has itself, what its document states, and the DIDs of its parts."""

    files: int
    bytes: int
    distribution: Mapping[str, object]
    parts: list[str]


class Selection:
    """Follows the records that a user has named, and notes what their files lack.

    `with_parts` is None if the user has said nothing about parts. `is_wanted` is the filter that
    the caller applies to each file. `parts_advice` says how to get parts, or to do without them.
    """

    def __init__(
        self,
        finder: Finder,
        with_parts: Optional[bool] = None,
        is_wanted: IsWanted = every_name,
        parts_advice: str = _PARTS_BY_OPTION,
    ) -> None:
        self._finder, self._with_parts, self._is_wanted = finder, with_parts, is_wanted
        self._parts_advice = parts_advice
        self._lacking: dict[str, None] = {}
        self._parts_left_out: list[str] = []
        self.named_for: dict[str, str] = {}
        """For the DID of each record, that of the named record for which it is taken."""
        self.is_narrowed = is_wanted is not every_name
        """Whether the user has asked for only some files, and so does not expect those of parts."""

    def records(self, named: Iterable[Json]) -> Iterator[Json]:
        """Yields each record once. With parts it also yields those, at any depth, and leaves out a
        parent that has no files of its own."""
        seen: set[str] = set()
        parents: list[tuple[Json, list[Json]]] = []
        extents: dict[str, _Extent] = {}
        for first in named:
            self.named_for[did_of(first)] = did_of(first)
            waiting = deque([first])
            while waiting:
                if did_of(record := waiting.popleft()) in seen:
                    continue
                seen.add(did_of(record))
                self.named_for.setdefault(did_of(record), did_of(first))
                parts = self._examine(record)
                warn_of_draft(record)
                newer = [
                    other for other in related_of(record) if other["relation"] == NEWER and "retracted" not in other
                ]
                if newest := newest_version(record) or (newer and _labels(newer)):
                    log.warning(printable(f"{did_of(record)} has a newer version: {newest}"))
                if self._with_parts:
                    found = list(self._found(record, parts))
                    waiting.extend(found)
                    stated = object_in(record["document"], "distribution")
                    extents[did_of(record)] = _Extent(
                        record["length"] or 0, record["bytes"] or 0, stated, list(map(did_of, found))
                    )
                elif parts and self._with_parts is None:
                    parents.append(({key: record[key] for key in ("scope", "name", "did_type")}, parts))
                if record["length"] != 0 or record["state"] == "SUSPENDED" or not (parts and self._with_parts):
                    yield record
        # This comes last, since a part may be named after its parent.
        for parent, parts in parents:
            self._note_left_out(parent, [part for part in parts if _label(part) not in seen])
        if not self._lacking:  # a known gap says more
            self._note_shortfalls(extents)

    def note_counted(self, record: Json, counted_dids: Container[str]) -> None:
        """Notes what a total of the records `counted_dids` lacks of one of them."""
        self._note_left_out(record, [part for part in self._examine(record) if _label(part) not in counted_dids])

    def note(self, record: Json) -> None:
        """Notes the files of a record that cannot be listed."""
        if record["incomplete"]:
            self._lacking[printable(f"{did_of(record)} is incomplete: {record['incomplete']}")] = None

    def gaps(self) -> list[str]:
        """Returns a sentence for each gap. Call it after all records and files were seen."""
        unmatched = self._is_wanted.unmatched() if isinstance(self._is_wanted, NameFilter) else []
        return [
            *self._lacking,
            *([] if self.is_narrowed else self._parts_left_out),
            *(printable(f"no file is named {name!r}; correct the filter") for name in unmatched),
        ]

    def remarks(self) -> list[str]:
        """Returns a sentence for each record whose parts a filter or a limit has left out."""
        return self._parts_left_out if self.is_narrowed else []

    def _examine(self, record: Json) -> list[Json]:
        """Notes what a record lacks, and returns its parts. The server says neither of the records
        in a private container, so each of these is asked for."""
        self.note(record)
        if record["did_type"] != "CONTAINER" or "inner_parts" in record:
            return parts_of(record)
        inside = self._finder.collections_in(record)
        shared = list(self._finder.shared_records(inside.keys() - {did_of(record)}))
        for inner in shared:
            self.note(inner)
        parts = {_label(part): part for parent in (record, *shared) for part in parts_of(parent)}
        return [part for label, part in parts.items() if label not in inside]

    def _found(self, parent: Json, parts: list[Json]) -> Iterator[Json]:
        """Yields the records of parts, and notes those that cannot be found."""
        for part in parts:
            try:
                if not (part.get("name") or part.get("doi")):
                    raise DataNotFound(_label(part))
                yield self._finder.one_record(_label(part))
            except DataNotFound:
                gap = f"{did_of(parent)} is incomplete: its part {_label(part)} is not public here"
                self._lacking[printable(gap)] = None

    def _note_shortfalls(self, extents: Mapping[str, _Extent]) -> None:
        """Notes each parent that has less than it states, even with its parts at any depth."""
        for did, parent in extents.items():
            family, unread = {did: parent}, list(parent.parts)
            while unread:
                if (part := unread.pop()) not in family:
                    family[part] = extents[part]
                    unread += extents[part].parts
            files = sum(extent.files for extent in family.values())
            size = sum(extent.bytes for extent in family.values())
            if parent.parts and (lacking := shortfall({"distribution": parent.distribution}, files, size)):
                self._lacking[printable(f"{did} is incomplete: with its parts it has {lacking}")] = None

    def _note_left_out(self, parent: Json, parts: list[Json]) -> None:
        if parts and parent["did_type"] == "CONTAINER":  # its document may call its own datasets parts
            inside = self._finder.collections_in(parent)
            parts = [part for part in parts if _label(part) not in inside]
        if parts:
            has = f"{did_of(parent)} has {counted(len(parts), 'part')} ({_labels(parts)})"
            self._parts_left_out.append(
                printable(f"{has}. Parts are separate records, whose files are left out; {self._parts_advice}")
            )


def _label(related: Json) -> str:
    if related.get("name"):
        return f"{related.get('scope')}:{related['name']}"
    return str(next(filter(None, map(related.get, ("doi", "did", "recid", "title"))), "without a name"))


def _labels(related: list[Json]) -> str:
    return some_of(list(map(_label, related)))
