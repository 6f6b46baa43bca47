"""Checks whether a foreign collection is whole here, at any depth.

That reads all its content, so it goes a page at a time, and can take many rounds. It covers what
the collection had when the check began. What is attached later arrives as any other change.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple, Optional

from rucio.db.sqla.models import DataIdentifierAssociation as Link
from sqlalchemy import func, select

from nsync import Did, Namespace
from nsync.follower import own_content
from nsync.follower.choice import OPTION
from nsync.follower.site import PAGE_DIDS, READS_PER_WRITE, Site, at, child_of, did_of, pages
from nsync.follower.state import Code


class Flaw(NamedTuple):
    """Why a collection is not whole."""

    text: str
    code: Code = Code.NOT_WHOLE


class ContentCheck:
    """The check of one collection. `namespace` is no snapshot, since it must outlive the round."""

    def __init__(self, namespace: Namespace, collection: Did, must_publish: bool) -> None:
        self._namespace = namespace
        self._own_search = own_content.Search(collection) if must_publish else None
        self._unread, self._seen = [collection], {collection}
        self._page_sizes = self._compare_all()
        self.flaw: Optional[Flaw] = None
        """What is wrong with the content here."""

    def compare_page(self, site: Site) -> Optional[int]:
        """Compares the next page, and returns its size. Returns None when the check has ended."""
        self._site = site
        return None if self.flaw is not None else next(self._page_sizes, None)

    def _compare_all(self) -> Iterator[int]:
        while self._unread:
            collection, stated_count = self._unread.pop(), 0
            for page_size in self._find_missing(collection):
                stated_count += page_size
                yield page_size
            # A collection can have more than the namespace shows, as below a rule. That does no
            # harm, unless its home has withdrawn it.
            count = select(func.count()).select_from(Link).where(*at(Link, self._site.key(collection)))
            if self._site.session.execute(count).scalar() != stated_count:
                yield from self._find_withdrawn(collection)
            yield READS_PER_WRITE  # even an empty collection takes its queries
        # This comes last, since local users may change their content at any time.
        if (search := self._own_search) is not None and search.top in self._site.above_own():
            yield from iter(lambda: search.read_page(self._site), None)
            if search.private is not None:
                self.flaw = Flaw(own_content.flaw_text(self._site, search.private), Code.OWN_PRIVATE)

    def _find_missing(self, collection: Did) -> Iterator[int]:
        try:
            content = self._namespace.content(collection)
        except KeyError:
            self.flaw = Flaw(f"{collection} has just left the shared namespace")
            content = iter(())
        all_links = select(Link.scope, Link.name, Link.child_scope, Link.child_name)
        for page in pages(content):
            # Asked by child alone, or the database might read the whole collection each time.
            links = self._site.rows(all_links, Link.child_scope, Link.child_name, dict(page))
            attached = {child_of(link) for link in links if did_of(link) == collection}
            for child, entry in page:
                if not self._site.scopes.is_chosen(child.scope):
                    self.flaw = Flaw(
                        f"it contains {child}, whose scope is not followed; add {child.scope} to {OPTION}",
                        Code.NOT_CHOSEN,
                    )
                    break
                if child not in attached:
                    self.flaw = Flaw(f"{child} is missing in {collection}")
                    break
                if entry.did_type != "FILE" and child not in self._seen:
                    self._seen.add(child)
                    self._unread.append(child)
            yield len(page)

    def _find_withdrawn(self, collection: Did) -> Iterator[int]:
        in_collection = at(Link, self._site.key(collection))
        child_scopes = self._site.session.scalars(select(Link.child_scope).where(*in_collection).distinct()).all()
        for scope in child_scopes:
            children = select(Link.child_scope, Link.child_name).where(*in_collection, Link.child_scope == scope)
            children = children.order_by(Link.child_name).limit(PAGE_DIDS)
            page = self._site.session.execute(children).all()
            while page:
                if withdrawn := self._site.namespace.withdrawn(map(child_of, page)):
                    self.flaw = Flaw(f"{min(withdrawn)} is withdrawn, and still in {collection}")
                yield len(page)
                page = self._site.session.execute(children.where(Link.child_name > page[-1].child_name)).all()
