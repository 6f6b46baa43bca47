"""Turns an item into the values that each of its parts is to have, and checks their forms.

The values are named like the fields of the catalogue. A replica is the value of `at:<id of its
RSE>`. A name, size, checksum, replica or open-data document that does not fit refuses the item.
Other values are left out with a note.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any, NamedTuple, Optional
from uuid import UUID

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields, large_values
from nsync.core.namespace.canonical_json import added_digits, normal_json, written
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Did, Rse
from nsync.errors import RejectedSegment
from nsync.importing.writer.items import DRAFT, ImportedDid, ImportedFile, ImportedReplica, OpenDataValues
from nsync.importing.writer.reports import ItemRefused, ItemReport
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.foreign_storage import is_path_below
from nsync.rucio_access.host import later_columns, release
from nsync.rucio_access.host.naming_rules import name_problem
from nsync.rucio_access.tables import metadata
from nsync.rucio_access.tables.rows import foreign_state

AT = "at:"
"""The prefix of a replica's key, before the id of its RSE. The value is its path and state."""
MADE = "made"
"""The key of the mark which says that an import has made the DID."""
KEEP_STATE = ""
"""The desired open-data state of an item whose source leaves the state as it is."""
RECORD_MAX = (1 << 31) - 1
"""The greatest record id that Rucio's column can store."""

Values = dict[str, Any]

_NOT_IN_JSONB = re.compile(r"(?<!\\)(?:\\\\)*\\u0000|[\ud800-\udfff]")
_DID_COLUMNS = frozenset(metadata.DIDS.columns.keys()).difference(later_columns.HERE)


class DesiredState(NamedTuple):
    """What an item asks for one DID. For a container's child it asks only for the attachment, so
    the identity is None and there are no values."""

    identity: Optional[Identity]
    values: Values


