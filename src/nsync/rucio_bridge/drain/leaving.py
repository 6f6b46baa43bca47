"""Finds the DIDs that leave the shared namespace although their rows stay at home (R7.10).

A DID leaves if the operator has withdrawn it. It also leaves if it was shared only because of the
collections that held it, and the last of them lets it go or leaves itself. The drain then reads
such a DID, and each link to it, as if it had no row.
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
    child_of,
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
from nsync.store.withheld import WITHDRAWN, Withheld

_PARENT, _CHILD = ("c.scope", "c.name"), ("c.child_scope", "c.child_name")


class Leaving:
    """Decides within one drain."""

    def __init__(self, tx: RucioTransaction, sharing: Sharing, plan: PartPlan) -> None:
        self._tx, self._sharing, self._plan = tx, sharing, plan
        self.emptying = withdrawal_parts.waiting_for(tx.connection, withdrawal_parts.EMPTIED) - set(plan.emptied)
        """The collections that stay shown until their content has left (ADR 38)."""
        self._dids = FactSet([*self.emptying, *plan.emptied])

    def add_to(self, shared: FactSet) -> None:
        """Finds the DIDs that leave because of the facts in `shared`, and adds them and their links
        there."""
        level = FactSet()
        for part in shared.parts():
            gone = self._sharing.withdrawn(named_dids(part))
            level.update(self._shown(gone))
            level.update(self._detached(part))
        self._dids.update(set(map(did_of, self._plan.hidden_links)))
        shared.update([*self._plan.hidden_links, *self._plan.emptied])
        level.update(link.child for link in self._plan.hidden_links if self._may_leave(link.child))
        while level:
            below = FactSet()
            for part in level.parts():
                dids = set(part) - self._dids.among(part)
                leaving = self._sharing.withdrawn(dids)
                leaving |= self._unheld(dids - leaving, shared)
                self._dids.update(leaving)
                shared.update({*leaving, *self._stated_links(leaving)})
                links_max = self._plan.links_max
                if links_max is not None and withdrawal_parts.is_large(self._tx.session, leaving, links_max):
                    withdrawal_parts.request(self._tx.session, withdrawal_parts.LEAVES, leaving, links_max)
                    self._empty_first(withdrawal_parts.holding_more(self._tx.session, leaving, links_max))
                    continue
                for link in self._links(_PARENT, leaving):
                    shared.update([link])
                    if self._may_leave(link.child):
                        below.update([link.child])
            level = below

    def _empty_first(self, dids: set[Did]) -> None:
        """Lets collections leave after their content. But one that is no open data cannot be
        suspended, so it leaves at once if readers can reach it through another organisation's."""
        tx = self._tx
        entries = tx.catalogue.entries(dids)
        for did in sorted(dids):
            if isinstance(entry := entries.get(did), DidEntry):
                holders = map(did_of, self._stated_links([did]))
                if entry.opendata is not None or all(tx.charter.is_home(tx.me, holder.scope) for holder in holders):
                    withdrawal_parts.request_last(tx.connection, withdrawal_parts.EMPTIED, did)
                    self.emptying.add(did)

    def among(self, facts: Collection[Fact]) -> set[Fact]:
        """Returns those of `facts` that are not shared because they, or one of their ends, leave or
        are withdrawn."""
        if not self._dids and not self._sharing.has_withdrawn:
            return set()
        named = named_dids(facts)
        out = self._dids.among(named) | self._sharing.withdrawn(named)
        return {fact for fact in facts if fact in out or not out.isdisjoint(ends_of(fact))}

    def withheld(self, rows: Mapping[Fact, Entry]) -> list[Withheld]:
        """Returns what others lack because of a withdrawal, of these rows that are not shared: DIDs
        that are PUBLIC here, and what shared collections hold here."""
        gone = self._sharing.withdrawn(named_dids(rows))
        links = {fact: did_of(fact) for fact in rows if isinstance(fact, (Attachment, Constituent))}
        out = self.among(set(links.values()))
        lacking = [link for link, parent in links.items() if parent not in out and child_of(link) in gone]
        private = {link for link in lacking if child_of(link).scope not in self._sharing.scopes}
        if private:  # outside of open data, others would lack these anyway
            parents = self._tx.visibility(Audience.GUEST).above_each({links[link] for link in private})
            plain = {parent for parent, located in parents.items() if located.state is None}
            lacking = [link for link in lacking if link not in private or links[link] not in plain]
        public = [did for did in gone if is_public(rows.get(did))]
        return [as_withdrawn(fact) for fact in (*public, *lacking)]

    def _may_leave(self, did: Did) -> bool:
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

    def _unheld(self, dids: set[Did], shared: FactSet) -> set[Did]:
        """Returns those of `dids` that are no open data themselves, and that nothing shared holds.
        A collection that is SUSPENDED is shared. A link that passes no state on does not hold."""
        entries, rows = self._tx.catalogue.entries(dids), self._tx.rows.read_states(dids)
        plain = {
            did
            for did, row in rows.items()
            if isinstance(entry := entries.get(did), DidEntry) and entry.opendata is None and not is_public(row)
        }
        links = self._sharing.passing(self._links(_CHILD, plain))
        holding = self._tx.catalogue.entries(links).keys() | shared.among(links) - self._sharing.late
        holding -= self.among(holding)
        return plain - {link.child for link in links if link in holding}

    def _stated_links(self, dids: Collection[Did]) -> set[Fact]:
        """Returns the stated replicas of `dids`, and their stated links to the DIDs that hold
        them."""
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
    """Lists a fact that others lack because of a withdrawal."""
    return Withheld(fact, "", WITHDRAWN, "the operator has withdrawn it")
