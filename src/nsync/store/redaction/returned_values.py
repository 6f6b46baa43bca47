"""Finds what a correction has taken out of a field, and is shown again (R5.10).

The bar does not reach a member that had not heard of the order. So the shown value is compared
with what each order has taken out: the *pieces* of its values that the next value lacks. A piece is
a top-level key of a document, or a whole JSON value.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from nsync.core.catalogue.entries import DidEntry
from nsync.core.charter import open_orders
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did, did_of
from nsync.crdt import Slot
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.redaction import fingerprints, orders
from nsync.store.redaction.stated_values import StatedValues


def shown(catalogue: Catalogue, dids: Collection[Did]) -> dict[Did, Mapping[str, Any]]:
    """Returns the values that the catalogue shows of `dids`, by field."""
    entries = catalogue.entries(dids).items()
    return {did_of(did): entry.stated() for did, entry in entries if isinstance(entry, DidEntry)}


def shown_fingerprints(catalogue: Catalogue, dids: Collection[Did]) -> set[bytes]:
    """Returns the fingerprints of the documents and JSON values that are shown of `dids`."""
    return {its for did, values in shown(catalogue, dids).items() for its in fingerprints.of_fields(did, values)}


def among(catalogue: Catalogue, known: KnownDocuments, keys: Collection[Attribute]) -> list[Attribute]:
    """Returns those of `keys` whose shown value repeats what an order has taken out."""
    dids = {did_of(key.fact) for key in keys}
    approved = filter(None, (known.document(version).order for version in known.charter_chain()))
    by_order: dict[Attribute, list[set[LogPosition]]] = defaultdict(list)
    for order in (*approved, *open_orders.waiting(known)):
        named = defaultdict(set)
        for at, field in orders.naming(catalogue, order.redactions, dids).items():
            named[Attribute(at.did, field)].add(at.position)
        for key in named.keys() & keys:
            by_order[key].append(named[key])

    shown_values, found = shown(catalogue, {did_of(key.fact) for key in by_order}), []
    for key in sorted(by_order):
        text = shown_values.get(did_of(key.fact), {}).get(key.field)
        if text is not None and not _taken_out(catalogue, key, by_order[key]).isdisjoint(_pieces_of_text(key, text)):
            found.append(key)
    return found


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
