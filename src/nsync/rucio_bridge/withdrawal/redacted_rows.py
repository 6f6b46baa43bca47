"""Finds the rows of this Rucio that still have a value which is redacted in the logs (R5.10)."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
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
    """Yields the fields of `dids` whose rows have a value with one of these fingerprints. A private
    value does not count, since it is not published."""
    for some in chunks(sorted(dids)):
        for did, row in tx.rows.read(some).items():
            assert isinstance(row, DidEntry)
            yield from _among(did_of(did), {**row.stated(), **tx.private.public_values(row)}, values)


def imported(tx: RucioTransaction, dids: Collection[Did], values: set[bytes]) -> Iterator[Attribute]:
    """Yields the fields to which the source of an import has last given such a value. The import
    keeps a copy of it."""
    names = list(map(names_of, dids))
    for part in look_up(tx.session, "scope, name, stated", schema.imported_part.name, ("scope", "name"), names, True):
        yield from _among(Did(external(part.scope), part.name), dict(codec.load(part.stated)), values)


def _among(did: Did, row: Mapping[str, Any], values: set[bytes]) -> Iterator[Attribute]:
    for field, text in row.items():
        if text is not None and blanks.is_json(field) and values & fingerprints.of_row(did, field, text):
            yield Attribute(did, field)


def require_corrected(tx: RucioTransaction, root: Did) -> None:
    """Raises ConfigError if the undo of a withdrawal would publish a value again that is redacted,
    or whose redaction waits for votes."""
    waiting = orders.values_in(tx.catalogue, open_orders.waiting(documents.known(tx.connection)))
    values = fingerprints.stored(tx.connection).union(value.fingerprint for value in waiting)
    if values and (fields := sorted(map(str, with_values(tx, tx.rows.with_content(root), values)))):
        raise ConfigError(
            f"the undo would publish redacted values again: {some_of(fields, FIELDS_NAMED_MAX)}. First change or remove"
            " them in Rucio: a document with 'rucio opendata did update --meta', and a key with 'rucio did metadata"
            " unset'. You can set a harmless value again after the undo"
        )
