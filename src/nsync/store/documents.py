"""Keeps the documents of the federation in this database, and the charter by which the logs are
judged (R5.1).

New documents are stored at once. They take effect later, when the database is brought in line with
them (`Bridge.work`). That step writes rows, so it waits while Rucio's schema is unknown.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Optional

from sqlalchemy import Connection

from nsync.core.charter.charter import ID_BYTES, Charter
from nsync.core.charter.documents import Document
from nsync.core.charter.known_documents import KnownDocuments, Membership, NeededAuthors
from nsync.signing import verify
from nsync.store.sql import named_values

_KNOWN, _DIGEST = "documents", "documents digest"
_READ_BY, _HASHES, _JOINED = "charter", "charter hashes", "joined by"
"""Holds the names of the stored values: the documents in effect, the hash of the charter that they
make with their digest, and the version of the charter by which this organisation joined."""

NONE = bytes(16)
"""Holds the digest of an empty set of documents."""


def known(connection: Connection) -> KnownDocuments:
    """Returns all documents that are known here."""
    text = named_values.read(connection, _KNOWN)
    return KnownDocuments() if text is None else _kept(text)


def digest(connection: Connection) -> bytes:
    """Returns the digest of all documents that are known here. Peers compare it with theirs."""
    return named_values.read(connection, _DIGEST) or NONE


def texts(connection: Connection) -> Mapping[bytes, str]:
    """Returns all documents that are known here, by their digests, as peers get them."""
    return {name: document.text() for name, document in known(connection).digests.items()}


def learn(
    connection: Connection, documents: Iterable[Document], needed: Optional[NeededAuthors] = None
) -> tuple[bool, list[str]]:
    """Stores the new ones of `documents`. Returns whether there are any, and a text for each
    refused one (`KnownDocuments.with_documents`)."""
    before = known(connection)
    found, refused = before.with_documents(documents, verify, needed)
    if found.digest == before.digest:
        return False, refused
    named_values.write(connection, _KNOWN, found.text().encode())
    named_values.write(connection, _DIGEST, found.digest)
    return True, refused


def in_effect(connection: Connection) -> Optional[Charter]:
    """Returns the charter by which the logs are judged; None before there is one."""
    text = named_values.read(connection, _READ_BY)
    return None if text is None else _charter(text, _joined(connection))


def newest(connection: Connection) -> Charter:
    """Returns the charter that all known documents make. Raises ConfigError if none is valid."""
    return known(connection).charter(_joined(connection))


def hash_in_effect(connection: Connection) -> Optional[bytes]:
    """Returns the hash of the charter by which the logs are judged."""
    hashes = named_values.read(connection, _HASHES)
    return None if hashes is None else hashes[:ID_BYTES]


def has_newer(connection: Connection) -> bool:
    """Tells whether documents are known here that are not in effect yet."""
    all_known = named_values.read(connection, _DIGEST)
    return all_known is not None and (named_values.read(connection, _HASHES) or b"")[ID_BYTES:] != all_known


def put_in_effect(connection: Connection, organisation: str) -> Charter:
    """Lets all known documents take effect for the organisation that owns this database. Returns
    their charter. Raises ConfigError if none is valid."""
    found, before = known(connection), _joined(connection)
    joined = before or found.membership_of(organisation)
    charter = found.charter(joined)
    named_values.write(connection, _READ_BY, found.text().encode())
    named_values.write(connection, _HASHES, charter.hash + found.digest)
    if joined is not None and before is None:
        named_values.write(connection, _JOINED, joined.version + joined.organisation.encode())
    return charter


def _joined(connection: Connection) -> Optional[Membership]:
    value = named_values.read(connection, _JOINED)
    return None if value is None else Membership(value[ID_BYTES:].decode(), value[:ID_BYTES])


@lru_cache(maxsize=4)
def _kept(text: bytes) -> KnownDocuments:
    """Returns documents that this database has stored. Their signatures were checked before."""
    return KnownDocuments.read(text.decode(), lambda *_: True)


@lru_cache(maxsize=4)
def _charter(text: bytes, joined: Optional[Membership]) -> Charter:
    return _kept(text).charter(joined)
