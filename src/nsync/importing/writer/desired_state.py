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
from nsync.core.namespace.canonical_json import normal_json, written
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Did, Rse
from nsync.errors import RejectedSegment
from nsync.foreign_storage import is_path_below
from nsync.importing.writer.items import DRAFT, ImportedDid, ImportedFile, ImportedReplica, OpenDataValues
from nsync.importing.writer.reports import ItemRefused, ItemReport
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import release
from nsync.rucio_access.host.naming_rules import name_problem
from nsync.rucio_access.tables import metadata
from nsync.rucio_access.tables.rows import foreign_state

AT = "at:"
"""Comes before the id of an RSE, in the name of a replica's value: its path and state."""
MADE = "made"
"""Names the value which says that an import has made the DID."""
RECORD_MAX = (1 << 31) - 1
"""The greatest record id that Rucio's column holds."""

Values = dict[str, Any]

_NOT_IN_JSONB = re.compile(r"(?<!\\)(?:\\\\)*\\u0000|[\ud800-\udfff]")
_OF_RUCIO = frozenset(metadata.DIDS.columns.keys())


class Wish(NamedTuple):
    """Says what an item wants of one DID. Of a container's child it wants only the attachment, and
    has no identity."""

    identity: Optional[Identity]
    values: Values


class WishMaker:
    """Makes wishes within one transaction."""

    def __init__(self, tx: RucioTransaction) -> None:
        self._tx = tx
        self._own_scopes: set[str] = set()

    def of(self, item: ImportedDid, report: ItemReport) -> Iterator[tuple[Did, Wish]]:
        """Yields the parts of an item. Raises ItemRefused."""
        self._check_name(item.did)
        own = _metadata(item.did, item.did_type, item.metadata, report)
        if item.opendata is not None:
            own.update(_open_data(item.opendata, report))
        if item.did_type == fields.FILE:
            files = [self._file(file, report) for file in item.files]
            if [did for did, _ in files] != [item.did]:
                raise ItemRefused("content", f"the source gives no size and checksums for the file {item.did}")
            yield item.did, Wish(files[0][1].identity, {**files[0][1].values, **own})
            return
        yield item.did, Wish(Identity(item.did_type), {**own, fields.CLOSED: not item.is_open})
        if item.did_type == fields.DATASET:
            yield from (self._file(file, report) for file in item.files)
        else:
            yield from ((child, Wish(None, {})) for child in item.children if can_be_stored(child))

    def _file(self, file: ImportedFile, report: ItemReport) -> tuple[Did, Wish]:
        did = Did(file.scope, file.name)
        self._check_name(did)
        if type(file.bytes) is not int or not 0 <= file.bytes <= fields.BYTES_MAX:
            raise ItemRefused("size", f"{did} has the size {file.bytes!r}; correct it at the source")
        adler32 = _checksum(did, file.adler32, fields.ADLER32_BYTES)
        identity = Identity(fields.FILE, file.bytes, adler32, _checksum(did, file.md5, fields.MD5_BYTES))
        values = _metadata(did, fields.FILE, file.metadata, report) if file.metadata else {}
        for replica in file.replicas:
            key, value = self._replica(did, replica)
            if values.setdefault(key, value) != value:
                raise ItemRefused("twice", f"{did} has two replicas at {replica.rse}; keep one at the source")
        return did, Wish(identity, values)

    def _replica(self, did: Did, replica: ImportedReplica) -> tuple[str, tuple[str, str]]:
        rows, path = self._tx.rows, replica.path.lstrip("/")
        rse = rows.rse_of(Rse(self._tx.me.name, replica.rse))
        if rse is None:
            raise ItemRefused("rse", f"{did} is at {replica.rse!r}, which is not an RSE of this instance; add it first")
        if not (fields.is_text(path, fields.PATH_CHARS_MAX) and _is_unicode(path) and is_path_below(path)):
            raise ItemRefused("path", f"{did} has the path {fields.show(path)}, which names no file below {rse.name}")
        if rse.deterministic and path != (computed := rows.path_rule(rse).path(did.scope, did.name, None)):
            why = f"{rse.name} is deterministic, and has {did} at {computed!r} instead of {path!r}"
            raise ItemRefused("path", f"{why}; use an RSE that is not deterministic")
        if replica.state not in fields.STATES:
            raise ItemRefused("rse", f"{did} has the state {replica.state!r} at {rse.name}, which cannot be shared")
        return AT + rse.id, ("" if rse.deterministic else path, foreign_state(replica.state))

    def _check_name(self, did: Did) -> None:
        if did.scope not in self._own_scopes:
            if (wrong := name_problem("scope", did.scope)) is not None:
                raise ItemRefused("scope", f"{wrong}; choose another scope")
            if not self._tx.charter.is_home(self._tx.me, did.scope):
                raise ItemRefused("scope", f"scope {did.scope!r} would never be shared, {self._prefixes}")
            self._own_scopes.add(did.scope)
        is_text = fields.is_text(did.name, fields.NAME_CHARS_MAX) and _is_unicode(did.name)
        wrong = name_problem("name", did.name) or (None if is_text else f"name {did.name!r} is not plain text")
        if wrong is not None:
            raise ItemRefused("name", f"{wrong}; rename it at the source, or let this Rucio's schema allow it")

    @cached_property
    def _prefixes(self) -> str:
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
    return text.isascii() or re.search("[\ud800-\udfff]", text) is None


