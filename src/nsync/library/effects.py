"""Finds the statements of a program's changeset that have no effect.

No rule is repeated here. The changeset is applied like any other, and the catalogue is then
compared with what was stated.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import islice
from typing import Any, NamedTuple, Optional

from nsync.core.catalogue.entries import Conflict, DidEntry, Entry, ReplicaEntry
from nsync.core.charter.charter import Instance
from nsync.core.charter.permissions import VOID, WAITING
from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields, large_values
from nsync.core.namespace.keys import Attribute, Did, Fact, Key, Replica, ends_of, fact_of, key_of
from nsync.core.namespace.ops import GRANT_KIND, Grant, count_ops, is_sheet, stored_op
from nsync.crdt import Slot
from nsync.library.packing import stated_in
from nsync.store.sql.queries import CHUNK, chunks
from nsync.store.transaction import Applied, Transaction

REASONS_MAX = 100
"""For how many statements the reason is stored. The others are counted."""


@dataclass
class WithoutEffect:
    """Counts the statements that have no effect, or none yet."""

    count: int = 0
    waiting: int = 0
    """How many of them only wait for their home."""
    reasons: list[str] = field(default_factory=list)

    def tell(self, reason: str) -> None:
        """Adds one statement."""
        self.add(WithoutEffect(1, 0, [reason]))

    def add(self, other: WithoutEffect) -> None:
        """Adds the statements of `other`."""
        self.count += other.count
        self.waiting += other.waiting
        self.reasons += other.reasons[: REASONS_MAX - len(self.reasons)]


class Overruled(NamedTuple):
    """Describes a valid Assert that a rule hides, so that its key shows nothing. Or it gives a file
    other content, which hides the replicas of its author (R3.6)."""

    value: Any
    reason: str


class EffectCheck:
    """Checks one changeset. Make it before the changeset is applied, and `run` it afterwards."""

    def __init__(self, tx: Transaction, me: Instance, ops: Sequence[bytes]) -> None:
        self._tx, self._me, self._ops = tx, me, ops
        self.without_effect = WithoutEffect()
        self.overruled: dict[Key, Overruled] = {}
        self._absent: set[Key] = set()
        """The retracted keys that had no value before the changeset."""
        for some in chunks([op for op in ops if not is_sheet(op)]):
            retracted = {key for op in some for key, value in stated_in(op) if value is None}
            slots = tx.catalogue.values(retracted)
            self._absent.update(key for key in retracted if all(slot.retract for slot in slots.get(key, ())))
            for kind, *values in map(stored_op, some):
                if kind == GRANT_KIND:
                    self._check_grant(Grant(*values))

    def _check_grant(self, grant: Grant) -> None:
        charter, what = self._tx.charter, f"grant to {grant.to} in scope {grant.scope}"
        if not charter.is_home(self._me, grant.scope):
            self.without_effect.tell(f"{what}: {self._me.organisation} is not the home of this scope")
        elif charter.by_name(grant.to) is None:
            self.without_effect.tell(f"{what}: no manifest lists an instance of this name")

    def run(self, applied: Applied) -> None:
        """Compares each statement with what the catalogue shows now."""
        catalogue, positions = self._tx.catalogue, self._to_check(applied)
        while some := list(islice(positions, CHUNK)):
            stated = [
                (key_of(key), catalogue.statements.slot_of(key, position, op))
                for position, op in catalogue.statements.ops(some)
                for key in op.values
            ]
            facts = {fact_of(key) for key, _ in stated}
            entries = catalogue.entries(facts.union(*map(ends_of, facts)))
            doubtful = [(key, slot) for key, slot in stated if self._is_doubtful(key, slot, entries)]
            if doubtful:
                self._explain(doubtful, entries)

    def _to_check(self, applied: Applied) -> Iterator[LogPosition]:
        """Yields the positions of all ops, except the sheets that are known to show as stated."""
        branch, seq = self._tx.branches.own_branch(self._me.author), applied.first
        assert branch is not None, "it has just published"
        shown = {sheet.first for sheet in self._tx.catalogue.changes.sheets if len(sheet.indexes) == sheet.size}
        for op in self._ops:
            if seq not in shown:
                yield from (LogPosition(branch, seq + index) for index in range(count_ops(op)))
            seq += count_ops(op)

    def _is_doubtful(self, key: Key, slot: Slot, entries: Mapping[Fact, Entry]) -> bool:
        """Tells whether a valid statement is not shown. Any other one without effect is told."""
        ruling, entry = self._tx.catalogue.rulings.ruling(key, slot), entries.get(fact_of(key))
        if ruling.validity == VOID:
            self._tell(key, slot, ruling.reason)
        elif slot.retract and self._was_never_stated(key) and not _is_empty_text(key, entry):
            self._tell(key, slot, "the namespace does not have it")
        elif ruling.validity == WAITING:
            self.without_effect.waiting += 1
            self._tell(key, slot, ruling.reason)
        else:
            return not shows(key, slot.value, entry)
        return False

    def _was_never_stated(self, key: Key) -> bool:
        """To remove what was there once is a retry. To remove what never was is a mistake."""
        statements = self._tx.catalogue.statements
        return key in self._absent and all(statements.last_assert(same) is None for same in same_register(key))

    def _explain(self, doubtful: Sequence[tuple[Key, Slot]], entries: Mapping[Fact, Entry]) -> None:
        catalogue = self._tx.catalogue
        last = catalogue.statements.last_statements(
            self._me, [same for key, _ in doubtful for same in same_register(key)]
        )
        conflicts = catalogue.conflicts({fact_of(key) for key, _ in doubtful})
        for key, slot in doubtful:
            if any(last[same].order > slot.order for same in same_register(key) if same in last):
                continue  # the changeset itself says something else later
            its_conflicts = conflicts.get(fact_of(key), [])
            reason = _why_not_shown(key, slot, entries, its_conflicts)
            self._tell(key, slot, reason)
            is_lost = isinstance(key, Did) or not has_value(key, entries.get(fact_of(key)))
            if its_conflicts and not slot.retract and is_lost:
                self.overruled[key] = Overruled(slot.value, f"{key}: {reason}")

    def _tell(self, key: Key, slot: Slot, reason: str) -> None:
        self.without_effect.tell(f"{'removal of ' if slot.retract else ''}{key}: {reason}")


def _why_not_shown(key: Key, slot: Slot, entries: Mapping[Fact, Entry], conflicts: Sequence[Conflict]) -> str:
    fact = fact_of(key)
    needed = [fact] if isinstance(key, Attribute) else ends_of(fact)
    if missing := [str(need) for need in needed if need not in entries]:
        return f"the namespace shows no {' and no '.join(missing)}"
    if conflicts:
        return "; ".join(f"{found.rule} ({found.winner}); to resolve it, {found.resolve}" for found in conflicts)
    entry = entries.get(fact)
    if slot.retract:
        return "another instance states it too"
    if isinstance(entry, ReplicaEntry):
        return f"it stays {entry.state}; change that with replica_state"
    if isinstance(key, Did) and isinstance(entry, DidEntry):
        return f"it stays a {entry.identity}, since the checksums of a DID never change"
    return "the namespace does not show this field of such a DID"


def shows(key: Key, value: Any, entry: Optional[Entry]) -> bool:
    """Tells whether the entry of a statement's fact is as the statement says. The `value` of a
    Retract is None."""
    if entry is None:
        return value is None
    if isinstance(key, Attribute):
        return _shows_field(key.field, value, entry) if isinstance(entry, DidEntry) else True
    if value is None:
        return False
    if isinstance(entry, DidEntry):
        return all(stated in (None, shown) for stated, shown in zip(value, entry.identity))
    return not isinstance(key, Replica) or entry == ReplicaEntry(value)


def _shows_field(name: str, value: Any, entry: DidEntry) -> bool:
    values = {**entry.stated(), fields.INVENTORY: entry.inventory}
    if name.startswith(fields.LARGE_PREFIX):
        large = large_values.named_by(name, value)  # None for one of its parts
        return large is None or sha256(values.get(large.field, "").encode()).digest() == large.digest
    if name == fields.MIXED:  # no entry has this field
        return entry.identity.type == fields.CONTAINER and (value is True or value is None)
    if name == fields.CLOSED and entry.identity.type == fields.FILE:
        return value is not False  # a file is always closed
    return bool(values.get(name) == (None if value is False else value))


def has_value(key: Key, entry: Optional[Entry]) -> bool:
    """Tells whether the entry of the fact of `key` shows any value of it."""
    if isinstance(key, Attribute) and isinstance(entry, DidEntry):
        return any(key.field in (name, large_values.large_field(name)) for name in entry.stated())
    return entry is not None


def _is_empty_text(key: Key, entry: Optional[Entry]) -> bool:
    """Tells whether a Retract was a part of setting an empty text (`large_values.statements`)."""
    return isinstance(key, Attribute) and isinstance(entry, DidEntry) and (key.field, "") in entry.meta


def same_register(key: Key) -> list[Key]:
    """Returns a key, and for a field also the key that names its large value (R3.8)."""
    if isinstance(key, Attribute):
        return [key, Attribute(key.fact, large_values.large_field(key.field))]
    return [key]
