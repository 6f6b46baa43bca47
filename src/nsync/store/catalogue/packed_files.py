"""Reads what is shown of packed files, and unpacks them.

A file that came in a sheet is packed while its op there, and the runs after it (`run_index`), say
all that is shown of it (`did_names`). So its entries follow from these ops. They are written when
the rules change one of them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import repeat
from typing import Any, Optional

from nsync.core.catalogue.entries import Entry, stated_entries
from nsync.core.log.branches import LogPosition
from nsync.core.namespace.keys import Did, Fact, Wire, anchor_of, fact_of, key_of
from nsync.core.namespace.runs import RunTopic
from nsync.core.namespace.sheets import Sheet
from nsync.store import schema
from nsync.store.catalogue.changes import SheetFiles
from nsync.store.catalogue.entries import CatalogueTables
from nsync.store.catalogue.index import INDEX_COLUMNS, IndexRows
from nsync.store.catalogue.packed_columns import PackedColumns
from nsync.store.catalogue.statements import Statements
from nsync.store.logs.branches import Branches
from nsync.store.logs.op_reader import RETRACT, DecodedOp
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
        found = self.entries_in(self._statements.packed_ops(map(anchor_of, facts)))
        return {fact: found[fact] for fact in facts if fact in found} if found else found

    def entries_of(self, dids: Collection[Did], without: Collection[LogPosition] = ()) -> dict[Fact, Entry]:
        """Returns all entries of the packed files `dids`, as they are `without` these runs."""
        return self.entries_in(self._statements.packed_ops(dids), without)

    def pages(self, scope: Optional[str], most: int) -> Iterator[dict[Fact, Entry]]:
        """Yields all entries of packed files, or those in one scope, of at most `most` files at
        once."""
        for packed_scope in self._names.scopes(schema.did.c.branch.is_not(None)) if scope is None else [scope]:
            after = ""
            while dids := self._names.next_packed(packed_scope, after, most):
                after = dids[-1].name
                yield self.entries_of(dids)

    def entries_in(self, packed: PackedOps, without: Collection[LogPosition] = ()) -> dict[Fact, Entry]:
        """Returns the entries that follow from ops in sheets, and from the runs after them."""
        later: dict[Did, dict[Wire, Any]] = defaultdict(dict)
        for position, key, value in self.in_runs({did: position for did, (position, _) in packed.items()}):
            if position not in without:
                later[anchor_of(key)][key] = value  # type: ignore[index]  # runs are about files
        found: dict[Fact, Entry] = {}
        for did, (position, op) in packed.items():
            stated = op.values
            if did in later:
                stated = {key: value for key, value in {**stated, **later[did]}.items() if value is not RETRACT}
            found.update(stated_entries(stated, self.origin(position)))
        return found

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
        return {fact_of(key_of(key)) for op in self.ops_of(files) for key in op.values}

    def read_sheet(self, files: SheetFiles) -> tuple[Sheet, str]:
        """Returns the sheet of these files, and the instance that published it."""
        stored = self._statements.reader.sheet_with(LogPosition(files.branch, files.first))
        sheet = stored.sheet if len(files.indexes) == files.size else stored.sheet.only(files.indexes)
        return sheet, self.origin(LogPosition(files.branch, files.first))

    # ---- writing

    def unpack(self, packed: PackedOps) -> None:
        """Writes the entries and the index rows of packed files, which are then like all others."""
        said = [(position, op.values) for position, op in packed.values()]
        in_runs = self.in_runs({did: packed[did][0] for did in packed}, waiting_too=True)
        said += [(position, {key: value}) for position, key, value in in_runs]
        for branch in {position.branch for position, _ in said}:
            index_rows = IndexRows(self._statements.hashes, branch)
            for position, values in said:
                if position.branch == branch:
                    index_rows.add(position.seq, values)
            # A run is listed under its RSE already, and so is a sheet with one file.
            rows = sorted(set(index_rows.rows))
            bulk_insert(self._tables.connection, schema.about.name, INDEX_COLUMNS, rows, skip_known=True)
        if packed:
            self._tables.add(self.entries_in(packed))
            self._names.unpack(packed)
