"""Reads what is shown of many packed files column by column: what their sheets state, and what runs
have changed since."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Optional

from nsync.core.log.branches import LogPosition
from nsync.core.namespace.runs import RunTopic
from nsync.core.namespace.sheets import Location, Sheet, hashed_paths, make_sheet
from nsync.store.catalogue.run_index import RunIndex
from nsync.store.logs.op_reader import OpReader


class PackedColumns:
    """Holds some packed files of one scope. Each column has a value for each of `names`, or
    None."""

    def __init__(
        self,
        reader: OpReader,
        index: RunIndex,
        scope: str,
        files: Mapping[str, LogPosition],
        about: Optional[RunTopic] = None,
    ) -> None:
        """Reads the files. With `about`, it knows only the replicas at its RSE, or only columns."""
        self.scope = scope
        self._sheets = list(_sheets_of(reader, sorted(files.values())))
        self.names = [name for sheet in self._sheets for name in sheet.names]
        """The names in the order of their positions."""
        listed = index.ops(files, scope, about)
        self.runs = [op for op in listed if not op.waits]
        self.waiting = [op for op in listed if op.waits]
        """The ops of runs that are not in effect."""
        self._later: dict[RunTopic, dict[str, Any]] = defaultdict(dict)
        for op in self.runs:
            self._later[op.topic].update(op.values)

    def column(self, field: str) -> list[Any]:
        """Returns a metadata column, or a part of the identities."""
        return self.shown(RunTopic(self.scope, column=field))

    def json_keys(self) -> dict[str, dict[str, str]]:
        """Returns the JSON metadata of the files that have any, by field. No sheet states them."""
        found: dict[str, dict[str, str]] = {}
        for topic, values in self._later.items():
            if topic.is_json:
                for name, value in values.items():
                    if value is not None:
                        found.setdefault(name, {})[str(topic.column)] = value
        return found

    def shown(self, topic: RunTopic) -> list[Any]:
        """Returns the values of a column, or the paths at an RSE."""
        stated = self.stated(topic)
        return list(map(self._later[topic].get, self.names, stated)) if topic in self._later else stated

    def stated(self, topic: RunTopic) -> list[Any]:
        """Returns the same as the sheets have it."""
        return list(chain.from_iterable(_stated(sheet, topic) for sheet in self._sheets))

    def sheets(self) -> Iterator[Sheet]:
        """Yields the files as sheets: those with the same holders, RSEs and fields together."""
        for sheet in self._sheets:
            changed = {
                topic: list(map(later.get, sheet.names, _stated(sheet, topic)))
                for topic, later in self._later.items()
                if not later.keys().isdisjoint(sheet.names)
            }
            yield from _with_changes(sheet, changed) if changed else [sheet]


def _sheets_of(reader: OpReader, positions: Sequence[LogPosition]) -> Iterator[Sheet]:
    """Yields of each sheet the files at `positions`, which are sorted."""
    start = 0
    while start < len(positions):
        stored = reader.sheet_with(positions[start])
        size = len(stored.sheet.names)
        end = bisect_left(positions, (stored.branch, stored.first + size), start)
        yield (
            stored.sheet
            if end - start == size
            else stored.sheet.only([position.seq - stored.first for position in positions[start:end]])
        )
        start = end


def _stated(sheet: Sheet, topic: RunTopic) -> Sequence[Any]:
    """Returns what a sheet states about a topic, for each of its files."""
    if topic.column is not None:
        return sheet.columns.get(topic.column) or [sheet.same.get(topic.column)] * len(sheet.names)
    for place in sheet.places:
        if topic.rse is not None and place.key == topic.rse:
            return place.paths or hashed_paths(sheet.scope, sheet.names)
    return [None] * len(sheet.names)


def _with_changes(sheet: Sheet, changed: Mapping[RunTopic, Sequence[Any]]) -> Iterator[Sheet]:
    """Yields the sheets that show the files of `sheet` with other values for some topics."""
    topics = [RunTopic(sheet.scope, column=field) for field in (*sheet.same, *sheet.columns)]
    topics += [RunTopic(sheet.scope, rse=place.key) for place in sheet.places]
    values = {**{topic: _stated(sheet, topic) for topic in topics if topic not in changed}, **changed}
    groups: dict[Any, list[int]] = defaultdict(list)
    for index, lacks in enumerate(zip(*([value is None for value in column] for column in changed.values()))):
        groups[lacks].append(index)
    for indexes in groups.values():
        names = [sheet.names[index] for index in indexes]
        its = {topic: tuple([column[index] for index in indexes]) for topic, column in values.items()}
        paths = {topic.rse: column for topic, column in its.items() if topic.rse and column[0] is not None}
        hashed = tuple(hashed_paths(sheet.scope, names)) if paths else ()
        places = [
            Location(rse.instance, rse.rse, None if paths[rse] == hashed else paths[rse]) for rse in sorted(paths)
        ]
        columns = {topic.column: column for topic, column in its.items() if topic.column is not None}
        yield make_sheet(sheet.scope, sheet.holders, places, names, columns)
