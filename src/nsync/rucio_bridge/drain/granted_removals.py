"""Tells the removals of a grantee's users from those of its daemons (R3.4).

Under a grant of `remove`, a Retract cancels the statements of the home too. A missing row is not
enough for that, since local daemons delete rows as well. Rucio does not record who has deleted a
row, so a removal counts as a user's only if no daemon can have made it:

  reaper       deletes DIDs, constituents and attachments. In `contents_history` it dates the
               collection by the attachment, where a detach has the collection's own date.
  necromancer  detaches a file, and marks it as lost.
  undertaker   detaches an expired DID from its parents, and deletes its content and its row of
               `did_meta`. The next round deletes a collection, and ends the lifetime of a file.

Only daemons delete DIDs and constituents. What is not published remains as drift (R7.5).
"""

from __future__ import annotations

from collections.abc import Collection

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Attribute, Did, Key, did_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import later_columns
from nsync.rucio_access.tables.accounts import proxy_accounts
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.store.sql.queries import using_indexes

_DID = ("d.scope", "d.name")
_HISTORY = """
    dids d JOIN contents_history h ON h.scope = d.scope AND h.name = d.name AND h.deleted_at IS NOT NULL
    JOIN dids child ON child.scope = h.child_scope AND child.name = h.child_name
    """
_IS_BY_USER = """
    h.did_created_at = d.created_at AND h.did_created_at <> h.created_at
    AND (child.availability IS NULL OR child.availability <> 'L')
    AND child.expired_at IS NULL AND child.updated_at <= h.deleted_at
    """
"""A child that has changed since the detach may have been lost or expired at that time."""
_COLUMNS = {*fields.METADATA, *(fields.JSON_PREFIX + name for name in later_columns.HERE)} - {"events"}
"""The columns that only users clear. Rucio computes `events` itself."""


def made_by_users(tx: RucioTransaction, removed: Collection[Key]) -> set[Key]:
    """Returns those of `removed` that users have detached, or have cleared of a DID's metadata.
    Nothing counts as a user's in a DID on which a daemon may have worked.

    A user at a grantee gives a foreign dataset a lifetime, and the undertaker empties it. Its links
    are gone as after a detachment, but nobody has meant to empty it at its home.
    """
    links = [key for key in removed if isinstance(key, Attachment)]
    attributes = [key for key in removed if isinstance(key, Attribute) and isinstance(key.fact, Did)]
    if not links and not attributes:
        return set()
    with using_indexes(tx.connection):
        intact = _intact(tx, {link.parent for link in links} | {did_of(key.fact) for key in attributes})
        detached = _detached(tx, {link for link in links if link.parent in intact})
        cleared = _cleared(tx, [key for key in attributes if key.fact in intact])
    return detached | cleared


def _intact(tx: RucioTransaction, dids: set[Did]) -> set[Did]:
    """Returns the DIDs that have no lifetime, are still in all their collections, and were not
    deleted and made again by a local account."""
    proxies = proxy_accounts(tx.charter)
    entries = tx.catalogue.entries(dids)
    made_here = {did for did, entry in entries.items() if isinstance(entry, DidEntry) and entry.origin == tx.me.name}
    columns = "d.scope, d.name, d.account, d.expired_at"
    originals = set[Did]()
    for scope, name, account, expired_at in look_up(tx.session, columns, "dids d", _DID, list(map(names_of, dids))):
        did = Did(external(scope), name)
        if expired_at is None and (account in proxies or did in made_here):
            originals.add(did)
    return originals - _missing_in_a_collection(tx, originals)


def _missing_in_a_collection(tx: RucioTransaction, dids: set[Did]) -> set[Did]:
    """Returns the children of the attachments of `dids` that are shown and have no row."""
    stated: set[Key] = {key for about in tx.catalogue.about(dids).values() for key in about.slots}
    stated.update(tx.catalogue.packed.entries_of(dids))
    links = [key for key in stated if isinstance(key, Attachment)]
    missing = tx.catalogue.entries(links).keys() - tx.rows.read(links).keys()
    return {link.child for link in links if link in missing}


def _detached(tx: RucioTransaction, links: set[Attachment]) -> set[Key]:
    """Returns the links whose last removal was a user's. The history is read once for each
    collection, since it has no index on the child."""
    columns = f"d.scope, d.name, child.scope, child.name, h.deleted_at, {_IS_BY_USER}"
    rows = look_up(tx.session, columns, _HISTORY, _DID, {names_of(link.parent) for link in links}, many=True)
    removals = []
    for scope, name, child_scope, child_name, deleted_at, is_by_user in rows:
        link = Attachment(Did(external(scope), name), Did(external(child_scope), child_name))
        if link in links:
            removals.append((deleted_at, link, bool(is_by_user)))
    # Sorted by time, so that the last removal of a link overwrites the earlier ones.
    last_is_by_user = {link: is_by_user for _, link, is_by_user in sorted(removals)}
    return {link for link, is_by_user in last_is_by_user.items() if is_by_user}


def _cleared(tx: RucioTransaction, attributes: Collection[Attribute]) -> set[Key]:
    """Returns the metadata that users have cleared. A row of JSON stays when a user deletes
    its last key."""
    json_keys = [key for key in attributes if key.field.startswith(fields.JSON_PREFIX)]
    documents = [key for key in attributes if key.field == fields.OPENDATA_META]
    cleared: set[Key] = {key for key in attributes if key.field in _COLUMNS}
    for table, stored_there in (("did_meta", json_keys), ("dids_opendata_meta", documents)):
        names = {names_of(did_of(key.fact)) for key in stored_there}
        rows = look_up(tx.session, "d.scope, d.name", f"{table} d", _DID, names)
        with_row = {Did(external(scope), name) for scope, name in rows}
        cleared.update(key for key in stored_there if key.fact in with_row)
    return cleared
