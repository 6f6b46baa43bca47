"""Adds the rows of new files that came in sheets: the columns of several sheets are staged, and one
statement for each table writes them. So many small datasets cost little more than a large one.

This is only for files that fit without exception. Otherwise the sheets are taken apart, and their
facts are written one by one (`materialise`).

A *sheet* has the ops about many new files, in columns (`core.namespace.sheets`).
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain, repeat
from typing import Any

from rucio.core.rse_counter import increase
from rucio.db.sqla.constants import DIDAvailability, DIDType, ReplicaState
from sqlalchemy import ColumnElement, DateTime, false, func, insert, literal, null, select, true

from nsync.core.catalogue.entries import DidEntry, Entry, stated_entries
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Constituent, Did, Fact
from nsync.core.namespace.sheets import Sheet, extremes, hashed_paths
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.foreign_storage import is_path_below
from nsync.rucio_access.host.naming_rules import accepts_names
from nsync.rucio_access.tables.lookup import internal, names_of, utc_now
from nsync.rucio_access.tables.metadata import COLUMNS, FLAGS
from nsync.rucio_access.tables.rows import CONTENTS, DIDS, REPLICAS
from nsync.rucio_access.tables.staging import DATASETS, FILES, as_column_value
from nsync.rucio_bridge.incoming.checks import EntryChecks
from nsync.rucio_bridge.incoming.inserts import Inserts
from nsync.rucio_bridge.incoming.prerequisites import Prerequisites
from nsync.rucio_bridge.status import parked, twins
from nsync.store.catalogue.changes import SheetFiles
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import avoiding_plans, chunks, using_indexes

PART_FILES, PART_SHEETS = 1 << 14, 4096
"""How many files, or how many sheets, are enough to be written together."""

_CHECKSUMS = ("adler32", "md5")
_HEX = (*_CHECKSUMS, "guid")
"""The fields whose bytes Rucio has as text."""
_FIELDS = (*fields.FILE_IDENTITY, *COLUMNS)
_OF_FILES = ("bytes", "adler32", "md5", "guid", "events")
_OF_REPLICAS = ("bytes", "adler32", "md5")

_PARENT_TYPES = {fields.ATTACHMENT: fields.DATASET, fields.CONSTITUENT: fields.FILE}
"""The type of DID that each kind of link needs above a file."""

_Values = Mapping[str, ColumnElement[Any]]
"""The SQL for the value of each field of a staged file."""


class SheetRows:
    """Adds rows within one transaction."""

    def __init__(self, tx: RucioTransaction, inserts: Inserts, checks: EntryChecks, needed: Prerequisites) -> None:
        self._now = literal(utc_now(), DateTime())
        """The date of all rows. By it, `sums.content` knows the attachments that came with their
        files."""
        self.session, self.rows, self.instance, self.packed = tx.session, tx.rows, tx.me.name, tx.catalogue.packed
        self._tx = tx
        self.inserts, self.checks, self.prerequisites = inserts, checks, needed
        self._private_in = tx.private_in
        self.datasets: set[Did] = set()
        """The datasets that got files."""

    def add(self, new: Iterable[SheetFiles]) -> bool:
        """Adds the rows of all these files. Returns False if one of them may not fit. The caller
        must then undo what was added."""
        return all(map(self._add_part, _parts(new)))

    @collector_paused()
    def _add_part(self, part: Sequence[SheetFiles]) -> bool:
        """Adds some sheets, in groups for which the same statements can be used."""
        groups: dict[tuple[Any, ...], list[Sheet]] = defaultdict(list)
        for sheet, origin in map(self.packed.read_sheet, part):
            groups[(origin, sheet.scope, *(location.key for location in sheet.locations))].append(sheet)
        return all(self._add(sheets, origin) for (origin, *_), sheets in groups.items())

    def _add(self, sheets: Sequence[Sheet], origin: str) -> bool:
        """Adds sheets that `origin` published, with the same scope and the same RSEs. Returns False
        if one of their files may not fit."""
        samples = _samples(sheets, origin)
        with using_indexes(self.session.connection()):
            if not self._fits(sheets, samples):
                return False
        self.prerequisites.create(samples, {})
        owner = self.prerequisites.owner(sheets[0].scope, origin)
        values = self._stage(sheets, 0)
        # Foreign keys are checked by their indexes, with plans that PostgreSQL caches.
        with avoiding_plans(self.session.connection(), "seqscan", "bitmapscan", plans="auto"):
            self._insert_dids(sheets, values, str(owner.internal))
            self._attach(sheets, values)
            for rse_index in range(len(sheets[0].locations)):
                # The staged table has the paths at one RSE. They are usually the same at all.
                if rse_index > 0 and _has_other_paths_than_before(sheets, rse_index):
                    self._stage(sheets, rse_index)
                self._insert_replicas(sheets, values, rse_index)
        for sheet in sheets:
            for archive in _parents(sheet, fields.CONSTITUENT):
                self.inserts.constituents([Constituent(archive, Did(sheet.scope, name)) for name in sheet.names])
        return True

    def _fits(self, sheets: Sequence[Sheet], samples: Mapping[Fact, Entry]) -> bool:
        """Tells whether all rows can be added, as far as that can be known before."""
        needed_types = {(parent.did, _PARENT_TYPES[parent.kind]) for sheet in sheets for parent in sheet.parents}
        parents = {did for did, _ in needed_types}
        if self.checks.in_private_scopes([*samples, *parents]) or twins.parked_among(self._tx, parents):
            return False
        if self.checks.reasons(fields.DID, samples, {}):
            return False
        private = self._private_in(sheets[0].scope)
        if any(private.values_in(entry) for entry in samples.values() if isinstance(entry, DidEntry)):
            return False
        names = [name for sheet in sheets for name in sheet.names]
        if any(parked.hides_any(self.session, sheets[0].scope, some) for some in chunks(names)):
            return False
        actual_types = {(did, row.identity.type) for did, row in self.rows.read_dids(parents).items()}
        if actual_types != needed_types:
            return False
        if not accepts_names(names):
            return False
        return self._replicas_fit(sheets)

    def _replicas_fit(self, sheets: Sequence[Sheet]) -> bool:
        """Tells whether all RSEs are foreign ones that exist here, and all paths are safe."""
        for location in sheets[0].locations:
            if location.instance == self.instance or self.rows.rse_of(location.key) is None:
                return False
        for sheet in sheets:
            for location in sheet.locations:
                if not all(map(is_path_below, location.paths or ())):
                    return False
        return True

    def _stage(self, sheets: Sequence[Sheet], rse_index: int) -> _Values:
        """Stages the files with the values in which they differ, and with their paths at one RSE.
        Returns the SQL for each field: a staged column, or a constant."""
        varying = _varying_fields(sheets)
        as_text = _HEX if self.session.connection().dialect.name == "sqlite" else _CHECKSUMS
        rows: list[tuple[Any, ...]] = []
        for number, sheet in enumerate(sheets):
            columns = [_column(sheet, field, as_hex=field in as_text) for field in varying]
            rows += zip(repeat(number), sheet.names, _paths(sheet, rse_index), *columns)
        self.inserts.stage.put(FILES, rows, ("sheet", "name", "path", *varying))

        constants = sheets[0].same
        values = {}
        for field in _FIELDS:
            value: ColumnElement[Any]
            if field in varying:
                value = FILES.c[field]
            elif field in constants:
                value = literal(constants[field].hex() if field in _HEX else constants[field])
            else:
                value = null()
            values[field] = as_column_value(DIDS.c[field], value)
        return values

    def _insert_dids(self, sheets: Sequence[Sheet], stated: _Values, owner: str) -> None:
        values: dict[str, Any] = {
            **stated,
            **dict.fromkeys((*FLAGS, "suppressed"), false()),
            "transient": func.coalesce(stated["transient"], false()),
            "scope": literal(internal(sheets[0].scope)),
            "name": FILES.c.name,
            "account": literal(owner),
            "did_type": literal(DIDType.FILE, DIDS.c.did_type.type),
            "availability": literal(DIDAvailability.AVAILABLE, DIDS.c.availability.type),
            "purge_replicas": true(),
            **dict.fromkeys(("is_open", "is_new"), null()),
        }
        self.inserts.written["dids"] += self._insert(DIDS, values)

    def _attach(self, sheets: Sequence[Sheet], stated: _Values) -> None:
        """Puts all files into the datasets of their sheets."""
        stage = self.inserts.stage
        rows = []
        for number, sheet in enumerate(sheets):
            for dataset in _parents(sheet, fields.ATTACHMENT):
                self.datasets.add(dataset)
                rule_evaluation = None if names_of(dataset) in stage.new_collections else True
                rows.append((number, *names_of(dataset), rule_evaluation))
        if not rows:
            return
        parent = stage.put(DATASETS, rows).c
        values = {
            **{field: stated[field] for field in _OF_FILES},
            "scope": parent.scope,
            "name": parent.name,
            "child_scope": literal(internal(sheets[0].scope)),
            "child_name": FILES.c.name,
            "did_type": literal(DIDType.DATASET, CONTENTS.c.did_type.type),
            "child_type": literal(DIDType.FILE, CONTENTS.c.child_type.type),
            "rule_evaluation": parent.rule_evaluation,
        }
        self.inserts.written["attachments"] += self._insert(CONTENTS, values, parent.sheet == FILES.c.sheet)

    def _insert_replicas(self, sheets: Sequence[Sheet], stated: _Values, rse_index: int) -> None:
        """Adds the replicas of all staged files at one RSE, and raises Rucio's counter of it."""
        local = self.rows.rse_of(sheets[0].locations[rse_index].key)
        assert local is not None, "it was there when the sheets were found to fit"
        values = {
            **{field: stated[field] for field in _OF_REPLICAS},
            "rse_id": as_column_value(REPLICAS.c.rse_id, literal(local.id)),
            "scope": literal(internal(sheets[0].scope)),
            "name": FILES.c.name,
            "path": null() if local.deterministic else FILES.c.path,
            "state": literal(ReplicaState.AVAILABLE, REPLICAS.c.state.type),
            "lock_cnt": literal(0),
            "tombstone": null(),
        }
        count = self._insert(REPLICAS, values)
        increase(local.id, count, sum(sum(_column(sheet, "bytes")) for sheet in sheets), session=self.session)
        self.inserts.written["replicas"] += count

    def _insert(self, table: Any, values: dict[str, Any], *conditions: ColumnElement[bool]) -> int:
        """Inserts a row with `values` for each staged file. Returns how many rows that were."""
        values = {**values, "created_at": self._now, "updated_at": self._now}
        statement = insert(table).from_select(list(values), select(*values.values()).where(*conditions))
        return self.session.connection().execute(statement.execution_options(preserve_rowcount=True)).rowcount


