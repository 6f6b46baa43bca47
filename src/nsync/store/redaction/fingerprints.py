"""Makes short hashes of old values, and stores those of the redacted ones that rows still have.

A row keeps its values when its DID leaves, or when a key becomes private. An undo, an attachment or
the release of that key would publish them again (R5.10).
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b, sha256
from typing import Any

from sqlalchemy import Connection

from nsync.core.namespace import blanks, codec, large_values
from nsync.core.namespace.canonical_json import normal_json
from nsync.core.namespace.keys import Did, Wire
from nsync.store.sql import named_values

_NAME = "redacted in rows"

ByDid = dict[Did, set[bytes]]


def field_of(key: Wire, value: Any) -> str:
    """Returns the document or JSON key to which a statement gives a value; empty for a part."""
    large = large_values.named_by(key[1], value)
    field: str = key[1] if large is None else large.field
    return field if blanks.is_json(field) else ""


def of(key: Wire, value: Any) -> bytes:
    """Returns the fingerprint of the value that a statement gives to `field_of`."""
    did = Did(*key[3:])
    if (large := large_values.named_by(key[1], value)) is not None:
        return _fingerprint(did, large.field, large.digest)
    return _of_text(did, key[1], normal_json(value)) if blanks.is_json(key[1]) else b""


def of_fields(did: Did, values: Mapping[str, Any]) -> dict[bytes, str]:
    """Returns the fingerprints of the statements from which a row can have these `values`, each
    with its field."""
    texts = ((field, text) for field, text in values.items() if text is not None and blanks.is_json(field))
    return {_of_text(did, field, form): field for field, text in texts for form in (text, normal_json(text))}


def _of_text(did: Did, field: str, text: str) -> bytes:
    return _fingerprint(did, field, sha256(text.encode(errors="surrogatepass")).digest())


def _fingerprint(did: Did, field: str, digest: bytes) -> bytes:
    return blake2b(codec.pack((*did.names, field, digest)), digest_size=8).digest()


def stored(connection: Connection) -> ByDid:
    """Returns the stored fingerprints."""
    value = named_values.read(connection, _NAME)
    return {} if value is None else {Did(scope, name): set(its) for scope, name, its in codec.load(value)}


def store(connection: Connection, changed: ByDid) -> None:
    """Replaces the stored fingerprints of some DIDs."""
    before = stored(connection) if changed else {}
    after = {did: its for did, its in {**before, **changed}.items() if its}
    if after != before:
        named_values.write(connection, _NAME, codec.pack([(*did.names, sorted(its)) for did, its in after.items()]))
