"""Reads the withdrawals that homes have stated in their logs (R7.10, ADR 45).

A withdrawal is a field of a DID that stays in effect after the DID is retracted. No catalogue entry
shows it, so it is read from the statements. The index lists these under one common key too.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any, NamedTuple, Optional

from nsync.core.catalogue.readings import SlotReader
from nsync.core.catalogue.state import DidStatements
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Attribute, Constituent, Did, did_of, fact_of, key_of
from nsync.core.namespace.ops import Assert
from nsync.crdt import Slot
from nsync.store import schema
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.catalogue.index import INDEX_COLUMNS, OTHER_END, IndexKey
from nsync.store.sql.bulk_insert import bulk_insert

REASON_CHARS_MAX = 255
"""How long a reason may be. Holders repeat it for each kept row."""


class StatedWithdrawal(NamedTuple):
    """A withdrawal that is in effect."""

    did: Did
    reason: str
    is_finished: bool
    """False while the content of a large collection is still leaving (ADR 38)."""
    instance: str
    """The instance that has stated it."""
    stated_ms: int

    def __str__(self) -> str:
        reason = f" (reason: {self.reason})" if self.reason else ""
        return f"{self.instance} has withdrawn {self.did}{reason}"


def key(did: Did) -> Attribute:
    """Returns the key of the field."""
    return Attribute(did, fields.WITHDRAWN)


def statement(did: Did, reason: str, is_finished: bool) -> Assert:
    """Returns the statement that withdraws a DID. Later versions may add parts to its value."""
    return Assert(key(did), (reason, is_finished))


def is_reason(text: Any) -> bool:
    """Tells whether `text` is a valid reason, which is safe to print. It may be empty."""
    return isinstance(text, str) and len(text) <= REASON_CHARS_MAX and text.isprintable()


def was_shared(catalogue: Catalogue, did: Did) -> bool:
    """Tells whether a DID is in the shared namespace, or has ever been."""
    return bool(catalogue.about([did])[did].claims)


def note_changed(catalogue: Catalogue, changed_keys: Iterable[Any]) -> None:
    """Indexes the withdrawals among some keys that are being derived, and notes them as changed."""
    dids = _dids_in(changed_keys)
    if not dids:
        return
    catalogue.changed_withdrawals.update(dids)
    dots = {slot.dot for slots in catalogue.slots(list(map(key, dids))).values() for slot in slots}
    rows = [(*_common_key(catalogue), dot.branch, dot.seq) for dot in dots]
    bulk_insert(catalogue.connection, schema.about.name, INDEX_COLUMNS, sorted(rows), skip_known=True)


def in_effect(catalogue: Catalogue) -> dict[Did, StatedWithdrawal]:
    """Returns the withdrawals of all members."""
    ops = catalogue.statements.ops(catalogue.statements.at([_common_key(catalogue)]))
    return of(catalogue, _dids_in(wire_key for _, op in ops for wire_key in op.values))


def of(catalogue: Catalogue, dids: Collection[Did]) -> dict[Did, StatedWithdrawal]:
    """Returns the withdrawals that name one of `dids`."""
    slots = catalogue.slots(list(map(key, dids))) if dids else {}
    found = (_read(catalogue, did, slots.get(key(did), ())) for did in dids)
    return {withdrawal.did: withdrawal for withdrawal in found if withdrawal is not None}


def covering(catalogue: Catalogue, dids: Collection[Did]) -> dict[Did, StatedWithdrawal]:
    """Returns those of `dids` that are withdrawn, or have left with a withdrawn collection.

    Only the last collection of a DID counts. So a file that stayed in other open data after a
    withdrawal, and was lost there later, is a loss.
    """
    if not dids or not catalogue.statements.at([_common_key(catalogue)]):
        return {}
    found: dict[Did, StatedWithdrawal] = {}
    children: dict[Did, list[Did]] = {}
    seen, level = set(dids), set(dids)
    while level:  # upwards, to the withdrawn DIDs
        for did, about in catalogue.about(level).items():
            if withdrawal := _read(catalogue, did, about.slots.get(key(did), ())):
                found[did] = withdrawal
                continue
            for parent in _last_parents(catalogue, did, about):
                children.setdefault(parent, []).append(did)
        level = children.keys() - seen
        seen |= level

    shown = catalogue.entries(seen) if found else {}
    pending = sorted(found)
    while pending:  # downwards again, but not through what has stayed shared
        parent = pending.pop()
        for child in children.get(parent, ()):
            has_stayed = child in shown and found[parent].is_finished
            if child not in found and not has_stayed:
                found[child] = found[parent]
                pending.append(child)
    return {did: found[did] for did in dids if did in found}


def _last_parents(catalogue: Catalogue, did: Did, about: DidStatements) -> list[Did]:
    """Returns the collections or archives of the same home whose links to `did` changed last."""
    home = catalogue.charter.home
    stamps = {
        did_of(link): max(slot.stamp for slot in slots)
        for link, slots in about.slots.items()
        if isinstance(link, (Attachment, Constituent)) and home(did_of(link).scope) == home(did.scope)
    }
    newest = max(stamps.values(), default=None)
    return [parent for parent, stamp in stamps.items() if stamp == newest]


def _read(catalogue: Catalogue, did: Did, slots: Sequence[Slot]) -> Optional[StatedWithdrawal]:
    """Reads the field. It is not checked on arrival, and a value of another form has no effect."""
    slot = SlotReader(catalogue.rulings).value(key(did), slots)
    if slot is None or type(slot.value) is not tuple or len(slot.value) < 2:
        return None
    reason, is_finished, *_ = slot.value
    if type(reason) is not str or type(is_finished) is not bool:
        return None
    instance = catalogue.charter.name_of(slot.dot.author)
    return StatedWithdrawal(did, reason if is_reason(reason) else "?", is_finished, instance, slot.stamp.ms)


def _dids_in(wire_keys: Iterable[Any]) -> set[Did]:
    named = (wire for wire in wire_keys if wire[0] == fields.ATTRIBUTE and wire[1] == fields.WITHDRAWN)
    return {fact for wire in named if isinstance(fact := fact_of(key_of(wire)), Did)}


def _common_key(catalogue: Catalogue) -> IndexKey:
    return IndexKey(catalogue.statements.hashes.node(fields.WITHDRAWN.encode(), OTHER_END), 0)
