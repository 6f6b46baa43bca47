"""Explains what the catalogue shows about a key: every statement and its effect, the rule that
decided, and what would change it.

`explain` gets the statements as the log has them, each with its ruling (R5.3), and uses the
same SlotReader as the rules. So it can tell why a statement is not valid, which one replaced or
silenced it, and which one is shown. The conflicts of the fact tell what the rules about other facts
have hidden.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Optional

from nsync.core.catalogue import identity, opendata
from nsync.core.catalogue.collections import ATTACHABLE_RULE
from nsync.core.catalogue.entries import Conflict, DidEntry, Entry, ScopeEntry, time_of
from nsync.core.catalogue.readings import NEWEST_RULE, SlotReader, shown
from nsync.core.charter.permissions import EFFECTIVE, WAITING, Ruling
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, Fact, Key, ends_of, fact_of, scope_of
from nsync.crdt import Slot, earliest_per_instance, latest_per_instance

STANDS_RULE = "a statement is valid until an authorised instance that has seen it retracts it"  # R3.4

_REGISTERS = {
    (fields.DID, fields.CLOSED): opendata.CLOSE_RULE,
    (fields.DID, fields.OPENDATA): opendata.STATE_RULE,
    (fields.SCOPE, fields.ATTACHABLE): ATTACHABLE_RULE,
}
"""The attributes in which another rule than the newest value decides, with that rule."""


SUPERSEDED = "superseded"
"""The outcome of a statement that a later one has answered."""


class RuledStatement(NamedTuple):
    """Holds a statement about the key, and whether it is valid."""

    slot: Slot
    ruling: Ruling


class StatementLine(NamedTuple):
    """Holds the texts about one statement: its author, its position in that log, its time by the
    author's clock, its value, and its effect."""

    author: str
    seq: int
    time: str
    said: str
    outcome: str
    """EFFECTIVE, WAITING, VOID or SUPERSEDED, for programs."""
    standing: str
    """The same for people, with the reason."""


class Explanation(NamedTuple):
    """Holds the explanation of a key."""

    key: Key
    """The fact or field that is explained."""
    shows: str
    """What the catalogue shows for the key, as text for people."""
    rule: Optional[str]
    """The rule that preferred one statement to others; None if there was nothing to
    decide."""
    lines: tuple[StatementLine, ...]
    """The statements, in the order of their stamps."""
    conflicts: tuple[Conflict, ...]
    """The conflicts of the fact."""
    changes: tuple[str, ...]
    """What would change the result."""

    def text(self) -> str:
        """Returns the explanation as text, with several lines."""
        found = [f"{self.key}", f"  shows: {self.shows}", *([f"  rule: {self.rule}"] if self.rule else [])]
        found += [
            "  statements:",
            *(f"    {line.author} {line.seq}, {line.time}: {line.said}: {line.standing}" for line in self.lines),
        ]
        for conflict in self.conflicts:
            found += [
                f"  conflict: {conflict.rule}",
                f"    in effect: {conflict.winner}",
                f"    overruled: {conflict.loser}",
            ]
            found += [f"    stamps: {conflict.stamps}"] if conflict.stamps else []
        return "\n".join([*found, "  to change it:", *(f"    {change}" for change in self.changes)])


def explain(
    reader: SlotReader,
    key: Key,
    statements: Sequence[RuledStatement],
    entries: Mapping[Fact, Entry],
    conflicts: Sequence[Conflict],
) -> Explanation:
    """Explains `key`, by all statements about it, the entries from `entries_needed`, and the
    conflicts of its fact."""
    return _Explaining(reader, key, statements, entries, conflicts).run()