def _checksum(did: Did, text: Optional[str], length: int) -> Optional[bytes]:
    found = metadata.checksum(text, length) if text else None
    if text and found is None:
        raise ItemRefused("checksum", f"{did} has the checksum {fields.show(text)}; correct it at the source")
    return found


def _metadata(did: Did, did_type: str, given: Mapping[str, Any], report: ItemReport) -> Values:
    """Returns columns and JSON keys as the catalogue has them. The events of a collection follow
    from its files."""
    found: Values = {}
    for key, value in given.items():
        if key in _OF_RUCIO and (value is None or value is False or (key == "events" and did_type != fields.FILE)):
            continue
        try:
            if key in _OF_RUCIO:
                found[key] = _column(key, value)
            else:
                _json(key)
                found[fields.JSON_PREFIX + key] = _json(value)
        except (RejectedSegment, ValueError) as error:
            report.note("metadata", f"the value of {fields.show(key)} of {did} was left out: {error}")
    return found


def _column(key: str, value: Any) -> Any:
    if key in metadata.FLAGS:
        return True
    if key not in fields.METADATA:
        raise ValueError("each Rucio fills this column by itself")
    value = UUID(str(value)).bytes if key == "guid" else value
    fields.METADATA[key](value)
    if key not in ("guid", "events"):
        wrong = metadata.metadata_problem(DidEntry(Identity(fields.FILE), "", None, None, None, meta=((key, value),)))
        if wrong is not None or not _is_unicode(str(value)):
            raise ValueError(wrong or "it is not plain text")
    return value


def _json(value: Any) -> str:
    try:
        text = written(value)
    except (TypeError, RecursionError) as error:
        raise ValueError(f"it is not valid JSON ({error})") from error
    if ("\\u0000" in text or not text.isascii()) and _NOT_IN_JSONB.search(text):
        raise ValueError("PostgreSQL cannot store one of its characters")
    return normal_json(text)


def shared_document(document: Mapping[str, Any]) -> str:
    """Returns the text of an open-data document as the node will read it from Rucio. Raises
    ValueError if the node would withhold it, and so publish its record without it."""
    text = _json(dict(document))
    if (problem := large_values.value_problem(fields.OPENDATA_META, text)) is not None:
        raise ValueError(problem)
    return text


def _open_data(given: OpenDataValues, report: ItemReport) -> Values:
    """Returns the open data. The state is empty if the source leaves it as it is."""
    assert given.state in (None, DRAFT, fields.PUBLIC, fields.SUSPENDED)
    found: Values = {fields.OPENDATA: given.state or ""}
    if given.document is not None:
        try:
            found[fields.OPENDATA_META] = shared_document(given.document)
        except ValueError as error:
            raise ItemRefused(
                "document", f"its document cannot be shared: {error}; correct it at the source"
            ) from error
    if given.doi is not None:
        try:
            fields.check_value((fields.ATTRIBUTE, fields.DOI, fields.DID), given.doi)
            found[fields.DOI] = given.doi
        except RejectedSegment as error:
            report.note("doi", f"its DOI was left out: {error}")
    if given.record_id is None:
        return found
    if not release.keeps_record_ids():
        report.note(
            "record-id",
            f"its record id was left out: Rucio {release.installed()} has no record ids, which need Rucio 39",
        )
    elif not 0 <= given.record_id <= RECORD_MAX:
        report.note("record-id", f"its record id {given.record_id} was left out: Rucio holds 0 to {RECORD_MAX}")
    else:
        found[fields.RECORD] = given.record_id
    return found
