"""Tells the other members whether the RSEs of this instance hold a dataset (R7.16).

A word is stated for each public dataset. For other shared ones it is stated only if it is not
HELD, or if it replaces another. It stays the same while a dataset grows or is being copied.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple, Optional

from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace import fields, holds
from nsync.core.namespace.keys import Did, Rse
from nsync.core.namespace.ops import Assert, encode_op
from nsync.preservation.copies.definition import CopyDefinition
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.sums import PRIVATE, Placement, Sums, files_in, rse_ids_of, shared_types


class HoldChange(NamedTuple):
    """A word that is to be signed."""

    rse: Rse
    did: Did
    word: str
    before: Optional[str]
    """The word in effect when the rows were read."""


def changes(sums: Sums, dids: Collection[Did], public: Collection[Did] = ()) -> list[HoldChange]:
    """Returns where the signed words about some DIDs differ from the rows. It writes nothing."""
    tx = sums.tx
    shared = tx.rows.shared_rse_ids()
    if not dids or not shared or tx.me.is_closed:
        return []
    definition = CopyDefinition(tx)
    spreads, earlier = _spreads(sums, dids, public), rse_ids_of(tx.connection, dids)
    by_id: dict[tuple[str, Did], str] = {}
    for did in dids:
        by_id.update(((rse_id, did), holds.NOT_HELD) for rse_id in earlier[did] if rse_id in shared)
        by_id.update(((rse_id, did), word) for rse_id, word in definition.own_words(spreads.get(did, ())).items())
    rses = tx.rows.rses({rse_id for rse_id, _ in by_id})
    wanted = {(rses[rse_id].fact, did): word for (rse_id, did), word in by_id.items()}
    signed, found = definition.signed_words(wanted), []
    for (rse, did), word in sorted(wanted.items()):
        before = signed.get((rse, did))
        goes_without_saying = word == holds.NOT_HELD or (word == holds.HELD and did not in public)
        if word != before and not (before is None and goes_without_saying):
            found.append(HoldChange(rse, did, word, before))
    return _without_repeats(tx, found)


def _spreads(sums: Sums, dids: Collection[Did], public: Collection[Did]) -> dict[Did, list[Placement]]:
    """Returns the shared files of datasets, and the files that are PUBLIC themselves."""
    types = shared_types(sums.tx, dids)
    files = sums.of_files([did for did in public if types.get(did) == fields.FILE])
    found = {did: [spread] for did, (spread, _) in files.items()}
    for did, ranges in sums.of({did: kind for did, kind in types.items() if kind == fields.DATASET}).items():
        found[did] = [spread for spread, _ in files_in(ranges) if spread.visibility != PRIVATE]
    return found


def _without_repeats(tx: RucioTransaction, found: list[HoldChange]) -> list[HoldChange]:
    """Leaves out what this database has said since its log branched. Two copies of a machine would
    otherwise correct each other for ever."""
    keys = {holds.hold_key(change.rse, change.did): change for change in found if change.before is not None}
    if not keys or len(tx.branches.of(tx.me.author)) < 2:
        return found
    reader, slots, repeats = SlotReader(tx.catalogue.rulings), tx.catalogue.slots(keys), set()
    last = tx.catalogue.statements.last_statements(tx.me, keys)
    for key, change in keys.items():
        said, shown = last.get(key), reader.value(key, slots[key])
        if said is None or shown is None or said.dot.author != shown.dot.author:
            continue
        if holds.state_in(said.value) == change.word and said.dot.seq >= tx.branches.by_id[shown.dot.branch].first:
            repeats.add(change)
    return [change for change in found if change not in repeats]


def ops(tx: RucioTransaction, found: Collection[HoldChange]) -> list[bytes]:
    """Returns the ops for these changes, unless another node has signed newer words meanwhile."""
    signed = CopyDefinition(tx).signed_words([(change.rse, change.did) for change in found])
    return [
        encode_op([Assert(holds.hold_key(change.rse, change.did), holds.hold_value(change.word))])
        for change in found
        if signed.get((change.rse, change.did)) == change.before
    ]
