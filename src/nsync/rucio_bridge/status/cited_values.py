"""Prevents that a record's citation changes when its home publishes the record again from its rows,
as after the undo of a withdrawal (R7.10).

For example, cms may edit metadata in a scope of atlas, but may not publish there. It changes a
cited value of a record, and readers still get the value of atlas. That must stay so when atlas
publishes the record again.

For the keys of a citation, readers get only the values of *publishers*: the home, and grantees with
`publish` (`store.records.rows.as_published`). But a row has the newest value of any grantee, and
does not say who has set it. If the home signed that value, readers would get it.

So whenever a DID enters as a record, or becomes one, the logs decide about each of these keys. If
its value has come from a grantee without `publish`, the home states the last value of a publisher
instead, or that there is none. Its row follows, so no later drain finds a difference.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from functools import cache, cached_property
from typing import Any, Optional

from nsync.core.catalogue.entries import DidEntry, Entry
from nsync.core.catalogue.readings import SlotReader, open_data_key
from nsync.core.log.branches import LogPosition
from nsync.core.namespace.keys import Attribute, Did, Fact, Key, did_of
from nsync.core.namespace.ops import Assert, Retract, Statement
from nsync.crdt import Slot
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.tables.metadata import agree
from nsync.store.catalogue import withdrawals
from nsync.store.logs.deps import last_end
from nsync.store.records.rows import as_published, is_cited, is_of_publisher
from nsync.store.redaction.stated_values import StatedValues, valid_slots

LOG = logging.getLogger(__name__)


def with_citations_as_before(
    tx: RucioTransaction, statements: list[Statement], rows: Mapping[Fact, Entry], shown: Mapping[Fact, Entry]
) -> list[Statement]:
    """Returns the statements of a drain, with the values of publishers in place of those that other
    grantees have given the entering records. Logs each key that it replaces."""
    asserted = {statement.key for statement in statements if isinstance(statement, Assert)}
    replacements: dict[Key, Statement] = {}
    for key, value in _values_in_doubt(tx, asserted, rows, shown).items():
        history = _History(tx, key)
        grantee, cited = history.grantee_of(value), history.cited_value()
        if grantee is None or agree(key.field, value, cited):
            continue
        did, entry = did_of(key.fact), shown.get(key.fact)
        if isinstance(entry, DidEntry) and key not in asserted:
            published = as_published(tx.catalogue, {did: entry})[did]
            if published.stated().get(key.field) == cited:
                continue  # the home has never signed the grantee's value, so both can stay
        replacements[key] = Retract(key) if cited is None else Assert(key, cited)
        LOG.warning(  # without the values, since no redaction reaches a log file
            "%s is %s, also in this Rucio, since %s had set it without the right to publish."
            " If readers are to get that value, which 'nsync log' shows, set it here again",
            key,
            "removed" if cited is None else "set back",
            grantee,
        )
    return [*(statement for statement in statements if statement.key not in replacements), *replacements.values()]


def is_replaced(tx: RucioTransaction, key: Attribute, row: DidEntry) -> bool:
    """Tells for a field that differs from this instance's own statement whether the row still has a
    grantee's value, and so must be written."""
    if not is_cited(key.field) or not _has_grantees(tx, did_of(key.fact)):
        return False
    return _History(tx, key).was_set_by_grantee(row.stated().get(key.field))


def _has_grantees(tx: RucioTransaction, did: Did) -> bool:
    """Tells whether a DID is in an own scope in which there has ever been a grant."""
    home = tx.charter.home(did.scope)
    return home is not None and home.name == tx.me.organisation and bool(tx.branches.grants_of(home, did.scope))


def _values_in_doubt(
    tx: RucioTransaction, asserted: set[Key], rows: Mapping[Fact, Entry], shown: Mapping[Fact, Entry]
) -> dict[Attribute, Any]:
    """Returns the values in the rows of entering records, for the keys of a citation. It leaves out
    the records of which no grantee has stated any field."""
    values = {}
    for did, row in rows.items():
        if not isinstance(did, Did) or not isinstance(row, DidEntry) or not row.meta:
            continue
        becomes_record = open_data_key(did) in asserted and not getattr(shown.get(did), "opendata", None)
        cited = {field: value for field, value in row.meta if is_cited(field)}
        if cited and (did in asserted or becomes_record) and _has_grantees(tx, did):
            private = tx.private.public_values(row)
            values.update({Attribute(did, field): value for field, value in cited.items() if field not in private})
    if not values:
        return {}
    # The states are read again, since `rows` lacks that of a large record that is returning.
    states = tx.rows.read_states({did_of(key.fact) for key in values})
    records = [did for did, state in states.items() if state.opendata is not None]
    with_grantees = set()
    for did, about in tx.catalogue.about(records).items():
        authors = {slot.dot.author for key, slots in about.slots.items() if _is_value(key, did) for slot in slots}
        if set(map(SlotReader(tx.catalogue.rulings).organisation, authors)) - {tx.me.organisation}:
            with_grantees.add(did)
    return {key: value for key, value in values.items() if key.fact in with_grantees}


