"""Finds the rows of this Rucio that still have a value which is redacted in the logs (R5.10)."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from hashlib import sha256
from typing import Any

from nsync.core.catalogue.entries import DidEntry
from nsync.core.charter import open_orders
from nsync.core.namespace import blanks, codec
from nsync.core.namespace.keys import Attribute, Did, did_of
from nsync.errors import ConfigError, some_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.store import documents, schema
from nsync.store.redaction import fingerprints, orders
from nsync.store.sql.queries import chunks

FIELDS_NAMED_MAX = 20


def with_values(tx: RucioTransaction, dids: Collection[Did], values: set[bytes]) -> Iterator[Attribute]:
    """Yields the fields of `dids` whose rows have a value with one of these fingerprints, or with a
    stored one."""
    values = values.union(*fingerprints.stored(tx.connection).values())
    for did, row in _rows(tx, dids):
        yield from _among(did, tx.fingerprints_in(did, row), values)


def imported(tx: RucioTransaction, dids: Collection[Did], values: set[bytes]) -> Iterator[Attribute]:
    """Yields the fields to which the source of an import has last given such a value. The import
    would write it again into a row that lacks the field."""
    names = list(map(names_of, dids))
    for part in look_up(tx.session, "scope, name, stated", schema.imported_part.name, ("scope", "name"), names, True):
        did = Did(external(part.scope), part.name)
        for field, value in codec.load(part.stated):
            if blanks.is_json(field) and fingerprints.of_digest(did, field, _digest(value)) in values:
                yield Attribute(did, field)


def _digest(value: Any) -> Any:
    return sha256(value.encode()).digest() if isinstance(value, str) else value


def _rows(tx: RucioTransaction, dids: Collection[Did]) -> Iterator[tuple[Did, DidEntry]]:
    for some in chunks(sorted(dids)):
        for did, row in tx.rows.read(some).items():
            assert isinstance(row, DidEntry)
            yield did_of(did), row


def _among(did: Did, in_row: Mapping[bytes, str], values: set[bytes]) -> set[Attribute]:
    return {Attribute(did, field) for fingerprint, field in in_row.items() if fingerprint in values}


def require_corrected(tx: RucioTransaction, returning: Collection[Did]) -> None:
    """Raises ConfigError if the undo of a withdrawal would publish a value again that is redacted,
    or whose redaction waits for votes. A private value is not published."""
    waiting = orders.values_in(tx.catalogue, open_orders.waiting(documents.known(tx.connection)))
    values = {value.fingerprint for value in waiting}.union(*fingerprints.stored(tx.connection).values())
    fields: list[str] = []
    for did, row in _rows(tx, returning) if values else ():
        public = fingerprints.of_fields(did, {**row.stated(), **tx.private.public_values(row)})
        fields += map(str, _among(did, public, values))
    if fields:
        raise ConfigError(
            f"the undo would publish redacted values again: {some_of(sorted(fields), FIELDS_NAMED_MAX)}. First change"
            " or remove them in Rucio: a document with 'rucio opendata did update --meta', and a key with 'rucio did"
            " metadata unset'. You can set a harmless value again after the undo"
        )
