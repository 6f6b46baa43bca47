"""Keeps foreign collections from publishing this site's own DIDs (R9.4).

Rucio's public route lists all files below a PUBLIC collection, and any member can put the site's
shared data into one. Local users can change these at any moment, also while no daemon runs. So
while that route is open, no foreign collection with an own DID below it is PUBLIC here.

The servers may have other options than this host. So even with a closed route, readers of the
namespace must get each own DID below a PUBLIC one. The feed of changes does not tell what local
users do, so that content is read again and again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Any, NamedTuple, Optional

from rucio.db.sqla.constants import DIDType
from sqlalchemy import Row

from nsync import Did, DidDetails, DidEntry
from nsync.follower import links, opendata
from nsync.follower.early_suspensions import locked_misfit
from nsync.follower.site import PAGE_DIDS, PUBLIC_ROUTE, READS_PER_WRITE, Site, is_same_content, pages
from nsync.follower.state import Code, Kind, Misfit, State


def is_shared(site: Site, row: Row[Any], entry: DidEntry) -> bool:
    """Tells whether a local row is the DID that the site has shared. What a grantee has made in the
    site's scopes is never written here, so a row of that name is a private one."""
    is_own = row.scope.external in site.scopes.own and entry.origin in site.scopes.own_instances
    return is_own and is_same_content(row, entry)


def flaw_text(site: Site, private: Did) -> str:
    """Says why a collection cannot be PUBLIC, and what resolves that."""
    if site.has_public_route:
        return (
            f"Rucio's public route would list your {private} through this collection, even if you take that DID back; "
            f"set '[api] endpoints_remove = {PUBLIC_ROUTE}' for your servers and this daemon, and restart them"
        )
    return (
        f"Rucio's public route would list {private} through this collection, although this site has not published it;"
        " publish that DID, or detach it, or ask the owner of the collection to detach it"
    )


class Search:
    """Looks for an own DID that readers do not get, in the local rows below one DID. It goes a page
    at a time, and can take many rounds."""

    def __init__(self, top: Did) -> None:
        self.top = top
        self.private: Optional[Did] = None
        """The DID that it has found."""
        self._unread: list[_Place] = []
        self._seen: set[Did] = set()
        self._has_begun = False

    def read_page(self, site: Site) -> Optional[int]:
        """Checks the next page, and returns its cost in DIDs. Returns None when it has ended."""
        if not self._has_begun:
            self._has_begun, page = True, [self.top]
        elif self._unread and self.private is None:
            place = self._unread.pop()
            page = links.content(site, place.collection, place.after, with_foreign_files=place.is_own)
            if page:
                self._unread.append(place._replace(after=page[-1]))
        else:
            return None
        rows = site.did_rows(page)
        own = {did: row for did, row in rows.items() if not site.is_followed(row)}
        self.private = min(own.keys() - _published(site, own), default=None)
        for did, row in rows.items():
            if row.did_type != DIDType.FILE and did not in self._seen and (did in own or did in site.above_own()):
                self._seen.add(did)
                self._unread.append(_Place(did, is_own=did in own))
        return max(len(page), READS_PER_WRITE)  # even an empty page takes its queries


class _Place(NamedTuple):
    collection: Did
    is_own: bool
    after: Optional[Did] = None


def _published(site: Site, rows: dict[Did, Row[Any]]) -> set[Did]:
    """Returns those local rows that readers of the namespace get. A suspension here counts at once,
    before the import has passed it on. With an open route, none counts."""
    if not rows or site.has_public_route:
        return set()
    shown = site.namespace.details(did for did in rows if did.scope in site.scopes.own)
    suspended = {did for did, state in opendata.states(site, rows).items() if state == opendata.SUSPENDED}
    shared = {did: details for did, details in shown.items() if is_shared(site, rows[did], details.entry)}
    return _public(site, shared) - suspended


