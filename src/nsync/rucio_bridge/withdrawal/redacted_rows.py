"""Finds the rows of this Rucio that still have a value which is redacted in the logs (R5.10).

For example, atlas has published a private address by mistake, and has redacted it. Rucio's row
still has the address until somebody corrects it. The logs recognise the value by its *fingerprint*,
a hash.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from nsync.core.catalogue.entries import DidEntry
from nsync.core.charter import open_orders
from nsync.core.namespace import blanks, codec
from nsync.core.namespace.keys import Attribute, Did, did_of
from nsync.core.namespace.ops import Assert
from nsync.errors import ConfigError, some_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import release
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.store import documents, schema
from nsync.store.redaction import barred, fingerprints, orders
from nsync.store.sql.queries import chunks

FIELDS_NAMED_MAX = 20


def with_values(tx: RucioTransaction, dids: Collection[Did], values: set[bytes]) -> list[Attribute]:
    """Returns the fields of `dids` whose rows have a barred value, or one with these fingerprints.
    A document also counts without its private fields."""
    found = set()
    for rows in _rows(tx, dids):
        for of_row in (DidEntry.stated, tx.private.public_values):
            values_by_did = {did: of_row(row) for did, row in rows.items()}
            found |= _barred(tx, values_by_did)
            for did, in_row in values_by_did.items():
                by_fingerprint = fingerprints.of_fields(did, in_row)
                found.update(Attribute(did, by_fingerprint[its]) for its in by_fingerprint.keys() & values)
    return sorted(found)


def imported(tx: RucioTransaction, dids: Collection[Did], values: set[bytes]) -> Iterator[Attribute]:
    """Yields the fields to which the source of an import has last given such a value. The import
    would write it again into a row that lacks the field."""
    names = list(map(names_of, dids))
    for part in look_up(tx.session, "scope, name, stated", schema.imported_part.name, ("scope", "name"), names, True):
        did = Did(external(part.scope), part.name)
        for field, digest in codec.load(part.stated):
            if blanks.is_json(field) and fingerprints.of_digest(did, field, digest) in values:
                yield Attribute(did, field)


def _rows(tx: RucioTransaction, dids: Iterable[Did]) -> Iterator[dict[Did, DidEntry]]:
    for some in chunks(sorted(dids)):
        yield {did_of(did): row for did, row in tx.rows.read(some).items() if isinstance(row, DidEntry)}


def _barred(tx: RucioTransaction, values: Mapping[Did, Mapping[str, Any]]) -> set[Attribute]:
    """Returns the fields with a barred value, apart from `{}`, which discloses nothing."""
    statements = (
        Assert(Attribute(did, field), value)
        for did, its_values in values.items()
        for field, value in its_values.items()
        if value not in (None, blanks.BLANK)
    )
    return {key for key, _ in barred.among(tx.catalogue, statements) if isinstance(key, Attribute)}


def require_corrected(tx: RucioTransaction, returning: Iterable[Did]) -> None:
    """Raises ConfigError if a row that the undo of a withdrawal would publish has a barred value. A
    private value is not published."""
    known, fields = documents.known(tx.connection), set()
    for rows in _rows(tx, returning) if any(document.order for document in known) else ():
        fields |= _barred(tx, {did: {**row.stated(), **tx.private.public_values(row)} for did, row in rows.items()})
    if not fields:
        return
    advice = (
        "First change or remove them in Rucio: a document with 'rucio opendata did update --meta', and a key with"
        f" '{release.set_command('did metadata', unset=True)}'. After the undo you can set a harmless value again, and"
        " publish it with 'nsync bridge allow SCOPE:NAME'"
    )
    if (order := open_orders.cancellable(known, tx.me.organisation)) is not None:
        waiting = {Attribute(value.at.did, value.field) for value in orders.values_in(tx.catalogue, [order])}
        if fields & waiting:
            advice += ". If the redaction that waits for votes is a mistake, run 'nsync did redact --cancel'"
    named = some_of(sorted(map(str, fields)), FIELDS_NAMED_MAX)
    raise ConfigError(f"the undo would publish redacted values again: {named}. {advice}")
