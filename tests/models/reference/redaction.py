"""Says which values a redaction may remove, and what a federation shows afterwards (R5.10).

It reads the segments as they were signed, so it is a federation that has redacted nothing. Each
value of a test has a mark of its own, by which it is also found in tables.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, Fact, fact_of
from tests.models.reference.catalogue import Catalogue
from tests.models.reference.world import History, statements_in

BLANK = "{}"


def marks_in(value: object) -> set[str]:
    """Returns the marks in a value, or in rows. A search index has them in lower case."""
    return set(re.findall(r"MARK\d+X", repr(value).upper()))


def old_marks(history: History, dids: Collection[Did]) -> set[str]:
    """Returns the marks of all statements about `dids`, whoever has made them, except those that
    are in effect for a DID that is shown."""
    catalogue, stated, in_effect = Catalogue(history), set(), set()
    for node in history.nodes.values():
        stated |= marks_in([said.slot.value for said in statements_in(node) if fact_of(said.key) in dids])
    for did in catalogue.shown.keys() & dids:
        for field in catalogue._stated_fields(did):
            if not field.startswith(fields.LARGE_PREFIX):
                in_effect |= marks_in([slot.value for slot in catalogue._current(Attribute(did, field))])
    return stated - in_effect


def shown_after(history: History, redacted: set[str]) -> dict[Fact, dict[str, Any]]:
    """Returns what is shown without a redaction, with the empty object for each redacted value."""

    def without(value: Any) -> Any:
        return BLANK if marks_in(value) & redacted else value

    shown = Catalogue(history).shown
    for fact, entry in shown.items():
        if isinstance(fact, Did):
            entry[fields.OPENDATA_META] = without(entry[fields.OPENDATA_META])
            entry["meta"] = tuple((field, without(value)) for field, value in entry["meta"])
    return shown


# ---- values that are stated more than once, and orders that wait. No value here is a large one.


class Value(NamedTuple):
    """A document or the value of a JSON key."""

    did: Did
    field: str
    text: str

    @classmethod
    def of(cls, did: Did, field: str, value: Any) -> Value:
        """Returns a parsed value in the one form in which it is compared."""
        return cls(did, field, json.dumps(value, sort_keys=True))

    def pieces(self) -> set[Value]:
        """Returns each key of a document, with its value, as if it were a field of its own."""
        document = json.loads(self.text) if self.field == fields.OPENDATA_META else {}
        return {Value.of(self.did, f"{self.field}.{key}", value) for key, value in document.items()}


def pieces_of(statements: Iterable[Said]) -> set[Value]:
    """Returns the pieces of all documents among `statements`."""
    return {piece for said in statements for piece in said.value.pieces()}


class Said(NamedTuple):
    """One statement of a value."""

    value: Value
    segment: bytes
    seq: int


class Logs:
    """Holds the statements of values in a history, as they were signed."""

    def __init__(self, history: History) -> None:
        catalogue = Catalogue(history)
        self.dids = {fact for fact in catalogue.shown if isinstance(fact, Did)}
        self.said: set[Said] = set()
        self.in_effect: set[Said] = set()
        self.shown: set[Said] = set()
        self.of_home: set[Said] = set()
        self.last: dict[tuple[Did, str], Said] = {}
        for key, slot, _ in sorted(history.statements(), key=lambda statement: statement[1].order):
            is_json = isinstance(key, Attribute) and key.field.startswith((fields.JSON_PREFIX, fields.OPENDATA_META))
            if is_json and not slot.retract:
                said = Said(Value.of(key.fact, key.field, json.loads(slot.value)), slot.segment, slot.dot.seq)
                current = catalogue._current(key) if key.fact in self.dids else []
                self.said.add(said)
                self.last[key.fact, key.field] = said
                author = history.charter.by_author(slot.dot.author)
                self.of_home.update([said] if history.charter.is_home(author, key.fact.scope) else [])
                self.in_effect.update([said] if slot in current else [])
                self.shown.update([said] if slot in current[-1:] else [])

    def old(self, dids: Collection[Did], only_fields: Collection[str]) -> set[Said]:
        """Returns what an order for these DIDs and fields removes; without fields, for all."""
        old = {said for said in self.said - self.in_effect if said.value.did in dids}
        return {said for said in old if not only_fields or said.value.field in only_fields}

    def taken_out(self, named: set[Said]) -> set[Value]:
        """Returns the pieces of the `named` documents that a correction has taken out. A document
        with one of them is barred."""
        last = {said for said in self.last.values() if said not in named or said.value.did not in self.dids}
        return pieces_of(named) - pieces_of(self.of_home - named) - pieces_of(last)

    def values_shown(self, removed: set[Said]) -> set[Value]:
        """Returns what every member shows."""
        return {said.value._replace(text=BLANK) if said in removed else said.value for said in self.shown}

    def marks_left(self, removed: set[Said]) -> set[str]:
        """Returns the marks that the logs still have. No other table of nsync may have more."""
        return marks_in([said.value for said in self.said - removed])

    def marks_against_done(self, did: Did, removed: set[Said]) -> set[str]:
        """Returns the marks that are not shown, of those fields of a DID that orders have covered.
        A member that has one of them is not done."""
        covered = {said.value.field for said in removed if said.value.did == did}
        values = [said.value for said in self.said if said.value.did == did and said.value.field in covered]
        return marks_in(values) - marks_in([said.value for said in self.in_effect - removed if said in self.shown])
