"""Shows a draft to those who may review it (R9.2).

    an own user    each draft, as Rucio's `/opendata` does, with its whole document
    a guest        a draft that `Rights.may_review` admits, without private fields

For all others it is a DID without open data, and nobody has its DOI. Its values are in no log and
in no index, so they come from Rucio's rows. No route for readers uses this module. Scopes have the
names that all instances use.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Optional

import flask
from rucio.common.types import InternalScope
from rucio.db.sqla import models
from rucio.db.sqla.constants import OpenDataDIDState
from sqlalchemy import ColumnElement, and_, exists, false, func, select
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace.keys import Did
from nsync.records import doi
from nsync.records.description import describe
from nsync.records.file_lists import ADDED
from nsync.rucio_access.host.open_states import DRAFT
from nsync.rucio_access.host.opendata_tables import DOIS, OPEN
from nsync.rucio_access.tables import scope_names
from nsync.rucio_access.tables.metadata import DIDS
from nsync.rucio_access.tables.opendata import DOCUMENTS_MAX
from nsync.rucio_access.tables.private_values import parsed_document
from nsync.rucio_access.tables.rows import Rows
from nsync.store.sql.queries import chunks
from nsync.web.auth.rights import DidName, Rights, conditions_for
from nsync.web.hidden_values import HiddenValues
from nsync.web.query.replies import Line, did_in


class Drafts:
    """Reads the drafts of one user, in one transaction. `guest` is None for an own user."""

    def __init__(self, session: Session, guest: Optional[Rights], swaps: Mapping[str, str]) -> None:
        self._session, self._guest, self._swaps = session, guest, swaps

    def is_shown(self) -> ColumnElement[bool]:
        """Returns the condition that a row of `dids_opendata` is a draft that the user gets."""
        if "opendata" not in flask.current_app.blueprints:  # then Rucio shows no draft either
            return false()
        is_draft: ColumnElement[bool] = OPEN.c.state == OpenDataDIDState.DRAFT
        if self._guest is None:
            return is_draft
        return is_draft & exists().where(
            DIDS.c.scope == OPEN.c.scope, DIDS.c.name == OPEN.c.name, self._guest.may_review()
        )

    def among(self, dids: Iterable[DidName]) -> list[DidName]:
        """Returns those of `dids` that are drafts, and that the user gets."""
        drafts = []
        for scope, part in conditions_for(map(self._swapped, dids), OPEN.c.scope, OPEN.c.name):
            names = self._session.scalars(select(OPEN.c.name).where(part, self.is_shown()))
            drafts += [self._swapped(DidName(scope, name)) for name in names]
        return drafts

    def with_doi(self, pasted: str) -> Optional[DidName]:
        """Returns the draft that has a DOI. A hidden draft costs the same queries as none."""
        is_its_row = and_(OPEN.c.scope == DOIS.c.scope, OPEN.c.name == DOIS.c.name)
        shown = select(DOIS.c.scope, DOIS.c.name).join(OPEN, is_its_row).where(self.is_shown()).order_by(DOIS.c.doi)
        for key in doi.keys(pasted):
            if row := self._session.execute(shown.where(func.upper(DOIS.c.doi) == key)).first():
                return self._swapped(DidName(row.scope.external, row.name))
        return None

    def marked(self, lines: Sequence[Line]) -> list[Line]:
        """Returns the lines, and those of drafts with the keys of open data. A draft within a
        SUSPENDED record keeps that state."""
        marks = {}
        for did, entry in self._entries(did_in(line) for line in lines if not line.get("withdrawn")):
            title = describe(self._document(did, entry), {}).title or None
            marks[did] = {"state": DRAFT, "is_draft": True, "title": title, "doi": entry.doi, "record_id": entry.record}
        return [{**marks.get(did_in(line), {}), **line} for line in lines]

    def details(self, did: DidName, metadata_keys: Iterable[str] = ()) -> dict[str, Any]:
        """Returns the `document` of a draft, and what its reviewer must know of it. It returns
        nothing for another DID."""
        entry = dict(self._entries([did])).get(did)
        if entry is None:
            return {}
        details: dict[str, Any] = {"document": self._document(did, entry)}
        if self._guest is None:
            private = HiddenValues(self._session).private
            details["private_keys"] = sorted(filter(private.has, {*details["document"], *metadata_keys}))
        elif self._has_hidden_content(self._guest, self._swapped(did)):
            details["incomplete"] = (
                "it has content that your instance may not read; ask its owner to give your instance a 'read' grant"
                " for that content"
            )
        return details

    def _entries(self, dids: Iterable[DidName]) -> Iterator[tuple[DidName, DidEntry]]:
        for some in chunks(self.among(dids), DOCUMENTS_MAX):
            with scope_names.in_effect(self._session.connection()):
                entries = Rows(self._session, "").read_dids([Did(*did) for did in some])
            yield from ((DidName(did.scope, did.name), entry) for did, entry in entries.items())

    def _document(self, did: DidName, entry: DidEntry) -> dict[str, Any]:
        document = parsed_document(entry.opendata_meta) or {}
        if self._guest is None:
            return document
        values, local = HiddenValues(self._session), self._swapped(did)
        hidden = (values.in_document(*local, document) - {ADDED}) | values.barred_in(*local, document)
        return {key: value for key, value in document.items() if key not in hidden}

    def _has_hidden_content(self, guest: Rights, local: DidName) -> bool:
        """A grant for the name of a draft need not cover the names of all its files."""
        link = models.DataIdentifierAssociation
        content = select(link.child_scope, link.child_name).filter_by(scope=InternalScope(local.scope), name=local.name)
        children = {DidName(scope.external, name) for scope, name in self._session.execute(content)}
        return bool(children - guest.seen(children))

    def _swapped(self, did: DidName) -> DidName:
        return did._replace(scope=self._swaps.get(did.scope, did.scope))