def _is_value(key: Key, did: Did) -> bool:
    return isinstance(key, Attribute) and key.fact == did


class _History:
    """Reads the statements about one key as if its DID had never left the namespace."""

    def __init__(self, tx: RucioTransaction, key: Attribute) -> None:
        self._tx, self._key, self._did = tx, key, did_of(key.fact)
        self._reader = SlotReader(tx.catalogue.rulings)
        self._meant: list[Slot] = []
        """The statements that stand for acts of users, the oldest first."""
        self._removals: list[Slot] = []
        """The retractions with which the DID has left, unless it is back."""
        self._stated = StatedValues(tx.catalogue, key)
        self._statements_of = cache(lambda value: set(self._stated.statements_of(value).certain))
        erasure = self._last_erasure()
        for slot in self._stated.slots:
            if erasure is None or slot.order > erasure.order:
                self._add(slot)

    def cited_value(self) -> Any:
        """Returns the last value of a publisher; None if there is none, or if it is redacted."""
        winner = self._newest(filter(self._is_of_publisher, self._meant))
        return None if winner is None or self._stated.is_redacted(winner) else winner.value

    def grantee_of(self, value: Any) -> Optional[str]:
        """Returns the instance without `publish` from which the row has `value`, if any."""
        slot = next((slot for slot in self._origins() if self._is_grantees(slot, value)), None)
        return None if slot is None else self._reader.name(slot.dot.author)

    def was_set_by_grantee(self, value: Any) -> bool:
        """Tells whether an instance without `publish` has ever stated `value`."""
        return any(self._is_grantees(slot, value) for slot in self._meant)

    def _add(self, slot: Slot) -> None:
        """Adds the next statement to the history. A value that only came along with a statement of
        the DID itself does not count as set by its author."""
        of_did = next((identity for identity in self._identities if self._are_together(slot, identity)), None)
        if of_did is not None and of_did.retract and slot.retract:
            self._removals.append(slot)
        elif of_did is not None and self._repeats_grantee(slot):
            self._removals = []  # it has returned as no record, and so with the grantee's value
        elif any(self._reader.saw(slot, removal) for removal in self._removals):  # it has returned without it
            self._meant += [*self._removals, slot]
            self._removals = []
        else:
            self._meant.append(slot)

    def _origins(self) -> list[Slot]:
        """Returns the statements from which the row can have its value.

        No row is written while its DID is out. So it has the newest value that the removal has
        seen, or else a concurrent one.
        """
        unseen = [slot for slot in self._meant if self._removals and not self._reader.saw(self._removals[0], slot)]
        newest = self._newest(slot for slot in self._meant if slot not in unseen)
        return unseen if newest is None else [newest, *unseen]

    def _repeats_grantee(self, slot: Slot) -> bool:
        same = (origin for origin in self._origins() if self._stated.have_same_value(origin, slot))
        return not all(map(self._is_of_publisher, same))

    def _newest(self, slots: Iterable[Slot]) -> Optional[Slot]:
        last_by_instance = {self._reader.name(slot.dot.author): slot for slot in slots}
        return self._reader.value(self._key, list(last_by_instance.values()))

    def _is_grantees(self, slot: Slot, value: Any) -> bool:
        return slot in self._statements_of(value) and not self._is_of_publisher(slot)

    def _is_of_publisher(self, slot: Slot) -> bool:
        return is_of_publisher(self._tx.catalogue, self._did, slot)

    # ---- what the logs have

    @cached_property
    def _identities(self) -> list[Slot]:
        return self._valid(self._did)

    def _last_erasure(self) -> Optional[Slot]:
        """Returns the last removal of a record whose row had gone here. A later DID of that name
        has none of its values. A record that keeps its row leaves only by a withdrawal."""
        states, stated_withdrawals = self._valid(open_data_key(self._did)), self._valid(withdrawals.key(self._did))
        for removal in self._identities[::-1]:
            if not removal.retract or removal.dot.branch != self._tx.branches.own_branch(removal.dot.author):
                continue
            so_far = [
                slot for slot in stated_withdrawals if slot.order < removal.order or self._are_together(slot, removal)
            ]
            is_withdrawn = bool(so_far) and not so_far[-1].retract
            if not is_withdrawn and any(self._are_together(state, removal) for state in states):
                return removal
        return None

    def _are_together(self, one: Slot, other: Slot) -> bool:
        """Tells whether two statements are in one changeset."""
        if (one.dot.author, one.stamp.ms) != (other.dot.author, other.stamp.ms):
            return False
        ends_before = [
            last_end(self._tx.branches, LogPosition(dot.branch, dot.seq - 1)) for dot in (one.dot, other.dot)
        ]
        return ends_before[0] == ends_before[1]

    def _valid(self, key: Key) -> list[Slot]:
        return valid_slots(self._tx.catalogue, key)
