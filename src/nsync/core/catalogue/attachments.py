"""Decides which attachments are shown after a change (R6.1-R6.4, R5.5).

`collections` has each rule, and the order in which they apply. Most rules concern one attachment
alone. Two rules also read others, but only those that the change can concern. The other attachments
of a container matter only if it is mixed, becomes so, or may hold nothing any more; the `content`
of its entry tells this. Cycles matter only within the component of a changed attachment.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Optional

from nsync.core.catalogue import collections, cycles
from nsync.core.catalogue.collections import Candidate, ClosedCollection
from nsync.core.catalogue.entries import AttachmentEntry, Conflict, DidEntry, ScopeEntry
from nsync.core.catalogue.readings import attachable_key, close_key, open_data_key
from nsync.core.catalogue.state import CatalogueUpdate
from nsync.core.namespace.fields import CONTAINER, FILE
from nsync.core.namespace.keys import Attachment, Did, Scope
from nsync.crdt import Slot

FEW_ATTACHMENTS = 64
"""For more attachments, the collections are read first: nothing is read of what a hidden one
holds."""

_SHOWN = AttachmentEntry()


def derive_attachments(update: CatalogueUpdate, edges: Collection[Attachment], complete: Collection[Did]) -> None:
    """Derives the entries of `edges`, and of the attachments that they show or hide. `edges` must
    hold all attachments of the collections in `complete`."""
    _Attachments(update, complete).run(set(edges))


def shown_attachments_of_files(update: CatalogueUpdate, edges: Mapping[Attachment, Slot]) -> set[Attachment]:
    """Returns those of `edges` that are shown, if each has a shown file as its child, and this
    valid Assert as its only statement. Nothing is read about the files."""
    return _Attachments(update, ()).of_files(edges)


def closed_collections(update: CatalogueUpdate, parents: Iterable[Did]) -> dict[Did, ClosedCollection]:
    """Returns those of `parents` that are closed, with what closed them. Their entries must be
    loaded."""
    closed = [parent for parent in parents if _is_closed(update.did_entry(parent))]
    update.load_statements(closed)
    found = {}
    for parent in closed:
        slots = update.statements[parent].slots
        found[parent] = collections.closed_collection(
            update.reader, parent, slots.get(close_key(parent), ()), slots.get(open_data_key(parent), ())
        )
    return {parent: value for parent, value in found.items() if value is not None}


class _Attachments:
    def __init__(self, update: CatalogueUpdate, complete: Collection[Did]) -> None:
        self.update = update
        self.reader = update.reader
        self.complete = set(complete)
        self.edges: set[Attachment] = set()
        """All attachments that were read so far."""
        self.candidates: dict[Attachment, Candidate] = {}
        """Those of `edges` that only the rule against cycles can still hide."""

    def run(self, edges: set[Attachment]) -> None:
        on_cycles: set[Attachment] = set()
        while edges:
            fresh = self._settle(edges)
            on_cycles |= cycles.affected(self._between_containers(fresh), self._below, self._above)
            edges = on_cycles - self.edges
        orders = {edge: self.candidates[edge].statement.order for edge in on_cycles if edge in self.candidates}
        for edge in cycles.hidden(orders):
            self.update.put(
                edge, None, [collections.cycle_conflict(self.reader, edge, self.candidates[edge].statement)]
            )

    def of_files(self, edges: Mapping[Attachment, Slot]) -> set[Attachment]:
        by_parent = _by_parent(edges)
        self.update.load_entries(by_parent)
        closed, marks = closed_collections(self.update, by_parent), self._marks({edge[3] for edge in edges})
        shown = set()
        for parent, of_parent in by_parent.items():
            above = self.update.did_entry(parent)
            for edge in of_parent if above is not None and FILE in collections.CHILD_TYPES[above.identity.type] else ():
                slots = [edges[edge]]
                if self._conflict(edge, slots, slots, slots[0], marks.get(edge[3], ()), closed.get(parent)) is None:
                    shown.add(edge)
        return shown

    # ---- all rules but the one against cycles

    def _settle(self, edges: set[Attachment]) -> set[Attachment]:
        """Applies all rules but the one against cycles to `edges`, and to the rest of each
        container if its content may change. Returns all of these attachments."""
        by_parent = _by_parent(edges)
        found = self._candidates(by_parent)
        containers = {
            parent: of_parent for parent, of_parent in by_parent.items() if _is_container(self.update.did_entry(parent))
        }
        wanted = [parent for parent, of_parent in containers.items() if self._needs_the_rest(parent, of_parent, found)]
        siblings = self._attachments_in(wanted) - edges
        found.update(self._candidates(_by_parent(siblings)))
        for parent, of_parent in _by_parent(siblings).items():
            containers[parent] += of_parent
        self.complete.update(wanted)
        self.edges |= edges | siblings
        self.candidates.update(found)
        for parent, of_parent in containers.items():
            self._choose_content(parent, {edge: found[edge] for edge in of_parent if edge in found})
        return edges | siblings

    def _candidates(self, by_parent: Mapping[Did, Collection[Attachment]]) -> dict[Attachment, Candidate]:
        """Applies the rules about one attachment alone. Returns those that they show."""
        update = self.update
        pairs = [(edge, edge.child) for of_parent in by_parent.values() for edge in of_parent]
        if len(pairs) > FEW_ATTACHMENTS:
            update.load_entries(by_parent)
            pairs = [(edge, child) for edge, child in pairs if update.did_entry(edge.parent) is not None]
        update.load_entries([*by_parent, *(child for _, child in pairs)])
        pairs = [(edge, child) for edge, child in pairs if update.did_entry(child) is not None]
        slots = update.state.slots([edge for edge, child in pairs if child not in update.statements])
        closed = closed_collections(update, by_parent)
        marks = self._marks({child.scope for _, child in pairs})
        found: dict[Attachment, Candidate] = {}
        for parent, of_parent in by_parent.items():
            above = update.did_entry(parent)
            for edge in of_parent:
                child = edge.child
                if above is None or (below := update.did_entry(child)) is None:
                    update.put(edge, None, [])  # dangling: it waits, invisible (R6.4)
                    continue
                standing_slots = self.reader.standing(
                    edge, (update.statements[child].slots if child in update.statements else slots).get(edge, ())
                )
                if not standing_slots:
                    update.put(edge, None, [])
                    continue
                maximal_slots = self.reader.maximal(standing_slots) if len(standing_slots) > 1 else standing_slots
                statement = (
                    min(maximal_slots, key=lambda slot: slot.order) if len(maximal_slots) > 1 else maximal_slots[0]
                )
                conflict = collections.type_conflict(edge, above.identity, below.identity) or self._conflict(
                    edge, standing_slots, maximal_slots, statement, marks.get(child.scope, ()), closed.get(parent)
                )
                if conflict is None:
                    found[edge] = Candidate(statement, below.identity.type)
                update.put(edge, _SHOWN if conflict is None else None, [] if conflict is None else [conflict])
        return found

    def _conflict(
        self,
        edge: Attachment,
        standing_slots: Sequence[Slot],
        maximal_slots: Sequence[Slot],
        statement: Slot,
        marks: Sequence[Slot],
        closed: Optional[ClosedCollection],
    ) -> Optional[Conflict]:
        mark = collections.violated_mark(self.reader, maximal_slots, marks) if marks else None
        if mark is not None:
            return collections.mark_conflict(self.reader, edge, mark, statement)
        if closed is None or not collections.attached_too_late(
            self.reader, edge, standing_slots, closed.home_statements
        ):
            return None
        return collections.closed_conflict(self.reader, edge, closed.closed_by, statement)

    def _marks(self, scopes: Collection[str]) -> dict[str, list[Slot]]:
        """Returns the marks of those of `scopes` that are not attachable."""
        facts = [Scope(scope) for scope in scopes]
        self.update.load_entries(facts)
        entries = {fact.scope: self.update.entry(fact) for fact in facts}
        marked = {
            scope: attachable_key(scope)
            for scope, entry in entries.items()
            if isinstance(entry, ScopeEntry) and entry.marks
        }
        slots = self.update.state.slots([*marked.values()])
        return {scope: collections.marks(self.reader, scope, slots.get(key, ())) for scope, key in marked.items()}

    # ---- mixed containers (R6.1)

    def _needs_the_rest(self, parent: Did, its: Collection[Attachment], found: Mapping[Attachment, Candidate]) -> bool:
        """Tells whether the content of a container depends on attachments other than `its`."""
        held = self._content(parent)
        if parent in self.complete or held == "":
            return False
        holds = {found[edge].holds for edge in its if edge in found}
        return (
            len(held) > 1
            or bool(holds - {held})
            or self._may_be_lost(held, [edge for edge in its if edge not in found])
        )

    def _may_be_lost(self, held: str, edges: Collection[Attachment]) -> bool:
        """Tells whether one of `edges`, which are no longer shown, was shown before, or hidden only
        by a cycle."""
        self.update.load_entries(edges)
        return any(held == CONTAINER or self.update.entry_before(edge) is not None for edge in edges)

    def _choose_content(self, parent: Did, its: Mapping[Attachment, Candidate]) -> None:
        entry = self.update.did_entry(parent)
        assert entry is not None
        content, deciding = collections.content(its.items())
        if parent not in self.complete:  # the others hold the same, or there are none
            content = entry.content or content
        if content != entry.content:
            self.update.entries[parent] = entry._replace(content=content)
        if len(content) > 1 and deciding is not None:
            for edge, conflict in collections.mixed_conflicts(self.reader, its, deciding).items():
                self.update.put(edge, None, [conflict])
                del self.candidates[edge]

    def _content(self, did: Did) -> str:
        entry = self.update.did_entry(did)
        return entry.content if entry is not None else ""

    # ---- the neighbourhood that a cycle can lie in (R6.3)

    def _between_containers(self, edges: Collection[Attachment]) -> set[Attachment]:
        """Returns those of `edges` that attach, or attached, a container to a container of
        containers."""
        by_parent = _by_parent(edges)
        self.update.load_entries(by_parent)
        pairs = [
            (edge, edge.child)
            for parent, of_parent in by_parent.items()
            if self._may_hold_containers(parent)
            for edge in of_parent
        ]
        self.update.load_entries(child for _, child in pairs)
        return {edge for edge, child in pairs if self.update.may_be_container(child)}

    def _may_hold_containers(self, did: Did) -> bool:
        return any(
            entry is not None and CONTAINER in entry.content
            for entry in (self.update.did_entry(did), self.update.did_entry_before(did))
        )

    def _below(self, dids: Collection[Did]) -> set[Attachment]:
        return self._between_containers(self._attachments_in([did for did in dids if self._may_hold_containers(did)]))

    def _above(self, dids: Collection[Did]) -> set[Attachment]:
        self.update.load_statements(dids)
        return self._between_containers(
            [key for did in dids for key in self.update.statements[did].slots if isinstance(key, Attachment)]
        )

    def _attachments_in(self, dids: Collection[Did]) -> set[Attachment]:
        return {fact for fact in self.update.state.links_to(dids) if isinstance(fact, Attachment)} if dids else set()


def _by_parent(edges: Collection[Attachment]) -> dict[Did, list[Attachment]]:
    found: dict[tuple[str, str], list[Attachment]] = {}
    for edge in edges:
        found.setdefault(edge.parent_names, []).append(edge)
    return {Did(*parent): of_parent for parent, of_parent in found.items()}


def _is_closed(entry: Optional[DidEntry]) -> bool:
    return entry is not None and bool(entry.closed)


def _is_container(entry: Optional[DidEntry]) -> bool:
    return entry is not None and entry.identity.type == CONTAINER
