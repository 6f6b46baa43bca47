"""Publishes one changeset of a program, and finds what of it has no effect.

No rule is repeated here. The changeset is applied like any other, and the catalogue is then
compared with what was stated. For a strict caller this is first done without signatures, and
undone.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256
from itertools import islice
from typing import Optional

from nsync.core.catalogue.entries import DidEntry, Entry, ReplicaEntry
from nsync.core.charter.charter import Instance
from nsync.core.charter.permissions import VOID, WAITING, Ruling
from nsync.core.log.branches import LogPosition
from nsync.core.log.segment import SIGNATURE_BYTES, Sign
from nsync.core.namespace import fields, large_values
from nsync.core.namespace.keys import Attribute, Did, Fact, Key, Replica, ends_of, fact_of, key_of
from nsync.core.namespace.ops import ACKNOWLEDGE, GRANT_KIND, STATEMENTS_KIND, Grant, count_ops, is_sheet, stored_op
from nsync.core.namespace.sheets import SHEET_KIND, read_sheet
from nsync.crdt import Slot
from nsync.errors import NoEffect
from nsync.library.packing import Packed, encode
from nsync.library.statements import NothingToState, large_values_again
from nsync.store.catalogue import rules_version
from nsync.store.sql.queries import CHUNK, chunks
from nsync.store.transaction import Applied, Transaction

REASONS_MAX = 100
"""For how many statements the reason is kept. The others are counted."""


class Publication:
    """Publishes within one writing transaction."""

    def __init__(self, tx: Transaction, me: Instance, now_ms: int) -> None:
        self._tx, self._me, self._now_ms = tx, me, now_ms
        self.reasons: list[str] = []
        self.count = 0
        """How many statements have no effect, or none yet."""
        self._waiting = 0
        self._unstated: set[Key] = set()
        """The retracted keys that had no value before the changeset."""

    def run(self, packed: Sequence[Packed], sign: Sign, strict: bool) -> str:
        """Publishes, and returns the name of the changeset. Raises NoEffect and ValueError."""
        ops = self._keeping_large_values(list(self._resolved(packed)))
        self._read_before(ops)
        if strict:
            with self._tx.connection.begin_nested() as rehearsal:
                self._check(ops, self._apply(ops, lambda *_: bytes(SIGNATURE_BYTES)))
                rehearsal.rollback()
            self._tx.forget()
            if self.count > self._waiting:
                raise NoEffect("nothing is published", self.reasons, self.count)
        applied = self._apply(ops, sign)
        if not strict:
            self._check(ops, applied)
        return self._tx.name_of(applied)

    def _apply(self, ops: Sequence[bytes], sign: Sign) -> Applied:
        return self._tx.publish(ops, self._me.author, sign, self._now_ms)

    def _tell(self, reason: str) -> None:
        self.count += 1
        if len(self.reasons) < REASONS_MAX:
            self.reasons.append(reason)

    # ---- before the changeset

    def _resolved(self, packed: Sequence[Packed]) -> Iterator[bytes]:
        for item in packed:
            if isinstance(item, bytes):
                yield item
                continue
            try:
                yield from map(encode, item.make(self._tx, self._me))
            except NothingToState as reason:
                self._tell(str(reason))
                yield ACKNOWLEDGE  # a changeset cannot be empty

    def _keeping_large_values(self, ops: list[bytes]) -> list[bytes]:
        """Repeats the large values of each DID that is stated again, since that ends them
        (`large_fields`)."""
        if rules_version.with_a_large_value(self._tx.connection) is None:
            return ops
        found: list[bytes] = []
        changed: set[Key] = set()
        for op in ops:
            found.append(op)
            dids = _asserted_dids(op)
            if not dids:
                changed.update(key for key, _ in _stated(op) if isinstance(key, (Did, Attribute)))
            for did, entry in self._tx.catalogue.tables.entries(set(dids) - changed).items():
                assert isinstance(did, Did) and isinstance(entry, DidEntry)
                newer = {field: None for field in entry.stated() if not changed.isdisjoint(_keys_of(did, field))}
                found += map(encode, large_values_again(did, entry.with_values(newer)))
        return found

    def _read_before(self, ops: Sequence[bytes]) -> None:
        """Checks the grants, and notes what is retracted without a need."""
        for some in chunks([op for op in ops if not is_sheet(op)]):
            retracted = {key for op in some for key, is_retract in _stated(op) if is_retract}
            slots = self._tx.catalogue.values(retracted)
            self._unstated.update(key for key in retracted if all(slot.retract for slot in slots.get(key, ())))
            for kind, *values in map(stored_op, some):
                if kind == GRANT_KIND:
                    self._check_grant(Grant(*values))

    def _check_grant(self, grant: Grant) -> None:
        charter, what = self._tx.charter, f"grant to {grant.to} in scope {grant.scope}"
        if not charter.is_home(self._me, grant.scope):
            self._tell(f"{what}: {self._me.organisation} is not the home of this scope")
        elif charter.by_name(grant.to) is None:
            self._tell(f"{what}: no manifest lists an instance of this name")

    # ---- after it

    def _check(self, ops: Sequence[bytes], applied: Applied) -> None:
        catalogue, positions = self._tx.catalogue, self._to_check(ops, applied)
        while some := list(islice(positions, CHUNK)):
            stated = [
                (key_of(key), catalogue.statements.slot_of(key, position, op))
                for position, op in catalogue.statements.ops(some)
                for key in op.values
            ]
            facts = {fact_of(key) for key, _ in stated}
            entries = catalogue.entries(facts.union(*map(ends_of, facts)))
            for key, slot in stated:
                if not slot.retract:
                    self._unstated.discard(key)
                self._check_statement(key, slot, catalogue.rulings.ruling(key, slot), entries)

    def _to_check(self, ops: Sequence[bytes], applied: Applied) -> Iterator[LogPosition]:
        """Yields the positions of all ops, except the sheets that are known to show as stated."""
        branch, seq = self._tx.branches.own_branch(self._me.author), applied.first
        assert branch is not None, "it has just published"
        shown = {sheet.first for sheet in self._tx.catalogue.changes.sheets if len(sheet.indexes) == sheet.size}
        for op in ops:
            if seq not in shown or self._unstated:
                yield from (LogPosition(branch, seq + index) for index in range(count_ops(op)))
            seq += count_ops(op)

    def _check_statement(self, key: Key, slot: Slot, ruling: Ruling, entries: Mapping[Fact, Entry]) -> None:
        entry = entries.get(fact_of(key))
        if ruling.standing == VOID:
            reason = ruling.reason
        elif slot.retract and key in self._unstated and not _is_empty_text(key, entry):
            reason = "the namespace does not have it"
        elif ruling.standing == WAITING:
            self._waiting += 1
            reason = ruling.reason
        elif _shows(key, slot, entry) or self._is_replaced(key, slot):
            return
        else:
            reason = self._why_not_shown(key, slot, entries) if len(self.reasons) < REASONS_MAX else ""
        self._tell(f"{'removal of ' if slot.retract else ''}{key}: {reason}")

    def _is_replaced(self, key: Key, slot: Slot) -> bool:
        """Tells whether the changeset itself says something else about this key later."""
        keys = _keys_of(key.fact, key.field) if isinstance(key, Attribute) else [key]
        last = self._tx.catalogue.statements.last_statements(self._me, keys)
        return any(later.order > slot.order for later in last.values())

    def _why_not_shown(self, key: Key, slot: Slot, entries: Mapping[Fact, Entry]) -> str:
        fact = fact_of(key)
        needed = [fact] if isinstance(key, Attribute) else ends_of(fact)
        if missing := [str(need) for need in needed if need not in entries]:
            return f"the namespace shows no {' and no '.join(missing)}"
        if conflicts := self._tx.catalogue.conflicts([fact]).get(fact):
            return "; ".join(f"{found.rule} ({found.winner}); to resolve it, {found.resolve}" for found in conflicts)
        entry = entries.get(fact)
        if slot.retract:
            return "another instance states it too"
        if isinstance(entry, ReplicaEntry):
            return f"it stays {entry.state}; change that with replica_state"
        if isinstance(key, Did) and isinstance(entry, DidEntry):
            return f"it stays a {entry.identity}, since the checksums of a DID never change"
        return "the namespace does not show this field of such a DID"


def _shows(key: Key, slot: Slot, entry: Optional[Entry]) -> bool:
    """Tells whether the entry of a statement's fact is as the statement says."""
    if entry is None:
        return slot.retract
    if isinstance(key, Attribute):
        return _shows_field(key.field, slot, entry) if isinstance(entry, DidEntry) else True
    if slot.retract:
        return False
    if isinstance(entry, DidEntry):
        return all(stated in (None, shown) for stated, shown in zip(slot.value, entry.identity))
    return not isinstance(key, Replica) or entry == ReplicaEntry(slot.value)


