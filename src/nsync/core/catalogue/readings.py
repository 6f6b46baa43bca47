"""Reads slots under one charter, and answers what the rules of the catalogue ask about statements
(R3.3-R3.6).

All slots must be effective. A reading uses only the maximal standing statements (R3.3). The
SlotReader answers everything that depends on homes, their logs, rights or the names of instances.

A *slot* is the last statement of one author about one key. An Assert is *standing* if no Retract
has seen it, and a statement is *maximal* if no later one has seen it (`crdt.readings`).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple, Optional, Protocol, Union

from nsync.common.wording import counted, printable
from nsync.core.catalogue.entries import Conflict, stamps_of
from nsync.core.charter.charter import Charter, organisation_of
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, Key, Scope
from nsync.crdt import Past, Slot, maximal, newest, standing

NEWEST_RULE = "of concurrent values, the newest is shown"  # R3.5

SHOWN_CHARS_MAX = 120
"""Limits the text of a value, so that it fits a line."""

CLOSING_FIELDS = (fields.CLOSED, fields.OPENDATA)
"""The fields that decide whether a collection is closed."""


class ReadingContext(Protocol):
    """Tells who decides about statements, and what they had seen: `charter.permissions.Rulings`, or
    `tests.models.reference.world.History`."""

    charter: Charter

    @property
    def past(self) -> Past:
        """Returns the pasts of statements."""
        ...

    def silences(self, key: Key, retract: Slot, asserted: Slot) -> bool:
        """Tells whether a Retract that has seen an Assert silences it."""
        ...

    def position(self, key: Key, slot: Slot) -> tuple[Any, ...]:
        """Returns when the home made a claim, or first saw it."""
        ...

    def doi_position(self, doi: str, slot: Slot) -> tuple[Any, ...]:
        """Returns when the organisation that decides about a DOI made a claim, or first saw it."""
        ...


class Side(NamedTuple):
    """One side of a conflict: a statement, and what it says."""

    slot: Slot
    text: str
    field: str = ""
    """What the statement gives a value to; empty if it gives none."""


class SlotReader:
    """Reads slots under one charter and one past."""

    def __init__(self, context: ReadingContext) -> None:
        self._context = context
        self.past = context.past

    # ---- what is in effect

    def standing(self, key: Key, slots: Sequence[Slot]) -> Sequence[Slot]:
        """Returns the Asserts about `key` that are in effect (R3.4)."""
        if len(slots) < 2:  # nobody silences the only statement
            return slots if slots and not slots[0].retract else ()
        return standing(slots, self.past, partial(self._silences, key))

    def _silences(self, key: Key, retract: Slot, asserted: Slot) -> bool:
        if isinstance(key, Attribute) and key.field in CLOSING_FIELDS and isinstance(did := key.fact, Did):
            # Otherwise the verb `remove` could reopen a collection, or end a suspension.
            return self.organisation(retract.dot.author) == self.home(did.scope)
        return self._context.silences(key, retract, asserted)

    def current(self, key: Key, slots: Sequence[Slot]) -> Sequence[Slot]:
        """Returns the maximal standing Asserts about `key`. They are concurrent."""
        return self.maximal(self.standing(key, slots))

    def maximal(self, slots: Sequence[Slot]) -> Sequence[Slot]:
        """Returns the maximal Asserts.

        A Retract replaces its author's own statement in the slot. It has no effect on the
        statements of others here.
        """
        if len(slots) < 2:
            return slots if slots and not slots[0].retract else ()
        return maximal([slot for slot in slots if not slot.retract], self.past)

    def value(self, key: Key, slots: Sequence[Slot]) -> Optional[Slot]:
        """Returns the statement that gives an attribute its value (R3.5)."""
        standing_slots = self.standing(key, slots)
        if len(standing_slots) > 1:
            return newest(standing_slots, self.past)
        return standing_slots[0] if standing_slots else None

    def own_statement(self, instance: str, slots: Sequence[Slot]) -> Optional[Slot]:
        """Returns what `instance` states about a key; None if another instance has replaced it
        since, or if branches of its log differ."""
        mine = [slot for slot in maximal(slots, self.past) if self.name(slot.dot.author) == instance]
        return mine[0] if len(mine) == 1 else None

    def saw(self, later: Slot, earlier: Slot) -> bool:
        """Tells whether `earlier` is in the past of `later`."""
        return self.past.saw(later.dot, earlier.dot)

    # ---- who decides

    def position(self, key: Key, slot: Slot) -> tuple[Any, ...]:
        """Returns when the home of `key` made a statement, or first saw it. Statements that it has
        not acknowledged come last (R3.6)."""
        return self._context.position(key, slot)

    def doi_position(self, doi: str, slot: Slot) -> tuple[Any, ...]:
        """Returns when the organisation that the prefix of `doi` is delegated to made a statement,
        or first saw it."""
        return self._context.doi_position(doi, slot)

    def doi_home(self, doi: str) -> Optional[str]:
        """Returns the name of the organisation that the prefix of `doi` is delegated to."""
        home = self._context.charter.doi_home(doi)
        return home.name if home is not None else None

    def home(self, scope: str) -> Optional[str]:
        """Returns the name of the organisation that `scope` is delegated to."""
        home = self._context.charter.home(scope)
        return home.name if home is not None else None

    def organisation(self, author: bytes) -> str:
        """Returns the name of the organisation that `author` speaks for."""
        return organisation_of(self.name(author))

    def name(self, author: bytes) -> str:
        """Returns the name of the instance that `author` speaks for."""
        return self._context.charter.name_of(author)

    # ---- what a rule took away

    def conflict(self, rule: str, winner: Union[Side, str], loser: Side, resolve: str) -> Conflict:
        """Returns the conflict in which `loser` is overruled. The winner is only a text if it is
        not a single statement."""
        loser_instance = self.name(loser.slot.dot.author)
        if isinstance(winner, str):
            winner_instance, winner_text, stamps = "", winner, stamps_of(None, loser.slot)
        else:
            winner_instance = self.name(winner.slot.dot.author)
            winner_text, stamps = f"{winner_instance}: {winner.text}", stamps_of(winner.slot, loser.slot)
        loser_text = f"{loser_instance}: {loser.text}"
        return Conflict(rule, winner_text, loser_text, resolve, stamps, winner_instance, loser_instance, id_of(loser))

    def value_conflicts(
        self, rule: str, key: Key, winner: Slot, maximal_slots: Sequence[Slot], resolve: str
    ) -> list[Conflict]:
        """Returns a conflict for each maximal statement whose value differs from the winner's."""
        losers = [slot for slot in maximal_slots if slot.value != winner.value]
        return sorted(self.conflict(rule, side_of(key, winner), side_of(key, slot), resolve) for slot in losers)

    def attribute(self, key: Attribute, slots: Sequence[Slot]) -> tuple[Optional[Slot], list[Conflict]]:
        """Returns the statement that gives an attribute its value, and a conflict for each
        concurrent other value (R3.5)."""
        standing_slots = self.standing(key, slots)
        if len(standing_slots) < 2:
            return (standing_slots[0] if standing_slots else None), []
        chosen = newest(standing_slots, self.past)
        assert chosen is not None
        resolve = f"an instance sets {key} again, having seen both values"
        return chosen, self.value_conflicts(NEWEST_RULE, key, chosen, self.maximal(standing_slots), resolve)