def _parts(new: Iterable[SheetFiles]) -> Iterator[Sequence[SheetFiles]]:
    """Groups sheets into parts that are written together."""
    part, count = [], 0
    for files in new:
        part.append(files)
        count += files.size
        if count >= PART_FILES or len(part) >= PART_SHEETS:
            yield part
            part, count = [], 0
    if part:
        yield part


def _parents(sheet: Sheet, kind: int) -> list[Did]:
    """Returns the datasets or the archives of a sheet's files, by the kind of their links."""
    return [parent.did for parent in sheet.parents if parent.kind == kind]


def _varying_fields(sheets: Sequence[Sheet]) -> list[str]:
    """Returns the fields that may have different values among the files of these sheets."""
    first = sheets[0].same
    return [
        field
        for field in _FIELDS
        if any(field in sheet.columns or sheet.same.get(field) != first.get(field) for sheet in sheets)
    ]


def _paths(sheet: Sheet, rse_index: int) -> Sequence[str]:
    """Returns the path of each file at one RSE."""
    stated = sheet.locations[rse_index].paths if sheet.locations else None
    return stated or hashed_paths(sheet.scope, sheet.names)


def _has_other_paths_than_before(sheets: Sequence[Sheet], rse_index: int) -> bool:
    return any(sheet.locations[rse_index].paths != sheet.locations[rse_index - 1].paths for sheet in sheets)


