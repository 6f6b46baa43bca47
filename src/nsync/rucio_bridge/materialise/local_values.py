"""Logs the values that users have given to a file of their own which equals a foreign one (R7.27).

The shared values replace them, and no other place keeps them. All are logged when the two files
become one, since a run later writes its column without reading it.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Fact, did_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_bridge import twins
from nsync.rucio_bridge.changed_fields import different_fields
from nsync.store.catalogue.changes import ChangedEntries

LOG = logging.getLogger(__name__)


def log_at_stake(
    tx: RucioTransaction, part: ChangedEntries, desired: Mapping[Fact, Entry], rows: Mapping[Fact, Entry]
) -> None:
    """Logs for the DIDs of `part`, whose `rows` are about to become as `desired`."""
    at_stake = {}
    for did, row in rows.items():
        entry, was, target = part.get(did), part.before.get(did), desired.get(did)
        if not isinstance(entry, DidEntry) or not isinstance(row, DidEntry) or not row.meta:
            continue
        if row.identity.type != fields.FILE or entry.origin == tx.me.name:
            continue
        names = different_fields(row, entry)
        if isinstance(was, DidEntry):
            written = different_fields(row, target) if isinstance(target, DidEntry) else set()
            names &= written & different_fields(row, was)
        if values := [f"{field} = {value!r}" for field, value in sorted(row.stated().items()) if field in names]:
            at_stake[did_of(did)] = (entry.origin, "can replace" if was is None else "replaces", ", ".join(values))
    foreign = [did for did in at_stake if not tx.charter.is_home(tx.me, did.scope)]
    for did in sorted(twins.with_local_rows(tx, foreign)) if foreign else ():
        LOG.warning("%s was made here, and equals the file of %s, which %s its values: %s", did, *at_stake[did])
