"""Makes short hashes of old values, and stores those of the redacted ones.

A row keeps its values when its DID leaves, or when a key becomes private. An undo, an attachment or
the release of that key would publish them again. And a value that has come from a log must not pass
for one of a user (R5.10).

A hash can confirm a guess, so none is written into a row, printed or sent.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from hashlib import blake2b, sha256
from typing import Any, NamedTuple, Optional

from more_itertools import sliced
from sqlalchemy import Connection, select

from nsync.core.namespace import blanks, codec, fields, large_values
from nsync.core.namespace.canonical_json import normal_json, read_as_stored, written
from nsync.core.namespace.keys import Attribute, Did, Wire, did_of
from nsync.store import schema
from nsync.store.sql import named_values
from nsync.store.sql.bound_rows import are_among
from nsync.store.sql.bulk_insert import bulk_insert
from nsync.store.sql.queries import chunks

FINGERPRINT_BYTES = 8

_NAME = "redacted in rows"
_REDACTED = schema.redacted.c

ByDid = dict[Did, set[bytes]]


class Fingerprints(NamedTuple):
    """Stands for the value of one statement."""

    whole: bytes
    of_keys: Optional[Collection[bytes]]
    """One for each key of a document, since single keys can be private or doubtful. None for a
    large document that was never whole here."""

    @classmethod
    def of_text(cls, key: Attribute, text: str) -> Fingerprints:
        """Returns the fingerprints of a document or a JSON value."""
        did = did_of(key.fact)
        keys = of_keys(did, text) if key.field == fields.OPENDATA_META else {}
        return cls(_of_text(did, key.field, normal_json(text)), set(keys.values()))


def field_of(key: Wire, value: Any) -> str:
    """Returns the document or JSON key to which a statement gives a value; empty for a part."""
    large = large_values.named_by(key[1], value)
    field: str = key[1] if large is None else large.field
    return field if blanks.is_json(field) else ""


def of(key: Wire, value: Any) -> bytes:
    """Returns the fingerprint of the value that a statement gives to `field_of`."""
    did = Did(*key[3:])
    if (large := large_values.named_by(key[1], value)) is not None:
        return of_digest(did, large.field, large.digest)
    return _of_text(did, key[1], normal_json(value)) if blanks.is_json(key[1]) else b""


def of_fields(did: Did, values: Mapping[str, Any]) -> dict[bytes, str]:
    """Returns the fingerprints of the statements from which a row can have these `values`, each
    with its field."""
    texts = ((field, text) for field, text in values.items() if text is not None and blanks.is_json(field))
    return {_of_text(did, field, form): field for field, text in texts for form in (text, normal_json(text))}


def of_keys(did: Did, document: str) -> dict[str, bytes]:
    """Returns a fingerprint for each top-level key of a document, with its value."""
    try:
        parsed = read_as_stored(document)
        pairs = {key: written([key, value]) for key, value in parsed.items()} if isinstance(parsed, dict) else {}
    except (ValueError, RecursionError):  # a row can have a document that no log could
        return {}
    return {key: _of_text(did, fields.OPENDATA_META, pair) for key, pair in pairs.items()}


def _of_text(did: Did, field: str, text: str) -> bytes:
    return of_digest(did, field, sha256(text.encode(errors="surrogatepass")).digest())


def of_digest(did: Did, field: str, digest: bytes) -> bytes:
    """Returns the fingerprint of the value whose text has this SHA-256."""
    return blake2b(codec.pack((*did.names, field, digest)), digest_size=FINGERPRINT_BYTES).digest()


# ---- those of redacted values


def statement_id(field: str, author: bytes, seq: int) -> bytes:
    """Returns a short name for a statement about a field of a known DID."""
    return blake2b(codec.pack((field, author, seq)), digest_size=16).digest()


def add_removed(connection: Connection, values: Mapping[tuple[Did, bytes], Fingerprints]) -> None:
    """Stores the fingerprints of values that leave the logs, each by its DID and `statement_id`."""
    rows = [
        (*did.names, statement, whole, None if keys is None else b"".join(sorted(keys)))
        for (did, statement), (whole, keys) in values.items()
    ]
    bulk_insert(connection, schema.redacted.name, schema.redacted.columns.keys(), rows, skip_known=True)


def by_statement(connection: Connection, did: Did) -> dict[bytes, Fingerprints]:
    """Returns what `add_removed` has stored of a DID, by `statement_id`."""
    rows = connection.execute(select(schema.redacted).where(_REDACTED.scope == did.scope, _REDACTED.name == did.name))
    return {
        row.statement: Fingerprints(
            row.fingerprint, None if row.of_keys is None else set(sliced(row.of_keys, FINGERPRINT_BYTES))
        )
        for row in rows
    }


def removed(connection: Connection, dids: Collection[Did]) -> ByDid:
    """Returns the fingerprints of all values of `dids` that redactions have removed here."""
    found = {did: its for did, its in stored(connection).items() if did in dids}
    query = select(_REDACTED.scope, _REDACTED.name, _REDACTED.fingerprint)
    for names in chunks([did.names for did in dids]):
        for row in connection.execute(query.where(are_among(connection, [_REDACTED.scope, _REDACTED.name], names))):
            found.setdefault(Did(row.scope, row.name), set()).add(row.fingerprint)
    return found


def stored(connection: Connection) -> ByDid:
    """Returns the fingerprints that 0.8.0 has stored: those of the values that rows had kept."""
    value = named_values.read(connection, _NAME)
    return {} if value is None else {Did(scope, name): set(its) for scope, name, its in codec.load(value)}
