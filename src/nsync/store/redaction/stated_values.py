"""Tells whether a log has ever stated a value for a field of a DID, and whose log that was. A
redaction does not change the answer (R5.10).

    the value of a statement                          is compared by
    is in the log                                     itself
    was redacted after this member had stored it      the fingerprints that were stored then
    was redacted before it came here                  nothing: the answer is *unknown*

Release 0.8.0 has stored a fingerprint only if a row kept the value, and without its statement.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import cache, cached_property, partial
from typing import Any, NamedTuple, Optional

from nsync.core.log.branches import LogPosition
from nsync.core.namespace import blanks, large_values
from nsync.core.namespace.keys import Attribute, Key, did_of
from nsync.crdt import Dot, Slot
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.redaction import fingerprints, orders
from nsync.store.redaction.fingerprints import Fingerprints


class StatementsOfValue(NamedTuple):
    """Answers who has stated a value. The author of each statement is in its dot."""

    certain: list[Slot]
    unknown: list[Slot]
    """The redacted statements that may have had it. Publish nothing because of these."""


class StatedValues:
    """Reads all valid statements that were ever made about a field of a DID."""

    def __init__(self, catalogue: Catalogue, key: Attribute) -> None:
        self._catalogue, self._key, self._did = catalogue, key, did_of(key.fact)
        # A large document is read once, however many of its keys are asked for.
        self._wholes = cache(lambda text: set(fingerprints.of_fields(self._did, {key.field: text})))
        self._of_keys = cache(partial(fingerprints.of_keys, self._did))

    @cached_property
    def slots(self) -> list[Slot]:
        """The statements, the oldest first. A redacted one has the value `{}`, so look for a value
        only with `statements_of`."""
        return with_large_values(self._catalogue, self._key)

    def statements_of(self, value: Any, document_key: Optional[str] = None) -> StatementsOfValue:
        """Returns the statements that have given the field `value`. With `document_key`, it is
        enough that their documents agree with `value` in that key."""
        asserted = [slot for slot in self.slots if not slot.retract]
        if not asserted or value is None or not blanks.is_json(self._key.field):
            return StatementsOfValue([slot for slot in asserted if slot.value == value], [])
        wholes = self._wholes(value)
        of_key = None if document_key is None else self._of_keys(value).get(document_key)
        found = StatementsOfValue([], [])
        for slot in asserted:
            if self._has(slot, wholes, of_key):
                found.certain.append(slot)
            elif self._is_unseen(slot, needs_keys=of_key is not None):
                is_in_row = not self._kept_by_rows.isdisjoint(wholes)
                (found.certain if is_in_row else found.unknown).append(slot)
        return found

    def have_same_value(self, one: Slot, other: Slot) -> bool:
        """Tells whether two of `slots` are known to have stated the same value."""
        if one.retract or other.retract or not blanks.is_json(self._key.field):
            return not one.retract and bool(one.value == other.value)
        if self._is_unseen(one, needs_keys=False) or self._is_unseen(other, needs_keys=False):
            return False
        return self.whole_of(one) == self.whole_of(other)

    def whole_of(self, slot: Slot) -> bytes:
        """Returns the fingerprint of the value that one of `slots` had, as far as known."""
        return (self._removed(slot) or self._in_log[slot.dot]).whole

    def keys_of(self, slot: Slot) -> Collection[bytes]:
        """Returns the fingerprints of the keys that a document of `slots` had, as far as known."""
        return (self._removed(slot) or self._in_log[slot.dot]).of_keys or ()

    def is_redacted(self, slot: Slot) -> bool:
        """Tells whether one of `slots` has lost its value."""
        if slot.value != blanks.BLANK:
            return False
        keys = {self._key, Attribute(self._did, large_values.large_field(self._key.field))}
        position = LogPosition(slot.dot.branch, slot.dot.seq)
        return self._removed(slot) is not None or orders.is_redacted(self._catalogue, position, keys)

    def _has(self, slot: Slot, wholes: Collection[bytes], of_key: Optional[bytes]) -> bool:
        """A redacted statement has two values: its old one, and the `{}` that rows may have got."""
        in_log = self._in_log[slot.dot]
        return any(
            its.whole in wholes or of_key in (its.of_keys or ()) for its in filter(None, (in_log, self._removed(slot)))
        )

    def _is_unseen(self, slot: Slot, needs_keys: bool) -> bool:
        removed = self._removed(slot)
        return self.is_redacted(slot) if removed is None else needs_keys and removed.of_keys is None

    def _removed(self, slot: Slot) -> Optional[Fingerprints]:
        if slot.value != blanks.BLANK:
            return None
        return self._all_removed.get(fingerprints.statement_id(self._key.field, slot.dot.author, slot.dot.seq))

    @cached_property
    def _in_log(self) -> dict[Dot, Fingerprints]:
        return {slot.dot: Fingerprints.of_text(self._key, slot.value) for slot in self.slots if not slot.retract}

    @cached_property
    def _all_removed(self) -> dict[bytes, Fingerprints]:
        return fingerprints.by_statement(self._catalogue.connection, self._did)

    @cached_property
    def _kept_by_rows(self) -> set[bytes]:
        return fingerprints.stored(self._catalogue.connection).get(self._did, set())


def valid_slots(catalogue: Catalogue, key: Key) -> list[Slot]:
    """Returns all valid statements that were ever made about `key`, the oldest first."""
    history = catalogue.statements.history(key)
    return [statement.slot for statement, ruling in history if ruling is not None and ruling.effective]


def with_large_values(catalogue: Catalogue, key: Attribute) -> list[Slot]:
    """Returns `valid_slots`, with the statements of large values and their texts (R3.8)."""
    did, large_field = did_of(key.fact), large_values.large_field(key.field)

    @cache
    def parts_in(field: str) -> list[Any]:
        return [slot.value for slot in valid_slots(catalogue, Attribute(did, field))]

    slots = valid_slots(catalogue, key)
    for slot in valid_slots(catalogue, Attribute(did, large_field)):
        large = large_values.named_by(large_field, slot.value)
        if large is not None and (text := large_values.joined(large, parts_in)) is not None:
            slots.append(slot._replace(value=text))
    return sorted(slots, key=lambda slot: slot.order)
