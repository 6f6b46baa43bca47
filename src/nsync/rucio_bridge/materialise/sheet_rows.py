"""Adds the rows of new files that came in a sheet: the columns of the sheet are staged, and one
statement for each table writes them.

This is only for files that fit without exception. For all others, the sheet is taken apart, and its
facts are written one by one (`materialise`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Optional

from rucio.core.rse_counter import increase
from rucio.db.sqla.constants import DIDAvailability, DIDReEvaluation, DIDType, ReplicaState
from sqlalchemy import ColumnElement, DateTime, false, insert, literal, null, select, true

from nsync.core.catalogue.entries import Entry, stated_entries
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Constituent, Did, Fact, Rse
from nsync.core.namespace.sheets import Holder, Location, Sheet, extremes, hashed_paths
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.host.naming_rules import accepts_names
from nsync.rucio_bridge.materialise.checks import EntryChecks, is_path_below
from nsync.rucio_bridge.materialise.inserts import Inserts
from nsync.rucio_bridge.materialise.prerequisites import Prerequisites
from nsync.rucio_bridge.materialise.staging import FILES, REEVALUATED, as_column_value
from nsync.rucio_bridge.tables.lookup import internal, utc_now
from nsync.rucio_bridge.tables.metadata import COLUMNS, FLAGS
from nsync.rucio_bridge.tables.rows import CONTENTS, DIDS, REPLICAS
from nsync.store.sql.transactions import using_indexes

_HEX = ("adler32", "md5", "guid")
"""The fields whose bytes Rucio has as text."""
_OF_FILES = ("bytes", "adler32", "md5", "guid", "events")
_OF_REPLICAS = ("bytes", "adler32", "md5")


class SheetRows:
    """Adds rows within one transaction."""

    def __init__(self, tx: RucioTransaction, inserts: Inserts, checks: EntryChecks, needed: Prerequisites) -> None:
        self.session, self.rows, self.instance = tx.session, tx.rows, tx.me.name
        self.inserts, self.checks, self.prerequisites = inserts, checks, needed

    def add(self, sheet: Sheet, origin: str) -> bool:
        """Adds the rows of all files of `sheet`, which `origin` published. Returns False if one of
        them may not fit, and adds nothing then."""
        samples = _samples(sheet, origin)
        if not self._fits(sheet, samples):
            return False
        self.prerequisites.create(samples, {})
        owner = self.prerequisites.owner(sheet.scope, origin)
        staged = sheet.places[0].paths if sheet.places else None
        self._stage(sheet, staged)
        with using_indexes(self.session.connection()):
            self._insert_dids(sheet, str(owner.internal))
            for holder in sheet.holders:
                self._attach(sheet, holder)
            for place in sheet.places:
                if place.paths is not staged:
                    staged = place.paths
                    self._stage(sheet, staged)
                self._insert_replicas(sheet, place)
        return True

    def _fits(self, sheet: Sheet, samples: Mapping[Fact, Entry]) -> bool:
        """Tells whether all rows can be added, as far as that can be told before."""
        holders = {Did(holder.scope, holder.name): holder for holder in sheet.holders}
        held = self.rows.read_dids(holders)
        wanted = {fields.ATTACHMENT: fields.DATASET, fields.CONSTITUENT: fields.FILE}
        rses = [Rse(place.instance, place.rse) for place in sheet.places]
        return not (
            self.checks.in_private_scopes([*samples, *holders])
            or self.checks.reasons(fields.DID, samples, {})
            or self.checks.hides_any()
            or not accepts_names(sheet.names)
            or any(did not in held or held[did].identity.type != wanted[h.kind] for did, h in holders.items())
            or any(rse.instance == self.instance or self.rows.rse_of(rse) is None for rse in rses)
            or not all(is_path_below(path) for place in sheet.places for path in place.paths or ())
        )

    def _stage(self, sheet: Sheet, paths: Optional[Sequence[str]]) -> None:
        """Stages the files with their values, and with their paths at one place."""
        if paths is None:
            paths = hashed_paths(sheet.scope, sheet.names)
        columns = {
            field: map(bytes.hex, column) if field in _HEX else column for field, column in sheet.columns.items()
        }
        rows = list(zip(sheet.names, paths, *columns.values()))
        self.inserts.stage.put(FILES, rows, ("name", "path", *columns))

    def _value(self, sheet: Sheet, field: str) -> ColumnElement[Any]:
        """Returns the SQL for the value of a field of each file."""
        if field in sheet.columns:
            return FILES.c[field]
        value = sheet.same.get(field)
        if value is None:
            return null()
        return literal(value.hex() if field in _HEX else value, FILES.c[field].type)

    def _insert_dids(self, sheet: Sheet, owner: str) -> None:
        stated = (*fields.FILE_IDENTITY, *COLUMNS)
        values: dict[str, Any] = {
            **{field: as_column_value(DIDS.c[field], self._value(sheet, field)) for field in stated},
            **dict.fromkeys((*FLAGS, "suppressed"), false()),
            "transient": literal(bool(sheet.same.get("transient"))),
            "scope": literal(internal(sheet.scope)),
            "name": FILES.c.name,
            "account": literal(owner),
            "did_type": literal(DIDType.FILE, DIDS.c.did_type.type),
            "availability": literal(DIDAvailability.AVAILABLE, DIDS.c.availability.type),
            "purge_replicas": true(),
            **dict.fromkeys(("is_open", "is_new"), null()),
        }
        self._insert(DIDS, values)
        self.inserts.written["dids"] += len(sheet.names)

    def _attach(self, sheet: Sheet, holder: Holder) -> None:
        """Puts all files into a dataset or an archive."""
        if holder.kind == fields.CONSTITUENT:
            archive = Did(holder.scope, holder.name)
            self.inserts.constituents([Constituent(archive, Did(sheet.scope, name)) for name in sheet.names])
            return
        parent = (literal(internal(holder.scope)), literal(holder.name))
        values = {
            **{field: as_column_value(CONTENTS.c[field], self._value(sheet, field)) for field in _OF_FILES},
            **dict(zip(("scope", "name"), parent)),
            "child_scope": literal(internal(sheet.scope)),
            "child_name": FILES.c.name,
            "did_type": literal(DIDType.DATASET, CONTENTS.c.did_type.type),
            "child_type": literal(DIDType.FILE, CONTENTS.c.child_type.type),
            "rule_evaluation": true(),
        }
        self._insert(CONTENTS, values)
        self.inserts.written["attachments"] += len(sheet.names)
        self.inserts.stage.gather(REEVALUATED, select(*parent, literal(DIDReEvaluation.ATTACH.value)))

    def _insert_replicas(self, sheet: Sheet, place: Location) -> None:
        local = self.rows.rse_of(Rse(place.instance, place.rse))
        assert local is not None, "it was there when the sheet was found to fit"
        values = {
            **{field: as_column_value(REPLICAS.c[field], self._value(sheet, field)) for field in _OF_REPLICAS},
            "rse_id": as_column_value(REPLICAS.c.rse_id, literal(local.id)),
            "scope": literal(internal(sheet.scope)),
            "name": FILES.c.name,
            "path": null() if local.deterministic else FILES.c.path,
            "state": literal(ReplicaState.AVAILABLE, REPLICAS.c.state.type),
            "lock_cnt": literal(0),
            "tombstone": null(),
        }
        self._insert(REPLICAS, values)
        sizes = sheet.columns.get("bytes")
        total = sum(sizes) if sizes is not None else sheet.same["bytes"] * len(sheet.names)
        increase(local.id, len(sheet.names), total, session=self.session)
        self.inserts.written["replicas"] += len(sheet.names)

    def _insert(self, table: Any, values: dict[str, Any]) -> None:
        now = literal(utc_now(), DateTime())
        values = {**values, "created_at": now, "updated_at": now}
        self.session.execute(insert(table).from_select(list(values), select(*values.values()).select_from(FILES)))


def _samples(sheet: Sheet, origin: str) -> dict[Fact, Entry]:
    """Returns the entries of files whose values are the greatest or least. What fits for these fits
    for all."""
    indexes = {0, *(column.index(value) for column in sheet.columns.values() for value in extremes(column))}
    found: dict[Fact, Entry] = {}
    for index in indexes:
        entries = stated_entries(sheet.statements(index), origin)
        found.update((fact, entry) for fact, entry in entries.items() if isinstance(fact, Did))
    return found
