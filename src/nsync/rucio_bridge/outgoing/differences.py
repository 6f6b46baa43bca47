"""Compares a row with the catalogue's entry, and returns the statements that say the difference.
Pure.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Optional

from nsync.core.catalogue.entries import DidEntry, Entry, ReplicaEntry, RseEntry
from nsync.core.catalogue.opendata import UNIQUE_FIELDS
from nsync.core.catalogue.readings import close_key, mixed_key, open_data_key
from nsync.core.namespace import fields, keys, storage
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, Fact, Replica, Rse
from nsync.core.namespace.ops import Assert, Retract, Statement
from nsync.rucio_access.tables import metadata


def stated_values(entry: Optional[Entry]) -> dict[str, Any]:
    """Returns the fields of a DID that an entry states, with their values."""
    if not isinstance(entry, DidEntry):
        return {}
    return entry.stated() if entry.closed is None else {**entry.stated(), fields.CLOSED: entry.closed}


def differences(fact: Fact, row: Optional[Entry], shown: Optional[Entry], me: str) -> list[Statement]:
    """Returns statements for all that the row says differently from the catalogue. `row` is None if
    Rucio has none, `shown` if the catalogue has no entry. `me` is the name of this instance."""
    if row is None:
        return _removal(fact, shown) if shown is not None and _disappears(fact, me) else []
    if isinstance(fact, Did) and isinstance(row, DidEntry):
        return _did_differences(fact, row, shown if isinstance(shown, DidEntry) else None)
    if isinstance(fact, Rse) and isinstance(row, RseEntry):
        # The entry does not show the fields as they were stated, so it cannot be compared.
        # All fields are returned, and the caller leaves out those that were stated before.
        return definition(fact, row) if fact.instance == me else []
    if isinstance(fact, Replica) and isinstance(row, ReplicaEntry):
        return _replica_differences(fact, row, shown if isinstance(shown, ReplicaEntry) else None)
    return [Assert(fact, True)] if shown is None else []


def takes_back(statement: Statement, shown: Collection[Fact]) -> bool:
    """Tells whether a statement only removes or suspends something, or warns of a replica."""
    if isinstance(statement, Retract):
        return True
    key = statement.key
    if not isinstance(key, Attribute) or key.fact not in shown:
        return False
    return key.field in (fields.OPENDATA, fields.STATE) and statement.value not in (fields.PUBLIC, fields.AVAILABLE)


def definition(rse: Rse, row: RseEntry) -> list[Statement]:
    """Returns all that is stated about an RSE."""
    return [Assert(Attribute(rse, field), value) for field, value in storage.stated_fields(*row).items()]


def _disappears(fact: Fact, me: str) -> bool:
    """Tells whether a missing row removes the fact. Scopes and RSEs never leave the namespace by
    themselves."""
    return isinstance(fact, (Did, Attachment, Constituent)) or (isinstance(fact, Replica) and fact.rse.instance == me)


def _removal(fact: Fact, shown: Entry) -> list[Statement]:
    """Retracts a fact with all that was stated about it, so that a new one of the same name
    inherits nothing.

    A PUBLIC dataset is erased, and a draft gets its name. If only the DID were retracted, the old
    state would still stand, and peers would show the draft as PUBLIC.
    """
    retracts: list[Statement] = [Retract(fact)]
    if isinstance(fact, Did):
        # A field can be stated without being shown, as a DOI that another DID has won. Each field
        # costs a look-up, so those that a file would show anyway are not tried for files.
        is_file = isinstance(shown, DidEntry) and shown.identity.type == fields.FILE and shown.opendata is None
        perhaps_stated = UNIQUE_FIELDS if is_file else (keys.CLOSED, keys.OPENDATA, *UNIQUE_FIELDS, *metadata.FLAGS)
        for field in dict.fromkeys((*perhaps_stated, *stated_values(shown))):
            retracts.append(Retract(Attribute(fact, field)))
        if isinstance(shown, DidEntry) and shown.identity.type == fields.CONTAINER:
            retracts.append(Retract(mixed_key(fact)))
        if isinstance(shown, DidEntry) and shown.inventory:
            retracts.append(Retract(Attribute(fact, fields.INVENTORY)))
    if isinstance(shown, ReplicaEntry) and shown.state != fields.AVAILABLE:
        retracts.append(Retract(Attribute(fact, fields.STATE)))
    return retracts


def _replica_differences(replica: Replica, row: ReplicaEntry, shown: Optional[ReplicaEntry]) -> list[Statement]:
    """Returns the differences of a replica. One that was never available is not published
    (R7.2)."""
    if not row.path or (shown is None and row.state != fields.AVAILABLE):
        return []
    statements: list[Statement] = []
    if shown is None or row.path != shown.path:
        statements.append(Assert(replica, row.path))
    shown_state = fields.AVAILABLE if shown is None else shown.state
    if row.state != shown_state:
        statements.append(Assert(Attribute(replica, fields.STATE), row.state))
    return statements


def _did_differences(did: Did, row: DidEntry, shown: Optional[DidEntry]) -> list[Statement]:
    """Returns the differences of a DID: its identity, its close, its open-data state, and then its
    other fields. A new DID is compared with one that has no values."""
    statements: list[Statement] = []
    if shown is None or not shown.identity.agrees(row.identity):
        statements.append(Assert(did, row.identity))
    before = shown if shown is not None else DidEntry(row.identity, "", None, None, None)
    if row.closed is not None and row.closed != bool(before.closed):
        statements.append(Assert(close_key(did), row.closed))
    if row.opendata is not None and row.opendata != before.opendata:
        statements.append(Assert(open_data_key(did), row.opendata))
    changed = {field: getattr(row, field) for field in UNIQUE_FIELDS if getattr(row, field) != getattr(before, field)}
    changed.update(metadata.differences(row, before))
    return statements + [statement_about(did, field, value) for field, value in changed.items()]


def statement_about(did: Did, field: str, value: Any) -> Statement:
    """Returns the statement that gives a field of a DID this value. Without a value, a flag is
    stated as false and another field is retracted."""
    key = Attribute(did, field)
    if value is not None:
        return Assert(key, value)
    if field in (*metadata.FLAGS, "transient"):
        return Assert(key, False)
    return Retract(key)
