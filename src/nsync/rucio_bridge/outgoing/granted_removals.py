"""Tells the removals of a grantee's users from those of its daemons (R3.4).

Under a grant of `remove`, a Retract cancels the statements of the home too. And what a grantee has
made itself may have become a part of the home's open data. A missing row is not enough to remove
either, since local daemons delete rows as well. Rucio does not record who has deleted a row, so a
removal counts as a user's only if no daemon can have made it:

  reaper       deletes DIDs, constituents and attachments. In `contents_history` it dates the
               collection by the attachment, where a detach has the collection's own date.
  necromancer  detaches a file, and marks it as lost.
  undertaker   detaches an expired DID from its parents, and deletes its content and its row of
               `did_meta`. The next round deletes a collection, and ends the lifetime of a file.

Only daemons delete DIDs and constituents. What is not published remains as drift (R7.5).
"""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime, timedelta, timezone

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, Key, did_of, fact_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host import later_columns
from nsync.rucio_access.host.opendata_tables import DOCUMENTS
from nsync.rucio_access.tables.accounts import proxy_accounts
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_bridge.capture import outbox
from nsync.rucio_bridge.outgoing.withholding import withheld_for
from nsync.store import withheld
from nsync.store.inheritance import ContentLink, children_by_parent, reached_from
from nsync.store.sql.queries import using_indexes
from nsync.store.withheld import Withheld

_DID = ("d.scope", "d.name")
_HISTORY = """
    dids d JOIN contents_history h ON h.scope = d.scope AND h.name = d.name AND h.deleted_at IS NOT NULL
    JOIN dids child ON child.scope = h.child_scope AND child.name = h.child_name
    """
_IS_BY_USER = """
    h.did_created_at = d.created_at AND h.did_created_at <> h.created_at
    AND (child.availability IS NULL OR child.availability <> 'L')
    AND (child.expired_at IS NULL OR child.expired_at > h.deleted_at) AND child.updated_at <= h.deleted_at
    """
"""A child that has changed since the detach may have been lost or expired at that time."""
_CLOCKS_DIFFER = timedelta(minutes=10)
"""How far the clock of the undertaker may be ahead."""
_COLUMNS = {*fields.METADATA, *(fields.JSON_PREFIX + name for name in later_columns.HERE)} - {"events"}
"""The columns that only users clear. Rucio computes `events` itself."""


def doubtful(tx: RucioTransaction, removed: Collection[Key]) -> set[Key]:
    """Returns those of `removed` that are part of another home's open data, and that a daemon may
    have removed. The fields of a DID that is removed itself are not among them."""
    if not removed or not tx.catalogue.rulings.granted_scopes(tx.me):
        return set()
    dids = {key for key in removed if isinstance(key, Did)}
    values = {key for key in removed if isinstance(key, Attribute) and _is_metadata(key.field) and key.fact not in dids}
    links = {key for key in removed if isinstance(key, (Attachment, Constituent))}
    holding = _holding(tx, _shown_links_of(tx, dids))
    parts = {*values, *holding, *_holding(tx, links.intersection(tx.catalogue.entries(links)))}
    records, open_data = _foreign_open_data(tx, dids.union(did_of(fact_of(key)) for key in parts))
    in_doubt = {key for key in parts if did_of(fact_of(key)) in open_data} | (dids & records)
    if not in_doubt:
        return set()

    listed = withheld.of(tx.connection, set(map(fact_of, in_doubt)))
    confirmed = {row.fact for row in listed if row.code == withheld.CONFIRMED}
    stated = {key for key, slot in tx.catalogue.waiting_statements(tx.me, in_doubt).items() if slot.retract}
    in_doubt = {key for key in in_doubt - stated - made_by_users(tx, in_doubt) if fact_of(key) not in confirmed}
    held = {link.child for link in holding & in_doubt}
    held -= {row.fact for row in withheld.of(tx.connection, held) if row.code == withheld.CONFIRMED}
    return {*in_doubt.intersection(removed), *held}


def as_still_public(key: Key) -> Withheld:
    """Returns the row that lists a doubtful removal."""
    reason = "it has gone here, and is still public: a daemon may have removed it from the open data of another home"
    return withheld_for(key, withheld.STILL_PUBLIC, reason)


def as_of_others(link: Key) -> Withheld:
    """Returns the row that lists an own link which another instance has stated too."""
    reason = "it has gone here, but stays at all other members, since another member has published it too"
    return withheld_for(link, withheld.STATED_BY_OTHERS, reason)


