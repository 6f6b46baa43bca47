"""Adds to the lines about DIDs what they are as open data: state, title, home, DOI and record id.

A DID in a SUSPENDED record is marked too, unless a PUBLIC record contains it too. A suspension in
Rucio counts at once, also while the node is down. Scopes have the names that all instances use.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Optional

from rucio.common.types import InternalScope
from rucio.db.sqla import models
from rucio.db.sqla.constants import OpenDataDIDState
from sqlalchemy import bindparam, exists, func, select
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry
from nsync.core.charter.charter import Charter
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.records import doi
from nsync.rucio_access.host.opendata_tables import DOIS, OPEN
from nsync.rucio_access.tables import scope_names
from nsync.rucio_access.tables.metadata import COLUMNS, DID_META, supports_json
from nsync.rucio_access.tables.opendata import unknown_states
from nsync.rucio_access.tables.visibility import Audience, Visibility, is_parked
from nsync.store import schema
from nsync.store.inheritance import Inheritance
from nsync.store.parked_codes import ReasonCode
from nsync.store.records import rows, versions
from nsync.store.sql.queries import chunks
from nsync.store.transaction import Transaction
from nsync.web.auth.rights import DidName
from nsync.web.hidden_values import HiddenValues
from nsync.web.query.replies import Line, did_in

_RECORD = schema.record.c
_IS_SHOWN = ~is_parked(_RECORD.scope, _RECORD.name)
_MARKS = select(_RECORD.name, _RECORD.state, _RECORD.title, _RECORD.doi, _RECORD.record_id).where(_IS_SHOWN)
_UNSIGNED = select(DOIS.c.scope, DOIS.c.name).where(func.upper(DOIS.c.doi) == bindparam("key")).order_by(DOIS.c.doi)


class OpenData:
    """Reads what this instance knows of open data, in one transaction."""

    def __init__(self, session: Session, charter: Charter, swaps: Mapping[str, str]) -> None:
        self._session = session
        self._charter = charter
        self._swaps = swaps

    def marked(self, lines: Sequence[Line]) -> list[Line]:
        """Returns the lines with the keys of open data. A line that has a state stays as it is."""
        marks = self.marks(did_in(line) for line in lines if "state" not in line)
        return [line if "state" in line else {**line, **marks.get(did_in(line), {})} for line in lines]

    def marks(self, dids: Iterable[DidName]) -> dict[DidName, dict[str, Any]]:
        """Returns the keys of those of `dids` that are records, lie in SUSPENDED ones, or are
        withdrawn."""
        marks = self._states(dids)
        catalogue = Transaction(self._session.connection(), self._charter).catalogue
        records = [Did(*did) for did, mark in marks.items() if "home" in mark]
        successions = versions.Successions(catalogue, records, self._public_among)
        return {did: {**mark, **successions.mark(Did(*did))} for did, mark in marks.items()}

    def _public_among(self, dids: set[Did]) -> set[Did]:
        states = self._states(DidName(did.scope, did.name) for did in dids)
        return {Did(*did) for did, mark in states.items() if mark["state"] == fields.PUBLIC}

    def _states(self, dids: Iterable[DidName]) -> dict[DidName, dict[str, Any]]:
        marks: dict[DidName, dict[str, Any]] = {}
        has_suspended = self._session.scalar(select(exists().where(OPEN.c.state == OpenDataDIDState.SUSPENDED)))
        has_suspended = has_suspended or bool(unknown_states(self._session.connection()))
        for scope, names in self._by_scope(dids):
            home = self._charter.home(scope)
            home_name = None if home is None else home.name
            for row in self._session.execute(_MARKS.where(_RECORD.scope == scope, _RECORD.name.in_(names))):
                marks[DidName(scope, row.name)] = {**row._mapping, "home": home_name}
            # This comes last, because a suspension in Rucio overrides the signed state.
            if has_suspended:
                for did in self._suspended(scope, names):
                    marks.setdefault(did, {})["state"] = fields.SUSPENDED
            for name in self._withdrawn(scope, names):
                marks[DidName(scope, name)] = {"state": fields.SUSPENDED, "withdrawn": True}
        return marks

    def document(self, did: DidName) -> dict[str, Any]:
        """Returns the shared values of the document of a record; none for another DID."""
        entry = self._entry(did)
        if entry is None or entry.opendata is None:
            return {}
        return versions.as_shown(self._session.connection(), rows.document_of(entry), self._public_among)

    def json_metadata(self, did: DidName) -> dict[str, Any]:
        """Returns the JSON keys of a DID. Where Rucio keeps none, these are the shared ones."""
        if supports_json(self._session):
            is_its_row = (DID_META.c.scope == self._local(did.scope), DID_META.c.name == did.name)
            stored = self._session.execute(select(DID_META.c.meta).where(*is_its_row)).scalar()
            return stored if isinstance(stored, dict) else {}
        entry = self._entry(did)
        if entry is None:
            return {}
        return {key: value for key, value in rows.metadata_of(entry).items() if key not in COLUMNS}

    def without_private(self, document: Mapping[str, Any]) -> dict[str, Any]:
        """Returns what guests may see of a shared document."""
        private = HiddenValues(self._session).private
        return {key: value for key, value in document.items() if not private.has(key)}

    def json_metadata_for_guests(self, did: DidName) -> dict[str, Any]:
        """Returns the JSON keys of a DID that guests may see."""
        values = self.json_metadata(did)
        hidden = HiddenValues(self._session).in_metadata(self._swaps.get(did.scope, did.scope), did.name, values)
        return {key: value for key, value in values.items() if key not in hidden}

    def with_doi(self, pasted: str, with_unsigned: bool) -> Optional[DidName]:
        """Returns the DID that has a DOI, in whichever form it is written. `with_unsigned` adds the
        DOIs that only Rucio's rows have."""
        for key in doi.keys(pasted):
            shared = select(_RECORD.scope, _RECORD.name).where(_RECORD.doi_key == key, _IS_SHOWN)
            if row := self._session.execute(shared.order_by(_RECORD.scope, _RECORD.name)).first():
                return DidName(*row)
            if with_unsigned and (row := self._session.execute(_UNSIGNED, {"key": key}).first()):
                return DidName(self._common(row.scope), row.name)
        return None

    def _suspended(self, scope: str, names: list[str]) -> list[DidName]:
        """Returns those of some DIDs that are SUSPENDED, or whose nearest records all are."""
        inheritance = Inheritance(Transaction(self._session.connection(), self._charter), me=None)
        with scope_names.in_effect(self._session.connection()):
            with_states = Visibility(self._session, Audience.QUERY_MARKS, inheritance.passing).above(scope, names)
        return [DidName(scope, did.name) for did, located in with_states.items() if located.state == fields.SUSPENDED]

    def _withdrawn(self, scope: str, names: list[str]) -> Iterable[str]:
        """Returns the names whose rows stay here although their home has withdrawn them."""
        parked = schema.parked.c
        named = select(parked.name).where(parked.scope == scope, parked.name.in_(names))
        return self._session.scalars(named.where(parked.code == ReasonCode.WITHDRAWN.value))

    def _entry(self, did: DidName) -> Optional[DidEntry]:
        """Returns what is shared of a DID. A parked one has the name of another DID here."""
        if self._session.scalar(select(is_parked(did.scope, did.name))):
            return None
        key = Did(did.scope, did.name)
        entry = Transaction(self._session.connection(), self._charter).catalogue.entries([key]).get(key)
        return entry if isinstance(entry, DidEntry) else None

    def _local(self, scope: str) -> InternalScope:
        return InternalScope(self._swaps.get(scope, scope))

    def _common(self, local: InternalScope) -> str:
        scope: str = local.external
        return self._swaps.get(scope, scope)

    def _by_scope(self, dids: Iterable[DidName]) -> Iterator[tuple[str, list[str]]]:
        """Yields the names of each scope that exists here, in parts. Other instances may have named
        any number of others."""
        names: dict[str, set[str]] = {}
        for did in dids:
            if "\0" not in str(did):  # PostgreSQL refuses such a text
                names.setdefault(did.scope, set()).add(did.name)
        for scopes in chunks(sorted(names)):
            existing = select(models.Scope.scope).where(models.Scope.scope.in_(list(map(self._local, scopes))))
            for local in self._session.execute(existing).scalars().all():
                scope = self._common(local)
                for part in chunks(sorted(names[scope])):
                    yield scope, list(part)
