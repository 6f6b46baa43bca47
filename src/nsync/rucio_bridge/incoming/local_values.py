"""Finds the values that users have given to a file of their own which equals a foreign one (R7.27).

Both are one file, but no other place has these values. So no changeset replaces or deletes them.
A value that any log has ever stated for its field is not among them, so that its home can correct
it. A redacted value that this member never saw cannot have come into its rows from a log.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.catalogue.state import DidStatements
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, Fact, did_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.metadata import was_stated
from nsync.rucio_bridge.status import twins
from nsync.rucio_bridge.status.changed_fields import RowTargets
from nsync.store.redaction.stated_values import StatedValues

LocalValues = dict[Did, dict[str, Any]]
"""Files, each with its local columns and JSON keys."""


def of_equal_files(tx: RucioTransaction, dids: Collection[Did]) -> LocalValues:
    """Returns those of `dids` that have such values."""
    foreign = [did for did in dids if not tx.charter.is_home(tx.me, did.scope)]
    made_here = twins.with_local_rows(tx, foreign) if foreign else ()
    if not made_here:
        return {}
    rows = tx.rows.read_dids(made_here)
    files = [did for did, row in rows.items() if row.identity.type == fields.FILE and row.meta]
    found = {}
    for did, about in tx.catalogue.about(files).items():
        if any(tx.charter.name_of(claim.dot.author) == tx.me.name for claim in about.claims):
            continue  # this instance has published the file, or the operator has merged it
        meta = [(field, value) for field, value in rows[did].meta if value is not False]
        if values := {field: value for field, value in meta if not _is_from_a_log(tx, about, did, field, value)}:
            found[did] = values
    return found


def preserve(tx: RucioTransaction, targets: RowTargets, rows: Mapping[Fact, Entry]) -> RowTargets:
    """Returns `targets` with the local values that their rows have now."""
    at_stake: dict[Did, DidEntry] = {}
    for did, row in rows.items():
        target = targets.get(did)
        if not isinstance(row, DidEntry) or not isinstance(target, DidEntry):
            continue
        if row.identity.type == fields.FILE and not set(row.meta).issubset(target.meta):
            at_stake[did_of(did)] = target
    kept = dict(targets)
    for did, values in of_equal_files(tx, at_stake).items():
        kept[did] = at_stake[did].with_values(values)
    return kept


def _is_from_a_log(tx: RucioTransaction, about: DidStatements, did: Did, field: str, value: Any) -> bool:
    key = Attribute(did, field)
    if not was_stated(about, did, field):
        return False
    if any(slot.value == value for slot in about.slots.get(key, ())):
        return True
    return bool(StatedValues(tx.catalogue, key).statements_of(value).certain)
