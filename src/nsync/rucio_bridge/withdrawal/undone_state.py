"""Decides in which open-data state a DID returns when its withdrawal is undone (R7.10).

An undo lifts no suspension but the one that the withdrawal has made. A DID that is not PUBLIC
usually stays out of the shared namespace until it is. Two kinds return as they are. A sidecar has
*inherited* the DIDs that it has from another instance, and a *tombstone* is the public note that
says why a record was suspended.

    what a sidecar has inherited    only a curator elsewhere can publish or attach it again
    a record with a tombstone       its DOI must lead to the reason again
"""

from __future__ import annotations

from collections.abc import Callable
from shlex import quote

from nsync.core.catalogue.readings import open_data_key
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.crdt import maximal
from nsync.errors import ConfigError, some_of
from nsync.records.description import tombstone_reason
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import opendata
from nsync.rucio_bridge.status.shared_rows import SharedRows
from nsync.store import withdrawn
from nsync.store.catalogue import withdrawals
from nsync.store.redaction.stated_values import StatedValues
from nsync.store.sql.queries import chunks


def restore(tx: RucioTransaction, did: Did, is_inherited: bool, note: Callable[[str], None]) -> bool:
    """Lifts the suspension that the withdrawal of `did` has made. Tells whether `did` must be
    shared although it is not PUBLIC. Call it while `did` is still withdrawn. Raises ConfigError."""
    row = SharedRows(tx).read_states([did]).get(did)
    is_suspended = row is not None and row.opendata == fields.SUSPENDED and not row.is_unknown
    if not is_inherited:
        returns = is_suspended and _shows_tombstone(tx, did, note)
    elif row is None:
        raise ConfigError(
            f"nothing is changed: this sidecar has no rows of {did}, since it was withdrawn or detached at another"
            " instance. The curator can publish the data under a new name"
        )
    elif is_suspended and _was_public(tx, did):
        opendata.make_public(tx.session, [did])
        return False
    else:
        returns = withdrawals.was_shared(tx.catalogue, did)
    if is_suspended:
        command = f"rucio opendata did update --state public {quote(str(did))}"
        if row is not None and row.closed is False:  # Rucio publishes only what is closed
            command = f"rucio did update --close {quote(str(did))} && {command}"
        note(f"{did} stays SUSPENDED; to publish it again, its curator runs: {command}")
    return returns


def _was_public(tx: RucioTransaction, did: Did) -> bool:
    """Tells whether this instance has withdrawn a DID that was PUBLIC, and nobody has suspended it
    meanwhile. Another instance may have suspended a DID without stating that."""
    withdrawal = withdrawals.of(tx.catalogue, [did]).get(did)
    if withdrawal is None or withdrawal.instance != tx.me.name:
        return False
    since_ms = withdrawn.since_ms(tx.connection, did)
    last_of_author = {}
    for slot in StatedValues(tx.catalogue, open_data_key(did)).slots:
        is_own = tx.charter.name_of(slot.dot.author) == tx.me.name
        is_of_withdrawal = is_own and slot.value == fields.SUSPENDED and slot.stamp.ms >= since_ms
        if not slot.retract and not is_of_withdrawal:
            last_of_author[slot.dot.author] = slot
    return {slot.value for slot in maximal(list(last_of_author.values()), tx.catalogue.rulings.past)} == {fields.PUBLIC}


def _shows_tombstone(tx: RucioTransaction, did: Did, note: Callable[[str], None]) -> bool:
    """Tells whether a SUSPENDED record returns for its tombstone. It does not if that would share
    content for the first time, which only a publication may do."""
    rows = SharedRows(tx)
    row = rows.read_dids([did]).get(did)
    if row is None or not tombstone_reason(row.document):
        return False
    if not withdrawals.was_shared(tx.catalogue, did):
        return False
    for links in chunks(rows.links_in(rows.with_content(did))):
        slots = tx.catalogue.slots(links)
        unstated = {link.child for link in links if not slots.get(link)}
        if new := unstated - withdrawn.among(tx.connection, unstated):
            note(
                f"the tombstone of {did} (its citation and the reason of its suspension) does not return, since"
                f" {some_of(sorted(map(str, new)))} would be shared with it for the first time; detach that content,"
                " withdraw the record, and run --undo again"
            )
            return False
    return True
