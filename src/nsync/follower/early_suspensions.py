"""Suspends what is no longer PUBLIC at its home, or holds withdrawn data, and lists what keeps such
data here. It runs ahead of all other work, and waits for no lock.

It reads the feed of changes. If a change is too large for a round, or the feed cannot say what has
changed, it reviews all that is PUBLIC here instead, since that can go on after any name.

To do it twice does no harm. A later task makes a DID PUBLIC again, once that is right.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Optional

from rucio.db.sqla.constants import DIDType

from nsync import Did, DidEntry, Namespace
from nsync.follower import opendata, withdrawals
from nsync.follower.site import READS_PER_WRITE, Site, pages
from nsync.follower.state import Code, Kind, Misfit, Position, State

LOG = logging.getLogger(__name__)

BESIDE_S = 5.0
"""How often it runs beside a round that takes longer."""
_LOCKED = "it must be suspended, but a transaction in this Rucio locks its open-data state; end that transaction"


def write(site: Site, state: State, position: Position) -> None:
    """Hides among the DIDs that one round may read, and moves `position` past them."""
    if waiting := locked(state):
        state.replace(Kind.COLLECTION, [did.names for did in waiting], [])
        _suspend(site, state, waiting)
    if not position.must_review or position.suspensions_cursor is None:
        _read_feed(site, state, position)
    if position.must_review:
        _review(site, state, position)


def is_done(position: Position, namespace: Namespace) -> bool:
    """Tells whether nothing can be left to hide, except what is `locked`."""
    return not position.must_review and position.suspensions_cursor == namespace.cursor()


def locked(state: State) -> set[Did]:
    """Returns the DIDs that could not be suspended."""
    return {Did(misfit.scope, misfit.name) for misfit in state.misfits(Kind.COLLECTION) if misfit.code == Code.LOCKED}


@contextmanager
def beside(hide: Callable[[], bool]) -> Iterator[None]:
    """Calls `hide` in a thread while the block runs, again at once if it is not done. SQL has no
    common way to limit the wait for a row or a partition, so a round may stand still for hours."""
    ended = threading.Event()

    def repeat() -> None:
        is_idle = True
        while not ended.wait(BESIDE_S if is_idle else 0):
            try:
                is_idle = hide()
            except Exception:  # whatever it is, the next try may work
                is_idle = True
                LOG.exception("new suspensions could not be written while the follower was busy; it tries again")

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def _read_feed(site: Site, state: State, position: Position) -> None:
    """Reads changes until the round is full, or one of them needs a review."""
    reads = 0
    for change in site.namespace.changes(since=position.suspensions_cursor):
        position.suspensions_cursor = change.cursor
        if change.read_all:
            position.must_review = site.has_met_withdrawal = site.has_met_own = True
            return
        changed = list(islice(change.dids("all"), site.reads_max + 1))
        site.has_met_own |= len(changed) > site.reads_max or any(did.scope in site.scopes.own for did, _ in changed)
        withdrawn = {}
        for page in pages(did for did, entry in changed if entry is None):
            withdrawn.update(_hide_withdrawn(site, state, page))
        if _lacks_content(site, withdrawn):
            position.compared_at_s = position.retry_at_s = 0
        if len(changed) > site.reads_max:
            position.must_review = True
            return
        # Most changed DIDs are files without a state. They need no query.
        for page in pages(did for did, entry in changed if _may_have_ended(entry)):
            _suspend(site, state, set(page))
        reads += max(len(changed), READS_PER_WRITE)  # a small change still takes its queries
        if reads >= site.reads_max:
            return


def _lacks_content(site: Site, withdrawn: dict[Did, Did]) -> bool:
    """Tells whether a change withdraws a collection whose content had left before. Only a
    comparison of everything finds that content."""
    alone = set(withdrawn.values()) - {named for did, named in withdrawn.items() if did != named}
    return any(site.is_followed(row) and row.did_type != DIDType.FILE for row in site.did_rows(alone).values())


def _may_have_ended(entry: Optional[DidEntry]) -> bool:
    """A collection without a state may have the name of open data that were erased."""
    return entry is None or entry.opendata == "SUSPENDED" or (entry.opendata is None and entry.did_type != "FILE")


def _review(site: Site, state: State, position: Position) -> None:
    """Compares the next DIDs that are PUBLIC here with the namespace."""
    public_here = list(islice(opendata.in_state(site, opendata.PUBLIC, position.reviewed_until), site.reads_max))
    for page in pages(public_here):
        shown = site.details(page)
        still_public = {did for did, details in shown.items() if details.entry.opendata == "PUBLIC"}
        _suspend(site, state, set(page) - still_public)
        _hide_withdrawn(site, state, [did for did in page if did not in shown])
    position.must_review = len(public_here) == site.reads_max
    position.reviewed_until = public_here[-1] if position.must_review else None


def _hide_withdrawn(site: Site, state: State, gone: list[Did]) -> dict[Did, Did]:
    """Rucio lists all content of a PUBLIC collection, so that is hidden until it is detached.
    Returns what is withdrawn of `gone`."""
    if withdrawn := site.namespace.withdrawn_with(gone):
        site.has_met_withdrawal = True
        _suspend(site, state, site.with_ancestors(site.did_rows(withdrawn)))
        state.replace(Kind.DID, [], withdrawals.duties(site, withdrawn).values())
    return withdrawn


def _suspend(site: Site, state: State, dids: set[Did]) -> None:
    left = opendata.suspend(site, dids, waits=False)
    state.replace(Kind.COLLECTION, [], map(locked_misfit, left))


def locked_misfit(did: Did) -> Misfit:
    """Returns the misfit by which each round tries a suspension again."""
    return Misfit(Kind.COLLECTION, did.scope, did.name, Code.LOCKED, _LOCKED)
