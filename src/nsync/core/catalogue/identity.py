"""Decides the identity of a DID: its name always stands for the same type, size and checksums
(R3.6).

The claim that the home made or saw first gives the identity. It does so even after its author has
withdrawn it and another claim is in effect. A conflict reports each maximal standing claim that
differs.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from nsync.core.catalogue.entries import Conflict
from nsync.core.catalogue.readings import SlotReader, side_of
from nsync.core.namespace.fields import FILE, Identity
from nsync.core.namespace.keys import Did, Replica
from nsync.crdt import Slot

RULE = "the type, size and checksums of a DID never change"  # R3.6


def advice(did: Did, first: Identity, loser: str) -> str:
    """Says what the instance with the other content can do. Rucio cannot rename a DID."""
    erase = (
        f"Then it erases its {did} with 'rucio did remove {shlex.quote(str(did))}'. From Rucio 42 on, it must first"
        ' end its open data (docs/operator/taking_back.md, "Erasing open data")'
    )
    if first.type != FILE:
        return f"{loser} must make its DID again under a new name. {erase}"
    return (
        f"{loser} must either restore that size and checksum, or publish its file under a new name. For a new name, it"
        f" reopens the dataset, attaches the new file, detaches the old one, and closes the dataset. {erase}"
    )


def first_claim(reader: SlotReader, did: Did, claims: Sequence[Slot]) -> Slot:
    """Returns the claim that gives `did` its identity."""
    return claims[0] if len(claims) == 1 else min(claims, key=lambda claim: reader.position(did, claim))


def conflicts(reader: SlotReader, did: Did, first: Slot, standing_slots: Sequence[Slot]) -> list[Conflict]:
    """Returns a conflict for each standing claim of `did` that differs from the first one."""
    losers = [slot for slot in reader.maximal(standing_slots) if not first.value.agrees(slot.value)]
    winner = side_of(did, first)
    return sorted(
        reader.conflict(RULE, winner, side_of(did, slot), advice(did, first.value, reader.name(slot.dot.author)))
        for slot in losers
    )


def replica_conflicts(
    reader: SlotReader,
    replica: Replica,
    statement: Slot,
    identity: Identity,
    claims_now: Sequence[Slot],
    claims: Sequence[Slot],
) -> list[Conflict]:
    """Returns a conflict if the instance that has a replica claims another identity for the file,
    since the replica then has other content.

    The last claim of this instance in `claims_now` decides. If the instance has withdrawn it, its
    first claim in `claims` decides.
    """
    if len(claims_now) == 1 and claims_now[0].value == identity:
        return []  # it does not matter who stated it
    claim = max(_of_same_instance(reader, statement, claims_now), key=lambda slot: slot.order, default=None)
    if claim is None or claim.retract:
        claim = min(_of_same_instance(reader, statement, claims), key=lambda slot: slot.order, default=None)
    if claim is None or identity.agrees(claim.value):
        return []
    resolve = advice(replica.did, identity, reader.name(claim.dot.author))
    return [reader.conflict(RULE, f"{replica.did} is a {identity}", side_of(replica.did, claim), resolve)]


def _of_same_instance(reader: SlotReader, statement: Slot, slots: Sequence[Slot]) -> list[Slot]:
    """Returns the statements that the instance of `statement` made, with any of its keys."""
    author = statement.dot.author
    return [slot for slot in slots if slot.dot.author == author or reader.name(slot.dot.author) == reader.name(author)]
