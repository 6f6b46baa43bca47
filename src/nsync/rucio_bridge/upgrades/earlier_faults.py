"""Repairs or names what the drain of nsync 0.5.0 and older has left behind (R7.10, ADR 62).

a withdrawn file that is still shared             the audit retracts it
content that was signed in spite of a withdrawal  leaves, as a further part of that
a hidden link or a state whose row has gone       the audit retracts it, if it was signed here
a detached file that nsync has attached again     is named; only users change the home's rows
"""

from __future__ import annotations

import json
import logging
from collections.abc import Collection
from enum import Enum
from typing import NamedTuple

from sqlalchemy import Connection, select, text

from nsync.core.catalogue.readings import open_data_key
from nsync.core.namespace.keys import Attachment, Did, did_of
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.content_links import links_from
from nsync.rucio_access.tables.lookup import Search, look_up, names_of
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.capture import audit, outbox
from nsync.rucio_bridge.outgoing.sharing import Sharing
from nsync.rucio_bridge.status import withdrawal_parts
from nsync.store import schema, withdrawn
from nsync.store.sql import named_values
from nsync.store.sql.queries import chunks, using_indexes

LOG = logging.getLogger(__name__)

STORED = "faults of earlier drains"
"""The name of the stored list of cases."""
_CAME_BACK = Search(
    "c.scope, c.name, c.child_scope, c.child_name",
    """
    dids d JOIN contents_history h ON h.scope = d.scope AND h.name = d.name AND NOT d.is_open
    JOIN contents c ON c.scope = h.scope AND c.name = h.name AND c.child_scope = h.child_scope
    AND c.child_name = h.child_name AND c.created_at > d.closed_at
    """,
    ("d.scope", "d.name"),
)
"""Finds detached links that were written into a closed collection, which no user can do."""
_LINK = ("c.scope", "c.name", "c.child_scope", "c.child_name")


class Cause(str, Enum):
    """How data have left. The values are stored."""

    CAME_BACK = "came-back"
    """A user had detached the DID from the collection."""
    TOOK_STATE = "took-state"
    """The private DID had the open-data state of an erased one."""
    LACKS_STATE = "lacks-state"
    """It may have, but another database has signed that state."""


class Leak(NamedTuple):
    """One case for `nsync status`."""

    cause: Cause
    did: Did
    collection: Did
    """The DID itself, unless it came back into one."""
    attached_at: str = ""
    """The date of that link's row. A user who attaches the DID anew makes another row."""


def repair(tx: RucioTransaction) -> None:
    """Stores the cases to name, and requests the parts and the audit that retract the rest. Call it
    before a drain, which would retract what it has to name."""
    if not any(tx.branches.own_branch(key.author) is not None for key in tx.me.keys):
        return  # this database has signed nothing
    sharing = Sharing(tx)
    with using_indexes(tx.connection):
        leaks = _find_leaks(tx, sharing)
        for did, _ in list(withdrawn.listing(tx.connection)):
            _complete_withdrawal(tx, did, sharing.scopes)
    audit.request(tx.connection, audit.UPGRADED)
    cases = [(leak.cause, leak.did.names, leak.collection.names, leak.attached_at) for leak in sorted(leaks)]
    named_values.write(tx.connection, STORED, json.dumps(cases).encode())


def _find_leaks(tx: RucioTransaction, sharing: Sharing) -> list[Leak]:
    collections = select(schema.did.c.scope, schema.did.c.name).where(text("type IN ('C', 'D')"))
    records = select(schema.record.c.scope, schema.record.c.name)  # a file can be one too
    dids = {Did(*row) for query in (collections, records) for row in tx.connection.execute(query)}
    leaks = []
    for own in chunks([did for did in sorted(dids) if tx.charter.is_home(tx.me, did.scope)]):
        leaks += _with_dates(tx, _came_back(tx, own))
        lacking = sharing.lacking_their_state(set(own))
        for did in lacking - outbox.changed_twice(tx.connection, lacking):  # no drain has read these yet
            if not tx.signed_here([open_data_key(did)]):
                leaks.append(Leak(Cause.LACKS_STATE, did, did))
            elif did.scope not in sharing.scopes:
                leaks.append(Leak(Cause.TOOK_STATE, did, did))
    return leaks


