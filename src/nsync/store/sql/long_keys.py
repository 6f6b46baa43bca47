"""Stores keys in indexed columns. An index of PostgreSQL accepts 2704 bytes, but the names in a key
may have four times as many.

So a table that is searched by key has two columns. `key` is indexed. `whole` is NULL, except for a
key that is too long for the index: then it has the whole key, and `key` has its beginning and a
hash. Long keys with the same beginning stay together in the index.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, Optional

from sqlalchemy import Row

from nsync.core.namespace.keys import Did, Key, Replica, Rse, Wire, from_key_bytes, key_bytes

KEY_BYTES_MAX = 1023
"""How long a key may be that is stored in `key` unchanged. A longer key is cut to one byte
more than this, so it never equals a short one."""

NAME_BYTES_MAX = 1500
"""How long the name of a DID may be to be indexed beside its scope. No Rucio accepts a longer
name."""

_HASH_BYTES = 24


def key_columns(key: Wire) -> tuple[bytes, Optional[bytes]]:
    """Returns the values of the columns `key` and `whole`."""
    raw = key_bytes(key)
    if len(raw) <= KEY_BYTES_MAX:
        return raw, None
    return raw[: KEY_BYTES_MAX + 1 - _HASH_BYTES] + blake2b(raw, digest_size=_HASH_BYTES).digest(), raw


def key_column(key: Wire) -> bytes:
    """Returns the value of the column `key`."""
    return key_columns(key)[0]


def prefix_bytes(parent: Did) -> int:
    """Returns how many first bytes of `key` are the same for all attachments to `parent`."""
    return min(len(key_bytes(parent)), KEY_BYTES_MAX + 1 - _HASH_BYTES)


def replicas_prefix(scope: str) -> bytes:
    """Returns the first bytes of `key` that are the same for all replicas in `scope`."""
    # Each of the three empty names takes one byte.
    return key_bytes(Replica(Did(scope, ""), Rse("", "")))[:-3][: KEY_BYTES_MAX + 1 - _HASH_BYTES]


def name_column(text: str) -> Optional[str]:
    """Returns a name for an indexed column; None if it is too long."""
    return text if len(text) * 4 <= NAME_BYTES_MAX or len(text.encode()) <= NAME_BYTES_MAX else None


def key_in(row: Row[Any]) -> Key:
    """Returns the key that a row has."""
    return from_key_bytes(row.key if row.whole is None else row.whole)
