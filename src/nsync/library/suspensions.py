"""Keeps a suspension until a program lifts it with `republish=True`.

By the merge rules, a publication that has seen a suspension replaces it (R6.5). So a job that runs
again would lift it, by its PUBLIC or by removing the DID and stating it anew. It would also publish
a DID again that was suspended, and then removed.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from nsync.core.catalogue import opendata
from nsync.core.catalogue.readings import SlotReader, open_data_key
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, Key, did_of
from nsync.core.namespace.ops import is_sheet
from nsync.library import packing
from nsync.library.without_effect import Reason, WithoutEffect
from nsync.store.transaction import Transaction


def without_lifting(
    tx: Transaction, ops: list[bytes], republished: Collection[Did], without_effect: WithoutEffect
) -> list[bytes]:
    """Returns `ops` without the statements that would end the suspension of a DID which stays in
    the namespace, unless it is `republished`. Tells `without_effect` of each such DID."""
    kept = [did for did in _lifted(tx, ops) if did not in republished]
    if not kept:
        return ops
    for did in kept:
        advice = f"To lift that, publish opendata({str(did)!r}, 'PUBLIC', republish=True)"
        without_effect.tell(Reason(f"the state of {did}: it stays SUSPENDED", fix=advice))
    states = {open_data_key(did) for did in kept}
    return [rest for op in ops for rest in packing.without(op, states)]


def _lifted(tx: Transaction, ops: Sequence[bytes]) -> list[Did]:
    """Returns the SUSPENDED DIDs that `ops` leave in the namespace with another state, or none.
    One that was removed while it was SUSPENDED still counts as that."""
    states: dict[Did, Any] = {}
    removed: set[Key] = set()
    for op in ops:
        if is_sheet(op) and not removed:  # it has no states, and would be slow to take apart
            continue
        for key, value in packing.stated_in(op):
            if isinstance(key, Attribute) and key.field == fields.OPENDATA:
                states[did_of(key.fact)] = value
            elif isinstance(key, Did) and value is None:
                removed.add(key)
            else:
                removed.discard(key)
    # A state that is stated after the removal waits for the DID to come back.
    gone = {did for did, state in states.items() if state is None and did in removed}
    keys = {did: open_data_key(did) for did, state in states.items() if state != fields.SUSPENDED and did not in gone}
    if not keys:
        return []
    reader, slots = SlotReader(tx.catalogue.rulings), tx.catalogue.slots(list(keys.values()))
    lifted = []
    for did, key in keys.items():
        state = opendata.state(reader, did, slots.get(key, ()))[0]
        if state is None and states[did] is not None and slots.get(key):  # it has had one
            last = tx.catalogue.statements.last_assert(key)
            state = None if last is None else last.value
        if state == fields.SUSPENDED:
            lifted.append(did)
    return lifted
