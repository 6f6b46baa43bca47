"""Finds the DIDs that leave the shared namespace although their rows stay at home (R7.10).

A DID leaves if the operator has withdrawn it. It also leaves if it was shared only because of the
collections that held it, and the last of them lets it go or leaves itself. The drain then reads
such a DID, and each link to it, as if it had no row.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Union

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, Fact, ends_of
from nsync.core.namespace.ops import Retract
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.drain.sharing import Sharing, is_public, named_dids
from nsync.rucio_bridge.tables.archives import ARCHIVES
from nsync.rucio_bridge.tables.lookup import external, look_up, names_of
from nsync.rucio_bridge.tables.metadata import CONTENTS
from nsync.store.sql.fact_set import FactSet
from nsync.store.withheld import WITHDRAWN, Withheld

_PARENT, _CHILD = ("c.scope", "c.name"), ("c.child_scope", "c.child_name")


class Leaving:
    """Decides within one drain."""

    def __init__(self, tx: RucioTransaction, sharing: Sharing) -> None:
        self._tx, self._sharing = tx, sharing
        self._dids = FactSet()

    def add_to(self, shared: FactSet) -> None:
        """Finds the DIDs that leave because of the facts in `shared`, and adds them and their links
        there."""
        level = FactSet()
        for part in shared.parts():
            gone = self._sharing.withdrawn(named_dids(part))
            level.update(self._shown(gone))
            level.update(self._detached(part))
        while level:
            below = FactSet()
            for part in level.parts():
                dids = set(part) - self._dids.among(part)
                leaving = self._sharing.withdrawn(dids)
                leaving |= self._unheld(dids - leaving, shared)
                self._dids.update(leaving)
                shared.update({*leaving, *self._stated_links(leaving)})
                for link in self._links(_PARENT, leaving):
                    shared.update([link])
                    below.update([link.child] if self._may_leave(link.child) else ())
            level = below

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
        links = {fact: Did(*fact[1:3]) for fact in rows if isinstance(fact, (Attachment, Constituent))}
        out = self.among(set(links.values()))
        lacking = [link for link, parent in links.items() if parent not in out and Did(*link[3:]) in gone]
        public = [did for did in gone if is_public(rows.get(did))]
        return [Withheld(fact, "", WITHDRAWN, "the operator has withdrawn it") for fact in (*public, *lacking)]

    def _may_leave(self, did: Did) -> bool:
        return did.scope not in self._sharing.scopes and self._tx.charter.is_home(self._tx.me, did.scope)

    def _shown(self, dids: Collection[Did]) -> set[Did]:
        return {did for did in self._tx.catalogue.entries(dids) if isinstance(did, Did)} if dids else set()

    def _detached(self, facts: Collection[Fact]) -> set[Did]:
        """Returns the children of those links that the catalogue shows, that have no row, and that
        this instance may take back."""
        links = [one for one in facts if isinstance(one, (Attachment, Constituent)) and self._may_leave(one.child)]
        shown = self._tx.catalogue.entries(links) if links else {}
        gone = shown.keys() - self._tx.rows.read(shown).keys()
        allowed = self._tx.catalogue.allowed_statements(self._tx.me, map(Retract, gone))
        return {one.key.child for one in allowed if isinstance(one.key, (Attachment, Constituent))}

    def _unheld(self, dids: set[Did], shared: FactSet) -> set[Did]:
        """Returns those of `dids` that are no open data themselves, and that nothing shared holds.
        A collection that is SUSPENDED is shared."""
        entries, rows = self._tx.catalogue.entries(dids), self._tx.rows.read_dids(dids)
        plain = {
            did
            for did, row in rows.items()
            if isinstance(entry := entries.get(did), DidEntry) and entry.opendata is None and not is_public(row)
        }
        links = set(self._links(_CHILD, plain))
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
            for row in look_up(self._tx.session, columns, f"{table.name} c", end, names, many=True):
                yield kind(Did(external(row[0]), row[1]), Did(external(row[2]), row[3]))
