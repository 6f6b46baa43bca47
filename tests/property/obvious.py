"""Applies the rules about several facts at once as their text says: it looks at every attachment
and every name of a state each time.

It shares nothing with the catalogue, except the questions that a SlotReader answers about
statements.
"""

from __future__ import annotations

from nsync.core.catalogue.entries import DidEntry, ScopeEntry
from nsync.core.catalogue.readings import SlotReader
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Attribute, Did, Key, Scope
from nsync.crdt import Slot
from tests.reference.state import MemoryNamespace

FITS = {("D", "F"), ("C", "D"), ("C", "C")}


class ObviousRules:
    """Says what a state must show."""

    def __init__(self, state: MemoryNamespace) -> None:
        self.state = state
        self.reader = SlotReader(state.history)
        self.dids = {fact: entry for fact, entry in state.catalogue.items() if isinstance(entry, DidEntry)}

    def slots(self, key: Key) -> list[Slot]:
        return list(self.state.slots([key]).get(key, ()))

    def tops(self, key: Key) -> list[Slot]:
        """Returns the maximal standing Asserts about `key`."""
        stand = self.reader.standing(key, self.slots(key))
        return [slot for slot in stand if not any(self.reader.saw(other, slot) for other in stand)]

    def register(self, key: Key) -> list[Slot]:
        """Returns the maximal Asserts about `key`. A Retract of one author does not cancel the
        Assert of another."""
        said = [slot for slot in self.slots(key) if not slot.retract]
        return [slot for slot in said if not any(self.reader.saw(other, slot) for other in said)]

    # ---- attachments

    def attachments(self) -> set[Attachment]:
        """Returns the attachments that are shown."""
        edges = {key: self.tops(key) for key in self.state.slot_keys() if isinstance(key, Attachment)}
        edges = {
            edge: tops for edge, tops in edges.items() if tops and edge.parent in self.dids and edge.child in self.dids
        }
        edges = {edge: tops for edge, tops in edges.items() if (self.type(edge.parent), self.type(edge.child)) in FITS}
        edges = {
            edge: tops for edge, tops in edges.items() if not self.forbidden(edge, tops) and not self.came_late(edge)
        }
        orders = {edge: (min(slot.order for slot in tops), edge) for edge, tops in edges.items()}
        pure = {edge for edge in orders if self.type(edge.child) == self.type(self.deciding(edge.parent, orders).child)}
        return {edge for edge in pure if not self.closes_a_cycle(edge, {e: orders[e] for e in pure})}

    def type(self, did: Did) -> str:
        return self.dids[did].identity.type

    def forbidden(self, edge: Attachment, tops: list[Slot]) -> bool:
        scope = Scope(edge.child.scope)
        marks = [slot for slot in self.register(Attribute(scope, fields.ATTACHABLE)) if slot.value is False]
        shown = isinstance(self.state.catalogue.get(scope), ScopeEntry)
        return shown and any(all(self.reader.saw(top, mark) for top in tops) for mark in marks)

    def came_late(self, edge: Attachment) -> bool:
        if not self.dids[edge.parent].closed:
            return False
        home, saw = self.reader.home(edge.parent.scope), self.reader.saw
        home_statements = [
            s
            for s in self.slots(Attribute(edge.parent, fields.CLOSED))
            if not s.retract and self.reader.name(s.dot.author) == home
        ]
        stand = self.reader.standing(edge, self.slots(edge))
        replaced = [
            a
            for a in stand
            for b in stand
            if saw(b, a) and self.reader.name(b.dot.author) in (home, self.reader.name(a.dot.author))
        ]
        return not any(saw(later, one) for later in home_statements for one in stand if one not in replaced)

    @staticmethod
    def deciding(parent: Did, orders: dict[Attachment, object]) -> Attachment:
        return min((edge for edge in orders if edge.parent == parent), key=lambda edge: orders[edge])  # type: ignore[return-value]

    @staticmethod
    def closes_a_cycle(edge: Attachment, orders: dict[Attachment, object]) -> bool:
        reached, fresh = set(), {edge.child}
        while fresh:
            reached |= fresh
            fresh = {e.child for e in orders if e.parent in fresh and orders[e] < orders[edge]} - reached  # type: ignore[operator]
        return edge.parent in reached

    # ---- names

    def names(self, field: str) -> dict[object, Did]:
        """Returns which DID has each DOI or record id."""
        claims: dict[object, list[tuple[object, Did]]] = {}
        for did in self.dids:
            said = max(self.tops(Attribute(did, field)), key=lambda slot: slot.order, default=None)
            if said is not None:
                name = said.value.upper() if field == fields.DOI else said.value
                claims.setdefault(name, []).append((self.rank(field, said), did))
        return {name: min(its_claims)[1] for name, its_claims in claims.items()}  # type: ignore[type-var]

    def rank(self, field: str, said: Slot) -> object:
        if field != fields.DOI:
            return said.order
        delegate = self.reader.doi_home(said.value)
        return delegate != self.reader.name(said.dot.author), self.reader.doi_position(said.value, said), said.order
