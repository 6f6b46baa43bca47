"""Tells the other members whether the RSEs of this instance hold a dataset (R7.16).

A hold state is signed for each public dataset. For other shared datasets it is signed only if it is
not HELD, or if it replaces another. It stays the same while a dataset grows or is being copied.

`changes` finds the differences in a snapshot, and `ops` turns them into ops under the write lock.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple, Optional

from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace import fields, holds
from nsync.core.namespace.keys import Did, Rse
from nsync.core.namespace.ops import Assert, encode_op
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.copies.definition import CopyDefinition
from nsync.rucio_bridge.sums import PRIVATE, Placement, Sums, files_in, shared_types


class HoldChange(NamedTuple):
    """A hold state that is to be signed."""

    rse: Rse
    did: Did
    state: str
    before: Optional[str]
    """The signed hold state at the time when the rows were read."""


def changes(sums: Sums, dids: Collection[Did], public: Collection[Did] = ()) -> list[HoldChange]:
    """Returns where the signed hold states of `dids` differ from Rucio's rows. `public` are the
    public ones among them. It writes nothing."""
    tx = sums.tx
    if not dids or tx.me.is_closed or not (shared_ids := tx.rows.shared_rse_ids()):
        return []
    definition = CopyDefinition(tx)
    placements = _placements(sums, dids, public)
    earlier_rse_ids = sums.stored_rse_ids(dids)

    actual_by_id: dict[tuple[str, Did], str] = {}
    for did in dids:
        # An RSE that had files by the stored sums is NOT_HELD, unless the second loop finds some.
        for rse_id in earlier_rse_ids[did]:
            if rse_id in shared_ids:
                actual_by_id[rse_id, did] = holds.NOT_HELD
        for rse_id, state in definition.own_hold_states(placements.get(did, ())).items():
            actual_by_id[rse_id, did] = state
    rses = tx.rows.rses({rse_id for rse_id, _ in actual_by_id})
    actual = {(rses[rse_id].fact, did): state for (rse_id, did), state in actual_by_id.items()}

    signed = definition.signed_hold_states(actual)
    differences = []
    for (rse, did), state in sorted(actual.items()):
        before = signed.get((rse, did))
        if _must_be_signed(state, before, is_public=did in public):
            differences.append(HoldChange(rse, did, state, before))
    return _without_repeats(tx, differences)


def _must_be_signed(state: str, signed: Optional[str], is_public: bool) -> bool:
    """Tells whether a hold state is news to the others, who have the state `signed` or none."""
    if signed is not None:
        return state != signed
    if state == holds.HELD:
        return is_public  # without a signed state, the others assume HELD
    return state != holds.NOT_HELD


def _placements(sums: Sums, dids: Collection[Did], public: Collection[Did]) -> dict[Did, list[Placement]]:
    """Returns the placements of the shared files of each dataset, and of each PUBLIC file."""
    types = shared_types(sums.tx, dids)
    public_files = [did for did in public if types.get(did) == fields.FILE]
    placements = {did: [placement] for did, (placement, _) in sums.of_files(public_files).items()}
    datasets = {did: did_type for did, did_type in types.items() if did_type == fields.DATASET}
    for did, ranges in sums.of(datasets).items():
        placements[did] = [placement for placement, _ in files_in(ranges) if placement.visibility != PRIVATE]
    return placements


def _without_repeats(tx: RucioTransaction, differences: list[HoldChange]) -> list[HoldChange]:
    """Leaves out the changes that this database has already signed since its log branched. Two
    copies of a machine would otherwise correct each other for ever."""
    corrections = {
        holds.hold_key(change.rse, change.did): change for change in differences if change.before is not None
    }
    if not corrections or len(tx.branches.of(tx.me.author)) < 2:
        return differences
    reader = SlotReader(tx.catalogue.rulings)
    slots = tx.catalogue.slots(corrections)
    last_statements = tx.catalogue.statements.last_statements(tx.me, corrections)
    repeats = set()
    for key, change in corrections.items():
        signed_here = last_statements.get(key)
        in_effect = reader.value(key, slots[key])
        if signed_here is None or in_effect is None or signed_here.dot.author != in_effect.dot.author:
            continue
        if holds.state_in(signed_here.value) != change.state:
            continue
        branched_at = tx.branches.by_id[in_effect.dot.branch].first
        if signed_here.dot.seq >= branched_at:
            repeats.add(change)
    return [change for change in differences if change not in repeats]


def ops(tx: RucioTransaction, differences: Collection[HoldChange]) -> list[bytes]:
    """Returns the ops for these changes. It leaves out those for which another node has signed a
    hold state since `changes` read the rows, because that state may be newer."""
    signed = CopyDefinition(tx).signed_hold_states([(change.rse, change.did) for change in differences])
    encoded = []
    for change in differences:
        if signed.get((change.rse, change.did)) == change.before:
            statement = Assert(holds.hold_key(change.rse, change.did), holds.hold_value(change.state))
            encoded.append(encode_op([statement]))
    return encoded
