"""Postpones the content of leaving collections, if it is too much for one drain (ADR 38).

A collection *leaves* the shared namespace when it is withdrawn, erased or detached, and `sharing`
decides which of its content leaves with it. To retract a million files in one changeset would keep
all peers busy for long. So this module counts the links that a drain takes along, and stores the
rest as parts (`withdrawal_parts`). The `publisher` publishes these later, one at a time.

The *last part* retracts the collections themselves, after their content. Until then, they are
emptying.

The catalogue still shows an emptying collection, since its retraction would detach all its files at
once. But it is suspended and detached, so no reader gets to it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, Optional, TypeVar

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

T = TypeVar("T")


def without_content(tx: RucioTransaction, until: int) -> dict[Did, int]:
    """Returns the collections that have lost all their content, as by Rucio's `delete_dids`. Each
    comes with the number of its links in the outbox, up to the id `until`."""
    rows = direct.tuples(tx.connection, _WITHOUT_CONTENT, {"until": until})
    return {Did(external(scope), name): count for scope, name, count in rows}


class SetAside:
    """Collects the links that the outbox names in erased collections. They go into parts.

    atlas erases a dataset of a million files, and the triggers name each link. The drain does not
    compare these links with the catalogue, since the dataset will leave with all of them.
    """

    def __init__(self, tx: RucioTransaction, collections: set[Did]) -> None:
        self._tx = tx
        self.collections = collections
        self.links = FactSet()

    def take_links(self, outbox_rows: Sequence[Any]) -> Sequence[Any]:
        """Adds the rows that name links in the collections to `links`. Returns the other rows."""
        if not self.collections:
            return outbox_rows
        parents = {(ATTACHMENT, *names_of(did)) for did in self.collections}
        taken, others = [], []
        for row in outbox_rows:
            kind, scope, name, _, _ = row
            if (kind, scope, name) in parents:
                taken.append(row)
            else:
                others.append(row)
        self.links.update(facts_in(self._tx, taken))
        return others


class LeavingParts:
    """Counts the links that leave in one drain, and requests parts for those that do not fit."""

    def __init__(self, tx: RucioTransaction, plan: PartPlan) -> None:
        self._tx, self._plan, self._stated = tx, plan, StatedFacts(tx)
        self._room = plan.links_max or 0
        """How many more links may leave with their collections in this drain."""
        waiting = withdrawal_parts.collections_of(tx.connection, LEAVES, EMPTIED)
        self.emptying = waiting[EMPTIED] - set(plan.emptied)
        self.unfinished = waiting[LEAVES]
        """The collections and archives whose links wait for parts. Most of them are emptying."""

    # ---- now or in parts

    def take_room(self, links: Iterable[T]) -> Optional[Iterable[T]]:
        """Returns `links` if they fit into this drain, which then has that much less room.
        Otherwise returns None, and has read only one link more than would fit."""
        if self._plan.links_max is None:
            return links
        found = set()
        for link in links:
            found.add(link)
            if len(found) > self._room:
                return None
        self._room -= len(found)
        return found

    def content_of_erased(self, erased: set[Did]) -> tuple[Iterator[list[ContentLink]], set[Did]]:
        """Decides when the content of `erased` DIDs leaves. Returns the stated links to retract
        now, and the collections that begin to empty instead. Requests the parts of these."""
        erased = erased - self.emptying
        links = self.take_room(self._tx.catalogue.links_to(erased))
        if links is not None:
            return self._stated.links_in(links), set()
        collections = {did for did, entry in self._entries(erased).items() if entry.identity.type != fields.FILE}
        later = self.can_be_emptying(collections)
        self.request(later, emptying=later)
        return self._stated.content(erased - later), later

    def can_be_emptying(self, collections: set[Did]) -> set[Did]:
        """Returns the `collections` that readers lose at once, although the catalogue shows them.

        Open data of atlas can be suspended, and any other collection can be detached from the
        parents at atlas. But if cms has put a plain dataset of atlas into a record of its own,
        atlas cannot detach it there. Readers would see it shrink, so it cannot be emptying.
        """
        without_state = {did for did, entry in self._entries(collections).items() if entry.opendata is None}
        links = self._stated.parent_links(without_state)
        in_foreign = {link.child for link in links if not self._tx.charter.is_home(self._tx.me, did_of(link).scope)}
        return collections - in_foreign

    def request(self, dids: Collection[Did], emptying: set[Did], captured: Optional[FactSet] = None) -> None:
        """Requests parts for all links in `dids`, and last parts for the `emptying` among them.

        The links are read from Rucio's rows and from the logs. `captured` has the links that the
        outbox names, and the others are added to it.
        """
        if not dids:
            return
        links = FactSet() if captured is None else captured
        in_rows = chain.from_iterable(self._tx.rows.content_of(dids))
        links.update(chain(in_rows, self._tx.catalogue.links_to(dids)))

        connection, links_max = self._tx.connection, self._plan.links_max or 1
        for part in withdrawal_parts.grouped(self._with_sizes(dids, links), links_max):
            parents = set(map(did_of, part))
            withdrawal_parts.add(connection, LEAVES, parents, part, self._plan.description)
            self.unfinished |= parents

        sizes = self._tx.catalogue.statements.count_links_to(emptying - self.emptying)
        for collections in withdrawal_parts.grouped(sorted(sizes.items()), links_max):
            withdrawal_parts.add(connection, EMPTIED, collections, [])
        self.emptying |= emptying

    def _with_sizes(self, dids: Collection[Did], links: FactSet) -> Iterator[tuple[ContentLink, int]]:
        """Yields each link with the number of links in its child, which is 0 for a file."""
        containers = {did for did, entry in self._entries(dids).items() if entry.identity.type == fields.CONTAINER}
        for some_links in links.parts():
            collections = {link.child for link in some_links if did_of(link) in containers}
            sizes = self._tx.catalogue.statements.count_links_to(collections)
            for link in some_links:
                yield link, sizes.get(link.child, 0)

    def _entries(self, dids: Collection[Did]) -> dict[Did, DidEntry]:
        entries = self._tx.catalogue.outlines(dids) if dids else {}
        return {did: entry for did, entry in entries.items() if isinstance(did, Did) and isinstance(entry, DidEntry)}

    # ---- what users change while parts wait

    def cannot_wait(self, facts: Collection[Fact]) -> set[Fact]:
        """Returns the facts that have to leave now if they wait for a part.

        The file f lies in an emptying dataset of atlas, and a user gives it new metadata. That
        value must not be published, so f cannot wait. Nor can it if its link from the dataset is
        among `facts`, since this drain retracts that link before its part.
        """
        rows, shown = self._tx.rows.read(facts), self._tx.catalogue.entries(facts)
        urgent: set[Fact] = set()
        for fact in facts:
            if isinstance(fact, (Attachment, Constituent)) and did_of(fact) in self.emptying:
                urgent.add(fact.child)
        for fact, row in rows.items():
            for change in differences(fact, row, shown.get(fact), self._tx.me.name):
                if isinstance(change, Assert):
                    urgent.add(fact_of(change.key))
        return urgent

    def cancel(self, dids: set[Did]) -> None:
        """Lets emptying collections stay in the namespace. The parts with their links remain, but
        then only compare these links with the rows."""
        if dids:
            withdrawal_parts.cancel_last(self._tx.connection, dids)
            self.emptying -= dids
