"""Gives programs conflicts and explanations, with the values that won and lost.

A stored conflict has only texts. Its values are read again from the statements about its DID: the
loser is the statement that has its `loser_id`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, Optional

from nsync.core.catalogue import entries, explain, large_fields
from nsync.core.catalogue.entries import DidEntry, plain_field
from nsync.core.catalogue.readings import SlotReader, id_of, side_of
from nsync.core.catalogue.state import DidStatements
from nsync.core.namespace import keys
from nsync.core.namespace.names import Key, public_key
from nsync.crdt import Slot
from nsync.library.reading import PAGE_DIDS
from nsync.store.catalogue.catalogue import Catalogue


class Conflict(entries.Conflict):
    """Tells which statement a rule overruled, and what resolves it. `winner` and `loser` are texts
    for people. Programs read `field`, `winner_value` and `loser_value`, which are no items of the
    tuple, so that it can be hashed.

    These three are None if no other value was published, as for an attachment that is overruled,
    for a large value that is not whole, or if two branches published other values with the same
    timestamp.
    """

    field: Optional[str] = None
    """A key of `DidEntry.metadata`, or one of its attributes: "identity", "closed", "opendata",
    "doi", "record", "document" or "inventory"."""
    winner_value: Any = None
    """The value that the DID has there; None if it has none, as when its DOI is taken."""
    loser_value: Any = None
    """The value that the overruled statement would have given it."""

    def __repr__(self) -> str:
        named = {**vars(self), **self._asdict()}
        return f"Conflict({', '.join(f'{name}={value!r}' for name, value in named.items())})"


class Explanation(explain.Explanation):
    """The explanation of a key."""

    key: Key  # type: ignore[assignment]
    """The `Fact`, such as a DID, or the field that is explained."""
    conflicts: tuple[Conflict, ...]
    """The conflicts of that `Fact`."""


def public_explanation(catalogue: Catalogue, explanation: explain.Explanation) -> Explanation:
    """Returns an explanation of the catalogue as programs see it."""
    stored = [(keys.fact_of(explanation.key), conflict) for conflict in explanation.conflicts]
    conflicts = tuple(conflict for _, conflict in with_values(catalogue, stored))
    return Explanation(*explanation._replace(key=public_key(explanation.key), conflicts=conflicts))


def with_values(
    catalogue: Catalogue, stored: Sequence[tuple[keys.Key, entries.Conflict]]
) -> list[tuple[Key, Conflict]]:
    """Returns stored conflicts as programs see them."""
    found: list[tuple[Key, Conflict]] = []
    by_did: dict[keys.Did, list[Conflict]] = defaultdict(list)
    for key, texts in stored:
        conflict = Conflict(*texts)
        found.append((public_key(key), conflict))
        if isinstance(key, (keys.Did, keys.Replica)):  # a replica loses if its file has other content
            by_did[keys.did_of(key)].append(conflict)

    reader = SlotReader(catalogue.rulings)
    for dids in catalogue.batches(list(by_did), PAGE_DIDS):
        shown = catalogue.entries(dids)
        for did, about in catalogue.about(dids).items():
            sides = defaultdict(list)
            for key, slot in _statements(reader, did, about):
                sides[reader.name(slot.dot.author), id_of(side_of(key, slot))].append((key, slot.value))
            for conflict in by_did[did]:
                fitting = sides[conflict.loser_instance, conflict.loser_id]
                # The branches of one log can have statements with the same stamp.
                is_certain = fitting and all(side == fitting[0] for side in fitting)
                if is_certain and isinstance(entry := shown.get(did), DidEntry):
                    conflict.field, conflict.winner_value, conflict.loser_value = _values(entry, *fitting[0])
    return found


def _statements(reader: SlotReader, did: keys.Did, about: DidStatements) -> Iterator[tuple[keys.Key, Slot]]:
    """Yields the statements about a DID and its fields that can be overruled."""
    with_large_values, _ = large_fields.merged(reader, did, about)
    for key, slots in {**about.slots, **with_large_values}.items():
        if key == did:
            yield from ((did, claim) for claim in (*about.claims, *slots) if not claim.retract)
        elif isinstance(key, keys.Attribute) and key.fact == did:
            yield from ((key, slot) for slot in reader.standing(key, slots))


def _values(entry: DidEntry, key: keys.Key, lost: Any) -> tuple[str, Any, Any]:
    """Returns the name of what `key` states, the value in `entry`, and `lost` in the same form."""
    if not isinstance(key, keys.Attribute):
        return "identity", entry.identity, lost
    won = {**entry._asdict(), **dict(entry.meta)}.get(key.field)
    name, plain_lost = plain_field(key.field, lost)
    return name, None if won is None else plain_field(key.field, won)[1], plain_lost