def _column(sheet: Sheet, field: str, as_hex: bool = False) -> Iterable[Any]:
    """Returns the value of a field for each file."""
    column: Sequence[Any] = sheet.columns.get(field) or [sheet.same.get(field)] * len(sheet.names)
    return map(bytes.hex, column) if as_hex and column[0] is not None else column


def _samples(sheets: Sequence[Sheet], origin: str) -> dict[Fact, Entry]:
    """Returns the entries of files whose values are the greatest or least in all these sheets. What
    fits for these fits for all."""
    starts = list(accumulate((len(sheet.names) for sheet in sheets), initial=0))
    samples: dict[Fact, Entry] = {}
    for index in _indexes_of_extremes(sheets):
        number = bisect_right(starts, index) - 1  # of the sheet that has this file
        entries = stated_entries(sheets[number].statements(index - starts[number]), origin)
        samples.update((fact, entry) for fact, entry in entries.items() if isinstance(fact, Did))
    return samples


def _indexes_of_extremes(sheets: Sequence[Sheet]) -> set[int]:
    """Returns the first file, and those with an extreme value of any field. The files of all sheets
    are numbered together."""
    indexes = {0}
    for field in {field for sheet in sheets for field in (*sheet.same, *sheet.columns)}:
        column = list(chain.from_iterable(_column(sheet, field) for sheet in sheets))
        for extreme in extremes([value for value in column if value is not None]):
            indexes.add(column.index(extreme))
    return indexes
