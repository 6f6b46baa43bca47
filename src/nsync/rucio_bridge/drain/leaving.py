"""Finds the DIDs that leave the shared namespace although their rows stay at home (R7.10).

A DID leaves if the operator has withdrawn it. It also leaves if it was shared only because of its
parents, and it is detached from the last of them, or that one leaves itself. The drain then reads
such a DID, and each link to it, as if it had no row.

So *withdrawn* is what the operator has named, and *leaving* is that with all that goes along.
*Withheld* are those rows of it that others would expect, and which are listed for the operator.

A *link* is an attachment or a file in an archive, and `did_of(link)` is its parent.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Union

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace.keys import (
    Attachment,
    Attribute,
    Constituent,
    Did,
    Fact,
    did_of,
    ends_of,
)
from nsync.core.namespace.ops import Retract
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.archives import ARCHIVES
from nsync.rucio_access.tables.lookup import external, look_up, names_of
from nsync.rucio_access.tables.metadata import CONTENTS
from nsync.rucio_access.tables.visibility import Audience
from nsync.rucio_bridge.capture import withdrawal_parts
from nsync.rucio_bridge.capture.withdrawal_parts import PartPlan
from nsync.rucio_bridge.drain.sharing import Sharing, is_public, named_dids
from nsync.store.sql.fact_set import FactSet
from nsync.store.withheld import NO_FIELD, WITHDRAWN, Withheld

_PARENT, _CHILD = ("c.scope", "c.name"), ("c.child_scope", "c.child_name")


class Leaving:
    """Collects the DIDs that leave in one drain."""

    def __init__(self, tx: RucioTransaction, sharing: Sharing, plan: PartPlan) -> None:
        self._tx, self._sharing, self._plan = tx, sharing, plan
        self.emptying = withdrawal_parts.waiting_for(tx.connection, withdrawal_parts.EMPTIED) - set(plan.emptied)
        """The collections that stay shown until their content has left (ADR 38)."""
        self._dids = FactSet([*self.emptying, *plan.emptied])

    def add_to(self, shared: FactSet) -> None:
        """Finds the DIDs that leave because of the facts in `shared`. Adds them and their links to
        `shared`, so that the drain compares and retracts them."""
        candidates = FactSet()
        for part in shared.parts():
            candidates.update(self._shown(self._sharing.withdrawn(named_dids(part))))
            candidates.update(self._detached(part))

        # A part of a large withdrawal brings links whose parents have left before, or are emptied.
        hidden_links = self._plan.hidden_links
        self._dids.update(set(map(did_of, hidden_links)))
        shared.update([*hidden_links, *self._plan.emptied])
        candidates.update(link.child for link in hidden_links if self._may_leave(link.child))

        # From the top down, since a child leaves only if all its shared parents do.
        while candidates:
            children = FactSet()
            for part in candidates.parts():
                leaving = self._add_leaving(set(part) - self._dids.among(part), shared)
                if not self._postpones_content(leaving):
                    self._add_content(leaving, shared, children)
            candidates = children

    def _add_leaving(self, candidates: set[Did], shared: FactSet) -> set[Did]:
        """Returns those of `candidates` that leave. Notes them, and adds them to `shared` with
        their replicas and the links to their parents."""
        leaving = self._sharing.withdrawn(candidates)
        leaving |= self._without_shared_parent(candidates - leaving, shared)
        self._dids.update(leaving)
        shared.update({*leaving, *self._stated_links(leaving)})
        return leaving

    def _postpones_content(self, leaving: set[Did]) -> bool:
        """If `leaving` contain too much for one changeset, requests that their content leaves later
        in parts (ADR 38). Tells whether it did."""
        session, links_max = self._tx.session, self._plan.links_max
        if links_max is None or not withdrawal_parts.is_large(session, leaving, links_max):
            return False
        withdrawal_parts.request(session, withdrawal_parts.LEAVES, leaving, links_max)
        self._empty_first(withdrawal_parts.holding_more(session, leaving, links_max))
        return True

    def _add_content(self, leaving: set[Did], shared: FactSet, children: FactSet) -> None:
        """Adds the links from `leaving` to their content to `shared`, and the content that may
        leave with them to `children`."""
        for link in self._links(_PARENT, leaving):
            shared.update([link])
            if self._may_leave(link.child):
                children.update([link.child])

    def _empty_first(self, dids: set[Did]) -> None:
        """Lets collections leave after their content. But one that is no open data cannot be
        suspended, so it leaves at once if readers can reach it through another organisation's."""
        tx = self._tx
        entries = tx.catalogue.entries(dids)
        for did in sorted(dids):
            if isinstance(entry := entries.get(did), DidEntry):
                parents = map(did_of, self._stated_links([did]))
                if entry.opendata is not None or all(tx.charter.is_home(tx.me, parent.scope) for parent in parents):
                    withdrawal_parts.request_last(tx.connection, withdrawal_parts.EMPTIED, did)
                    self.emptying.add(did)

    def unshared_among(self, facts: Collection[Fact]) -> set[Fact]:
        """Returns those of `facts` that are not shared because they, or one of their ends, leave or
        are withdrawn."""
        if not self._dids and not self._sharing.has_withdrawn:
            return set()
        dids = named_dids(facts)
        unshared = self._dids.among(dids) | self._sharing.withdrawn(dids)
        return {fact for fact in facts if fact in unshared or not unshared.isdisjoint(ends_of(fact))}

    def withheld(self, unshared_rows: Mapping[Fact, Entry]) -> list[Withheld]:
        """Returns what others lack because of a withdrawal: the withdrawn DIDs that are PUBLIC
        here, and the links from shared parents to withdrawn DIDs.

        The caller passes only the rows of the facts that `unshared_among` has returned.
        """
        withdrawn = self._sharing.withdrawn(named_dids(unshared_rows))
        links = [fact for fact in unshared_rows if isinstance(fact, (Attachment, Constituent))]
        # If the parent is not shared either, nobody sees a collection that lacks something.
        unshared_parents = self.unshared_among({did_of(link) for link in links})
        from_shared_parents = [link for link in links if did_of(link) not in unshared_parents]
        to_withdrawn = [link for link in from_shared_parents if link.child in withdrawn]
        private_anyway = self._private_anyway(to_withdrawn)

        withheld_facts: list[Fact] = [did for did in withdrawn if is_public(unshared_rows.get(did))]
        withheld_facts += [link for link in to_withdrawn if link not in private_anyway]
        return [as_withdrawn(fact) for fact in withheld_facts]

    def _private_anyway(self, links: Collection[Union[Attachment, Constituent]]) -> set[Fact]:
        """Returns the links that others would lack without a withdrawal too: the scope of the child
        is not shared, and the parent is no open data and lies in none."""
        to_private_scopes = [link for link in links if link.child.scope not in self._sharing.scopes]
        if not to_private_scopes:
            return set()
        # Each parent comes with its own open-data state, or with that of a record above it.
        parents = self._tx.visibility(Audience.GUEST).above_each(set(map(did_of, to_private_scopes)))
        outside_open_data = {parent for parent, located in parents.items() if located.state is None}
        return {link for link in to_private_scopes if did_of(link) in outside_open_data}

    def _may_leave(self, did: Did) -> bool:
        """Tells whether `did` is an own DID that its scope does not keep shared."""
        return did.scope not in self._sharing.scopes and self._tx.charter.is_home(self._tx.me, did.scope)

    def _shown(self, dids: Collection[Did]) -> set[Did]:
        return {did for did in self._tx.catalogue.entries(dids) if isinstance(did, Did)} if dids else set()

    def _detached(self, facts: Collection[Fact]) -> set[Did]:
        """Returns the children of those links that the catalogue shows, that have no row, and that
        this instance may take back."""
        links = [fact for fact in facts if isinstance(fact, (Attachment, Constituent)) and self._may_leave(fact.child)]
        shown = self._tx.catalogue.entries(links) if links else {}
        gone = shown.keys() - self._tx.rows.read(shown).keys()
        allowed = self._tx.catalogue.allowed_statements(self._tx.me, map(Retract, gone))
        return {retract.key.child for retract in allowed if isinstance(retract.key, (Attachment, Constituent))}

    def _without_shared_parent(self, dids: set[Did], shared: FactSet) -> set[Did]:
        """Returns those of `dids` that are no open data themselves, and that no shared parent
        contains. A parent that is SUSPENDED is shared. A link that passes no state on does not
        count."""
        entries, states = self._tx.catalogue.entries(dids), self._tx.rows.read_states(dids)
        not_open_data = {
            did
            for did, state in states.items()
            if isinstance(entry := entries.get(did), DidEntry) and entry.opendata is None and not is_public(state)
        }
        links = self._sharing.passing(self._links(_CHILD, not_open_data))
        # A link counts if it is shown or this drain shares it, unless one of its ends leaves.
        shared_links = self._tx.catalogue.entries(links).keys() | (shared.among(links) - self._sharing.late)
        shared_links -= self.unshared_among(shared_links)
        return not_open_data - {link.child for link in links if link in shared_links}

    def _stated_links(self, dids: Collection[Did]) -> set[Fact]:
        """Returns the stated replicas of `dids`, and their stated links to their parents."""
        keys = (key for about in self._tx.catalogue.about(dids).values() for key in about.slots)
        return {key for key in keys if not isinstance(key, Attribute)}.union(self._tx.catalogue.packed.entries_of(dids))

    def _links(self, end: tuple[str, str], dids: Collection[Did]) -> Iterator[Union[Attachment, Constituent]]:
        """Yields the attachments and constituents in Rucio that have one of `dids` at this end."""
        names, columns = list(map(names_of, dids)), ", ".join((*_PARENT, *_CHILD))
        for kind, table in ((Attachment, CONTENTS), (Constituent, ARCHIVES)):
            rows = look_up(self._tx.session, columns, f"{table.name} c", end, names, many=True)
            for scope, name, child_scope, child_name in rows:
                yield kind(Did(external(scope), name), Did(external(child_scope), child_name))


def as_withdrawn(fact: Fact) -> Withheld:
    """Returns the row that lists a fact which others lack because of a withdrawal."""
    return Withheld(fact, NO_FIELD, WITHDRAWN, "the operator has withdrawn it")
