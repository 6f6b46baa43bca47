"""Makes short hashes of old values, and stores those of the home's own withdrawn DIDs.

The rows of a withdrawn DID keep their values, and an undo would publish them again (R5.10).
"""

from __future__ import annotations

from collections.abc import Collection
from hashlib import blake2b, sha256
from typing import Any

from sqlalchemy import Connection

from nsync.core.namespace import blanks, codec, large_values
from nsync.core.namespace.canonical_json import normal_json
from nsync.core.namespace.keys import Did, Wire
from nsync.store.sql import named_values

_NAME = "redacted and withdrawn"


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


def of_row(did: Did, field: str, text: str) -> set[bytes]:
    """Returns the fingerprints of the statements from which a row can have this value."""
    return {_of_text(did, field, text), _of_text(did, field, normal_json(text))}


def _of_text(did: Did, field: str, text: str) -> bytes:
    return _fingerprint(did, field, sha256(text.encode(errors="surrogatepass")).digest())


def _fingerprint(did: Did, field: str, digest: bytes) -> bytes:
    return blake2b(codec.pack((*did.names, field, digest)), digest_size=8).digest()


def stored(connection: Connection) -> set[bytes]:
    """Returns the stored fingerprints."""
    value = named_values.read(connection, _NAME)
    return set() if value is None else set(codec.load(value))


def store(connection: Connection, fingerprints: Collection[bytes]) -> None:
    """Adds to the stored fingerprints."""
    if fingerprints:
        named_values.write(connection, _NAME, codec.pack(sorted(stored(connection).union(fingerprints))))
