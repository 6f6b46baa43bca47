"""Finds the bystanders of a removal: the local collections that may lose a link or readable bytes.

With the last replica of a file, Rucio detaches it from all datasets and these from their
containers, and erases the closed ones that become empty. It does the same for the members of an
archive. An archive itself loses nothing when one of its members loses a replica.

Rows are found only through their links to what is removed (R7.14).
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did
from nsync.errors import some_of
from nsync.rucio_access.tables.accounts import account_of
from nsync.rucio_access.tables.lookup import Names, external, look_up, names_of
from nsync.rucio_access.tables.scope_names import KEPT_SCOPE, swapped
from nsync.store.sql.queries import using_indexes

NAMED_MAX = 50
"""How many collections a message names. It counts the others."""

_DID, _CHILD = ("c.scope", "c.name"), ("c.child_scope", "c.child_name")
_LASTING = "(SELECT * FROM replicas WHERE CAST(state AS VARCHAR(1)) = 'A' AND (tombstone IS NULL) IS TRUE) c"
"""Neither condition fits an index, which wrong statistics could prefer to that of the names."""


def of(session: Session, lost: Collection[Did] = (), shrinking: Collection[Did] = ()) -> set[Did]:
    """Returns the collections of local accounts that contain a `lost` DID or a file that is stored
    only in it, or that are or contain a `shrinking` collection. They have this Rucio's names."""
    parents = _dids(session, _DID, "contents c", _CHILD, {*lost, *packed_only_in(session, lost)})
    above = _reached(session, parents.union(shrinking), _CHILD, _DID)
    owners = _rows(session, (*_DID, "c.account"), "dids c", _DID, above)
    local = [did for did, account in owners if not account.startswith(account_of(""))]
    return {Did(swapped(did.scope), did.name) for did in local if did.scope != KEPT_SCOPE}


def of_detaching(session: Session, parent: Did, children: Collection[Did]) -> set[Did]:
    """Returns the bystanders if Rucio's own `detach_dids` takes `children` out of `parent`."""
    return of(session, locked_only_through(session, parent, children), [parent]) - {parent}


def packed_only_in(session: Session, archives: Collection[Did]) -> set[Did]:
    """Returns the members of these archives that have no copy of their own."""
    return without_copy(session, _dids(session, _CHILD, "archive_contents c", _DID, archives))


def without_copy(session: Session, files: Collection[Did]) -> set[Did]:
    """Returns the files that have no available replica which is safe from the reaper."""
    return set(files) - _dids(session, _DID, _LASTING, _DID, files)


def locked_only_through(session: Session, parent: Did, dids: Collection[Did]) -> set[Did]:
    """Returns the files among and below `dids` that only rules on or above `parent` lock."""
    above = _reached(session, {parent}, _CHILD, _DID)
    rules = {rule for _, rule in _rows(session, (*_DID, "c.id"), "rules c", _DID, above)}
    if not rules:
        return set()
    locks = _rows(session, (*_DID, "c.rule_id"), "locks c", _DID, _reached(session, dids, _DID, _CHILD))
    return {file for file, _ in locks} - {file for file, rule in locks if rule not in rules}


def files_below(session: Session, dids: Collection[Did]) -> set[Did]:
    """Returns the files among and below `dids`."""
    types = _rows(
        session, (*_DID, "CAST(c.did_type AS VARCHAR(1))"), "dids c", _DID, _reached(session, dids, _DID, _CHILD)
    )
    return {did for did, did_type in types if did_type == "F"}


def warning(collections: Collection[Did]) -> str:
    """Names bystanders in a sentence."""
    return f"these local collections may lose files: {some_of(sorted(map(str, collections)), NAMED_MAX)}"


def _reached(session: Session, dids: Collection[Did], start: Names, end: Names) -> set[Did]:
    """Returns `dids` with all that attachments lead to, from the columns `start` to `end`."""
    reached, level = set(dids), set(dids)
    while level := _dids(session, end, "contents c", start, level) - reached:
        reached |= level
    return reached


def _dids(session: Session, columns: Names, source: str, on: Names, dids: Collection[Did]) -> set[Did]:
    return {did for (did,) in _rows(session, columns, source, on, dids)}


def _rows(session: Session, columns: Names, source: str, on: Names, dids: Collection[Did]) -> list[tuple[Any, ...]]:
    """Looks up rows, whose first two columns become a DID."""
    if not dids:
        return []
    with using_indexes(session.connection()):
        rows = look_up(session, ", ".join(columns), source, on, list(map(names_of, dids)))
        return [(Did(external(scope), name), *others) for scope, name, *others in rows]
