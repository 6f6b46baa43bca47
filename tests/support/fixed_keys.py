"""Makes a federation with fixed keys: atlas, cms and belle2. Each is the home of the scopes below
its name."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Optional

from sqlalchemy import Engine

from nsync.core.charter.charter import Charter, FederationId
from nsync.core.charter.documents import Document, new_manifest
from nsync.core.charter.known_documents import KnownDocuments
from nsync.signing import SigningKey, verify
from nsync.store import documents
from nsync.store.sql.transactions import writing
from tests.support.simulator.federation import documents_of
from tests.support.simulator.workload import sharing
from tests.support.stores.memory_instance import MemoryInstance

NAMES = ("atlas", "cms", "belle2")


def keys_of(names: Sequence[str], first: int = 1) -> dict[str, SigningKey]:
    """Returns a key for each name, which depends only on its place."""
    return {name: SigningKey(bytes([index]) * 32) for index, name in enumerate(names, first)}


KEYS = keys_of(NAMES)
URLS = {name: f"https://{name}.example.org" for name in NAMES}
_FIRST_ROOT = 101
ROOTS = keys_of(NAMES, _FIRST_ROOT)


def charter_document(
    urls: Optional[dict[str, str]] = None, pins: Optional[dict[str, list[str]]] = None, names: Sequence[str] = NAMES
) -> str:
    """Returns the documents of the federation as the text of a file."""
    return known(documents_of("test", keys_of(names, _FIRST_ROOT), keys_of(names), urls or {}, pins or {})).text()


def manifest(federation: FederationId, name: str, number: int, instances: Sequence[Mapping[str, Any]]) -> Document:
    """Returns a manifest of the organisation `name`, with its signature."""
    return new_manifest(federation, name, number, instances).with_signature(ROOTS[name])


def known(documents: Iterable[Document], before: Optional[KnownDocuments] = None) -> KnownDocuments:
    """Returns `documents` together with those that were known `before`. None of them may be
    refused."""
    found, refused = (before or KnownDocuments()).with_documents(documents, verify)
    assert refused == [], refused
    return found


def load(text: str) -> Charter:
    """Returns the charter that results from the documents in `text`."""
    return KnownDocuments.read(text, verify).charter()


CHARTER: Charter = load(charter_document())
AUTHOR = {name: CHARTER.by_name(name).author for name in NAMES}
GRANTS = sharing("atlas", NAMES[1:])
"""The first ops of atlas. They let cms and belle2 write in `atlas.shared`."""


class Writer(MemoryInstance):
    """Runs an instance of this federation in memory."""

    def __init__(self, name: str, now_ms: int = 1_700_000_000_000) -> None:
        super().__init__(CHARTER, name, KEYS[name].sign, now_ms)

    def fetch(self, other: MemoryInstance) -> None:
        """Takes everything that `other` has, in the order in which `other` got it."""
        self.receive(other.log)


def learn_documents(engine: Engine, urls: Optional[dict[str, str]] = None) -> None:
    """Stores the documents of the federation in the database."""
    with writing(engine) as connection:
        assert documents.learn(connection, KnownDocuments.read(charter_document(urls), verify))[1] == []
