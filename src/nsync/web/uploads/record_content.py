"""Reads the files of a record, and decides whether an upload may still take some away."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from functools import cached_property
from shlex import quote
from typing import Any, NamedTuple, Optional

from rucio.common.exception import UnsupportedOperation
from rucio.common.types import InternalScope
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDType
from sqlalchemy import func, select
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import DidEntry
from nsync.core.catalogue.readings import open_data_key
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Attachment, Did
from nsync.instance import options
from nsync.records.citation import CITED_KEYS
from nsync.records.true_names import TrueNames, may_have_true_name
from nsync.rucio_access.host.opendata_tables import OPEN, OpenDataDocument
from nsync.rucio_access.tables import scope_names, withdrawn_content
from nsync.rucio_access.tables.lookup import look_up
from nsync.rucio_access.tables.metadata import checksum, supports_json
from nsync.rucio_access.tables.scope_names import stored_swaps
from nsync.store import documents, schema, withdrawn, withdrawn_bytes
from nsync.store.catalogue import withdrawals
from nsync.store.inheritance import Inheritance
from nsync.store.records import rows
from nsync.store.sql.bound_rows import has_row, same
from nsync.store.sql.queries import chunks
from nsync.store.transaction import Transaction
from nsync.web.guests.record_uploads import any_is_published
from nsync.web.guests.rights import DidName
from nsync.web.guests.taking_back import with_ancestors
from nsync.web.hidden_values import HiddenValues
from nsync.web.uploads.request import is_guest

_LINK, _FORMER = models.DataIdentifierAssociation, models.DataIdentifierAssociationHistory

Files = Mapping[str, Mapping[str, Any]]
"""The true name, size and checksums of each DID."""


class Withdrawal(NamedTuple):
    """Says why a record is out of the shared namespace."""

    cause: str
    did: Did
    """The withdrawn DID, which may be a collection above the record."""


class RecordContent:
    """Answers for one collection that exists, within one transaction."""

    def __init__(self, session: Session, did: DidName) -> None:
        self._session, self._did = session, did
        self._key = {"scope": InternalScope(did.scope), "name": did.name}
        charter = documents.in_effect(session.connection())
        self._tx = None if charter is None else Transaction(session.connection(), charter)
        self.catalogue = None if self._tx is None else self._tx.catalogue
        """None while this Rucio is in no federation."""

    def common(self, did: DidName) -> Did:
        """Returns the name of a DID in the shared namespace."""
        return Did(self._swaps.get(did.scope, did.scope), did.name)

    @cached_property
    def _swaps(self) -> dict[str, str]:
        return stored_swaps(self._session.connection())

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

    def unprotected(self) -> list[str]:
        """Returns the DIDs of the files all of whose replicas the reaper may delete."""
        replica = models.RSEFileAssociation
        of_file = (replica.scope == _LINK.child_scope) & (replica.name == _LINK.child_name)
        file = (_LINK.child_scope, _LINK.child_name)
        query = select(*file).filter_by(**self._key).join(replica, of_file).group_by(*file)
        rows = self._session.execute(query.having(func.count(replica.tombstone) == func.count()))
        return sorted(f"{row.child_scope.external}:{row.child_name}" for row in rows)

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

    @cached_property
    def withdrawn(self) -> set[Did]:
        """Returns the DIDs of the dataset's home that were withdrawn by name."""
        if self.catalogue is None:
            return set()
        home, scope = self.catalogue.charter.home, self.common(self._did).scope
        return {did for did in withdrawn_bytes.named(self.catalogue) if home(did.scope) == home(scope)}

    def local(self, did: Did) -> DidName:
        """Returns the name that a DID of the shared namespace has in this Rucio."""
        return DidName(self._swaps.get(did.scope, did.scope), did.name)

    def about_withdrawn(self) -> dict[str, Any]:
        """Returns `named_files`, and whether the client must also ask for `left_files`."""
        return {"withdrawn": self.named_files(), "asks_sizes": bool(self.withdrawn) and not is_guest()}

    def named_files(self) -> list[dict[str, Any]]:
        """Returns the DID, size and checksums of the files that were withdrawn by name. An upload
        would publish the same bytes under a new DID. A guest gets only those of this dataset."""
        return self._named_files(of_other_datasets=not is_guest())

    def untold_files(self, sizes: Collection[int]) -> list[dict[str, Any]]:
        """Returns the withdrawn files of these sizes of which a guest is not told."""
        told = {file["did"] for file in self._named_files(of_other_datasets=False)}
        files = [*self._named_files(of_other_datasets=True), *self.left_files(sizes)]
        return [file for file in files if file["bytes"] in sizes and file["did"] not in told]

    def _named_files(self, of_other_datasets: bool) -> list[dict[str, Any]]:
        if self.catalogue is None:
            return []
        named = withdrawn_bytes.without_corrected(self.catalogue, self.withdrawn)
        local, files = set(map(self.local, named)), {}
        for scope in {did.scope for did in local}:
            within = {"scope": InternalScope(scope)} if of_other_datasets else self._key
            # A former link keeps its size and checksums, also after the deletion of the file.
            for link in (_LINK, _FORMER):
                query = select(link.child_name, link.bytes, link.adler32, link.md5).where(link.bytes > 0)
                query = query.filter_by(**within, child_scope=InternalScope(scope))
                for names in chunks([did.name for did in local if did.scope == scope]):
                    for row in self._session.execute(query.where(link.child_name.in_(names))):
                        files[scope, row] = {"did": f"{scope}:{row.child_name}", **_content_of(row)}
        claimed = withdrawn_bytes.claimed(self.catalogue, named) if of_other_datasets else ()  # a grantee has no rows
        return [*files.values(), *(self._described(did, file) for did, file in claimed)]

    def left_files(self, sizes: Collection[int]) -> list[dict[str, Any]]:
        """Returns the same of the files of these sizes that have left with a withdrawn collection,
        each also with that."""
        if self.catalogue is None:
            return []
        with scope_names.in_effect(self._session.connection()):
            files = withdrawn_content.of_sizes(self._session, self.catalogue, self.withdrawn, sizes)
        return [{**self._described(did, file), "within": str(self.local(root))} for did, file, root in files if root]

    def _described(self, did: Did, file: Identity) -> dict[str, Any]:
        adler32, md5 = (None if value is None else value.hex() for value in (file.adler32, file.md5))
        return {"did": str(self.local(did)), "bytes": file.size, "adler32": adler32, "md5": md5}

    def withdrawal(self) -> Optional[Withdrawal]:
        """Returns the withdrawal that covers the dataset; None if there is none."""
        catalogue, did = self.catalogue, self.common(self._did)
        if catalogue is None:
            return None
        if stated := withdrawals.covering(catalogue, [did]).get(did):
            return Withdrawal(str(stated), stated.did)
        if withdrawn.among(catalogue.connection, [did]):  # no log names a private draft
            return Withdrawal(f"the operator has withdrawn {did}", did)
        return None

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

    def cited_metadata(self) -> dict[str, Any]:
        """Returns the metadata that a citation would take."""
        did = self.common(self._did)
        values = self.metadata()
        if version := self._session.scalar(select(models.DataIdentifier.version).filter_by(**self._key)):
            values["version"] = version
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
