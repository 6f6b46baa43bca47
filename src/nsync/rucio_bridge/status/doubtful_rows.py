"""Lists the doubtful values of rows as withheld, and protects them from being overwritten (R7.28).

A metadata value is *doubtful* if it may be private. It is not published until the operator has
decided.

No log has such a value, so nsync could not write it again.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Optional

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace.keys import Attribute, Did, Fact, did_of
from nsync.core.namespace.ops import Assert
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.doubtful_values import Doubt, with_values_of
from nsync.store import withheld
from nsync.store.redaction.stated_values import StatedValues
from nsync.store.withheld import DOUBTFUL, Withheld


def as_withheld(did: Did, doubt: Doubt) -> Withheld:
    """Returns the row that lists a doubtful value. It has the key, and nothing of the value."""
    prefix = withheld.OF_DOCUMENT if doubt.is_of_document else doubt.field.removesuffix(doubt.key)
    return Withheld(did, prefix + withheld.as_pattern(doubt.key), DOUBTFUL, doubt.reason)


def listed(tx: RucioTransaction, dids: Collection[Did]) -> set[tuple[Fact, str]]:
    """Returns the listed doubtful values of `dids`, as the facts and fields of `as_withheld`."""
    if DOUBTFUL not in withheld.codes(tx.connection):
        return set()
    return {(row.fact, row.field) for row in withheld.of(tx.connection, dids) if row.code == DOUBTFUL}


def new_in(
    tx: RucioTransaction, rows: Mapping[Did, DidEntry], entries: Mapping[Fact, Optional[Entry]]
) -> dict[Did, list[Doubt]]:
    """Returns the suspect values of `rows` that `entries` lack, and that this instance has the
    permission to state. Without it, they are drift like any other value."""
    found: list[tuple[Did, Doubt, Assert]] = []
    for did, row in rows.items():
        entry = entries.get(did)
        for doubt in tx.doubts.new_in(row, entry if isinstance(entry, DidEntry) else None):
            found.append((did, doubt, Assert(Attribute(did, doubt.field), row.stated().get(doubt.field))))
    if not found:
        return {}
    permitted = set(tx.catalogue.allowed_statements(tx.me, [statement for _, _, statement in found]))
    doubts_of: dict[Did, list[Doubt]] = {}
    for did, doubt, statement in found:
        if statement in permitted:
            doubts_of.setdefault(did, []).append(doubt)
    return doubts_of


def preserve(
    tx: RucioTransaction,
    targets: Mapping[Fact, Optional[Entry]],
    rows: Mapping[Fact, Entry],
    before: Mapping[Fact, Entry],
) -> Mapping[Fact, Optional[Entry]]:
    """Returns `targets` with the doubtful values that their rows have now (`only_here`)."""
    changing: dict[Did, DidEntry] = {}
    for did, row in rows.items():
        if isinstance(row, DidEntry) and isinstance(target := targets.get(did), DidEntry) and target != row:
            changing[did_of(did)] = row
    kept = dict(targets)
    for did, doubts in only_here(tx, changing, targets, before).items():
        if isinstance(target := targets[did], DidEntry):
            kept[did] = with_values_of(target, doubts, changing[did])
    return kept


def only_here(
    tx: RucioTransaction,
    rows: Mapping[Did, DidEntry],
    targets: Mapping[Fact, Optional[Entry]],
    before: Mapping[Fact, Entry],
) -> dict[Did, list[Doubt]]:
    """Returns the doubtful values that `rows` would lose if they became `targets`. `before` has the
    entries from which the rows were last written, as far as these are known.

    A suspect value that has come from a log is not among them, so that its home can correct it.
    One of which that is unknown stays withheld.
    """
    at_stake = new_in(tx, rows, targets)
    if not at_stake:
        return {}
    known = listed(tx, at_stake)

    def is_from_a_log(did: Did, doubt: Doubt) -> bool:
        row, was = rows[did], before.get(did)
        if (did, as_withheld(did, doubt).field) in known:
            return False  # users have set it, even if it was published in the past
        if isinstance(was, DidEntry) and doubt.is_same_in(row, was):
            return True
        stated = StatedValues(tx.catalogue, Attribute(did, doubt.field))
        document_key = doubt.key if doubt.is_of_document else None
        return bool(stated.statements_of(row.stated().get(doubt.field), document_key).certain)

    local = {did: [doubt for doubt in doubts if not is_from_a_log(did, doubt)] for did, doubts in at_stake.items()}
    return {did: doubts for did, doubts in local.items() if doubts}