def _came_back(tx: RucioTransaction, collections: Collection[Did]) -> set[Attachment]:
    return tx.signed_here({link for links in links_from(tx.session, (_CAME_BACK,), collections) for link in links})


def _with_dates(tx: RucioTransaction, links: Collection[Attachment]) -> list[Leak]:
    """Returns a case for each of these links that has a row."""
    by_names = {(*names_of(link.parent), *names_of(link.child)): link for link in links}
    leaks = []
    for *names, created_at in look_up(
        tx.session, f"{', '.join(_LINK)}, c.created_at", "contents c", _LINK, list(by_names)
    ):
        link = by_names[tuple(names)]
        leaks.append(Leak(Cause.CAME_BACK, link.child, link.parent, str(created_at)))
    return leaks


def _complete_withdrawal(tx: RucioTransaction, top: Did, shared_scopes: set[str]) -> None:
    """Lets the content of `top` leave that is shared although no record or scope holds it."""
    if tx.catalogue.entries([top]):
        LOG.warning("%s is withdrawn and was still shared; it leaves now", top)
        return
    retracted_ms = {slot.stamp.ms for slot in tx.catalogue.slots([top]).get(top, ()) if slot.retract}
    level, seen = {top}, {top}
    while level:
        parents, level = level, set()
        for links in tx.rows.content_of(parents):
            own = {link.child for link in links if tx.charter.is_home(tx.me, link.child.scope)}
            shared = tx.visibility(Audience.GUEST).above_each(own)
            level |= own - shared.keys() - seen
            orphans = tx.signed_here(
                [did for did in shared if shared[did].state is None and did.scope not in shared_scopes]
            )
            proven = {did for did in sorted(orphans) if _has_ignored_withdrawal(tx, did, top, retracted_ms)}
            for part in chunks([link for link in links if link.child in proven], audit.ROOTS_MAX):
                withdrawal_parts.add(tx.connection, withdrawal_parts.LEAVES, set(map(did_of, part)), part)
        seen |= level


def _has_ignored_withdrawal(tx: RucioTransaction, did: Did, top: Did, retracted_ms: set[int]) -> bool:
    """Tells whether the changeset that retracted `top` has signed `did`, or whether `did` has left
    and come back since. Any other DID may be one of a formerly shared scope. Logs the case."""
    since_ms = withdrawn.since_ms(tx.connection, top)
    slots = [statement.slot for statement, _ in tx.catalogue.history(did) if statement.slot.stamp.ms >= since_ms]
    is_proven = any(slot.retract or slot.stamp.ms in retracted_ms for slot in slots)
    if is_proven:
        LOG.warning("%s was shared although %s is withdrawn; it leaves now", did, top)
    elif slots:
        LOG.warning("%s lies in the withdrawn %s, and stays shared; if it should not, withdraw it too", did, top)
    return is_proven


def stored_leaks(connection: Connection) -> list[Leak]:
    """Returns the cases that `repair` has found."""
    cases = json.loads(named_values.read(connection, STORED) or b"[]")
    return [Leak(Cause(cause), Did(*did), Did(*collection), date) for cause, did, collection, date in cases]


def unsettled(tx: RucioTransaction, leaks: Collection[Leak]) -> list[Leak]:
    """Leaves out what was withdrawn, detached, erased or published since."""
    sharing = Sharing(tx)
    dids = {leak.did for leak in leaks}
    dids -= sharing.withdrawn(dids)
    shown = tx.catalogue.entries(dids)
    private = {did for did, row in tx.rows.read_states(dids).items() if row.opendata is None and did not in shown}
    lacking = sharing.lacking_their_state(dids)
    present = set(_with_dates(tx, [Attachment(leak.collection, leak.did) for leak in leaks if leak.did in dids]))
    for did in private | lacking:
        content = {link.child for links in tx.rows.content_of([did]) for link in links}
        if not content or content - sharing.withdrawn(content):
            present.add(Leak(Cause.TOOK_STATE, did, did))
    present.update(Leak(Cause.LACKS_STATE, did, did) for did in lacking)
    return [leak for leak in leaks if leak in present]