class _Explaining:
    def __init__(
        self,
        reader: SlotReader,
        key: Key,
        statements: Sequence[RuledStatement],
        entries: Mapping[Fact, Entry],
        conflicts: Sequence[Conflict],
    ) -> None:
        self.reader = reader
        self.key = key
        self.statements = sorted(statements, key=lambda statement: statement.slot.order)
        self.entries = entries
        self.conflicts = conflicts
        self.entry = entries.get(fact_of(key))
        effective = [statement.slot for statement in self.statements if statement.ruling.effective]
        self.slots = sorted(latest_per_instance(effective, reader.past, self._same), key=lambda slot: slot.order)
        self.register_rule = _REGISTERS.get((key.fact_tag, key.field)) if isinstance(key, Attribute) else None
        self.standing_slots = list(reader.standing(key, self.slots))
        self.maximal_slots = list(reader.maximal(self.standing_slots))
        self.claims = earliest_per_instance([slot for slot in effective if not slot.retract], reader.past, self._same)

    def run(self) -> Explanation:
        lines = tuple(self._line(statement) for statement in self.statements)
        return Explanation(self.key, self._shows(), self._rule(), lines, tuple(self.conflicts), tuple(self._changes()))

    # ---- each statement

    def _line(self, statement: RuledStatement) -> StatementLine:
        slot = statement.slot
        said = "withdrawn" if slot.retract else shown(slot.value)  # programs compare this word
        return StatementLine(
            self.reader.name(slot.dot.author),
            slot.dot.seq,
            time_of(slot.stamp),
            said,
            self._outcome(statement),
            self._standing(statement),
        )

    def _outcome(self, statement: RuledStatement) -> str:
        slot = statement.slot
        if not statement.ruling.effective:
            return statement.ruling.validity
        is_kept = slot in self.slots and (slot.retract or slot in self.maximal_slots)
        return EFFECTIVE if is_kept else SUPERSEDED

    def _standing(self, statement: RuledStatement) -> str:
        slot = statement.slot
        if not statement.ruling.effective:
            return f"{'waits' if statement.ruling.validity == WAITING else 'void'}: {statement.ruling.reason}"
        claim = (
            "; its first claim of the identity, which is permanent"
            if isinstance(self.key, Did) and slot in self.claims
            else ""
        )
        if slot not in self.slots:
            later = [other for other in self.slots if self._same(other, slot) and self.reader.saw(other, slot)]
            return f"superseded by {self._positions(later)}{claim}"
        if slot.retract:
            silenced = [
                other for other in self.slots if other not in self.standing_slots and self._silences(slot, other)
            ]
            return f"silences {self._positions(silenced)}" if silenced else "stands, and silences no other statement"
        if slot not in self.standing_slots:
            return (
                f"silenced by {self._positions([other for other in self.slots if self._silences(other, slot)])}{claim}"
            )
        if slot not in self.maximal_slots:
            answers = [other for other in self.maximal_slots if self.reader.saw(other, slot)]
            return f"answered by {self._positions(answers)}, which had seen it{claim}"
        return ("stands, and is shown" if self._is_shown(slot) else "stands, and is not shown") + claim

    def _silences(self, retract: Slot, asserted: Slot) -> bool:
        """Tells whether this Retract alone would silence the Assert."""
        return retract.retract and not asserted.retract and not self.reader.standing(self.key, [retract, asserted])

    # ---- what is chosen

    def _is_shown(self, slot: Slot) -> bool:
        """Tells whether the catalogue shows the value of one of the maximal statements."""
        if isinstance(self.key, Attribute):
            return bool(slot.value == self._value())
        return self.entry is not None and (
            not isinstance(self.entry, DidEntry) or self.entry.identity.agrees(slot.value)
        )

    def _value(self) -> object:
        """Returns the value that the catalogue shows for an attribute; None if there is none."""
        assert isinstance(self.key, Attribute)
        if isinstance(self.entry, ScopeEntry):
            return not self.entry.marks if self.maximal_slots else None
        if self.entry is None or not (self.maximal_slots or self.key.field == fields.CLOSED):
            return None
        return {**self.entry._asdict(), **dict(getattr(self.entry, "meta", ()))}.get(self.key.field)

    def _shows(self) -> str:
        if self.entry is None:
            missing = [end for end in ends_of(fact_of(self.key)) if end not in self.entries]
            waits = (
                f", because {' and '.join(map(str, missing))} is not shown" if missing and self.maximal_slots else ""
            )
            return f"nothing: {fact_of(self.key)} is not shown{waits}"
        if not isinstance(self.key, Attribute):
            return str(self.entry.identity) if isinstance(self.entry, DidEntry) else "it exists"
        value = self._value()
        return "nothing" if value is None else shown(value)

    def _rule(self) -> Optional[str]:
        """Returns the rule that chose between statements; None if all valid ones agree."""
        compared = [*(self.claims if isinstance(self.key, Did) else ()), *self.maximal_slots]
        if any(slot.value != compared[0].value for slot in compared):
            return identity.RULE if isinstance(self.key, Did) else self.register_rule or NEWEST_RULE
        is_retracted = len({slot.retract for slot in self.slots}) == 2
        return STANDS_RULE if is_retracted else None

    # ---- what would change it

    def _changes(self) -> list[str]:
        scope = scope_of(self.key)
        home = self.reader.home(scope) if scope is not None else None
        found = [conflict.resolve for conflict in self.conflicts]
        if home is not None and any(statement.ruling.validity == WAITING for statement in self.statements):
            found.append(f"{home} acknowledges what waits")
        authors = sorted({self.reader.name(slot.dot.author) for slot in self.maximal_slots})
        if self.maximal_slots:
            who = (
                f"the home {home}, or each author ({', '.join(authors)}),"
                if home is not None and authors != [home]
                else " and ".join(authors)
            )
            found.append(
                f"{who} retracts it"
                if not isinstance(self.key, Attribute)
                else f"{who} sets another value, having seen this one"
            )
        elif not self.statements:
            found.append("an instance with the right to do so makes a statement about it")
        else:
            found.append("an instance with the right to do so asserts it, having seen these statements")
        return list(dict.fromkeys(found))

    # ---- leaves

    def _same(self, one: Slot, other: Slot) -> bool:
        """Tells whether one instance made both statements."""
        return self.reader.name(one.dot.author) == self.reader.name(other.dot.author)

    def _place(self, slot: Slot) -> str:
        return f"{self.reader.name(slot.dot.author)} {slot.dot.seq}"

    def _positions(self, slots: Sequence[Slot]) -> str:
        return " and ".join(sorted(map(self._place, slots)))


def entries_needed(key: Key) -> list[Fact]:
    """Returns the facts whose entries `explain` needs: the fact of `key`, and the DIDs and RSEs
    that it links."""
    fact = fact_of(key)
    return [fact, *ends_of(fact)]
