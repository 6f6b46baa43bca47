"""Finds what a correction has taken out of a field, and is shown again (R5.10).

The bar does not reach a member that had not heard of the order. So the shown value is compared
with what each order has taken out: the *pieces* of its values that the next value lacks. A piece is
a top-level key of a document, or a whole JSON value.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Optional

from nsync.core.catalogue.entries import DidEntry
from nsync.core.charter import open_orders
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, did_of
from nsync.crdt import Slot
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.redaction import fingerprints, orders
from nsync.store.redaction.old_values import OldValue
from nsync.store.redaction.stated_values import StatedValues, valid_slots, with_large_values


def shown(catalogue: Catalogue, dids: Collection[Did]) -> dict[Did, Mapping[str, Any]]:
    """Returns the values that the catalogue shows of `dids`, by field."""
    entries = catalogue.entries(dids).items()
    return {did_of(did): entry.stated() for did, entry in entries if isinstance(entry, DidEntry)}


def shown_fingerprints(catalogue: Catalogue, dids: Collection[Did]) -> set[bytes]:
    """Returns the fingerprints of the documents and JSON values that are shown of `dids`."""
    return {its for did, values in shown(catalogue, dids).items() for its in fingerprints.of_fields(did, values)}


def among(catalogue: Catalogue, known: KnownDocuments, keys: Collection[Attribute]) -> list[Attribute]:
    """Returns those of `keys` whose shown value repeats what an order has taken out."""
    values = shown(catalogue, {did_of(key.fact) for key in keys})
    texts = {key: values.get(did_of(key.fact), {}).get(key.field) for key in keys}
    return _repeating(catalogue, known, {key: text for key, text in texts.items() if text is not None})


def corrections(
    catalogue: Catalogue, known: KnownDocuments, further: Mapping[Attribute, Sequence[OldValue]]
) -> set[Attribute]:
    """Returns the fields of withdrawn DIDs whose only `further` old value is the correction: the
    home's last statement before the DID left, if it repeats nothing that was redacted."""
    charter, texts = catalogue.charter, {}
    removed = fingerprints.removed(catalogue.connection, {did_of(key.fact) for key in further})
    for key, values in further.items():
        did, wholes = did_of(key.fact), {value.fingerprint for value in values if value.field}
        if len(wholes) != 1 or not wholes.isdisjoint(removed.get(did, ())):
            continue
        last = _last_before_leaving(catalogue, key)
        if last is None or LogPosition(last.dot.branch, last.dot.seq) not in {value.at.position for value in values}:
            continue
        if (author := charter.by_author(last.dot.author)) is not None and charter.is_home(author, did.scope):
            texts[key] = last.value
    return texts.keys() - _repeating(catalogue, known, texts)


def _last_before_leaving(catalogue: Catalogue, key: Attribute) -> Optional[Slot]:
    """Returns the last statement about a field before its DID left, unless it is a retraction."""
    leavings = [slot.order for slot in valid_slots(catalogue, key.fact) if slot.retract]
    before = [slot for slot in with_large_values(catalogue, key) if leavings and slot.order < leavings[-1]]
    return before[-1] if before and not before[-1].retract else None


def _repeating(catalogue: Catalogue, known: KnownDocuments, texts: Mapping[Attribute, str]) -> list[Attribute]:
    """Returns the fields whose value in `texts` repeats what an order has taken out."""
    dids = {did_of(key.fact) for key in texts}
    approved = filter(None, (known.document(version).order for version in known.charter_chain()))
    by_order: dict[Attribute, list[set[LogPosition]]] = defaultdict(list)
    for order in (*approved, *open_orders.waiting(known)):
        named = defaultdict(set)
        for at, field in orders.naming(catalogue, order.redactions, dids).items():
            named[Attribute(at.did, field)].add(at.position)
        for key in named.keys() & texts.keys():
            by_order[key].append(named[key])

    return [
        key
        for key in sorted(by_order)
        if not _taken_out(catalogue, key, by_order[key]).isdisjoint(_pieces_of_text(key, texts[key]))
    ]


def _taken_out(catalogue: Catalogue, key: Attribute, by_order: Iterable[Collection[LogPosition]]) -> set[bytes]:
    """Returns the pieces that orders have taken out. Each is given by the statements that it names,
    the oldest order first."""
    stated, is_document = StatedValues(catalogue, key), key.field == fields.OPENDATA_META
    # The retraction of a document does not say which of its keys was meant.
    slots = [slot for slot in stated.slots if not (slot.retract and is_document)]

    def pieces(slot: Slot) -> set[bytes]:
        if slot.retract:
            return set()
        return set(stated.keys_of(slot)) if is_document else {stated.whole_of(slot)}

    taken_out: set[bytes] = set()
    for positions in by_order:
        named = [index for index, slot in enumerate(slots) if LogPosition(slot.dot.branch, slot.dot.seq) in positions]
        if not named or named[-1] + 1 == len(slots):
            continue
        kept = pieces(slots[named[-1] + 1])
        if kept.isdisjoint(taken_out):  # otherwise this order has named the correction
            taken_out.update(piece for index in named for piece in pieces(slots[index]) - kept)
    return taken_out


def _pieces_of_text(key: Attribute, text: str) -> Collection[bytes]:
    if key.field == fields.OPENDATA_META:
        return fingerprints.of_keys(did_of(key.fact), text).values()
    return fingerprints.of_fields(did_of(key.fact), {key.field: text})
