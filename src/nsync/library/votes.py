"""Lets a program invite others, and vote on changes of the charter."""

from __future__ import annotations

from nsync.common.clocks import wall_ms
from nsync.core.charter import requests
from nsync.core.charter.charter import organisation_of
from nsync.errors import ConfigError
from nsync.federation import founding, proposals, redaction_votes
from nsync.federation.instance_files import InstanceFiles
from nsync.federation.signing import Signing, check_competing
from nsync.instance.dialogue import Dialogue
from nsync.library.database import LibraryDatabase
from nsync.library.member_files import files_in, sign_and_store
from nsync.store import documents as stored
from nsync.store import join_requests
from nsync.store.transaction import Transaction


def invite(database: LibraryDatabase) -> str:
    """Returns a new invitation. Raises ConfigError."""
    if database.directory is None:
        raise ConfigError("only a namespace of Namespace.found or join can invite; beside a Rucio, run 'nsync invite'")
    me, _ = database.signer()
    with database.writing() as tx:
        return str(founding.invite(tx.connection, me))


def open_proposals(tx: Transaction) -> dict[str, str]:
    """Returns what each proposal would change, by its id."""
    return {request.id: "\n".join(request.description) for request in _waiting(tx) if request.obstacle is None}


class _Refusing(Dialogue):
    """Signs nothing of which an operator would be warned first."""

    def warn(self, text: str) -> None:
        raise ConfigError(f"nothing is signed: {text}")


def approve(database: LibraryDatabase, proposal: str) -> None:
    """Signs a proposal unless this is a clone, and lets the gossip send it. Raises ConfigError."""
    if database.directory is None:
        raise ConfigError(
            "only a namespace of Namespace.found or join can approve; beside a Rucio, run 'nsync approve'"
        )
    me, _ = database.signer()
    database.require_original()
    with database.writing() as tx:
        sign_proposal(tx, files_in(database.directory), me.name, proposal)
    database.wake_gossip()


def sign_proposal(tx: Transaction, files: InstanceFiles, me: str, proposal: str) -> None:
    """Signs a proposal with the root key, at the instance `me`. Raises ConfigError."""
    known = stored.known(tx.connection)
    if proposal in {charter.hex() for charter in known.charter_chain()}:  # the others' votes were enough
        return
    chosen = requests.with_id(_waiting(tx), proposal)
    if chosen is None:
        raise ConfigError(f"proposal={proposal!r} is not open, or has changed; proposals() lists those that are open")
    charter = chosen.document
    proposals.review(tx.connection, known, charter, _Refusing())
    if chosen.order is not None:
        redaction_votes.review(tx.connection, known, charter, me, Dialogue())
    check_competing(known, [charter], organisation_of(me), Signing(), Dialogue())
    sign_and_store(tx.connection, files, [charter])


def _waiting(tx: Transaction) -> list[requests.Request]:
    return requests.waiting(stored.known(tx.connection), join_requests.waiting(tx.connection, wall_ms()))
