"""Decides about open data: the state, and the names that only one DID can have (R6.5, R6.6).

- **State**: among the maximal statements, SUSPENDED wins. A state also closes the collection;
  `collections` tells what that means for its content.
- **DOI**: the organisation that the prefix is delegated to decides. If it claims the DOI for a DID
  itself, this DID has the DOI. If it does so for several DIDs, the first one by stamps has it. If
  it does so for none, the DID whose claim it acknowledged first has it. While it has acknowledged
  none, the claim with the least (stamp, author, seq) wins provisionally. So nobody can take a DOI
  away by being first in the log (ADR 10).
- **Record id**: its numbers are delegated to nobody, so the least (stamp, author, seq) always wins.

Upper and lower case make no difference in a DOI, as the DOI handbook says. Only shown DIDs can
claim a name. A DID that loses its claim shows none.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, Optional, Union

from nsync.core.catalogue.entries import Conflict
from nsync.core.catalogue.readings import Side, SlotReader
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, Key
from nsync.crdt import Slot

STATE_RULE = "of concurrent open-data states, SUSPENDED wins"  # R6.5
REOPEN_RULE = "a collection with an open-data state stays closed"  # R6.5
CLOSE_RULE = "of a concurrent close and reopen, the close wins"  # R6.2
UNIQUE_FIELDS = (fields.DOI, fields.RECORD)
UNIQUE_RULES = {fields.DOI: "a DOI names only one DID", fields.RECORD: "a record id names only one DID"}  # R6.6

UniqueName = tuple[str, Union[str, int]]
"""(field, value) of a name that only one DID can have."""


class NameClaim(NamedTuple):
    """The statement by which a shown DID claims a unique name."""

    did: Did
    slot: Slot


def claimed_name(key: Key, value: Any) -> Optional[UniqueName]:
    """Returns the unique name that an Assert about `key` claims; None if the key is not for such
    names."""
    if key[0] != fields.ATTRIBUTE or key[1] not in UNIQUE_FIELDS or key[2] != fields.DID:
        return None
    return unique_name(key[1], value)


def unique_name(field: str, value: Any) -> UniqueName:
    return (field, value.upper() if field == fields.DOI else value)


def state(reader: SlotReader, did: Did, slots: Sequence[Slot]) -> tuple[Optional[fields.OpenDataState], list[Conflict]]:
    """Returns PUBLIC, SUSPENDED or None, and a conflict for each other maximal statement."""
    key = Attribute(did, fields.OPENDATA)
    maximal_slots = reader.current(key, slots)
    # SUSPENDED sorts after PUBLIC, so it wins.
    winner = max(maximal_slots, key=lambda slot: (slot.value, slot.order), default=None)
    if winner is None:
        return None, []
    return winner.value, reader.value_conflicts(
        STATE_RULE,
        key,
        winner,
        maximal_slots,
        "an instance that may publish sets PUBLIC again, having seen the suspension",
    )


def closed(reader: SlotReader, did: Did, slots: Sequence[Slot], state: Optional[str]) -> tuple[bool, list[Conflict]]:
    """Tells whether a collection is closed, and returns a conflict for each maximal reopen that has
    no effect."""
    maximal_slots = reader.current(Attribute(did, fields.CLOSED), slots)
    closes = [slot for slot in maximal_slots if slot.value]
    reopens = [slot for slot in maximal_slots if not slot.value]
    winner: Union[Side, str]
    if closes:
        close = max(closes, key=lambda slot: slot.order)
        rule, winner = CLOSE_RULE, Side(close, "closed")
        resolve = f"the home of {did} reopens it, having seen the close"
    elif state is not None:
        rule, winner = REOPEN_RULE, f"{did} is {state}"
        resolve = "the instance that reopened it closes it again: open data cannot be reopened"
    else:
        return False, []
    conflicts = [reader.conflict(rule, winner, Side(slot, "reopened", fields.CLOSED), resolve) for slot in reopens]
    return True, sorted(conflicts)


def winning_claim(reader: SlotReader, field: str, claims: Sequence[NameClaim]) -> NameClaim:
    """Returns the claim that wins, of all `claims` to one name."""
    return min(claims, key=lambda claim: (*_order(reader, field, claim.slot), claim.did))


def _order(reader: SlotReader, field: str, slot: Slot) -> tuple[Any, ...]:
    """Returns the sort key of a claim, by the rules in the header. The least one wins."""
    if field != fields.DOI:
        return (True, slot.order)
    own = reader.doi_home(slot.value) == reader.organisation(slot.dot.author)
    return (not own, reader.doi_position(slot.value, slot), slot.order)


def name_conflict(reader: SlotReader, field: str, winner: NameClaim, loser: NameClaim) -> Conflict:
    one, other = (Side(claim.slot, f"{claim.slot.value} is {claim.did}", field) for claim in (winner, loser))
    resolve = f"give {loser.did} a {'DOI' if field == fields.DOI else 'record id'} of its own"
    return reader.conflict(UNIQUE_RULES[field], one, other, resolve)
