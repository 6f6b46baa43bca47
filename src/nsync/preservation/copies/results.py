"""Reads the signed results of checks from the logs (R7.12)."""

from __future__ import annotations

from collections.abc import Collection

from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace import checks
from nsync.core.namespace.checks import SignedCheck
from nsync.core.namespace.keys import Did, Rse
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.transaction import Transaction


def signed(tx: Transaction, pairs: Collection[tuple[Rse, Did]]) -> dict[tuple[Rse, Did], SignedCheck]:
    """Returns the result in effect for each of these RSEs and datasets that has one."""
    return signed_in(tx.catalogue, pairs)


def signed_in(catalogue: Catalogue, pairs: Collection[tuple[Rse, Did]]) -> dict[tuple[Rse, Did], SignedCheck]:
    """Does the same with a catalogue."""
    wanted = {checks.result_key(*pair): pair for pair in pairs}
    reader, slots, found = SlotReader(catalogue.rulings), catalogue.slots(wanted) if wanted else {}, {}
    for key, (rse, did) in wanted.items():
        slot = reader.value(key, slots.get(key, ()))
        result = None if slot is None else checks.result_in(slot.value)
        if result is not None and (result.scope, result.name) == did[1:]:
            found[rse, did] = result
    return found
