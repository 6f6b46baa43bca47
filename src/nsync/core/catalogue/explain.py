"""Explains what the catalogue shows about a key: every statement and its effect, the rule that
decided, and what would change it.

`explain` gets the statements as the log has them, each with its ruling (R5.3), and uses the
same SlotReader as the rules. So it can tell why a statement is not valid, which one replaced or
silenced it, and which one is shown. The conflicts of the fact tell what the rules about other facts
have hidden.

A *slot* is the last statement of one author about one key. An Assert is *standing* if no Retract
has seen it, and a statement is *maximal* if no later one has seen it (`crdt.readings`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from textwrap import indent
from typing import Literal, NamedTuple, Optional, cast

from nsync.common.wording import by_sentence, counted
from nsync.core.catalogue import identity, opendata
from nsync.core.catalogue.collections import ATTACHABLE_RULE
from nsync.core.catalogue.entries import Conflict, DidEntry, Entry, ScopeEntry, time_of
from nsync.core.catalogue.readings import NEWEST_RULE, SlotReader, shown
from nsync.core.charter.permissions import EFFECTIVE, WAITING, Ruling
from nsync.core.namespace import fields
from nsync.core.namespace.keys import (
    Attachment,
    Attribute,
    Constituent,
    Did,
    Fact,
    Key,
    did_of,
    ends_of,
    fact_of,
    scope_of,
)
from nsync.crdt import Slot, earliest_per_instance, latest_per_instance

STANDS_RULE = "a change counts until an instance that has seen it, and has the right to, removes it"  # R3.4

_REGISTERS = {
    (fields.DID, fields.CLOSED): opendata.CLOSE_RULE,
    (fields.DID, fields.OPENDATA): opendata.STATE_RULE,
    (fields.SCOPE, fields.ATTACHABLE): ATTACHABLE_RULE,
}
"""The attributes in which another rule than the newest value decides, with that rule."""


SUPERSEDED = "superseded"
"""The outcome of a statement that a later one has answered."""
Outcome = Literal["effective", "waits", "void", "superseded"]
"""What has become of a statement."""


class RuledStatement(NamedTuple):
    """A statement about the key, and whether it is valid."""

    slot: Slot
    ruling: Ruling


class StatementLine(NamedTuple):
    """The texts about one statement: its author, its position in that log, its time by the
    author's clock, its value, and its effect."""

    author: str
    seq: int
    time: str
    said: str
    outcome: Outcome
    """Its effect, for programs."""
    standing: str
    """The same for people, with the reason."""
    action: str = ""
    """What its author has done, for people."""

    def text(self, verbose: bool = False) -> str:
        """Returns the statement as one line. `verbose` adds its position in its author's log."""
        position = f" [{self.author} {self.seq}]" if verbose else ""
        time = self.time.partition(".")[0].replace("T", " ")
        return f"{time}  {self.author} {self.action} ({self.standing}){position}"


class Explanation(NamedTuple):
    """The explanation of a key."""

    key: Key
    """The fact or field that is explained."""
    shows: str
    """What the catalogue shows for the key, as text for people."""
    rule: Optional[str]
    """The rule that preferred one statement to others; None if there was nothing to
    decide."""
    lines: tuple[StatementLine, ...]
    """The statements, in the order of their timestamps."""
    conflicts: tuple[Conflict, ...]
    """The conflicts of the fact."""
    changes: tuple[str, ...]
    """What would change the result."""

    def text(self, verbose: bool = False) -> str:
        """Returns the current value, the statements that have led to it, and the conflicts.
        `verbose` adds what would change the value."""
        rows = [f"{self.key}: {self.shows}", *(f"  {line.text(verbose)}" for line in self.lines)]
        if self.rule and self.rule not in (conflict.rule for conflict in self.conflicts):
            rows.append(f"  decided by the rule: {self.rule}")
        for conflict in self.conflicts:
            rows += [f"  conflict: {conflict.rule}", indent(conflict_text(conflict, verbose), "    ")]
        if verbose:
            rows += [f"  to change it: {change}" for change in self.changes]
        return "\n".join(rows)


