"""Suspends what is no longer PUBLIC at its home. It runs ahead of all other work.

It reads the feed of changes. If a change is too large for a round, or the feed cannot say what has
changed, it reviews all that is PUBLIC here instead, since that can go on after any name.
"""

from __future__ import annotations

from itertools import islice

from rucio.db.sqla.models import OpenDataDid
from sqlalchemy import select

from nsync import Namespace
from nsync.follower import opendata
from nsync.follower.site import READS_PER_WRITE, Site, pages
from nsync.follower.state import Position


def write(site: Site, position: Position) -> None:
    """Writes the suspensions among the DIDs that one round may read."""
    if not position.must_review:
        _read_feed(site, position, site.reads_max)
    if position.must_review:
        _review(site, position, site.reads_max)


def are_written(position: Position, namespace: Namespace) -> bool:
    """Tells whether no suspension can be left."""
    return not position.must_review and position.suspensions_cursor == namespace.cursor()


def _read_feed(site: Site, position: Position, reads_max: int) -> None:
    """Reads changes until the round is full, or one of them needs a review."""
    reads = 0
    for change in site.namespace.changes(since=position.suspensions_cursor):
        changed = [] if change.read_all else list(islice(change.dids("all"), reads_max + 1))
        if change.read_all or site.namespace.withdrawn(did for did, entry in changed if entry is None):
            site.has_met_withdrawal = True
        if change.read_all or len(changed) > reads_max:
            # The review sees the present state, so it stands for all later changes too.
            position.must_review, position.suspensions_cursor = True, site.namespace.cursor()
            return
        # Most changed DIDs are files without a state. They need no query.
        ended = [did for did, entry in changed if entry is None or entry.opendata == "SUSPENDED"]
        for page in pages(ended):
            opendata.suspend(site, set(page))
        position.suspensions_cursor = change.cursor
        reads += max(len(changed), READS_PER_WRITE)  # a small change still takes its queries
        if reads >= reads_max:
            return


def _review(site: Site, position: Position, reads_max: int) -> None:
    """Compares the next DIDs that are PUBLIC here with the namespace."""
    query = select(OpenDataDid.scope, OpenDataDid.name).where(OpenDataDid.state == opendata.PUBLIC)
    public_here = list(islice(site.dids_after(query, OpenDataDid, position.reviewed_until), reads_max))
    for page in pages(public_here):
        shown = site.namespace.details(page)
        still_public = {did for did, details in shown.items() if details.entry.opendata == "PUBLIC"}
        opendata.suspend(site, set(page) - still_public)
    position.must_review = len(public_here) == reads_max
    position.reviewed_until = public_here[-1] if position.must_review else None
