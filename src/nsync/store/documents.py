"""Stores the documents of the federation in this database, and the charter by which the logs are
judged (R5.1).

New documents are stored at once, and the anchor moves with them. They take effect later, when the
database is brought in line with them (`Bridge.work`). That step writes rows, so it waits while
Rucio's schema is unknown.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Optional

from sqlalchemy import Connection

from nsync.core.charter.charter import ID_BYTES, Charter, redactions_in
from nsync.core.charter.documents import Document
from nsync.core.charter.known_documents import KnownDocuments, NeededAuthors
from nsync.core.charter.lines import Anchor
from nsync.core.charter.unanchored import UnanchoredDocuments, first_anchor
from nsync.signing import verify
from nsync.store.sql import named_values

_KNOWN, _DIGEST, _ANCHOR = "documents", "documents digest", "documents anchor"
_READ_BY, _HASHES, _READ_AT = "charter", "charter hashes", "charter anchor"
"""The names of the stored values: the documents in effect, the hash of the charter that they
make with their digest, and their anchor."""
_JOINED = "joined by"
"""Names what releases without an anchor stored: the version that admitted this organisation."""

NONE = bytes(16)
"""The digest of an empty set of documents."""


def known(connection: Connection) -> KnownDocuments:
    """Returns all documents that are known here, with the anchor of this instance."""
    anchor = named_values.read(connection, _ANCHOR)  # first, so that the documents have what it names
    text = named_values.read(connection, _KNOWN)
    if text is None:
        return KnownDocuments()
    if anchor is not None:
        return _anchored(text, anchor)
    in_effect = _parsed(named_values.read(connection, _READ_BY) or text)
    return _parsed(text).anchored(first_anchor(in_effect, _joined(connection)))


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
    after, refused = before.with_documents(documents, verify, needed)
    if after.digest == before.digest:
        return False, refused
    store(connection, after)
    return True, refused


def store(connection: Connection, documents: KnownDocuments) -> None:
    """Stores documents with their anchor. They must include all that are `known`."""
    named_values.write(connection, _KNOWN, documents.text().encode())
    named_values.write(connection, _DIGEST, documents.digest)
    if (anchor := documents.anchor or first_anchor(documents, None)) is not None:
        named_values.write(connection, _ANCHOR, anchor.text().encode())


def in_effect(connection: Connection) -> Optional[Charter]:
    """Returns the charter by which the logs are judged; None before there is one."""
    anchor, text = named_values.read(connection, _READ_AT), named_values.read(connection, _READ_BY)
    if text is None:
        return None
    return _charter(_unanchored(text, _joined(connection)) if anchor is None else _anchored(text, anchor))


def newest(connection: Connection) -> Charter:
    """Returns the charter that all known documents make. Raises ConfigError if none is valid."""
    return _charter(known(connection))


def hash_in_effect(connection: Connection) -> Optional[bytes]:
    """Returns the hash of the charter by which the logs are judged."""
    hashes = named_values.read(connection, _HASHES)
    return None if hashes is None else hashes[:ID_BYTES]


def is_in_effect(connection: Connection, charter: Charter) -> bool:
    """Tells whether the logs are judged by `charter`, or by no stored one."""
    if hash_in_effect(connection) in (None, charter.hash):
        return True
    stored = in_effect(connection)  # the hash that an older release has stored leaves out redactions
    return stored is not None and stored.hash == charter.hash and bool(redactions_in(stored).in_effect)


def renew_hash(connection: Connection) -> None:
    """Replaces the hash that an older release has stored for a charter with redactions."""
    if (charter := in_effect(connection)) is not None and (hashes := named_values.read(connection, _HASHES)):
        named_values.write(connection, _HASHES, charter.hash + hashes[ID_BYTES:])


def has_newer(connection: Connection) -> bool:
    """Tells whether documents, or an anchor, are stored here that are not in effect yet."""
    all_known = named_values.read(connection, _DIGEST)
    if all_known is None:
        return False
    if (named_values.read(connection, _HASHES) or b"")[ID_BYTES:] != all_known:
        return True
    return named_values.read(connection, _ANCHOR) != named_values.read(connection, _READ_AT)


def put_in_effect(connection: Connection, organisation: str) -> Charter:
    """Lets all known documents take effect for the organisation that owns this database. Returns
    their charter. Raises ConfigError if none is valid."""
    documents = known(connection)
    charter = documents.charter()
    assert documents.anchor is not None
    anchor = documents.anchor._replace(organisation=organisation).text().encode()
    named_values.write(connection, _READ_BY, documents.text().encode())
    named_values.write(connection, _HASHES, charter.hash + documents.digest)
    named_values.write(connection, _ANCHOR, anchor)
    named_values.write(connection, _READ_AT, anchor)
    return charter


# ---- databases of releases without an anchor (`charter_upgrade`)


def in_effect_without_anchor(connection: Connection) -> Optional[KnownDocuments]:
    """Returns the documents in effect, if such a release has put them in effect."""
    text = None if named_values.read(connection, _READ_AT) else named_values.read(connection, _READ_BY)
    return None if text is None else _unanchored(text, _joined(connection))


def without_anchor(connection: Connection, documents: KnownDocuments) -> KnownDocuments:
    """Returns documents as such a release would read them in this database."""
    return UnanchoredDocuments(documents, _joined(connection))


def store_first_anchor(connection: Connection) -> None:
    """Stores the anchor of such a database. If that changes the charter, the node has to put it in
    effect, like a new document."""
    documents = known(connection)
    if in_effect_without_anchor(connection) is not None and documents.anchor is not None:
        store(connection, documents)
        if documents.charter().hash == hash_in_effect(connection):
            put_in_effect(connection, documents.anchor.organisation)


def _joined(connection: Connection) -> Optional[Anchor]:
    value = named_values.read(connection, _JOINED)
    return None if value is None else Anchor(value[:ID_BYTES], value[ID_BYTES:].decode())


# ---- caches


@lru_cache(maxsize=4)
def _parsed(text: bytes) -> KnownDocuments:
    """Returns documents that this database has stored. Their signatures were checked before."""
    return KnownDocuments.read(text.decode(), lambda *_: True)


@lru_cache(maxsize=4)
def _anchored(text: bytes, anchor: bytes) -> KnownDocuments:
    return _parsed(text).anchored(Anchor.read(anchor.decode()))


@lru_cache(maxsize=4)
def _unanchored(text: bytes, joined: Optional[Anchor]) -> KnownDocuments:
    return UnanchoredDocuments(_parsed(text), joined)


@lru_cache(maxsize=4)
def _charter(documents: KnownDocuments) -> Charter:
    return documents.charter()
