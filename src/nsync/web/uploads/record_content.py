"""Reads the files of a record, and decides whether an upload may still take some away."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from shlex import quote
from typing import Any, NamedTuple, Optional

from rucio.common.exception import UnsupportedOperation
from rucio.common.types import InternalScope
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import func, select
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry
from nsync.core.catalogue.readings import open_data_key
from nsync.core.namespace.keys import Attachment, Did
from nsync.instance import options
from nsync.records.citation import CITED_KEYS
from nsync.records.true_names import TrueNames, may_have_true_name
from nsync.rucio_access.host import open_states
from nsync.rucio_access.host.opendata_tables import OPEN, OpenData, OpenDataDocument, OpenDataDoi
from nsync.rucio_access.tables.lookup import look_up
from nsync.rucio_access.tables.metadata import checksum, supports_json
from nsync.store import schema
from nsync.store.inheritance import Inheritance
from nsync.store.records import rows
from nsync.store.sql.bound_rows import has_row, same
from nsync.web.auth.rights import DidName, any_is_published, conditions_for, with_ancestors
from nsync.web.hidden_values import HiddenValues
from nsync.web.uploads import context, withdrawn

_DID, _LINK, _FORMER = models.DataIdentifier, models.DataIdentifierAssociation, models.DataIdentifierAssociationHistory
_STORED = select(
    *(_DID.name, _DID.did_type, _DID.is_open),
    *(
        select(column).filter_by(scope=_DID.scope, name=_DID.name).scalar_subquery()
        for column in (OpenData.state, OpenDataDocument.meta, OpenDataDoi.doi, models.DidMeta.meta)
    ),
    _DID.version,
)

Files = Mapping[str, Mapping[str, Any]]
"""The true name, size and checksums of each DID."""


class Stored(NamedTuple):
    """Holds what Rucio's tables say of a DID, apart from its content."""

    kind: DIDType
    is_open: Optional[bool]
    state: Optional[OpenDataDIDState]
    document: Optional[dict[str, Any]]
    doi: Optional[str]
    metadata: Optional[dict[str, Any]]
    version: Optional[str]

    @property
    def is_suspended(self) -> bool:
        """Tells whether it is SUSPENDED, or has a state that counts as that."""
        return self.state is not None and open_states.of_name(self.state.name) == OpenDataDIDState.SUSPENDED.name

    @property
    def is_published(self) -> bool:
        """Tells whether it is open data, and no draft."""
        return self.state is OpenDataDIDState.PUBLIC or self.is_suspended


def read_stored(session: Session, dids: Collection[DidName]) -> dict[DidName, Stored]:
    """Reads those of `dids` that exist. It needs a Rucio with JSON."""
    found = {}
    for scope, named in conditions_for(dids, _DID.scope, _DID.name):
        found.update({DidName(scope, name): Stored(*row) for name, *row in session.execute(_STORED.where(named))})
    return found


def unprotected(session: Session, collections: Collection[DidName]) -> set[str]:
    """Returns the DIDs of their files all of whose replicas the reaper may delete."""
    replica, file = models.RSEFileAssociation, (_LINK.child_scope, _LINK.child_name)
    query = select(*file).join(replica, (replica.scope == _LINK.child_scope) & (replica.name == _LINK.child_name))
    query = query.group_by(*file).having(func.count(replica.tombstone) == func.count())
    conditions = conditions_for(collections, _LINK.scope, _LINK.name)
    return {
        f"{scope.external}:{name}" for _, named in conditions for scope, name in session.execute(query.where(named))
    }


