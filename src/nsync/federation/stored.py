"""Reads the charters and manifests in the database, adds to them, and sends them to peers."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple, Optional

from sqlalchemy import Engine

from nsync.common.failpoints import failpoint
from nsync.core.charter import amendments, splits
from nsync.core.charter.charter import Charter, Instance
from nsync.core.charter.documents import Document
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.lines import Anchor
from nsync.errors import ConfigError, NsyncError, TransportError
from nsync.instance import options, saved_charter
from nsync.instance.config import egress_proxy
from nsync.instance.dialogue import Dialogue
from nsync.rucio_access.host.engine import get_engine
from nsync.signing import SigningKey
from nsync.store import documents, federation_id, migrations, own_keys
from nsync.store.sql.transactions import writing
from nsync.transport import clone_check, restarts
from nsync.transport.http.client import ask_unauthenticated
from nsync.transport.protocol import messages


class DocumentState(NamedTuple):
    """Tells whether a charter or manifest that was just signed is in effect."""

    title: str
    is_in_effect: bool
    missing: Sequence[str]
    """Names who must still sign it."""


def known(engine: Engine) -> KnownDocuments:
    """Returns the documents in the database of this Rucio. Raises ConfigError if it has no nsync
    tables."""
    with engine.connect() as connection:
        migrations.require_current(connection)
        return documents.known(connection)


def save(
    engine: Engine,
    new: Sequence[Document],
    key_file: Path,
    anchor: Optional[Anchor] = None,
    checked: Optional[KnownDocuments] = None,
) -> KnownDocuments:
    """Adds documents to the database and to the copy beside the key, and returns all. The node puts
    them into effect and sends them to its peers. `anchor` replaces the stored one.

    Raises ConfigError in a clone, for a refused document, and if a competing version of the charter
    has changed since the caller read the documents `checked`.
    """
    require_original(engine, key_file)
    with writing(engine) as connection:
        if checked is not None:
            _require_same_competitors(checked, documents.known(connection), new)
        _, refused = documents.learn(connection, new)
        if refused:
            raise ConfigError("; ".join(refused))
        if anchor is not None:
            documents.store(connection, documents.known(connection).anchored(anchor))
        saved = documents.known(connection)
        if len(saved):
            federation_id.require(connection, saved.federation, "run 'nsync bridge remove --tables' to delete them")
        failpoint("documents-before-commit")
    failpoint("documents-after-commit")
    saved_charter.save(saved, key_file)
    return saved


def record_key(engine: Engine, instance: str, public: bytes) -> None:
    """Remembers that this site has listed or confirmed a key. Call it when the manifest is
    stored."""
    with writing(engine) as connection:
        own_keys.record(connection, instance, public)


def require_original(engine: Engine, key_file: Path) -> None:
    """Raises ConfigError if this database is a clone of the instance with this key (R4.5). A clone
    may have the root key too. With a missing or new key, `[nsync] instance` counts."""
    public = SigningKey.load(key_file).public if key_file.exists() else None
    clone_check.require_original(engine, public, egress_proxy(), options.text("instance", ""))


def _require_same_competitors(checked: KnownDocuments, current: KnownDocuments, new: Iterable[Document]) -> None:
    """Raises ConfigError if a version that competes with one of `new` has arrived, or has got a
    signature, since the operator was shown the documents `checked`."""
    for document in new:
        if any(other.digest not in checked.digests for other in splits.competing(current, document)):
            raise ConfigError(
                f"nothing is signed: another {amendments.title(document)} got a signature meanwhile; run this again"
            )


def send(known: KnownDocuments, peers: Sequence[Instance], dialogue: Dialogue) -> list[str]:
    """Sends the documents to `peers` without waiting for the node. One answer is enough, because a
    peer passes them on. Returns the texts of the documents in their answers. Raises TransportError
    if nobody answers."""
    body = messages.encode_documents(sorted(known.digests), [document.text() for document in known])
    answers: list[Sequence[str]] = []
    failures: list[str] = []

    async def send_to(peer: Instance) -> None:
        try:
            answer = await ask_unauthenticated(peer.url, peer.tls, "documents", body, egress_proxy())
            answers.append(messages.decode_documents(answer).texts)
        except NsyncError as error:
            failures.append(str(error))

    async def send_to_all() -> None:
        failures.clear()
        await asyncio.gather(*map(send_to, peers))
        if failures and not answers:
            raise TransportError("; ".join(failures))

    try:
        asyncio.run(restarts.ask(send_to_all, restarts.RESTART_S_MAX, dialogue.note))
    except TransportError as error:
        raise TransportError(
            f"no peer has received the new charter or manifest yet; run this again: {error}"
        ) from error
    return [text for answer in answers for text in answer]


def require_present(known: KnownDocuments, organisation: str) -> None:
    """Raises ConfigError if `organisation` has left the federation, or was expelled."""
    member = known.member(organisation)
    if member is not None and member.has_left:
        raise ConfigError(
            f"{organisation} has left the federation {known.charter().name!r}, or was expelled, and that is final. To"
            " come back, run 'nsync bridge remove --tables', and join with another --name and other scope prefixes"
        )


def states(known: KnownDocuments, made: Iterable[Document]) -> list[DocumentState]:
    """Returns the states of the documents `made` among all that are `known`."""
    missing = {proposal.document.hash: proposal.missing for proposal in known.proposals}
    return [
        DocumentState(amendments.title(document), document.hash not in missing, missing.get(document.hash, ()))
        for document in made
    ]


def in_effect() -> tuple[Charter, KnownDocuments]:
    """Returns what the newest valid charter and manifests say, and all documents."""
    all_documents = known(get_engine())
    with get_engine().connect() as connection:
        return documents.newest(connection), all_documents
