"""Tells readers which organisations hold a DID. The numbers are those of `nsync copies`."""

from __future__ import annotations

from sqlalchemy import select

from nsync.clocks import wall_ms
from nsync.core.namespace import fields
from nsync.preservation.copies.count import Counting
from nsync.store import copies, schema
from nsync.store.copies import PublicDataset
from nsync.store.peers import running_nodes
from nsync.web.public.view import Located, PublicView


def counts(view: PublicView, found: Located) -> list[PublicDataset]:
    """Returns the count of a file, of a dataset, or of each dataset in a container.

    A stored count costs one row, however many files it is about. What the node has not counted
    since its last change is counted now.
    """
    if (me := view.charter.by_name(view.me)) is None or found.state == fields.SUSPENDED:
        return []
    counting = Counting(view.session, view.catalogue, me)
    types = {found.did: found.did_type}
    if found.did_type == fields.CONTAINER:
        types = dict.fromkeys(counting.datasets_in(found.did), fields.DATASET)
    stored = copies.of(view.session.connection(), types) if _is_current(view) else {}
    settled = {did: one for did, one in stored.items() if not one.is_due}
    rest = {did: kind for did, kind in types.items() if did not in settled}
    return [*settled.values(), *(counting.count(rest).values() if rest else ())]


def _is_current(view: PublicView) -> bool:
    """Tells whether a node runs, and has read all changes of this Rucio."""
    connection = view.session.connection()
    is_waiting = connection.execute(select(schema.outbox.c.kind).limit(1)).first() is not None
    return not is_waiting and any(one.runs(wall_ms()) for one in running_nodes.load(connection))
