"""Publishes one changeset of a program, so that it means what its statements mean in order.

Some statements depend on what the namespace holds, such as a removal. If an earlier statement
concerns one of them, all up to there is *rehearsed*: applied without signatures, in a savepoint
that is rolled back. So each sees those before it, and yet all are signed as one changeset.

A statement that a rule overrules has taken the place of its author's earlier one. If its key showed
a value before, the changeset is applied again without it. So what has no effect takes nothing away.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple, Optional

from nsync.core.catalogue.entries import DidEntry, Entry, ReplicaEntry
from nsync.core.charter.charter import Instance
from nsync.core.log.segment import SIGNATURE_BYTES, Sign
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, Key, Replica, ends_of, fact_of
from nsync.core.namespace.ops import ACKNOWLEDGE, GRANT_KIND, Grant, is_sheet, stored_op
from nsync.core.namespace.sheets import read_sheet
from nsync.errors import NoEffect
from nsync.library import packing, reading, repeats
from nsync.library.effects import EffectCheck, Overruled, WithoutEffect, has_value, same_register, shows
from nsync.library.packing import Packed, encode, stated_in
from nsync.library.statements import NothingToState, Recipe, Revocation, large_values_again
from nsync.store.catalogue import rules_version
from nsync.store.transaction import Applied, Transaction


class _Settled(NamedTuple):
    """Describes ops that are applied, and of which none takes something away without effect."""

    ops: Sequence[bytes]
    applied: Applied
    without_effect: WithoutEffect


def _unsigned(*_: object) -> bytes:
    return bytes(SIGNATURE_BYTES)


class Publication:
    """Publishes within one writing transaction."""

    def __init__(self, tx: Transaction, me: Instance, now_ms: int) -> None:
        self._tx, self._me, self._now_ms = tx, me, now_ms
        self._is_retry = False
        self.without_effect = WithoutEffect()
        """Until the end of `run`, this has only the statements that are left out."""

    def run(self, packed: Sequence[Packed], sign: Sign, strict: bool) -> str:
        """Publishes, and returns the name of the changeset. Raises NoEffect and ValueError."""
        if not packed:
            raise ValueError("there is nothing to publish; publish from one to a million statements at once")
        fingerprint = repeats.fingerprint(self._tx, self._me, packed)
        first_outcome = repeats.last_outcome(self._tx, fingerprint)
        self._is_retry = first_outcome is not None
        if first_outcome is not None:
            ops = self._retried(packed)
            self.without_effect = first_outcome
            applied = self._sign(ops, sign, strict)
        elif strict:
            ops = self._in_order(packed)
            with self._rehearsal():
                settled = self._settle(ops, _unsigned)
            self.without_effect.add(settled.without_effect)
            applied = self._sign(settled.ops, sign, strict)
        else:
            settled = self._settle(self._in_order(packed), sign)
            self.without_effect.add(settled.without_effect)
            applied = settled.applied
        repeats.note_outcome(self._tx, fingerprint, self.without_effect)
        return self._tx.name_of(applied)

    def _sign(self, ops: Sequence[bytes], sign: Sign, strict: bool) -> Applied:
        outcome = self.without_effect
        if strict and outcome.count > outcome.waiting:
            raise NoEffect("nothing is published", outcome.reasons, outcome.count)
        return self._apply(ops, sign)

    def _retried(self, packed: Sequence[Packed]) -> Sequence[bytes]:
        """Returns the ops of a call that repeats the last one. There are none if its first
        statements would now act on what its last ones did, as in `close` and then `attach`."""
        try:
            ops = self._in_order(packed)
        except ValueError:  # it could be published the first time
            return []
        with self._rehearsal():
            settled = self._settle(ops, _unsigned)
            return [] if settled.applied.changed else settled.ops

    def _apply(self, ops: Sequence[bytes], sign: Sign) -> Applied:
        # A changeset cannot be empty.
        return self._tx.publish(ops or [ACKNOWLEDGE], self._me.author, sign, self._now_ms)

    @contextmanager
    def _rehearsal(self) -> Iterator[None]:
        """Undoes all that is applied within it."""
        with self._tx.connection.begin_nested() as savepoint:
            yield
            savepoint.rollback()
        self._tx.forget()

    # ---- each statement sees those before it

    def _in_order(self, packed: Sequence[Packed]) -> list[bytes]:
        """Returns the ops that `packed` stands for."""
        packed = self._with_revocations(packed)
        rehearsed: list[bytes] = []
        pending = _Pending(packed)
        with self._rehearsal():
            for item in packed:
                if pending.concerns(item):
                    rehearsed += self._settle(self._prepared(pending.take()), _unsigned).ops
                pending.add([item] if isinstance(item, bytes) else self._resolved(item))
            ops = rehearsed + self._prepared(pending.take())
        return repeats.without_reattachments(self._tx, self._me, ops, self._is_retry)

    def _resolved(self, recipe: Recipe, is_told: bool = True) -> list[bytes]:
        try:
            return [encode(content) for content in recipe.statements(self._tx, self._me)]
        except NothingToState as reason:
            if is_told:
                self.without_effect.tell(str(reason))
            return []

    def _with_revocations(self, packed: Sequence[Packed]) -> Sequence[Packed]:
        """Resolves the revocations. One names the segment of its grant, and so cannot name a grant
        of its own changeset. That grant is left out instead: nobody could have used it."""
        if not any(isinstance(item, Revocation) for item in packed):
            return packed
        resolved: list[Optional[Packed]] = []
        grant_indexes: dict[tuple[str, ...], list[int]] = defaultdict(list)  # in `resolved`
        for item in packed:
            if isinstance(item, Revocation):
                for index in grant_indexes.get(item.arguments, ()):
                    resolved[index] = None
                resolved += self._resolved(item, is_told=item.arguments not in grant_indexes)
                continue
            if (grant := _grant_in(item)) is not None and self._tx.charter.is_home(self._me, grant.scope):
                grant_indexes[grant.to, grant.scope].append(len(resolved))
            resolved.append(item)
        return [item for item in resolved if item is not None]

    def _prepared(self, ops: list[bytes]) -> list[bytes]:
        return self._keeping_large_values(repeats.without_harmful(self._tx, self._me, ops, self._is_retry))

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
                changed.update(key for key, _ in stated_in(op) if isinstance(key, (Did, Attribute)))
            for did, entry in self._tx.catalogue.tables.entries(set(dids) - changed).items():
                assert isinstance(did, Did) and isinstance(entry, DidEntry)
                newer = [name for name in entry.stated() if changed.intersection(same_register(Attribute(did, name)))]
                found += map(encode, large_values_again(did, entry.with_values(dict.fromkeys(newer))))
        return found

    # ---- what has no effect takes nothing away

    def _settle(self, ops: Sequence[bytes], sign: Sign) -> _Settled:
        """Applies `ops` as one changeset, without those that would only take something away."""
        with self._tx.connection.begin_nested() as savepoint:
            check = EffectCheck(self._tx, self._me, ops)
            check.run(applied := self._apply(ops, sign))
            if not check.overruled:
                return _Settled(ops, applied, check.without_effect)
            savepoint.rollback()
        self._tx.forget()

        parts = _split_at_repetitions(ops, check.overruled)
        if len(parts) > 1:  # what a key showed before depends on the position in the changeset
            with self._rehearsal():
                harmless = [op for part in parts for op in self._settle(part, _unsigned).ops]
            check = EffectCheck(self._tx, self._me, harmless)
            check.run(applied := self._apply(harmless, sign))
            return _Settled(harmless, applied, check.without_effect)

        harmful = self._taking_away(check.overruled)
        if not harmful:
            return _Settled(ops, self._apply(ops, sign), check.without_effect)
        others = [rest for op in ops for rest in packing.without(op, lambda key: _of_whole_value(key) in harmful)]
        settled = self._settle(others, sign)
        self._tell_left_out(harmful)
        return settled

    def _taking_away(self, overruled: Mapping[Key, Overruled]) -> dict[Key, Overruled]:
        """Returns those of `overruled` that would hide something that is shown now. Raises
        NoEffect."""
        catalogue = self._tx.catalogue
        facts = {fact_of(key) for key in overruled}
        entries = catalogue.entries(facts & repeats.shown_for_good(self._tx, self._me, facts))
        replicas = reading.replicas(catalogue, [key for key in overruled if isinstance(key, Did)])
        with_replicas = {replica.did for replica in replicas if replica.rse.instance == self._me.name}
        found = {}
        for key, said in overruled.items():
            entry = entries.get(fact_of(key))
            if isinstance(key, Replica) and key.did in with_replicas and not _is_at(entry, said.value):
                # Without the statement about its file, it would pass for the old content.
                raise NoEffect("nothing is published", [overruled[key.did].reason, said.reason], 2)
            if key in with_replicas or (not isinstance(key, Did) and has_value(key, entry)):
                found[key] = said
        return found

    def _tell_left_out(self, left_out: Mapping[Key, Overruled]) -> None:
        """Tells those that did not merely repeat what is shown."""
        entries = self._tx.catalogue.entries({fact_of(key) for key in left_out})
        for key, said in left_out.items():
            if not shows(key, said.value, entries.get(fact_of(key))):
                self.without_effect.tell(said.reason)


class _Pending:
    """Holds the ops that are not rehearsed yet, and knows which later statements they concern."""

    def __init__(self, packed: Sequence[Packed]) -> None:
        self._read = {key for item in packed if isinstance(item, Recipe) for key in item.reads or ()}
        self._reads_dids = any(isinstance(key, Did) for key in self._read)
        self._ops: list[bytes] = []
        self._named: set[Key] = set()
        """Those of `_read` that the ops name."""
        self._with_large_values: set[Key] = set()

    def add(self, ops: Sequence[bytes]) -> None:
        """Adds the next ops."""
        self._ops += ops
        for op in ops:
            if is_sheet(op) and not self._reads_dids:
                continue
            for key, value in stated_in(op):
                fact = fact_of(key)
                self._named.update(self._read.intersection((key, fact, *ends_of(fact))))
                if value is not None and isinstance(key, Attribute) and key.field.startswith(fields.LARGE_PREFIX):
                    self._with_large_values.add(fact)

    def concerns(self, item: Packed) -> bool:
        """Tells whether `item` can be worked out only after these ops are applied."""
        if isinstance(item, bytes):  # see `_keeping_large_values`
            return bool(self._with_large_values) and not self._with_large_values.isdisjoint(_asserted_dids(item))
        return bool(self._ops) if item.reads is None else not self._named.isdisjoint(item.reads)

    def take(self) -> list[bytes]:
        """Returns the ops, and begins anew."""
        ops, self._ops, self._named, self._with_large_values = self._ops, [], set(), set()
        return ops


def _split_at_repetitions(ops: Sequence[bytes], keys: Collection[Key]) -> list[list[bytes]]:
    """Splits `ops` into parts that each have at most one statement about each of `keys`, and none
    about a file after one about its replica."""
    parts: list[list[bytes]] = [[]]
    stated: set[Key] = set()
    for op in ops:
        its_keys = [key for key, _ in stated_in(op)]
        if not stated.isdisjoint(its_keys):
            parts.append([])
            stated.clear()
        parts[-1].append(op)
        files = (key.did for key in its_keys if isinstance(key, Replica))
        stated.update(key for key in (*its_keys, *files) if key in keys)
    return parts


def _is_at(entry: Optional[Entry], path: str) -> bool:
    return isinstance(entry, ReplicaEntry) and entry.path == path


def _of_whole_value(key: Key) -> Key:
    """Returns `key`, or for a part of a large value the key that names this value (R3.8)."""
    if isinstance(key, Attribute) and key.field.startswith(fields.LARGE_PREFIX):
        name = key.field.removeprefix(fields.LARGE_PREFIX).partition(".")[0]
        return Attribute(key.fact, fields.LARGE_PREFIX + name)
    return key


def _asserted_dids(op: bytes) -> list[Did]:
    if is_sheet(op):
        sheet = read_sheet(stored_op(op))
        return [Did(sheet.scope, name) for name in sheet.names]
    return [key for key, value in stated_in(op) if isinstance(key, Did) and value is not None]


def _grant_in(item: Packed) -> Optional[Grant]:
    if isinstance(item, bytes) and not is_sheet(item) and (wire := stored_op(item))[0] == GRANT_KIND:
        return Grant(*wire[1:])
    return None