def conflict_text(conflict: Conflict, verbose: bool) -> str:
    """Returns both sides of a conflict, and below them its fix. `verbose` adds their times."""
    times = f"times:     {conflict.stamps}\n" if verbose and conflict.stamps else ""
    return f"in effect: {conflict.winner}\noverruled: {conflict.loser}\n{times}to do: {by_sentence(conflict.resolve)}"


def _action(key: Key, slot: Slot) -> str:
    """Says what a statement does. The DID that a report is about is called "it"."""
    if isinstance(key, Attribute):
        return _action_on_field(key, slot)
    if isinstance(key, Did):
        return "removed it" if slot.retract else f"created it as a {slot.value}"
    if isinstance(key, (Attachment, Constituent)):
        parent = did_of(key)
        return f"detached {key.child} from {parent}" if slot.retract else f"attached {key.child} to {parent}"
    path = f", with the path {shown(slot.value)}" if isinstance(slot.value, str) and slot.value else ""
    return f"removed the {key}" if slot.retract else f"added the {key}{path}"


def _action_on_field(key: Attribute, slot: Slot) -> str:
    value, name = slot.value, shown(key.field) if isinstance(key.fact, Did) else key
    if slot.retract:
        return "undid the withdrawal" if key.field == fields.WITHDRAWN else f"unset {name}"
    if key.field == fields.CLOSED:
        return "closed it" if value else "reopened it"
    if key.field == fields.OPENDATA:
        return f"made it {value}"
    if key.field == fields.INVENTORY and (inventory := fields.inventory_in(value)):
        return f"published its inventory of {counted(inventory.files, 'file')}"
    if key.field == fields.WITHDRAWN and isinstance(value, tuple) and len(value) >= 2:
        reason, is_finished, *within = value
        action = "withdrew it" if is_finished else "began to withdraw it"
        if within:
            action += f" with {':'.join(map(shown, within[:2]))}"
        return f"{action}, with the reason: {shown(reason)}" if reason else action
    return f"set {name} to {shown(value)}"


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
    """Explains one key.

    The statements pass three filters, each applied to what the one before has left. `slots` has the
    last valid statement of each instance. `standing_slots` has those of their Asserts that no
    Retract silences. `maximal_slots` has those of them that no other one has seen.
    """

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
        # Programs compare `said`, so flags and the tuple of a withdrawal keep their released form.
        is_raw = type(slot.value) in (bool, tuple) and fields.inventory_in(slot.value) is None
        said = fields.show(slot.value) if is_raw else shown(slot.value)
        return StatementLine(
            self.reader.name(slot.dot.author),
            slot.dot.seq,
            time_of(slot.stamp),
            "withdrawn" if slot.retract else said,
            cast(Outcome, self._outcome(statement)),
            self._describe_effect(statement),
            _action(self.key, slot),
        )

    def _outcome(self, statement: RuledStatement) -> str:
        slot = statement.slot
        if not statement.ruling.effective:
            return statement.ruling.validity
        is_in_effect = slot in self.slots and (slot.retract or slot in self.maximal_slots)
        return EFFECTIVE if is_in_effect else SUPERSEDED

    def _describe_effect(self, statement: RuledStatement) -> str:
        """Says for people what effect a statement has. It names the first filter that drops it."""
        slot, ruling = statement
        if not ruling.effective:
            verdict = "waits" if ruling.validity == WAITING else "without effect"
            return f"{verdict}: {ruling.reason}"
        if slot not in self.slots:
            later = [other for other in self.slots if self._same(other, slot) and self.reader.saw(other, slot)]
            effect = f"replaced by {self._authors(later)}"
        elif slot.retract:
            effect = self._describe_retract(slot)
        else:
            effect = self._describe_assert(slot)
        if isinstance(self.key, Did) and slot in self.claims:
            fixed = "size and checksums" if slot.value.type == fields.FILE else "type"
            effect += f"; the {fixed} can never change"
        return effect

    def _describe_retract(self, slot: Slot) -> str:
        """Says what effect a Retract has that is the last statement of its instance."""
        silenced = [other for other in self.slots if other not in self.standing_slots and self._silences(slot, other)]
        if silenced:
            return f"current; this also removes the change of {self._authors(silenced)}"
        return (
            f"valid, but the change of {self._authors(self.maximal_slots)} stays" if self.maximal_slots else "current"
        )

    def _describe_assert(self, slot: Slot) -> str:
        """Says what effect an Assert has that is the last statement of its instance."""
        if slot not in self.standing_slots:
            retracts = [other for other in self.slots if self._silences(other, slot)]
            return f"removed by {self._authors(retracts)}"
        if slot not in self.maximal_slots:
            answers = [other for other in self.maximal_slots if self.reader.saw(other, slot)]
            return f"replaced by {self._authors(answers)}"
        return "current" if self._is_shown(slot) else "valid, but not in effect"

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
        """Says what the catalogue shows for the key."""
        if self.entry is None:
            fact = fact_of(self.key)
            missing_ends = [str(end) for end in ends_of(fact) if end not in self.entries]
            if missing_ends and self.maximal_slots:
                return f"not in the shared namespace, because that lacks {' and '.join(missing_ends)}"
            return "not in the shared namespace"
        if not isinstance(self.key, Attribute):
            return str(self.entry.identity) if isinstance(self.entry, DidEntry) else "it exists"
        value = self._value()
        return "not set" if value is None else shown(value)

    def _rule(self) -> Optional[str]:
        """Returns the rule that chose between statements; None if all valid ones agree."""
        compared = [*(self.claims if isinstance(self.key, Did) else ()), *self.maximal_slots]
        if any(slot.value != compared[0].value for slot in compared):
            return identity.RULE if isinstance(self.key, Did) else self.register_rule or NEWEST_RULE
        is_retracted = len({slot.retract for slot in self.slots}) == 2
        return STANDS_RULE if is_retracted else None

    # ---- what would change it

    def _changes(self) -> list[str]:
        """Returns the actions that would change what is shown, each once."""
        scope = scope_of(self.key)
        home = self.reader.home(scope) if scope is not None else None
        actions = [conflict.resolve for conflict in self.conflicts]
        if home is not None and any(statement.ruling.validity == WAITING for statement in self.statements):
            actions.append(f"{home} acknowledges what waits")
        if not self.statements:
            actions.append("its owner, or an instance with a grant, publishes it")
        elif not self.maximal_slots:
            actions.append("its owner, or an instance with a grant, publishes it again, after it has these changes")
        elif isinstance(self.key, Attribute):
            actions.append(f"{self._who_can_replace(home)} sets another value, having seen this one")
        else:
            actions.append(f"{self._who_can_replace(home)} removes it")
        return list(dict.fromkeys(actions))

    def _who_can_replace(self, home: Optional[str]) -> str:
        """Names who can replace all maximal statements: their authors together, or the home."""
        authors = self._authors(self.maximal_slots)
        return authors if home in (None, authors) else f"the home {home}, or each author ({authors}),"

    # ---- helpers

    def _same(self, one: Slot, other: Slot) -> bool:
        """Tells whether one instance made both statements."""
        return self.reader.name(one.dot.author) == self.reader.name(other.dot.author)

    def _authors(self, slots: Sequence[Slot]) -> str:
        return " and ".join(sorted({self.reader.name(slot.dot.author) for slot in slots}))


def entries_needed(key: Key) -> list[Fact]:
    """Returns the facts whose entries `explain` needs: the fact of `key`, and the DIDs and RSEs
    that it links."""
    fact = fact_of(key)
    return [fact, *ends_of(fact)]
