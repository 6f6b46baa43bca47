"""Shows the rules a catalogue with statements and entries that are not stored yet (ADR 48).

Each answer is what is stored, read once, with the pending changes laid over it. So the rules derive
the same as if each of these changes had been stored. Meanwhile nobody may write the index or the
catalogue, and no statement may become or cease to be valid.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import islice
from typing import Any, Optional

from nsync.core.catalogue.derive import derive
from nsync.core.catalogue.entries import Conflict, Entry
from nsync.core.catalogue.opendata import UniqueName, claimed_name
from nsync.core.catalogue.readings import SlotReader
from nsync.core.catalogue.state import Derived, DidStatements, Link, LinkEnd, other_end
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did, Fact, Key, anchor_of, ends_of, fact_of
from nsync.crdt import Dot, Slot, earliest_per_instance, latest_per_instance
from nsync.store.catalogue import sizes
from nsync.store.catalogue.catalogue import Catalogue

LINKS_MAX = 1000
"""How many stored links one question may find. More are derived in parts, by `Deriver`."""


class NotInMemory(Exception):
    """Says that a changeset must be derived from the tables. What was kept before stays valid."""


class PendingState:
    """The `State` of the rules, and what they have derived from it."""

    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue = catalogue
        self._about: dict[Did, DidStatements] = {}
        self._slots: dict[Did, dict[Key, Sequence[Slot]]] = {}
        """The same slots as in `_about`, where they can be changed."""
        self._other_slots: dict[Key, Sequence[Slot]] = {}
        """The slots of keys about scopes and RSEs."""
        self._unnamed: set[Fact] = set()
        """The DIDs that no stored statement names."""
        self._links: dict[LinkEnd, dict[Link, set[Dot]]] = defaultdict(dict)
        """The links with pending statements, by their other ends."""
        self._claimants: dict[UniqueName, set[Did]] = defaultdict(set)
        self._read_names: set[UniqueName] = set()
        """The names whose stored claimants are all in `_claimants`."""
        self._stored: dict[Fact, Optional[Entry]] = {}
        self._shown: dict[Fact, Optional[Entry]] = {}
        self._entries: dict[Fact, Optional[Entry]] = {}
        self._conflicts: dict[Fact, Sequence[Conflict]] = {}
        self._in_conflict: dict[Did, set[Attachment]] = defaultdict(set)
        """The attachments that have had a pending conflict, by their parents."""
        self.value_bytes = 0
        """How many bytes of documents and metadata were read or derived."""

    # ---- pending changes

    def read_ahead(self, statements: Collection[tuple[Key, Any]]) -> None:
        """Reads with few queries what the rules are likely to ask after these keys get these
        values."""
        facts = {fact_of(key) for key, _ in statements}
        facts.update([end for fact in facts for end in ends_of(fact)])
        dids = [fact for fact in facts if isinstance(fact, Did)]
        self.about(dids)
        self.slots([key for key, _ in statements])
        self.entries(facts)
        names = (claimed_name(key, value) for key, value in statements if value is not None)
        self.claimants({*filter(None, names), *(self._claimants.keys() - self._read_names)})

    def are_new(self, dids: Collection[Did]) -> bool:
        """Tells whether no stored statement names one of these DIDs."""
        self.about(dids)
        return self._unnamed.issuperset(dids)

    def add(self, statements: Sequence[tuple[Key, Slot, bool]]) -> None:
        """Adds the next statements of a branch, each with whether it is valid."""
        anchors = [anchor_of(key) for key, _, _ in statements]
        self.about([anchor for anchor in anchors if isinstance(anchor, Did)])
        self.slots([key for (key, _, _), anchor in zip(statements, anchors) if not isinstance(anchor, Did)])
        for (key, slot, is_valid), anchor in zip(statements, anchors):
            if (end := other_end(key)) is not None:
                self._links[end].setdefault(key, set()).add(slot.dot)  # type: ignore[arg-type]  # it is a link
            if not is_valid:
                continue
            slots = self._slots_under(anchor)
            slots[key] = self._with_newest(slots.get(key, ()), slot)
            self._note_name(key, slot)
            if isinstance(key, Did) and not slot.retract:
                self._about[key] = DidStatements(slots, self._with_claim(self._about[key].claims, slot))

    def _with_newest(self, slots: Sequence[Slot], slot: Slot) -> Sequence[Slot]:
        others = [other for other in slots if other.dot.branch != slot.dot.branch]
        if not others:
            return [slot]
        return latest_per_instance(
            _by_branch([*others, slot]), self._catalogue.branches, self._catalogue.statements.same
        )

    def _with_claim(self, claims: Sequence[Slot], claim: Slot) -> Sequence[Slot]:
        if not claims:
            return [claim]
        catalogue = self._catalogue
        return earliest_per_instance(_by_branch([*claims, claim]), catalogue.branches, catalogue.statements.same)

    def _note_name(self, key: Key, slot: Slot) -> None:
        if not slot.retract and (name := claimed_name(key, slot.value)) is not None:
            self._claimants[name].add(anchor_of(key))  # type: ignore[arg-type]  # only a DID claims a name

    def derive(self, keys: Collection[Key]) -> tuple[list[Derived], list[tuple[Fact, Optional[Entry]]]]:
        """Derives `keys` and the links that they concern, as `Deriver` does. Returns the results
        for `keep`, and each fact whose entry has changed, with the one before."""
        reader = SlotReader(self._catalogue.rulings)
        results = [first := derive(self, reader, keys)]
        changed = self._show(first)
        if links := {link for link in self.links_to(first.ends) if link not in first.entries}:
            results.append(derive(self, reader, links))
            changed += self._show(results[-1])
        return results, changed

    def _show(self, derived: Derived) -> list[tuple[Fact, Optional[Entry]]]:
        before = self.entries(derived.entries)
        self._shown.update(derived.entries)
        for fact, conflicts in derived.conflicts.items():
            if conflicts and isinstance(fact, Attachment):
                self._in_conflict[fact.parent].add(fact)
        return [(fact, before.get(fact)) for fact, entry in derived.entries.items() if entry != before.get(fact)]

    def keep(self, results: Iterable[Derived]) -> None:
        """Adds what `derive` has returned to the `result`."""
        for derived in results:
            self.value_bytes += sum(map(sizes.value_bytes, derived.entries.values()))
            self._entries.update(derived.entries)
            self._conflicts.update(derived.conflicts)

    def result(self, packed: Collection[Did]) -> Derived:
        """Returns all that was kept, to be stored. The files `packed` have been added to the
        catalogue since it was read."""
        before = {fact: entry for fact, entry in self._stored.items() if not packed or anchor_of(fact) not in packed}
        return Derived(self._entries, self._conflicts, before, ())

    def __len__(self) -> int:
        """Returns about how many entries are in memory."""
        return len(self._stored)

    # ---- what `derive` asks

    def about(self, dids: Collection[Did]) -> Mapping[Did, DidStatements]:
        if unread := {did for did in dids if did not in self._about}:
            names = self._catalogue.names
            names.packed(unread)  # which finds out whether they have a row
            named = names.without_new(unread)
            self._unnamed.update(unread.difference(named))
            stored = self._catalogue.about(named)  # type: ignore[arg-type]  # they are DIDs
            for did in unread:
                about = stored.get(did)
                slots = self._slots[did] = dict(about.slots) if about else {}
                self._about[did] = DidStatements(slots, about.claims if about else ())
                for key, of_key in slots.items():
                    for slot in of_key:
                        self._note_name(key, slot)
        return {did: self._about[did] for did in dids}

    def slots(self, keys: Collection[Key]) -> Mapping[Key, Sequence[Slot]]:
        if not keys:
            return {}
        anchors = {key: anchor_of(key) for key in keys}
        self.about([anchor for anchor in anchors.values() if isinstance(anchor, Did)])
        if unread := [key for key in keys if not isinstance(anchors[key], Did) and key not in self._other_slots]:
            stored = self._catalogue.slots(unread)
            self._other_slots.update((key, stored.get(key, ())) for key in unread)
        return {key: slots for key, anchor in anchors.items() if (slots := self._slots_under(anchor).get(key))}

    def _slots_under(self, anchor: Fact) -> dict[Key, Sequence[Slot]]:
        return self._slots[anchor] if isinstance(anchor, Did) else self._other_slots

    def entries(self, facts: Collection[Fact]) -> Mapping[Fact, Entry]:
        if unread := [fact for fact in facts if fact not in self._shown]:
            named = [fact for fact in unread if anchor_of(fact) not in self._unnamed]
            dids = [fact for fact in named if isinstance(fact, Did)]
            if len(list(sizes.in_parts(dids, self._catalogue.tables.sizes))) > 1:
                raise NotInMemory("many large values are concerned")
            stored = self._catalogue.entries(named) if named else {}
            self.value_bytes += sum(map(sizes.value_bytes, stored.values()))
            for fact in unread:
                self._shown[fact] = self._stored[fact] = stored.get(fact)
        return {fact: entry for fact in facts if (entry := self._shown[fact]) is not None}

    def outlines(self, facts: Collection[Fact]) -> Mapping[Fact, Entry]:
        return self.entries(facts)

    def links_to(self, ends: Collection[LinkEnd]) -> Iterable[Link]:
        named = [end for end in ends if end not in self._unnamed]
        stored = _few(self._catalogue.links_to(named)) if named else []
        return [*stored, *(link for end in ends for link in self._links.get(end, ()))]

    def late_attachments(self, home_statements: Mapping[Did, Optional[Sequence[Slot]]]) -> Iterable[Attachment]:
        named = {did: slots for did, slots in home_statements.items() if did not in self._unnamed}
        late = set(_few(self._catalogue.late_attachments(named)) if named else ())
        for did, slots in home_statements.items():
            late.update(self._in_conflict.get(did, ()))
            if slots is None:
                continue
            closed_at = {slot.dot.branch: slot.dot.seq for slot in slots}
            for link, dots in self._links.get(did, {}).items():
                if link.tag == fields.ATTACHMENT and any(dot.seq >= closed_at.get(dot.branch, 0) for dot in dots):
                    late.add(link)
        return late

    def some_attachments(self, container: Did, most: int) -> Iterable[Attachment]:
        # It may find fewer than there are, and then the rules read the whole container.
        links = {*self._catalogue.some_attachments(container, most), *self._links.get(container, ())}
        return [link for link in self.entries(links) if isinstance(link, Attachment)][:most]

    def claimants(self, names: Collection[UniqueName]) -> Iterable[Did]:
        if unread := [name for name in names if name not in self._read_names]:
            self._read_names.update(unread)
            self.about(list(self._catalogue.claimants(unread)))  # which notes their names
        # One that has given up its claim is derived again, to no effect.
        return {did for name in names for did in self._claimants.get(name, ())}

    def dids_in(self, scopes: Collection[str]) -> Iterable[Did]:
        raise NotInMemory("all DIDs of a scope are concerned")


def _by_branch(slots: Iterable[Slot]) -> list[Slot]:
    return sorted(slots, key=lambda slot: slot.dot.branch)


def _few(links: Iterable[Any]) -> list[Any]:
    first = list(islice(links, LINKS_MAX + 1))
    if len(first) > LINKS_MAX:
        raise NotInMemory("many links are concerned")
    return first