class RecordContent:
    """Answers for one collection that exists, within one transaction."""

    def __init__(self, session: Session, did: DidName) -> None:
        self._session, self._did = session, did
        self._key = {"scope": InternalScope(did.scope), "name": did.name}
        here = context.of(session)
        self._tx, self.catalogue, self.common, self.local = here.tx, here.catalogue, here.common, here.local

    def files(self, document: Any, limit: int) -> dict[str, dict[str, Any]]:
        """Returns the true name, size and checksums of each file that is directly in it."""
        query = select(_LINK.child_scope, _LINK.child_name, _LINK.bytes, _LINK.adler32, _LINK.md5)
        true_names, files = TrueNames(document), {}
        for row in self._session.execute(query.filter_by(**self._key, child_type=DIDType.FILE).limit(limit)):
            did = f"{row.child_scope.external}:{row.child_name}"
            files[did] = {"path": true_names.of(row.child_name), **_content_of(row)}
        return files

    def collections(self) -> list[str]:
        """Returns the datasets and containers that are directly in it."""
        query = select(_LINK.child_scope, _LINK.child_name).filter_by(**self._key, did_type=DIDType.CONTAINER)
        return [f"{scope.external}:{name}" for scope, name in self._session.execute(query)]

    def document(self) -> Any:
        """Returns the stored document; None if there is none."""
        if not supports_json(self._session):
            return None
        return self._session.scalar(select(OpenDataDocument.meta).filter_by(**self._key))

    def metadata(self) -> dict[str, Any]:
        """Returns the JSON metadata."""
        if not supports_json(self._session):
            return {}
        return dict(self._session.scalar(select(models.DidMeta.meta).filter_by(**self._key)) or {})

    def in_other_records(self, files: Iterable[str]) -> set[str]:
        """Returns those of these DIDs that another record has too."""
        is_record = has_row(OPEN.name, "o", same("o", "scope", "name", of="c"))
        columns, child = "c.scope, c.name, c.child_scope, c.child_name", ("c.child_scope", "c.child_name")
        keys = [tuple(file.split(":", 1)) for file in files]
        links = look_up(self._session, f"{columns}, {is_record} AS is_record", "contents c", child, keys)
        others = (link for link in links if link.is_record and (link.scope, link.name) != self._did)
        return {f"{link.child_scope}:{link.child_name}" for link in others}

    def former(self) -> list[str]:
        """Returns the DIDs of earlier uploads that were detached."""
        query = select(_FORMER.child_name).filter_by(**self._key, child_scope=self._key["scope"]).distinct()
        names = self._session.scalars(query)
        return [f"{self._did.scope}:{name}" for name in names if may_have_true_name(name)]

    def withdrawal(self) -> Optional[withdrawn.Withdrawal]:
        """Returns the withdrawal that covers the dataset; None if there is none."""
        return withdrawn.collections(self._session, [self._did]).get(self._did)

    def refuse_withdrawn(self) -> None:
        """Refuses a record that no reader would find. In a shared scope even a draft would share
        its files again, under new DIDs."""
        if (withdrawal := self.withdrawal()) is not None:
            raise UnsupportedOperation(
                f"{withdrawal.cause}, so no reader would find {self._did}. To correct its document, leave out the"
                " folder. Otherwise choose another name for the dataset, or ask the operator for"
                f" 'nsync did withdraw --undo {withdrawal.did}'"
            )

    def why_fixed(self) -> Optional[str]:
        """Says why no file may leave, and what to do; None for a draft that can follow its
        folder."""
        if any_is_published(self._session, [self._did]):
            return f"It is or was published, so {as_new_version(self._did)}"
        if self._is_published() or self._was_published():
            return "It is or was published, so give this version of the record another name"
        row = self._session.scalars(select(models.DataIdentifier).filter_by(**self._key)).one()
        if row.monotonic:
            return "It is monotonic, so give this version of the record another name"
        return None if row.is_open else f"It is closed, so first run: rucio did update --open {self._did}"

    def _is_published(self) -> bool:
        above = with_ancestors(self._session, {self._did})
        return any_is_published(self._session, [did for did in above if self._may_publish_it(self.common(did))])

    def _was_published(self) -> bool:
        """Asks the logs, which also have the links and the states that were removed."""
        seen = level = {self.common(self._did)}
        while level and self.catalogue is not None:
            keys = {key for about in self.catalogue.about(level).values() for key in about.slots}
            if any(open_data_key(did) in keys for did in level if self._may_publish_it(did)):
                return True
            level = {key.parent for key in keys if isinstance(key, Attachment)} - seen
            seen = seen | level
        return False

    def _may_publish_it(self, above: Did) -> bool:
        """A collection of another organisation usually passes no state on (R5.9)."""
        return self._tx is None or Inheritance(self._tx, None).may_pass(above.scope, self.common(self._did).scope)

    def is_shared(self) -> bool:
        """Tells whether other members get the files at once, by their scope or by open data
        above."""
        return self.is_in_shared_scope() or self._is_published()

    def is_in_shared_scope(self) -> bool:
        """A configured scope counts also while the node has yet to share it."""
        scopes = {*options.words("shared_scopes"), *self._session.scalars(select(schema.shared_scope.c.scope))}
        return self.common(self._did).scope in scopes

    def cited_metadata(self, stored: Stored) -> dict[str, Any]:
        """Returns the metadata that a citation would take."""
        did = self.common(self._did)
        values = {key: value for key, value in (stored.metadata or {}).items() if key in CITED_KEYS}
        if stored.version:
            values["version"] = stored.version
        if not values:
            return {}
        if self.catalogue is not None and isinstance(entry := self.catalogue.entries([did]).get(did), DidEntry):
            stated, cited = (
                rows.metadata_of(entry),
                rows.metadata_of(rows.as_published(self.catalogue, {did: entry})[did]),
            )
            values = {key: cited.get(key) if value == stated.get(key) else value for key, value in values.items()}
        hidden = HiddenValues(self._session).in_metadata(*self._did, values)
        return {key: value for key, value in values.items() if key in CITED_KEYS and value and key not in hidden}


def as_new_version(published: DidName) -> str:
    """Returns the advice for a change that a published record cannot take."""
    return f"give this version of the record another name, and add --predecessor {quote(str(published))}"


def _content_of(link: Any) -> dict[str, Any]:
    return {"bytes": link.bytes, "adler32": _hex(link.adler32, 4), "md5": _hex(link.md5, 16)}


def _hex(stored: Optional[str], length: int) -> Optional[str]:
    value = checksum(stored, length)
    return None if value is None else value.hex()
