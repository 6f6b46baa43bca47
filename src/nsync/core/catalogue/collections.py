"""Decides what a collection contains: the rules about attachments, each a short pure function
(R5.5, R6.1, R6.2, R6.5).

They apply in this order, each only to what the rules before it have left: both ends are shown
(R6.4), their types fit (R6.1), the child's scope is attachable (R5.5), the collection was open
(R6.2, R6.5), a container is not mixed (R6.1), containers hold no cycle (R6.3, `cycles`).

- **Not attachable** (R5.5): the home can mark a scope as not attachable. An attachment of its DIDs
  is hidden if one of the maximal marks is in the past of every maximal standing Assert of it. So an
  attachment made with knowledge of the mark has no effect. An attachment that the mark had seen
  stays, and so does a concurrent one. As with a close, a new mark accepts every attachment that it
  has seen.
- **Closed** (R6.2): the home decides what a closed collection contains. An attachment is shown if
  the home closed or reopened the collection after it had seen a standing Assert of it, which
  neither the home nor its author has replaced. So two branches of the home's log that close the
  same dataset hide nothing, and nobody else can add anything. An open-data state closes a
  collection too, but does not decide what it contains.
- **Mixed** (R6.1): the attachment with the smallest key decides whether a container has datasets
  or containers. It shows both once its home has stated the field `mixed`. Logs up to 0.5.0 have
  hidden attachments standing that users had detached, and the home retracts these first.
- **Monotonic** hides nothing, as in Rucio's own core. It does not change who may withdraw an
  attachment.

A *slot* is the last statement of one author about one key. An Assert is *standing* if no Retract
has seen it, and a statement is *maximal* if no later one has seen it (`crdt.readings`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, Optional

from nsync.core.catalogue.entries import Conflict
from nsync.core.catalogue.readings import Side, SlotReader, attachable_key, close_key, mixed_key, open_data_key
from nsync.core.namespace.fields import CONTAINER, DATASET, FILE, Identity
from nsync.core.namespace.keys import Attachment, Did, Key
from nsync.crdt import Slot

TYPES_RULE = "a dataset holds files, a container holds datasets or containers, an archive holds files"  # R6.1
MIXED_RULE = "a container holds datasets or containers, not both"  # R6.1
ATTACHABLE_RULE = "DIDs of a scope that is marked not attachable cannot be attached"  # R5.5
CLOSED_RULE = "only its home changes what a closed collection holds"  # R6.2
CYCLE_RULE = "a container cannot contain itself, directly or through others"  # R6.3

CHILD_TYPES = {DATASET: (FILE,), CONTAINER: (DATASET, CONTAINER), FILE: ()}
"""The types that a DID of each type may contain."""

BOTH_TYPES = DATASET + CONTAINER
"""The content of a container that shows both."""

_PLURALS = {DATASET: "datasets", CONTAINER: "containers"}


class Candidate(NamedTuple):
    """An attachment that every rule about it alone shows."""

    statement: Slot
    """The statement that gives the attachment its key among others."""
    child_type: str


def type_conflict(edge: Attachment, parent: Identity, child: Identity) -> Optional[Conflict]:
    """Returns a conflict unless the types fit: a dataset contains files, and a container datasets
    or containers (R6.1)."""
    if child.type in CHILD_TYPES[parent.type]:
        return None
    return Conflict(TYPES_RULE, f"{edge.parent} is a {parent}", f"{edge.child} is a {child}", "its author detaches it")


class ClosedCollection(NamedTuple):
    """Tells what closed a collection, and what its home has seen of its content."""

    closed_by: Slot
    """The newest statement that closes it: a close, or an open-data state."""
    home_statements: Sequence[Slot]
    """The statements of its home about open and closed. An attachment is accepted if one of
    them had seen it."""


def closed_collection(
    reader: SlotReader, did: Did, closing: Sequence[Slot], states: Sequence[Slot]
) -> Optional[ClosedCollection]:
    """Returns what has closed a collection, by the statements about open/closed (`closing`) and
    about its open-data state (`states`). None if nothing closes it any more: in a large change, its
    own entry may be derived after its attachments."""
    standing_slots = reader.standing(close_key(did), closing)
    closes = [slot for slot in reader.maximal(standing_slots) if slot.value is True]
    closed_by = closes or reader.current(open_data_key(did), states)
    home = reader.home(did.scope)
    home_statements = [slot for slot in standing_slots if reader.organisation(slot.dot.author) == home]
    if not closed_by:
        return None
    return ClosedCollection(max(closed_by, key=lambda slot: slot.order), home_statements)


def attached_too_late(
    reader: SlotReader, edge: Attachment, standing_slots: Sequence[Slot], home_statements: Sequence[Slot]
) -> bool:
    """Tells whether no statement of the home about open and closed has seen the attachment, given
    its standing Asserts."""
    home = reader.home(edge.parent.scope)
    by_home = [slot for slot in standing_slots if reader.organisation(slot.dot.author) == home]
    # If the home has repeated the attachment, only a close that has seen the repetition accepts it.
    unreplaced = [slot for slot in standing_slots if not any(reader.saw(later, slot) for later in by_home)]
    return not any(reader.saw(later, slot) for later in home_statements for slot in unreplaced)


def violated_mark(reader: SlotReader, maximal_slots: Sequence[Slot], marks: Sequence[Slot]) -> Optional[Slot]:
    """Returns the first mark that all maximal Asserts of an attachment had seen; None if there is
    none."""
    return next((mark for mark in marks if all(reader.saw(slot, mark) for slot in maximal_slots)), None)


def marks(reader: SlotReader, scope: str, slots: Sequence[Slot]) -> list[Slot]:
    """Returns the maximal statements that mark a scope as not attachable."""
    current = reader.current(attachable_key(scope), slots)
    return sorted((slot for slot in current if slot.value is False), key=lambda slot: slot.order)


def mark_conflict(reader: SlotReader, edge: Attachment, mark: Slot, statement: Slot) -> Conflict:
    winner = Side(mark, f"scope {edge.child.scope} is not attachable")
    resolve = f"the home of scope {edge.child.scope} makes it attachable, or the attachment's author detaches it"
    return reader.conflict(ATTACHABLE_RULE, winner, Side(statement, str(edge)), resolve)


def closed_conflict(reader: SlotReader, edge: Attachment, closed_by: Slot, statement: Slot) -> Conflict:
    what = f"closed {edge.parent}" if closed_by.value is True else f"made {edge.parent} {closed_by.value}"
    resolve = f"the home of {edge.parent} closes it again, which accepts the attachment, or its author detaches it"
    return reader.conflict(CLOSED_RULE, Side(closed_by, what), Side(statement, str(edge)), resolve)


def cycle_conflict(reader: SlotReader, edge: Attachment, statement: Slot) -> Conflict:
    winner = "the older attachments of the cycle"
    return reader.conflict(CYCLE_RULE, winner, Side(statement, str(edge)), "its author detaches it")


def content(candidates: Iterable[tuple[Attachment, Candidate]]) -> tuple[str, Optional[tuple[Attachment, Candidate]]]:
    """Returns the types among the candidates of one container, the shown one first, and the
    candidate that decides it: the oldest one."""
    by_edge = dict(candidates)
    if not by_edge:
        return "", None
    oldest = min(by_edge, key=lambda edge: (by_edge[edge].statement.order, edge))
    shown_type = by_edge[oldest].child_type
    hidden_types = {candidate.child_type for candidate in by_edge.values()} - {shown_type}
    return shown_type + "".join(hidden_types), (oldest, by_edge[oldest])


def may_be_mixed(reader: SlotReader, did: Did, slots: Mapping[Key, Sequence[Slot]]) -> bool:
    """Tells whether the home lets a container show both datasets and containers."""
    stated = reader.value(mixed_key(did), slots.get(mixed_key(did), ()))
    return stated is not None and stated.value is True


def mixed_conflicts(
    reader: SlotReader, candidates: Mapping[Attachment, Candidate], deciding: tuple[Attachment, Candidate]
) -> dict[Attachment, Conflict]:
    """Returns a conflict for each candidate of one container whose child has another type than that
    of the deciding one."""
    first, chosen = deciding
    children = _PLURALS[chosen.child_type]
    winner = Side(chosen.statement, f"{first.parent} holds {children}, since {first}")
    resolve = f"its author detaches it, or the {children} are detached"
    return {
        edge: reader.conflict(MIXED_RULE, winner, Side(candidate.statement, str(edge)), resolve)
        for edge, candidate in candidates.items()
        if candidate.child_type != chosen.child_type
    }