def _shows_field(field: str, slot: Slot, entry: DidEntry) -> bool:
    values = {**entry.stated(), fields.INVENTORY: entry.inventory}
    if field.startswith(fields.LARGE_PREFIX):
        large = large_values.named_by(field, slot.value)  # None for one of its parts
        return large is None or sha256(values.get(large.field, "").encode()).digest() == large.digest
    if field == fields.CLOSED and entry.identity.type == fields.FILE:
        return slot.value is not False  # a file is always closed
    return bool(values.get(field) == (None if slot.value is False else slot.value))


def _is_empty_text(key: Key, entry: Optional[Entry]) -> bool:
    """Tells whether a Retract was a part of setting an empty text (`large_values.statements`)."""
    return isinstance(key, Attribute) and isinstance(entry, DidEntry) and (key.field, "") in entry.meta


def _keys_of(fact: Fact, field: str) -> list[Key]:
    return [Attribute(fact, field), Attribute(fact, large_values.large_field(field))]


def _stated(op: bytes) -> list[tuple[Key, bool]]:
    """Returns the keys of an op of statements, each with whether it is retracted."""
    kind, *statements = stored_op(op)
    return [(key_of(key), not value) for key, *value in statements] if kind == STATEMENTS_KIND else []


def _asserted_dids(op: bytes) -> list[Did]:
    if (wire := stored_op(op))[0] == SHEET_KIND:
        sheet = read_sheet(wire)
        return [Did(sheet.scope, name) for name in sheet.names]
    return [key for key, is_retract in _stated(op) if isinstance(key, Did) and not is_retract]