def _public(site: Site, shown: dict[Did, DidDetails]) -> set[Did]:
    """Returns those that are PUBLIC, or inherit that from the site's own collections (R5.9)."""
    without_state = {did: details.parents for did, details in shown.items() if details.entry.opendata is None}
    public_parents: set[Did] = set()
    for page in pages({did for parents in without_state.values() for did in parents if did.scope in site.scopes.own}):
        above = site.namespace.details(page)
        public_parents |= _public(site, {did: above[did] for did in above if above[did].entry.did_type != "FILE"})
    public = {did for did, details in shown.items() if details.entry.opendata == "PUBLIC"}
    public.update(did for did, parents in without_state.items() if not public_parents.isdisjoint(parents))
    return public - site.namespace.withdrawn(public)


def first_private(site: Site, top: Did) -> Optional[Did]:
    """Does a whole search in this round."""
    search = Search(top)
    while search.read_page(site) is not None:
        pass
    return search.private


def own_public_above(site: Site, did: Did) -> Optional[Did]:
    """Returns a PUBLIC collection of the site that contains `did`. The follower cannot suspend
    that one."""
    return min(_public_here(site, site.with_ancestors([did])).own, default=None)


class _PublicRows(NamedTuple):
    foreign: set[Did]
    own: set[Did]


def _public_here(site: Site, dids: Iterable[Did]) -> _PublicRows:
    rows = site.did_rows([did for did, state in opendata.states(site, dids).items() if state == opendata.PUBLIC])
    foreign = {did for did, row in rows.items() if site.is_followed(row)}
    return _PublicRows(foreign, rows.keys() - foreign)


def suspend_above(site: Site, attached: Collection[tuple[Did, Did]]) -> None:
    """Suspends what has gained own DIDs by new links, each a parent and an own DID or a collection.
    It is PUBLIC again once its content is checked, which is usually in the same transaction."""
    holders = {parent for parent, child in attached if child.scope in site.scopes.own}
    site.holders |= holders
    if attached:
        site.forget_above_own()
    gained = holders.union(parent for parent, child in attached if child in site.above_own())
    opendata.suspend(site, site.with_ancestors(gained))


class Watch:
    """Passes over the PUBLIC collections that contain own DIDs, and suspends those that list too
    much. It outlives a round."""

    def __init__(self) -> None:
        self._searches: list[Search] = []
        self._is_urgent = self._is_next_urgent = False

    def hurry(self) -> None:
        """Asks for a whole pass without pauses, since the site's content may have changed."""
        self._is_next_urgent = True

    def is_done(self) -> bool:
        """Tells whether the rest of its work can wait for later rounds."""
        return not (self._is_urgent or self._is_next_urgent)

    def read_some(self, site: Site, state: State) -> Iterator[Did]:
        """Does one round's part of a pass. Yields the foreign collections which a PUBLIC collection
        of the site contains, and whose own DIDs must therefore be detached."""
        if not self._searches:
            self._searches = [Search(did) for did in sorted(_watched(site), reverse=True)]
            self._is_urgent, self._is_next_urgent = self._is_next_urgent, False
        reads_left = max(site.reads_max // READS_PER_WRITE, PAGE_DIDS) if self.is_done() else site.reads_max
        while self._searches and reads_left > 0:
            search = self._searches[-1]
            if (cost := search.read_page(site)) is not None:
                reads_left -= cost
                continue
            self._searches.pop()
            if search.private is not None:
                _suspend(site, state, search.top, search.private)
                if search.top in site.holders and own_public_above(site, search.top) is not None:
                    yield search.top
        self._is_urgent &= bool(self._searches)


def _watched(site: Site) -> set[Did]:
    public = _public_here(site, site.above_own())
    if not public.own:
        return public.foreign
    return public.foreign.union(holder for holder in site.holders if own_public_above(site, holder) is not None)


def _suspend(site: Site, state: State, top: Did, private: Did) -> None:
    """Suspends a collection with all above it. As misfits, they are tried again later."""
    public = _public_here(site, site.with_ancestors([top])).foreign
    locked = opendata.suspend(site, public, waits=False)
    reason = f"it is not PUBLIC here, since {flaw_text(site, private)}"
    misfits = [Misfit(Kind.COLLECTION, did.scope, did.name, Code.OWN_PRIVATE, reason) for did in public - locked]
    state.replace(Kind.COLLECTION, [], [*misfits, *map(locked_misfit, locked)])
