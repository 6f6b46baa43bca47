"""Decides the statements by which a changeset accepts the links of a collection (R6.1, R6.2,
R6.5).

A closed collection shows only the attachments that a close or a reopening of its home has seen. No
late link is signed, so each signed one is accepted at once. A container shows both datasets and
containers only if its home says so. Before any of these statements, the drain retracts the
`stale_links` of the collection.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from nsync.core.catalogue.collections import may_be_mixed
from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.catalogue.readings import SlotReader, close_key, mixed_key
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Attribute, Did, Fact, Key, did_of
from nsync.core.namespace.ops import Assert, Statement
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge.drain.differences import stated_values


def with_own_reopenings(tx: RucioTransaction, shown: Mapping[Fact, Entry]) -> dict[Fact, Entry]:
    """Returns `shown`, in which the open data are open that this instance has reopened.

    The catalogue shows them closed all the time. Compared with this, each reopening and each close
    of a row is stated once, whatever other instances have stated in between.
    """
    records = {did_of(did): entry for did, entry in shown.items() if isinstance(entry, DidEntry) and entry.opendata}
    entries = dict(shown)
    if records:
        reader, slots = SlotReader(tx.catalogue.rulings), tx.catalogue.slots(list(map(close_key, records)))
        for did, entry in records.items():
            standing = reader.standing(close_key(did), slots.get(close_key(did), ()))
            if {slot.value for slot in standing if reader.name(slot.dot.author) == tx.me.name} == {False}:
                entries[did] = entry._replace(closed=False)
    return entries


def closes(tx: RucioTransaction, asserted: Sequence[Key]) -> list[Statement]:
    """Returns a close for each closed collection to which `asserted` attaches something, and for
    each open one that it makes open data. For reopened open data, the home repeats the
    reopening."""
    parents = {key.parent for key in asserted if isinstance(key, Attachment)}
    records = {did_of(key.fact) for key in asserted if isinstance(key, Attribute) and key.field == fields.OPENDATA}
    shown = tx.catalogue.entries(records)
    new_records = {did for did in records if fields.OPENDATA not in stated_values(shown.get(did))}
    statements: list[Statement] = []
    for did, row in tx.rows.read_states(parents | new_records).items():
        if row.closed is False and row.opendata is not None and tx.charter.is_home(tx.me, did.scope):
            statements.append(Assert(close_key(did), False))
        elif (row.closed and did in parents) or (row.closed is False and did in new_records):
            statements.append(Assert(close_key(did), True))
    return statements


def mixed_containers(tx: RucioTransaction, attached_types: Mapping[Did, set[str]]) -> list[Statement]:
    """Returns the statements by which own containers show both types, if their rows have both.
    `attached_types` has the types of the shared children that each container does not show yet."""
    own = [did for did in attached_types if tx.charter.is_home(tx.me, did.scope)]
    contents = {did: entry.content for did, entry in tx.catalogue.entries(own).items() if isinstance(entry, DidEntry)}
    # Rucio has no index on the types, so its rows are read only if the logs will have both.
    mixed = [did for did in own if len(attached_types[did].union(contents.get(did, ""))) > 1]
    if not mixed:
        return []
    reader, slots = SlotReader(tx.catalogue.rulings), tx.catalogue.slots(list(map(mixed_key, mixed)))
    unstated = [did for did in mixed if not may_be_mixed(reader, did, slots)]
    return [Assert(mixed_key(did), True) for did in tx.rows.with_both_types(unstated)]
