"""Reads what is shown of packed files, and unpacks them.

A *sheet* has the ops about many new files, in columns. A *run* makes one kind of change to many
files, such as a replica of each at one RSE (`run_index`). It *waits*, and has no effect, while the
home of the files has yet to acknowledge it.

A file that came in a sheet is *packed* while its op there, and the runs after it, say all that is
shown of it. Only the position of that op is stored, beside its name (`did_names`). It has no
entries, and no rows in the index from keys to ops. Both follow from the ops, and are written when
the rules change one of its entries.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain, repeat
from typing import Any, Optional

from nsync.core.catalogue.entries import Entry, stated_entries
from nsync.core.log.branches import LogPosition
from nsync.core.namespace.keys import Did, Fact, Wire, anchor_of, fact_of, typed_key
from nsync.core.namespace.runs import RunTopic
from nsync.core.namespace.sheets import Location, Sheet, hashed_paths, make_sheet
from nsync.store import schema
from nsync.store.catalogue.changes import SheetFiles
from nsync.store.catalogue.entries import CatalogueTables
from nsync.store.catalogue.index import INDEX_COLUMNS, IndexRows
from nsync.store.catalogue.run_index import RunIndex
from nsync.store.catalogue.statements import Statements
from nsync.store.logs.branches import Branches
from nsync.store.logs.op_reader import RETRACT, DecodedOp, OpReader
from nsync.store.sql.bulk_insert import bulk_insert

PackedOps = Mapping[Did, tuple[LogPosition, DecodedOp]]
"""Stands for the ops of packed files, by file."""


class PackedFiles:
    """Reads and writes packed files within one transaction."""

    def __init__(self, statements: Statements, tables: CatalogueTables, branches: Branches) -> None:
        self._statements = statements
        self._tables = tables
        self._branches = branches
        self._names = tables.names

    # ---- entries

    def entries(self, facts: Collection[Fact]) -> dict[Fact, Entry]:
        """Returns the entries of those `facts` that belong to packed files."""
        entries = self.entries_in(self._statements.packed_ops(map(anchor_of, facts)))
        return {fact: entries[fact] for fact in facts if fact in entries} if entries else entries

    def entries_of(self, dids: Collection[Did], without: Collection[LogPosition] = ()) -> dict[Fact, Entry]:
        """Returns all entries of the packed files `dids`, as they are `without` these runs."""
        return self.entries_in(self._statements.packed_ops(dids), without)

    def entries_in(self, packed: PackedOps, without: Collection[LogPosition] = ()) -> dict[Fact, Entry]:
        """Returns the entries that follow from ops in sheets, and from the runs after them."""
        changed_by_runs: dict[Did, dict[Wire, Any]] = defaultdict(dict)
        for position, key, value in self.in_runs({did: position for did, (position, _) in packed.items()}):
            if position not in without:
                changed_by_runs[anchor_of(key)][key] = value  # type: ignore[index]  # runs are about files
        entries: dict[Fact, Entry] = {}
        for did, (position, op) in packed.items():
            stated = op.values
            if did in changed_by_runs:
                stated = {
                    key: value for key, value in {**stated, **changed_by_runs[did]}.items() if value is not RETRACT
                }
            entries.update(stated_entries(stated, self.origin(position)))
        return entries

    def in_runs(
        self, files: Mapping[Did, LogPosition], waiting_too: bool = False
    ) -> Iterator[tuple[LogPosition, Wire, Any]]:
        """Yields what runs have stated about these packed files, of each file the oldest first."""
        by_scope: dict[str, dict[str, LogPosition]] = defaultdict(dict)
        for did, position in files.items():
            by_scope[did.scope][did.name] = position
        for scope, in_scope in by_scope.items():
            for op in self._statements.runs.ops(in_scope, scope):
                if waiting_too or not op.waits:
                    yield from zip(repeat(op.position), op.topic.keys(list(op.values)), op.values.values())

    def columns(self, scope: str, files: Mapping[str, LogPosition], about: Optional[RunTopic] = None) -> PackedColumns:
        """Returns what is shown of packed files, column by column."""
        return PackedColumns(self._statements.reader, self._statements.runs, scope, files, about)

    def sheets(self, scope: str, names: Sequence[str], positions: Sequence[LogPosition]) -> Iterator[Sheet]:
        """Yields what is shown of the packed files at `positions`, as sheets."""
        return self.columns(scope, dict(zip(names, positions))).sheets()

    def origin(self, position: LogPosition) -> str:
        """Returns the instance that signed an op."""
        return self._branches.charter.name_of(self._branches.by_id[position.branch].author)

    # ---- sheets

    def ops_of(self, files: SheetFiles) -> Iterator[DecodedOp]:
        """Reads the ops about these files."""
        positions = [LogPosition(files.branch, files.first + index) for index in files.indexes]
        return (op for _, op in self._statements.ops(positions))

    def facts_of(self, files: SheetFiles) -> set[Fact]:
        """Returns all facts that a sheet states about these files."""
        return {fact_of(typed_key(key)) for op in self.ops_of(files) for key in op.values}

    def read_sheet(self, files: SheetFiles) -> tuple[Sheet, str]:
        """Returns the sheet of these files, and the instance that published it."""
        stored = self._statements.reader.sheet_with(LogPosition(files.branch, files.first))
        sheet = stored.sheet if len(files.indexes) == files.size else stored.sheet.only(files.indexes)
        return sheet, self.origin(LogPosition(files.branch, files.first))

    # ---- writing

    def unpack(self, packed: PackedOps) -> None:
        """Writes the entries and the index rows of packed files, which are then like all others."""
        stated = [(position, op.values) for position, op in packed.values()]
        # The index lists all statements, also those that have no effect yet.
        in_runs = self.in_runs({did: position for did, (position, _) in packed.items()}, waiting_too=True)
        stated += [(position, {key: value}) for position, key, value in in_runs]
        self._add_to_index(stated)
        if packed:
            self._tables.add(self.entries_in(packed))
            self._names.unpack(packed)  # from now on they are read from their entries and the index

    def _add_to_index(self, stated: Sequence[tuple[LogPosition, Mapping[Any, Any]]]) -> None:
        """Lists ops in the index under their keys. Each is given by its position and its values."""
        for branch in {position.branch for position, _ in stated}:
            index_rows = IndexRows(self._statements.hashes, branch)
            for position, values in stated:
                if position.branch == branch:
                    index_rows.add(position.seq, values)
            rows = sorted(set(index_rows.rows))
            # Some of these rows exist: those that list a run under its RSE, and those that list a
            # sheet of a single file under its parents and RSEs.
            bulk_insert(self._tables.connection, schema.about.name, INDEX_COLUMNS, rows, skip_known=True)


# ---- many files, column by column


class PackedColumns:
    """Some packed files of one scope. Each column has a value for each of `names`, or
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
        run_ops = index.ops(files, scope, about)
        self.runs = [op for op in run_ops if not op.waits]
        self.waiting = [op for op in run_ops if op.waits]
        """The ops of runs that are not in effect."""
        self._later: dict[RunTopic, dict[str, Any]] = defaultdict(dict)
        for op in self.runs:
            self._later[op.topic].update(op.values)

    def column(self, field: str) -> list[Any]:
        """Returns a metadata column, or a part of the identities."""
        return self.shown(RunTopic(self.scope, column=field))

    def json_keys(self) -> dict[str, dict[str, str]]:
        """Returns the JSON metadata by field and file. No sheet states them."""
        return {
            str(topic.column): {name: value for name, value in values.items() if value is not None}
            for topic, values in self._later.items()
            if topic.is_json
        }

    def shown(self, topic: RunTopic) -> list[Any]:
        """Returns the values of a column, or the paths at an RSE."""
        stated = self.stated(topic)
        return list(map(self._later[topic].get, self.names, stated)) if topic in self._later else stated

    def stated(self, topic: RunTopic) -> list[Any]:
        """Returns the same as the sheets have it."""
        return list(chain.from_iterable(_stated(sheet, topic) for sheet in self._sheets))

    def sheets(self) -> Iterator[Sheet]:
        """Yields the files as sheets: those with the same parents, RSEs and fields together."""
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
    for location in sheet.locations:
        if topic.rse is not None and location.key == topic.rse:
            return location.paths or hashed_paths(sheet.scope, sheet.names)
    return [None] * len(sheet.names)


