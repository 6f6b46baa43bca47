"""Keeps Rucio's own public route from listing this site's data through a collection of another
member, while no server is known to filter that route (R9.4, ADR 71).

    the PUBLIC record above the data is     what waits
    that of another member                  its state: the row is *held* as SUSPENDED
    one that this site may suspend          the other member's link, which is parked

No changeset waits for that, and nothing of it is stated to peers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did, Fact
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables import opendata
from nsync.rucio_access.tables.staging import Stage
from nsync.rucio_bridge.incoming.collections import CollectionWriter
from nsync.rucio_bridge.incoming.keeping.keeper import Keeper
from nsync.rucio_bridge.incoming.removals import Removal
from nsync.rucio_bridge.status import exposure, parked, waiting_states
from nsync.rucio_bridge.status.exposure import Exposure
from nsync.rucio_bridge.status.parked import Batch

BATCH = Batch("links that Rucio's route would list")


class RouteReview(NamedTuple):
    """What a search of all rows has found to do."""

    crossings: Collection[Attachment] = ()
    """The links through which the route lists too much."""
    harmless: Collection[Did] = ()
    """The held records that can be PUBLIC again."""


def review(tx: RucioTransaction) -> RouteReview:
    """Searches below all PUBLIC and held records. It only reads."""
    held = waiting_states.held(tx.connection)
    if not exposure.is_unfiltered(tx.connection):
        return RouteReview(harmless=list(held))
    crossings = exposure.crossings_below(tx, {*opendata.public_dids(tx.connection), *held})
    exposures = list(exposure.through(tx, crossings))
    to_hold, to_park = _records_to_hold(tx, exposures), exposure.links_to_park(tx, exposures)
    return RouteReview(
        crossings={*to_park, *(found.crossing for found in exposures if found.top in to_hold)},
        harmless=list(held.keys() - {found.top for found in exposures}),
    )


def after_writing(tx: RucioTransaction, made_public: Collection[Did], now_ms: int) -> set[Fact]:
    """Guards what the changes of the catalogue have attached, or made PUBLIC. It runs in their
    transaction, so the route never lists that. Returns the facts whose rows it has changed."""
    if not exposure.is_unfiltered(tx.connection):
        return set()
    crossings = exposure.crossings_below(tx, made_public)
    for part in tx.catalogue.changes.parts(fields.ATTACHMENT):
        shown = [link for link, entry in part.items() if isinstance(link, Attachment) and entry is not None]
        crossings |= exposure.crossings_by(tx, shown)
    return guard(tx, crossings, now_ms)


def guard(tx: RucioTransaction, crossings: Collection[Attachment], now_ms: int) -> set[Fact]:
    """Ends the exposures through some links. Returns the facts whose rows it has changed."""
    exposures = list(exposure.through(tx, crossings))
    if not exposures:
        return set()
    if links := exposure.links_to_park(tx, exposures):
        _detach(tx, links, now_ms)
        parked.park_each(tx.session, BATCH, {link: reason for link, reason in links.items()}, now_ms)
    reasons = _records_to_hold(tx, [found for found in exposures if found.crossing not in links])
    # A locked row is left to the next review, since a suspension in this changeset must not wait.
    records = opendata.suspend_unlocked(tx.session, sorted(reasons))
    waiting_states.hold(tx.connection, {did: reasons[did] for did in records})
    return {*links, *records}


def _records_to_hold(tx: RucioTransaction, exposures: Iterable[Exposure]) -> dict[Did, str]:
    """Returns the PUBLIC rows that nsync has written for other members, each with its reason."""
    reasons = {found.top: found.reason for found in exposures if tx.inheritance.has_other_home(found.top.scope)}
    stated = opendata.public_among(tx.catalogue.entries(reasons))
    namesakes = parked.among(tx.session, stated, had_row=(False,))
    rows = tx.rows.read_states(stated.keys() - namesakes)
    return {did: reasons[did] for did, row in rows.items() if row.opendata == fields.PUBLIC}


def _detach(tx: RucioTransaction, links: Collection[Attachment], now_ms: int) -> None:
    """Removes the rows of links. Local rules keep the copies that they have protected (R5.8)."""
    stage = Stage(tx.session)
    keeper, collections = Keeper(tx, stage), CollectionWriter(tx.session, stage)
    collections.changed({link.parent for link in links})
    keeper.note_detaching(links)
    Removal(tx, stage).attachments(links)
    keeper.finish(BATCH.name, now_ms)
    collections.recount()
