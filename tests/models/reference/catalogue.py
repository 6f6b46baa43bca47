"""Says what a history must show, with one function for each rule of docs/developer/rules.md. "Row"
means a row of docs/user/what_happens_when.md.

Rows 13, 16 and 17 are about which statements are valid: see `world`. A history is a set, so the
order in which its segments arrive does not matter.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, Optional

from nsync.core.namespace import codec, fields, large_values
from nsync.core.namespace.fields import CONTAINER, DATASET, FILE, Identity
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, Fact, Key, Replica, Rse, Scope, scope_of
from nsync.core.namespace.storage import shown_storage
from nsync.crdt import Slot
from tests.models.reference.world import History, age

FLAGS = (fields.MONOTONIC, fields.HIDDEN, fields.OBSOLETE)
FITTING_TYPES = {(DATASET, FILE), (CONTAINER, DATASET), (CONTAINER, CONTAINER)}
METADATA_FIELDS_MAX, METADATA_BYTES_MAX = 1000, 1 << 20


class Overruled(NamedTuple):
    """Describes a conflict: its rule, and the statements that lost and won, if it names any."""

    rule: str
    loser: Optional[Slot] = None
    winner: Optional[Slot] = None


class Catalogue:
    """Holds the fields of each fact that is shown, and the conflicts of each fact."""

    def __init__(self, history: History) -> None:
        self.history = history
        self.shown: dict[Fact, dict[str, Any]] = {}
        self.conflicts: dict[Fact, list[Overruled]] = {}
        for scope in self._existing(Scope):
            self._show_scope(scope)
        for rse in self._existing(Rse):
            self._show_rse(rse)
        for did in self._existing(Did):
            self._show_did(did)
        self._leave_one_did_for_each(fields.DOI, str.upper, self._doi_rank)
        self._leave_one_did_for_each(fields.RECORD, int, age)
        self._show_attachments(self._with_both_ends(Attachment, "parent", "child"))
        for constituent in self._with_both_ends(Constituent, "archive", "child"):
            self._show_constituent(constituent)
        for replica in self._with_both_ends(Replica, "did", "rse"):
            self._show_replica(replica)

    def _report(self, fact: Fact, rule: str, loser: Optional[Slot] = None, winner: Optional[Slot] = None) -> None:
        self.conflicts.setdefault(fact, []).append(Overruled(rule, loser, winner))

    # ---- statements about one key

    def _saw(self, later: Slot, earlier: Slot) -> bool:
        return self.history.saw(later.dot, earlier.dot)

    def _is_of_home(self, key: Key, slot: Slot) -> bool:
        home = self.history.charter.home(scope_of(key))
        return home is not None and home.name == self.history.instance_of(slot).organisation

    def _slots(self, key: Key) -> Sequence[Slot]:
        """R3.3: only the last valid statement of each instance is in effect."""
        slots = self.history.slots_by_key.get(key, [])
        if isinstance(key, Attribute) and isinstance(key.fact, Did):
            whole = [slot._replace(value=text) for slot, text in self._large_values(key) if text is not None]
            return self.history.last_of_each_instance([*slots, *whole])
        return slots

    def _standing(self, key: Key) -> list[Slot]:
        """R3.4, rows 1, 2 and 14: a removal cancels only what it had seen, and what its author may
        cancel."""
        slots = self._slots(key)
        removals = [slot for slot in slots if slot.retract]
        return [
            slot
            for slot in slots
            if not slot.retract
            and not any(self._saw(removal, slot) and self._may_cancel(key, removal, slot) for removal in removals)
        ]

    def _may_cancel(self, key: Key, removal: Slot, slot: Slot) -> bool:
        if isinstance(key, Attribute) and key.field in (fields.CLOSED, fields.OPENDATA):
            return self._is_of_home(key, removal)  # `remove` does not extend to these
        return self.history.silences(key, removal, slot)

    def _current(self, key: Key) -> list[Slot]:
        """R3.3: a statement replaces those that it has seen. What is left is concurrent. The oldest
        comes first."""
        standing = self._standing(key)
        return sorted((slot for slot in standing if not any(self._saw(other, slot) for other in standing)), key=age)

    def _existing(self, kind: type) -> list[Any]:
        return [key for key in self.history.slots_by_key if isinstance(key, kind) and self._standing(key)]

    def _newest(self, key: Attribute, default: Any = None) -> Any:
        """R3.5, row 9: of concurrent values the latest wins, and the others are conflicts."""
        current = self._current(key)
        if not current:
            return default
        for slot in current:
            if slot.value != current[-1].value:
                self._report(key.fact, "newest", slot, current[-1])
        return current[-1].value

    def _preferring(self, key: Attribute, value: Any, rule: str) -> Optional[Slot]:
        """Returns the latest statement with `value` if there is one, whatever is concurrent with
        it, and else the latest one."""
        current = self._current(key)
        preferred = [slot for slot in current if slot.value == value]
        if not preferred:
            return current[-1] if current else None
        for slot in current:
            if slot.value != value:
                self._report(key.fact, rule, slot, preferred[-1])
        return preferred[-1]

    # ---- large values (R3.8, and "Large values" in docs/developer/protocol.md)

    def _large_values(self, key: Attribute) -> list[tuple[Slot, Optional[str]]]:
        """Returns the statements that name a large value of a field, each with its text; None if a
        part is missing."""
        head = Attribute(key.fact, large_values.large_field(key.field))
        found = []
        for slot in self.history.slots_by_key.get(head, []):
            large = large_values.named_by(head.field, slot.value)
            is_replaced = any(self._saw(small, slot) for small in self._of_same_instance(slot, key))
            if large is not None and not is_replaced and not self._is_made_again_since(key.fact, slot):
                found.append((slot, self._joined(key.fact, large, slot)))
        return found

    def _joined(self, did: Did, large: large_values.LargeValue, head: Slot) -> Optional[str]:
        """One instance must state all parts."""
        return large_values.joined(
            large, lambda field: [part.value for part in self._of_same_instance(head, Attribute(did, field))]
        )

    def _is_made_again_since(self, did: Did, slot: Slot) -> bool:
        first_values = [claim.value for claim in self.history.claims_by_did[did]]
        return all(self._saw(claim, slot) and claim.value in first_values for claim in self._standing(did))

    def _of_same_instance(self, slot: Slot, key: Key) -> list[Slot]:
        return [other for other in self.history.slots_by_key.get(key, []) if self.history.is_same_instance(slot, other)]

    # ---- scopes and RSEs

    def _show_scope(self, scope: Scope) -> None:
        """R5.5: of concurrent statements, the mark as not attachable wins."""
        self._preferring(Attribute(scope, fields.ATTACHABLE), False, "mark")
        self.shown[scope] = {
            "home": self.history.charter.home(scope.scope).name,
            "marks": tuple((mark.dot.author, mark.dot.seq) for mark in self._marks(scope)),
        }

    def _marks(self, scope: Scope) -> list[Slot]:
        return [slot for slot in self._current(Attribute(scope, fields.ATTACHABLE)) if slot.value is False]

    def _show_rse(self, rse: Rse) -> None:
        values = [self._newest(Attribute(rse, field), ()) for field in ("storage", "protocols", "attributes")]
        protocols, attributes = shown_storage(*values)
        self.shown[rse] = {"protocols": protocols, "attributes": attributes}

    # ---- DIDs

    def _show_did(self, did: Did) -> None:
        first = self._first_content(did)
        is_file = first.value.type == FILE
        state = self._open_data_state(did)
        stated = self._stated_fields(did)
        self.shown[did] = {
            "identity": first.value,
            "origin": self.history.instance_of(first).name,
            "closed": None if is_file else self._is_closed(did, state),
            "opendata": state,
            **{field: self._newest(Attribute(did, field)) for field in ("doi", "record", "opendata_meta")},
            **{flag: self._newest(Attribute(did, flag), False) for flag in FLAGS},
            # R6.7: the events of a collection are computed, whatever anybody states.
            "meta": self._metadata(did, stated if is_file else stated - {"events"}),
            "content": "",
            "inventory": None if is_file else self._inventory(did),
        }
        for field in stated:
            for slot, text in self._large_values(Attribute(did, field)):
                if text is None:
                    self._report(did, "large", slot)

    def _first_content(self, did: Did) -> Slot:
        """R3.6, row 5: a name keeps the content that the home registered or saw earliest, even if
        it was removed since. Different content is a conflict."""
        home = self.history.charter.home(did.scope)
        claims = [slot for slot in self.history.valid_by_key[did] if not slot.retract]
        first = min(claims, key=lambda claim: (self.history.first_seen(home, claim), age(claim)))
        for claim in self._current(did):
            if _differ(first.value, claim.value):
                self._report(did, "content", claim, first)
        return first

    def _open_data_state(self, did: Did) -> Optional[str]:
        """R6.5, row 10: if PUBLIC and SUSPENDED are concurrent, SUSPENDED wins."""
        winner = self._preferring(Attribute(did, fields.OPENDATA), fields.SUSPENDED, "suspended")
        return winner.value if winner is not None else None

    def _is_closed(self, did: Did, state: Optional[str]) -> bool:
        """R6.2: a close wins over a concurrent reopening. R6.5, row 11: open data stay closed."""
        key = Attribute(did, fields.CLOSED)
        winner = self._preferring(key, True, "close")
        if winner is not None and winner.value is True:
            return True
        if state is None:
            return False
        for reopening in self._current(key):
            self._report(did, "reopened", reopening)
        return True

    def _stated_fields(self, did: Did) -> set[str]:
        """Returns the fields of a DID that have a statement, small or large."""
        found = set()
        for field in self.history.fields_by_fact.get(did, ()):
            named = (large_values.named_by(field, s.value) for s in self.history.slots_by_key[Attribute(did, field)])
            found |= {field, *(large.field for large in named if large is not None)}
        return found

    def _metadata(self, did: Did, stated: Iterable[str]) -> tuple[tuple[str, Any], ...]:
        """R3.5: a DID shows as many of its columns and JSON keys as fit, in the order of names."""
        known = sorted(field for field in stated if field in fields.METADATA or field.startswith("json."))
        pairs = [(field, self._newest(Attribute(did, field))) for field in known]
        shown, size = [], 0
        for pair in (pair for pair in pairs if pair[1] is not None):
            size += len(codec.pack(pair))
            if len(shown) == METADATA_FIELDS_MAX or size > METADATA_BYTES_MAX:
                self._report(did, "limit")
                break
            shown.append(pair)
        return tuple(shown)

    def _inventory(self, did: Did) -> Optional[fields.Inventory]:
        current = self._current(Attribute(did, fields.INVENTORY))
        return fields.inventory_in(current[-1].value) if current else None

    def _leave_one_did_for_each(self, field: str, name_of: Callable[[Any], Any], rank: Callable[[Slot], Any]) -> None:
        """R6.6, row 12: if DIDs claim one name, the losers show none, and have a conflict."""
        dids = [fact for fact, entry in self.shown.items() if isinstance(fact, Did) and entry[field] is not None]
        claims = {did: self._current(Attribute(did, field))[-1] for did in dids}
        for did, claim in claims.items():
            rivals = [other for other in dids if name_of(claims[other].value) == name_of(claim.value)]
            winner = min(rivals, key=lambda rival: (rank(claims[rival]), rival))
            if winner != did:
                self.shown[did][field] = None
                self._report(did, field, claim, claims[winner])

    def _doi_rank(self, claim: Slot) -> tuple[Any, ...]:
        """R6.6: the prefix owner's claim, else the one that it saw first, else the oldest."""
        owner = self.history.charter.doi_home(claim.value)
        is_of_owner = owner is not None and owner.name == self.history.instance_of(claim).organisation
        return (not is_of_owner, self.history.first_seen(owner, claim), age(claim))

    # ---- links

    def _with_both_ends(self, kind: type, *ends: str) -> list[Any]:
        """R6.4, row 8: a link waits, without a conflict, until both ends are shown."""
        return [link for link in self._existing(kind) if all(getattr(link, end) in self.shown for end in ends)]

    def _type(self, did: Did) -> str:
        return self.shown[did]["identity"].type

    def _oldest(self, link: Fact) -> Slot:
        """R6.1: the age of an attachment is that of its oldest statement that none has replaced."""
        return self._current(link)[0]

    def _show_attachments(self, attachments: list[Attachment]) -> None:
        """R6.1: the rules apply in this order, each to what the ones before it have left."""
        left = sorted(attachments, key=lambda attachment: (age(self._oldest(attachment)), attachment))
        left = self._without(left, self._of_wrong_type)
        left = self._without(left, self._against_mark)
        left = self._without(left, self._too_late)
        for attachment in left:
            parent, child_type = self.shown[attachment.parent], self._type(attachment.child)
            if child_type != FILE and child_type not in parent["content"]:
                parent["content"] += child_type
        for did in {attachment.parent for attachment in left if self._may_be_mixed(attachment.parent)}:
            self.shown[did]["content"] = "".join(sorted(self.shown[did]["content"], reverse=True))
        left = self._without(left, self._mixing)
        left = self._without(left, self._closing_a_cycle)
        self.shown.update({attachment: {} for attachment in left})

    def _without(self, attachments: list[Attachment], rule: Callable[..., Optional[Overruled]]) -> list[Attachment]:
        """Returns what a rule does not hide. The rule gets each attachment, and all older ones."""
        left = []
        for place, attachment in enumerate(attachments):
            conflict = rule(attachment, attachments[:place])
            if conflict is None:
                left.append(attachment)
            else:
                self._report(attachment, *conflict)
        return left

    def _of_wrong_type(self, attachment: Attachment, older: list[Attachment]) -> Optional[Overruled]:
        """R6.1: datasets hold files, and containers hold datasets or containers."""
        fits = (self._type(attachment.parent), self._type(attachment.child)) in FITTING_TYPES
        return None if fits else Overruled("types")

    def _against_mark(self, attachment: Attachment, older: list[Attachment]) -> Optional[Overruled]:
        """R5.5: an attachment that had seen the mark of its child's scope is hidden."""
        scope = Scope(attachment.child.scope)
        for mark in self._marks(scope) if scope in self.shown else ():
            if all(self._saw(slot, mark) for slot in self._current(attachment)):
                return Overruled("attachable", self._oldest(attachment), mark)
        return None

    def _too_late(self, attachment: Attachment, older: list[Attachment]) -> Optional[Overruled]:
        """R6.2, rows 3 and 4: a closed collection shows an attachment only if the home closed or
        reopened it after seeing that attachment. If the home attaches again, that counts anew."""
        if not self.shown[attachment.parent]["closed"]:
            return None
        key = Attribute(attachment.parent, fields.CLOSED)
        decisions = [slot for slot in self._standing(key) if self._is_of_home(key, slot)]
        standing = self._standing(attachment)
        for slot in standing:
            is_repeated = any(self._is_of_home(key, other) and self._saw(other, slot) for other in standing)
            if not is_repeated and any(self._saw(decision, slot) for decision in decisions):
                return None
        closes = [slot for slot in self._current(key) if slot.value is True]
        states = self._current(Attribute(attachment.parent, fields.OPENDATA))
        return Overruled("closed", self._oldest(attachment), (closes or states)[-1])

    def _mixing(self, attachment: Attachment, older: list[Attachment]) -> Optional[Overruled]:
        """R6.1, row 6: a container holds the type of its oldest attachment, unless its home has
        stated that it is mixed."""
        first = next((other for other in older if other.parent == attachment.parent), attachment)
        if self._type(first.child) == self._type(attachment.child) or self._may_be_mixed(attachment.parent):
            return None
        return Overruled("mixed", self._oldest(attachment), self._oldest(first))

    def _may_be_mixed(self, container: Did) -> bool:
        current = self._current(Attribute(container, "mixed"))
        return bool(current) and current[-1].value is True

    def _closing_a_cycle(self, attachment: Attachment, older: list[Attachment]) -> Optional[Overruled]:
        """R6.3, row 7: of each cycle, the latest attachment is hidden."""
        below = {attachment.child}
        while more := {other.child for other in older if other.parent in below} - below:
            below |= more
        return Overruled("cycle", self._oldest(attachment)) if attachment.parent in below else None

    def _show_constituent(self, constituent: Constituent) -> None:
        """R6.1: an archive is a file, and holds other files."""
        archive, child = constituent.archive, constituent.child
        if self._type(archive) == FILE and self._type(child) == FILE and archive != child:
            self.shown[constituent] = {}
        else:
            self._report(constituent, "types")

    def _show_replica(self, replica: Replica) -> None:
        """R3.6: a replica is hidden if its instance gives the file another content."""
        if self._type(replica.did) != FILE:
            return
        newest = self._current(replica)[-1]
        claim = self._content_at_instance(newest, replica.did)
        if claim is not None and _differ(claim.value, self.shown[replica.did]["identity"]):
            self._report(replica, "content", claim)
            return
        state = self._newest(Attribute(replica, fields.STATE), fields.AVAILABLE)
        self.shown[replica] = {"path": newest.value, "state": state}

    def _content_at_instance(self, slot: Slot, did: Did) -> Optional[Slot]:
        """Returns the last claim of the instance of `slot`; its first one if it has removed the
        DID since."""
        own = sorted((s for s in self.history.valid_by_key[did] if self.history.is_same_instance(s, slot)), key=age)
        if own and not own[-1].retract:
            return own[-1]
        return next((claim for claim in own if not claim.retract), None)


def _differ(one: Identity, other: Identity) -> bool:
    """R3.6: a checksum that only one side has is no difference."""
    return any(mine is not None and theirs is not None and mine != theirs for mine, theirs in zip(one, other))