class DesiredStates:
    """Derives the desired states of items within one transaction."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx
        self._own_scopes: set[str] = set()

    def of(self, item: ImportedDid, report: ItemReport) -> Iterator[tuple[Did, DesiredState]]:
        """Yields the desired state of the item's own DID, and then of each DID in it. Raises
        ItemRefused, possibly after it has yielded some."""
        self._check_name(item.did)
        own_values = metadata_values(item.did, item.did_type, item.metadata, report)
        if item.opendata is not None:
            own_values.update(open_data_values(item.opendata, report))

        if item.did_type == fields.FILE:
            files = [self._file(file, report) for file in item.files]
            if [did for did, _ in files] != [item.did]:
                raise ItemRefused("content", f"the source gives no size and checksums for the file {item.did}")
            _, as_file = files[0]
            yield item.did, DesiredState(as_file.identity, {**as_file.values, **own_values})
            return

        collection_type: Any = item.did_type
        yield item.did, DesiredState(Identity(collection_type), {**own_values, fields.CLOSED: not item.is_open})
        if item.did_type == fields.DATASET:
            for file in item.files:
                yield self._file(file, report)
        else:
            for child in item.children:
                if can_be_stored(child):  # for any other, `Refusals` reports a missing child
                    yield child, DesiredState(None, {})

    def _file(self, file: ImportedFile, report: ItemReport) -> tuple[Did, DesiredState]:
        """Returns the DID of a file and its desired state. Raises ItemRefused."""
        did = Did(file.scope, file.name)
        self._check_name(did)
        if type(file.bytes) is not int or not 0 <= file.bytes <= fields.BYTES_MAX:
            raise ItemRefused("size", f"{did} has the size {file.bytes!r}; correct it at the source")
        adler32 = _checksum(did, file.adler32, fields.ADLER32_BYTES)
        identity = Identity(fields.FILE, file.bytes, adler32, _checksum(did, file.md5, fields.MD5_BYTES))
        values = metadata_values(did, fields.FILE, file.metadata, report) if file.metadata else {}
        for replica in file.replicas:
            key, value = self._replica(did, replica)
            if values.setdefault(key, value) != value:
                raise ItemRefused("twice", f"{did} has two replicas at {replica.rse}; keep one at the source")
        return did, DesiredState(identity, values)

    def _replica(self, did: Did, replica: ImportedReplica) -> tuple[str, tuple[str, str]]:
        """Returns the key of a replica, and its path and state. Raises ItemRefused."""
        path = replica.path.lstrip("/")
        rse = self._tx.rows.rse_of(Rse(self._tx.me.name, replica.rse))
        if rse is None:
            raise ItemRefused("rse", f"{did} is at {replica.rse!r}, which is not an RSE of this instance; add it first")
        if not (fields.is_text(path, fields.PATH_CHARS_MAX) and _is_unicode(path) and is_path_below(path)):
            raise ItemRefused("path", f"{did} has the path {fields.show(path)}, which names no file below {rse.name}")
        if rse.deterministic:
            computed = self._tx.rows.path_rule(rse).path(did.scope, did.name, None)
            if path != computed:
                why = f"{rse.name} is deterministic, and has {did} at {computed!r} instead of {path!r}"
                raise ItemRefused("path", f"{why}; use an RSE that is not deterministic")
            path = ""  # Rucio stores no path that it can compute
        if replica.state not in fields.STATES:
            raise ItemRefused("rse", f"{did} has the state {replica.state!r} at {rse.name}, which cannot be shared")
        return AT + rse.id, (path, foreign_state(replica.state))

    def _check_name(self, did: Did) -> None:
        """Raises ItemRefused unless this Rucio can store the DID and this instance may share it."""
        if did.scope not in self._own_scopes:
            if (problem := name_problem("scope", did.scope)) is not None:
                raise ItemRefused("scope", f"{problem}; choose another scope")
            if not self._tx.charter.is_home(self._tx.me, did.scope):
                raise ItemRefused("scope", f"scope {did.scope!r} would never be shared, {self._advice_on_prefixes}")
            self._own_scopes.add(did.scope)
        problem = name_problem("name", did.name)
        if not problem and not (fields.is_text(did.name, fields.NAME_CHARS_MAX) and _is_unicode(did.name)):
            problem = f"name {did.name!r} is not plain text"
        if problem:
            raise ItemRefused("name", f"{problem}; rename it at the source, or let this Rucio's schema allow it")

    @cached_property
    def _advice_on_prefixes(self) -> str:
        own = self._tx.charter.organisation(self._tx.me.organisation)
        assert own is not None, "each instance has an organisation"
        return (
            f"since the scopes of {own.name} begin with {', '.join(own.scopes)}; import into such a scope, or have"
            " the charter give this prefix to your organisation"
        )


def can_be_stored(did: Did) -> bool:
    """Tells whether the database can be asked for a DID."""
    return did.scope.isprintable() and did.name.isprintable()


def _is_unicode(text: str) -> bool:
    """Tells whether a text has no lone surrogate, which UTF-8 cannot encode."""
    return text.isascii() or re.search("[\ud800-\udfff]", text) is None


def _checksum(did: Did, text: Optional[str], length: int) -> Optional[bytes]:
    checksum = metadata.checksum(text, length) if text else None
    if text and checksum is None:
        raise ItemRefused("checksum", f"{did} has the checksum {fields.show(text)}; correct it at the source")
    return checksum


def metadata_values(did: Did, did_type: str, given: Mapping[str, Any], report: ItemReport) -> Values:
    """Returns columns and JSON keys as the catalogue has them. The events of a collection follow
    from its files."""
    values: Values = {}
    for key, value in given.items():
        if key in _DID_COLUMNS and (value is None or value is False or (key == "events" and did_type != fields.FILE)):
            continue
        try:
            if key in _DID_COLUMNS:
                values[key] = _column(key, value)
            else:
                _json(key)
                values[fields.JSON_PREFIX + key] = _json(value)
        except (RejectedSegment, ValueError) as error:
            report.note("metadata", f"the value of {fields.show(key)} of {did} was left out: {error}")
    return values


def _column(key: str, value: Any) -> Any:
    """Returns the value of a column of `dids` as the catalogue has it. Raises RejectedSegment or
    ValueError if it does not fit."""
    if key in metadata.FLAGS:
        return True
    if key not in fields.METADATA:
        raise ValueError("each Rucio fills this column by itself")
    if key == "guid":
        value = UUID(str(value)).bytes
    check_form = fields.METADATA[key]
    check_form(value)
    if key not in ("guid", "events"):
        problem = metadata.metadata_problem(DidEntry(Identity(fields.FILE), "", None, None, None, meta=((key, value),)))
        if problem is not None or not _is_unicode(str(value)):
            raise ValueError(problem or "it is not plain text")
    return value


def _json(value: Any) -> str:
    """Returns a value as normalised JSON. Raises ValueError if PostgreSQL cannot store it."""
    try:
        text = written(value)
    except (TypeError, RecursionError) as error:
        raise ValueError(f"it is not valid JSON ({error})") from error
    if ("\\u0000" in text or not text.isascii()) and _NOT_IN_JSONB.search(text):
        raise ValueError("PostgreSQL cannot store one of its characters")
    if (digits := added_digits(text)) > large_values.DOCUMENT_BYTES_MAX:
        raise ValueError(
            f"PostgreSQL would write its numbers without exponents, with {digits:,} more digits, and at most"
            f" {large_values.DOCUMENT_BYTES_MAX:,} are imported; give such numbers as text"
        )
    return normal_json(text)


def shared_document(document: Mapping[str, Any]) -> str:
    """Returns the text of an open-data document as the node will read it from Rucio. Raises
    ValueError if the node would withhold it, and so publish its record without it."""
    text = _json(dict(document))
    if (problem := large_values.value_problem(fields.OPENDATA_META, text)) is not None:
        raise ValueError(problem)
    return text


def open_data_values(given: OpenDataValues, report: ItemReport) -> Values:
    """Returns the state, document, DOI and record id. A bad DOI or record id is left out with a
    note, and a bad document raises ItemRefused."""
    assert given.state in (None, DRAFT, fields.PUBLIC, fields.SUSPENDED)
    values: Values = {fields.OPENDATA: given.state or KEEP_STATE}
    if given.document is not None:
        try:
            values[fields.OPENDATA_META] = shared_document(given.document)
        except ValueError as error:
            raise ItemRefused(
                "document", f"its document cannot be shared: {error}; correct it at the source"
            ) from error
    if given.doi is not None:
        try:
            fields.check_value((fields.ATTRIBUTE, fields.DOI, fields.DID), given.doi)
            values[fields.DOI] = given.doi
        except RejectedSegment as error:
            report.note("doi", f"its DOI was left out: {error}")
    if given.record_id is None:
        return values
    if not release.keeps_record_ids():
        report.note(
            "record-id",
            f"its record id was left out: Rucio {release.installed()} has no record ids, which need Rucio 39",
        )
    elif not 0 <= given.record_id <= RECORD_MAX:
        report.note("record-id", f"its record id {given.record_id} was left out: Rucio allows only 0 to {RECORD_MAX}")
    else:
        values[fields.RECORD] = given.record_id
    return values
