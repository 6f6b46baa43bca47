"""Reads from the peers' reports who has carried out the redactions (R5.10)."""

from __future__ import annotations

from typing import NamedTuple

from nsync.core.charter.charter import redactions_in
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.peers import peer_table
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.redaction import blanking

DONE, NOT_YET, CANNOT_TELL = "done", "not yet", "cannot tell"


class RedactionState(NamedTuple):
    """Tells whether an instance has removed the values from its logs."""

    state: str
    """DONE, NOT_YET or CANNOT_TELL."""
    why: str = ""


def states(catalogue: Catalogue, me: str) -> dict[str, RedactionState]:
    """Returns for each instance whether it has carried out all redactions of the charter."""
    expected = redactions_in(catalogue.charter).digest.hex()
    closed = RedactionState(CANNOT_TELL, "it has left or is retired, and gets no redaction requests")
    found = {instance.name: closed for instance in catalogue.charter.instances}
    for peer in peer_table.of_members(catalogue.connection, catalogue.charter, me):
        found[peer.name] = _state_of(peer, expected)
    is_done = blanking.reported(catalogue.connection, catalogue.branches) == expected
    return {**found, me: RedactionState(DONE) if is_done else RedactionState(NOT_YET, "'nsync status' says why")}


def _state_of(peer: PeerRecord, expected: str) -> RedactionState:
    if peer.failures or peer.compared is None:
        return RedactionState(CANNOT_TELL, "there is no current report from it")
    if peer.compared.redacted != expected:
        return RedactionState(NOT_YET, "if that lasts, 'nsync status' there says why")
    return RedactionState(DONE)
