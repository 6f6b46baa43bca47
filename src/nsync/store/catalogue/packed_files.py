"""Reads what is shown of packed files, and unpacks them.

A file that came in a sheet is packed while its op there says all that is shown of it (`did_names`).
So its entries follow from this op. They are written when one of them changes, or when something
else must be shown beside them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Optional

from nsync.core.catalogue.entries import Entry, stated_entries
from nsync.core.log.branches import LogPosition
from nsync.core.namespace.keys import Did, Fact, anchor_of, fact_of, key_of
from nsync.core.namespace.sheets import Sheet
from nsync.store import schema
from nsync.store.catalogue.changes import SheetFiles
from nsync.store.catalogue.entries import CatalogueTables
from nsync.store.catalogue.index import INDEX_COLUMNS, IndexRows
from nsync.store.catalogue.statements import Statements
from nsync.store.logs.branches import Branches
from nsync.store.logs.op_reader import DecodedOp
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
        found = self._entries_in(self._statements.packed_ops(map(anchor_of, facts)))
        return {fact: found[fact] for fact in facts if fact in found} if found else found

    def entries_of(self, dids: Collection[Did]) -> dict[Fact, Entry]:
        """Returns all entries of the packed files `dids`."""
        return self._entries_in(self._statements.packed_ops(dids))

    def pages(self, scope: Optional[str], most: int) -> Iterator[dict[Fact, Entry]]:
        """Yields all entries of packed files, or those in one scope, of at most `most` files at
        once."""
        for one in self._names.scopes(schema.did.c.branch.is_not(None)) if scope is None else [scope]:
            after = ""
            while dids := self._names.next_packed(one, after, most):
                after = dids[-1].name
                yield self.entries_of(dids)

    def _entries_in(self, packed: PackedOps) -> dict[Fact, Entry]:
        found: dict[Fact, Entry] = {}
        for position, op in packed.values():
            found.update(stated_entries(op.values, self.origin(position)))
        return found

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
        for branch in {position.branch for position, _ in packed.values()}:
            index_rows = IndexRows(self._statements.hashes, branch)
            for position, op in packed.values():
                if position.branch == branch:
                    index_rows.add(position.seq, op.values)
            # The only file of a sheet has the same rows as the sheet.
            rows = sorted(index_rows.rows)
            bulk_insert(self._tables.connection, schema.about.name, INDEX_COLUMNS, rows, skip_known=True)
        if packed:
            self._tables.add(self._entries_in(packed))
            self._names.unpack(packed)
