"""Marks the rows that release 0.5.0 has written as the follower's own, once.

Without the mark, a suspension or a distance counts as the operator's, and stays. This is no step of
`rucio_bridge.upgrades`, since the follower's database has no nsync tables and no node.
"""

from __future__ import annotations

from rucio.db.sqla.models import Distance
from rucio.db.sqla.models import RSEAttrAssociation as Attribute
from sqlalchemy import update

from nsync import Did
from nsync.follower import changes, opendata
from nsync.follower.rses import StorageOptions
from nsync.follower.site import UNTOUCHED, Site, pages
from nsync.follower.state import Kind, State


def repair(site: Site, state: State, options: StorageOptions) -> None:
    """Sets the marks, unless the stored position says that they are set."""
    if not state.position.has_marks:
        _mark_suspensions(site, state)
        _mark_transfers(site, options)
        state.position.has_marks = True


def _mark_suspensions(site: Site, state: State) -> None:
    """Leaves out those that the follower had no reason for: the DID is PUBLIC at its home, fits
    here, and has no change that waits."""
    explained = {Did(misfit.scope, misfit.name) for misfit in state.misfits(Kind.COLLECTION)}
    if state.position.cursor is not None and (waiting := changes.read(site.namespace, state.position.cursor, None)):
        explained.update(waiting.dids)
    for page in pages(opendata.in_state(site, opendata.SUSPENDED)):
        public = {did for did, details in site.namespace.details(page).items() if details.entry.opendata == "PUBLIC"}
        followed = {did for did, row in site.did_rows(page).items() if site.is_followed(row)}
        opendata.mark_suspended(site, followed - (public - explained), opendata.SUSPENDED)


def _mark_transfers(site: Site, options: StorageOptions) -> None:
    """Marks those that have the values of the options."""
    if options.fts is None:
        return
    is_fts = (Attribute.key == "fts") & (Attribute.value == options.fts)
    for rse_ids in pages(site.rse_ids.values()):
        distances = update(Distance).where(Distance.src_rse_id.in_(rse_ids), Distance.distance == options.distance)
        for rows in (distances, update(Attribute).where(Attribute.rse_id.in_(rse_ids), is_fts)):
            site.session.execute(rows.values(updated_at=UNTOUCHED))
