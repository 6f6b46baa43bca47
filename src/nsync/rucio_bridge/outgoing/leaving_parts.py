"""Lets the content of collections leave in later parts, if it is too much for one drain (ADR 38).

`sharing` decides what leaves. This module counts the links that a drain takes along, and requests
`withdrawal_parts` for the rest. The cause may be a withdrawal, an erasure or a detachment.

A collection is *emptying* while its content leaves. It is still shown, since its retraction would
detach all its files at once. But it is suspended and detached, so no reader gets to it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, Optional

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Constituent, Did, Fact, did_of, fact_of
from nsync.core.namespace.ops import Assert
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.lookup import external, names_of
from nsync.rucio_bridge.capture.captured_tables import ATTACHMENT
from nsync.rucio_bridge.capture.outbox import facts_in
from nsync.rucio_bridge.outgoing.differences import differences
from nsync.rucio_bridge.outgoing.stated import StatedFacts
from nsync.rucio_bridge.status import withdrawal_parts
from nsync.rucio_bridge.status.withdrawal_parts import EMPTIED, LEAVES, PartPlan
from nsync.store.inheritance import ContentLink
from nsync.store.sql import direct
from nsync.store.sql.fact_set import FactSet
from nsync.store.sql.watch import BY_KEY

_WITHOUT_CONTENT = f"""
    SELECT a, b, count(*) FROM nsync_outbox o WHERE kind = '{ATTACHMENT}' AND id <= :until GROUP BY a, b
    HAVING (SELECT 1 FROM contents c WHERE c.scope = o.a AND c.name = o.b LIMIT 1) IS NULL {BY_KEY}
    """


class LeavingParts:
    """Requests the parts of one drain."""

    def __init__(self, tx: RucioTransaction, plan: PartPlan) -> None:
        self._tx, self._plan, self._stated = tx, plan, StatedFacts(tx)
        self._room = plan.links_max or 0
        """How many more links may leave with their collections in this drain."""
        waiting = withdrawal_parts.collections_of(tx.connection, LEAVES, EMPTIED)
        self.emptying = waiting[EMPTIED] - set(plan.emptied)
        self.unfinished = waiting[LEAVES]
        """The collections and archives whose links wait for parts. Most of them are emptying."""
        self._begun: set[Did] = set()
        self.set_aside: set[Did] = set()
        """The collections whose captured links are not compared now, but go into parts."""
        self._captured = FactSet()

    # ---- captured links

    def without_content(self, until: int) -> dict[Did, int]:
        """Returns the collections that have lost all their content, as by Rucio's `delete_dids`.
        Each has the number of its links in the outbox up to `until`."""
        rows = direct.tuples(self._tx.connection, _WITHOUT_CONTENT, {"until": until})
        return {Did(external(scope), name): count for scope, name, count in rows}

    def rest_of(self, rows: Sequence[Any]) -> Sequence[Any]:
        """Takes the links in `set_aside` from some rows of the outbox, and returns the others."""
        if not self.set_aside:
            return rows
        parents = {(ATTACHMENT, *names_of(did)) for did in self.set_aside}
        taken, rest = list[Any](), list[Any]()
        for row in rows:
            kind, scope, name, _, _ = row
            (taken if (kind, scope, name) in parents else rest).append(row)
        self._captured.update(facts_in(self._tx, taken))
        return rest

    # ---- parts

    def if_room(self, links: Iterable[Any]) -> Optional[Iterable[Any]]:
        """Returns `links` if they fit into this drain. Otherwise returns None, and has read no more
        than one part of them."""
        if self._plan.links_max is None:
            return links
        found = set()
        for link in links:
            found.add(link)
            if len(found) > self._room:
                return None
        self._room -= len(found)
        return found

    def content_of_erased(self, erased: set[Did]) -> Iterator[list[ContentLink]]:
        """Returns in parts the stated links in `erased` DIDs that must be retracted now. Requests
        parts for the others."""
        erased = erased - self.emptying
        links = self.if_room(self._tx.catalogue.links_to(erased))
        if links is not None:
            return self._stated.links_in(links)
        later = self.can_be_hidden({did for did, entry in self._entries(erased) if entry.identity.type != fields.FILE})
        self.request(later, later)
        return self._stated.content(erased - later)

    def can_be_hidden(self, collections: set[Did]) -> set[Did]:
        """Returns those of `collections` that readers lose although they stay shown. Open data can
        be suspended. Any other collection must be in none of another organisation."""
        links = self._stated.parent_links({did for did, entry in self._entries(collections) if entry.opendata is None})
        charter, me = self._tx.charter, self._tx.me
        return collections - {link.child for link in links if not charter.is_home(me, did_of(link).scope)}

    def request(self, dids: Collection[Did], emptying: set[Did]) -> None:
        """Requests parts for the links that the rows, the logs or the outbox have in `dids`, and
        last parts for those that are `emptying` from now on."""
        if not dids:
            return
        links, self._captured = self._captured, FactSet()
        links.update(chain(chain.from_iterable(self._tx.rows.content_of(dids)), self._tx.catalogue.links_to(dids)))
        connection, links_max = self._tx.connection, self._plan.links_max or 1
        for part in withdrawal_parts.grouped(self._with_sizes(dids, links), links_max):
            parents = set(map(did_of, part))
            withdrawal_parts.add(connection, LEAVES, parents, part, self._plan.description)
            self.unfinished |= parents
        sizes = self._tx.catalogue.statements.count_links_to(emptying - self.emptying)
        for last in withdrawal_parts.grouped(sorted(sizes.items()), links_max):
            withdrawal_parts.add(connection, EMPTIED, last, [])
        self.emptying |= emptying
        self._begun |= emptying

    def take_begun(self) -> set[Did]:
        """Returns the collections that have begun to empty since the last call."""
        begun, self._begun = self._begun, set()
        return begun

    def _with_sizes(self, dids: Collection[Did], links: FactSet) -> Iterator[tuple[ContentLink, int]]:
        """Yields each link with the number of links in its child, if that is a collection."""
        containers = {did for did, entry in self._entries(dids) if entry.identity.type == fields.CONTAINER}
        for part in links.parts():
            children = {link.child for link in part if did_of(link) in containers}
            sizes = self._tx.catalogue.statements.count_links_to(children)
            yield from ((link, sizes.get(link.child, 0)) for link in part)

    def _entries(self, dids: Collection[Did]) -> list[tuple[Did, DidEntry]]:
        entries = self._tx.catalogue.outlines(dids) if dids else {}
        return [(did, entry) for did in dids if isinstance(entry := entries.get(did), DidEntry)]

    # ---- changes meanwhile

    def cannot_wait(self, facts: Collection[Fact]) -> set[Fact]:
        """Returns those of `facts` about which a drain would state something new, and the children
        of the links that it retracts before their parts."""
        rows, shown, me = self._tx.rows.read(facts), self._tx.catalogue.entries(facts), self._tx.me.name
        changes = (change for fact, row in rows.items() for change in differences(fact, row, shown.get(fact), me))
        links = (fact for fact in facts if isinstance(fact, (Attachment, Constituent)))
        children = (link.child for link in links if did_of(link) in self.emptying)
        return {*children, *(fact_of(change.key) for change in changes if isinstance(change, Assert))}

    def cancel(self, dids: set[Did]) -> None:
        """Lets emptying collections stay. The parts with their links then only compare these."""
        if dids:
            withdrawal_parts.cancel_last(self._tx.connection, dids)
            self.emptying -= dids
