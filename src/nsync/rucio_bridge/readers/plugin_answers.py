"""Reads what Rucio's metadata plugin NSYNC says about a DID (rucio_bridge.plugin)."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Connection

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace.keys import Did, fact_of
from nsync.rucio_access.host.engine import searching_schema
from nsync.rucio_access.tables import scope_names
from nsync.rucio_bridge.status import parked
from nsync.store import documents, migrations
from nsync.store.transaction import Transaction


def about(connection: Connection, scope: str, name: str) -> dict[str, Any]:
    """Returns the plugin's answer, within a transaction of Rucio. `scope` has the name that it has
    in this Rucio."""
    with searching_schema(connection):
        return _provenance(connection, Did(scope, name))


def _provenance(connection: Connection, did: Did) -> dict[str, Any]:
    """Returns the keys of the answer; none if nsync is not set up, or the DID is neither shown nor
    parked."""
    if migrations.current(connection) != migrations.newest():
        return {}
    charter = documents.in_effect(connection)
    if charter is None:
        return {}
    with scope_names.in_effect(connection):
        did = Did(scope_names.swapped(did.scope), did.name)
    catalogue = Transaction(connection, charter).catalogue
    entry = catalogue.entries([did]).get(did)
    reason = parked.reasons(connection, [did]).get(did)
    if not isinstance(entry, DidEntry) and reason is None:
        return {}
    home = catalogue.charter.home(did.scope)
    conflicts = catalogue.conflicts([did]).get(did, [])
    slots_by_key = catalogue.about([did])[did].slots
    newest = max(
        (slot for key, slots in slots_by_key.items() if fact_of(key) == did for slot in slots),
        key=lambda slot: slot.order,
        default=None,
    )
    version = None if newest is None else f"{catalogue.charter.name_of(newest.dot.author)} {newest.dot.seq}"
    return {
        "nsync_origin": entry.origin if isinstance(entry, DidEntry) else None,
        "nsync_home": home.name if home is not None else None,
        "nsync_version": version,
        "nsync_conflicts": len(conflicts),
        "nsync_conflict_rules": sorted({conflict.rule for conflict in conflicts}),
        "nsync_parked": reason,
    }
