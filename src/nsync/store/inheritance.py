"""Decides through which links a DID inherits an open-data state (R5.9).

Any member may attach any shared DID to its own collections (R5.5). But only the home of a DID
decides whether it is public. So a link passes a state on to its child only if

    the child's home owns the parent too, or
    the child's home has made the link, or
    the child's home has granted `publish` to the instance that has made it.

Sharing, readers, search, counts and mirrors all ask here. The catalogue shows the other links too.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Optional, Protocol, TypeVar, Union

from nsync.core.catalogue.readings import SlotReader
from nsync.core.charter.charter import Charter, Instance
from nsync.core.namespace.keys import Attachment, Constituent, Did, Scope, did_of
from nsync.store.transaction import Transaction

PUBLISH = "publish"

ContentLink = Union[Attachment, Constituent]
AnyLink = TypeVar("AnyLink", bound=ContentLink)


class LinkJudge(Protocol):
    """Returns the links that pass a state on."""

    def __call__(self, links: Collection[AnyLink], /) -> set[AnyLink]: ...


class Inheritance:
    """Judges the links in the rows of one Rucio, for one state of the logs and the charter. It
    reads nothing for links among the DIDs of this organisation."""

    def __init__(self, tx: Transaction, me: Optional[Instance]) -> None:
        """Without `me`, each link within one organisation passes, whether it is signed or not."""
        self._tx = tx
        self._me = me
        self._homes: dict[str, Optional[str]] = {}
        self._may_pass: dict[tuple[str, str], bool] = {}

    @property
    def charter(self) -> Charter:
        """Returns the charter that names the homes."""
        return self._tx.charter

    def crosses(self, parent_scope: str, child_scope: str) -> bool:
        """Tells whether a link between these scopes has different homes at its ends."""
        return self._home(parent_scope) != self._home(child_scope)

    def is_foreign(self, scope: str) -> bool:
        """Tells whether local users need a grant to change the collections of a scope."""
        return self._me is not None and self._home(scope) != self._me.organisation

    def has_other_home(self, scope: str) -> bool:
        """Tells whether a scope belongs to another member, rather than to this one or to none."""
        return self.is_foreign(scope) and self._home(scope) is not None

    def of_other_members(self, links: Iterable[AnyLink]) -> set[AnyLink]:
        """Returns the links in other members' collections that only other members have made."""
        makers = self._makers([link for link in links if self.has_other_home(did_of(link).scope)])
        own = self._me and self._me.organisation
        return {link for link, its in makers.items() if its and all(maker.organisation != own for maker in its)}

    def passing(self, links: Iterable[AnyLink], are_foreign_shown: bool = False) -> set[AnyLink]:
        """Returns those of `links` that pass a state on. `are_foreign_shown`: the catalogue is
        known to show those in other members' collections, so they are not looked up again."""
        certain, foreign, crossing = set[AnyLink](), set[AnyLink](), set[AnyLink]()
        for link in links:
            parent = did_of(link)
            if self.crosses(parent.scope, link.child.scope):
                crossing.add(link)
            elif are_foreign_shown and self.has_other_home(parent.scope):
                certain.add(link)
            elif self.is_foreign(parent.scope):
                foreign.add(link)
            else:
                certain.add(link)
        return certain | self._signed_or_allowed(foreign) | self._by_will_of_home(crossing)

    def may_pass(self, parent_scope: str, child_scope: str) -> bool:
        """Tells by the grants alone whether any link between two scopes can pass a state on to a
        shared DID. Most often none can, and then no statement is read."""
        scopes = (parent_scope, child_scope)
        if scopes not in self._may_pass:
            home, rulings = self.charter.home(child_scope), self._tx.catalogue.rulings
            instances = (instance for instance in self.charter.instances if home and instance.organisation == home.name)
            self._may_pass[scopes] = (
                not self.crosses(*scopes)
                or any(rulings.may_count(instance.author, Scope(parent_scope)) for instance in instances)
                or bool(self.publish_grants(child_scope))
            )
        return self._may_pass[scopes]

    def publish_grants(self, scope: str) -> list[tuple[str, str]]:
        """Returns the instance and the prefix of each grant of `publish` that is in effect in a
        scope."""
        home = self.charter.home(scope)
        grants = set()
        for recorded in () if home is None else self._tx.branches.grants_of(home, scope):
            grant = recorded.grant
            if PUBLISH in grant.verbs and not recorded.revocations:
                grants.add((grant.to, grant.prefix))
        return sorted(grants)

    def _signed_or_allowed(self, links: set[AnyLink]) -> set[AnyLink]:
        """Leaves out what local users have put into foreign collections without a grant."""
        if not links:
            return set()
        shown = self._tx.catalogue.entries(links)
        return {link for link in links if link in shown or self._may_attach(link)}

    def _by_will_of_home(self, links: set[AnyLink]) -> set[AnyLink]:
        """Returns those links between two homes that the child's home has made or allowed."""
        possible = {link for link in links if self.may_pass(did_of(link).scope, link.child.scope)}
        passing = set()
        for link, makers in self._makers(possible).items():
            if any(self._may_publish(maker, link.child) for maker in makers):
                passing.add(link)
        # A child that was never shared is a local row, whatever its scope is. The drain decides
        # whether it may leave, and lists it as withheld if not.
        local = {link for link in links - passing if self._may_attach(link)}
        never_shared = self._never_shared({link.child for link in local})
        return passing | {link for link in local if link.child in never_shared}

    def _never_shared(self, dids: set[Did]) -> set[Did]:
        catalogue = self._tx.catalogue
        unshown = dids.difference(catalogue.outlines(dids)) if dids else dids
        return {did for did, about in catalogue.about(unshown).items() if not about.claims} if unshown else set()

    def _makers(self, links: Collection[AnyLink]) -> dict[AnyLink, list[Instance]]:
        """Returns for each link the instances whose statements about it are in effect. If there are
        none, local users have made it."""
        if not links:
            return {}
        catalogue = self._tx.catalogue
        reader, slots = SlotReader(catalogue.rulings), catalogue.slots(links)
        makers = {}
        for link in links:
            authors = [self.charter.by_author(slot.dot.author) for slot in reader.standing(link, slots.get(link, ()))]
            if not authors and self._may_attach(link):
                authors = [self._me]
            makers[link] = [author for author in authors if author is not None]
        return makers

    def _may_attach(self, link: ContentLink) -> bool:
        return self._me is not None and self._tx.catalogue.rulings.may_say(self._me, link, False, True)

    def _may_publish(self, instance: Instance, did: Did) -> bool:
        """The instances of a home may do everything in its scopes."""
        return self._tx.catalogue.rulings.may(instance, did.scope, did.name, PUBLISH).effective

    def _home(self, scope: str) -> Optional[str]:
        if scope not in self._homes:
            home = self.charter.home(scope)
            self._homes[scope] = None if home is None else home.name
        return self._homes[scope]


def children_by_parent(links: Iterable[ContentLink]) -> dict[Did, set[Did]]:
    """Returns what each parent contains through these links."""
    children: dict[Did, set[Did]] = {}
    for link in links:
        children.setdefault(did_of(link), set()).add(link.child)
    return children


def reached_from(roots: Iterable[Did], children: Mapping[Did, set[Did]]) -> set[Did]:
    """Returns `roots` with all that they contain, at any depth."""
    reached: set[Did] = set()
    level = set(roots)
    while level:
        reached |= level
        level = {child for parent in level for child in children.get(parent, ())} - reached
    return reached