def _with_changes(sheet: Sheet, changed: Mapping[RunTopic, Sequence[Any]]) -> Iterator[Sheet]:
    """Yields the sheets that show the files of `sheet` with other values for some topics."""
    topics = [RunTopic(sheet.scope, column=field) for field in (*sheet.same, *sheet.columns)]
    topics += [RunTopic(sheet.scope, rse=location.key) for location in sheet.locations]
    values = {topic: _stated(sheet, topic) for topic in topics if topic not in changed}
    values.update(changed)

    # A sheet has each field and each RSE for all of its files or for none. So files that lack
    # different topics go into different sheets.
    by_lacks: dict[tuple[bool, ...], list[int]] = defaultdict(list)
    lacking_columns = [[value is None for value in column] for column in changed.values()]
    for index, lacks in enumerate(zip(*lacking_columns)):
        by_lacks[lacks].append(index)
    for indexes in by_lacks.values():
        yield _sheet_of_some(sheet, values, indexes)


def _sheet_of_some(sheet: Sheet, values: Mapping[RunTopic, Sequence[Any]], indexes: Sequence[int]) -> Sheet:
    """Returns the sheet of the files at `indexes`, which all have a value for the same topics."""
    names = [sheet.names[index] for index in indexes]
    columns, paths_at = {}, {}
    for topic, column in values.items():
        chosen = tuple([column[index] for index in indexes])
        if topic.column is not None:
            columns[topic.column] = chosen
        elif topic.rse is not None and chosen[0] is not None:
            paths_at[topic.rse] = chosen
    hashed = tuple(hashed_paths(sheet.scope, names)) if paths_at else ()
    locations = []
    for rse, paths in sorted(paths_at.items()):
        locations.append(Location(rse.instance, rse.rse, None if paths == hashed else paths))
    return make_sheet(sheet.scope, sheet.parents, locations, names, columns)