def confirm(tx: RucioTransaction, rows: Collection[Withheld]) -> None:
    """Lets the next drain publish what these rows list: doubtful removals, or barred values."""
    facts = {row.fact for row in rows}
    others = set(withheld.of(tx.connection, facts)).difference(rows)
    withheld.forget(tx.connection, facts)
    confirmed = (row._replace(code=withheld.CONFIRMED, reason="the operator has confirmed it") for row in rows)
    withheld.add(tx.connection, [*confirmed, *(row for row in others if row.digest)])
    outbox.capture_again(tx.connection, facts, tx.me.name)


def _holding(tx: RucioTransaction, links: set[ContentLink]) -> set[ContentLink]:
    """Returns the links by which foreign open data can hold their children. Of the own scopes they
    hold no record, and only what this instance has attached, or any member could keep it public."""
    to_own = {link for link in links if tx.charter.is_home(tx.me, link.child.scope)}
    records = _records(tx, {link.child for link in to_own})
    to_content = {link for link in to_own if link.child not in records}
    within_own = {link for link in to_content if tx.charter.is_home(tx.me, did_of(link).scope)}
    return (links - to_own) | within_own | tx.signed_here(to_content - within_own)


def _records(tx: RucioTransaction, dids: set[Did]) -> set[Did]:
    entries = tx.catalogue.entries(dids)
    return {did for did in dids if isinstance(entry := entries.get(did), DidEntry) and entry.opendata}


def _is_metadata(field: str) -> bool:
    return field in _COLUMNS or field.startswith(fields.JSON_PREFIX)


def _foreign_open_data(tx: RucioTransaction, dids: set[Did]) -> tuple[set[Did], set[Did]]:
    """Returns the records of other homes at or above `dids`, and these with what lies between."""
    links, seen, level = set[ContentLink](), set(dids), dids
    while level:
        links |= _holding(tx, _shown_links_of(tx, level))
        level = set(map(did_of, links)) - seen
        seen |= level
    records = _records(tx, {did for did in seen if not tx.charter.is_home(tx.me, did.scope)})
    return records, reached_from(records, children_by_parent(tx.inheritance.passing(links)))


def _shown_links_of(tx: RucioTransaction, dids: set[Did]) -> set[ContentLink]:
    """Returns the links by which the catalogue shows `dids` in collections and archives."""
    stated: set[Key] = {key for about in tx.catalogue.about(dids).values() for key in about.slots}
    stated.update(tx.catalogue.packed.entries_of(dids))
    links = {key for key in stated if isinstance(key, (Attachment, Constituent))}
    return links.intersection(tx.catalogue.entries(links))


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
    """Returns the DIDs that have not expired, are still in all their collections, and were not
    deleted and made again by a local account."""
    proxies = proxy_accounts(tx.charter)
    entries = {did: entry for did, entry in tx.catalogue.entries(dids).items() if isinstance(entry, DidEntry)}
    made_here = {did for did, entry in entries.items() if entry.origin == tx.me.name}
    records = {did for did, entry in entries.items() if entry.opendata} & made_here
    made_here -= {did for did, row in tx.rows.read_states(dids & records).items() if row.opendata is None}
    columns, now = "d.scope, d.name, d.account, d.expired_at", datetime.now(timezone.utc).replace(tzinfo=None)
    originals = set[Did]()
    for scope, name, account, expired_at in look_up(tx.session, columns, "dids d", _DID, list(map(names_of, dids))):
        did = Did(external(scope), name)
        is_alive = expired_at is None or datetime.fromisoformat(str(expired_at)) > now + _CLOCKS_DIFFER
        if is_alive and (account in proxies or did in made_here):
            originals.add(did)
    links = {link for link in _shown_links_of(tx, originals) if isinstance(link, Attachment)}
    return originals - {link.child for link in links - tx.rows.read(links).keys()}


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
    for table, stored_there in (("did_meta", json_keys), (DOCUMENTS.name, documents)):
        names = {names_of(did_of(key.fact)) for key in stored_there}
        rows = look_up(tx.session, "d.scope, d.name", f"{table} d", _DID, names)
        with_row = {Did(external(scope), name) for scope, name in rows}
        cleared.update(key for key in stored_there if key.fact in with_row)
    return cleared