def side_of(key: Key, slot: Slot) -> Side:
    """Returns an Assert about `key` as a conflict shows it: by its value."""
    if isinstance(key, Attribute):
        return Side(slot, f"{key.field} {shown(slot.value)}", key.field)
    return Side(slot, shown(slot.value), "identity")


def id_of(side: Side) -> str:
    """Returns what tells a statement from the others of its instance about the same fact."""
    return f"{side.field} {side.slot.stamp.ms} {side.slot.stamp.logical}"


def shown(value: Any) -> str:
    """Returns a value for people: short, safe to print on a terminal, and in no form of Python or
    of the wire. All reports print values through this function."""
    if (inventory := fields.inventory_in(value)) is not None:
        digests = f"{inventory.content.hex()[:8]} and {inventory.metadata.hex()[:8]}"
        return f"{counted(inventory.files, 'file')}, digests {digests}"
    if isinstance(value, (tuple, list)) and not isinstance(value, fields.Identity):
        text = f"[{', '.join(map(shown, value))}]"
    elif isinstance(value, bool):
        text = "yes" if value else "no"
    elif isinstance(value, bytes):
        text = value.hex()
    else:
        text = "none" if value is None else printable(str(value))
    return text if len(text) <= SHOWN_CHARS_MAX else f"{text[: SHOWN_CHARS_MAX - 3]}..."


def close_key(did: Did) -> Attribute:
    return Attribute(did, fields.CLOSED)


def mixed_key(did: Did) -> Attribute:
    """Returns the key of the statements that let a container show both types."""
    return Attribute(did, fields.MIXED)


def open_data_key(did: Did) -> Attribute:
    return Attribute(did, fields.OPENDATA)


def attachable_key(scope: str) -> Attribute:
    return Attribute(Scope(scope), fields.ATTACHABLE)
