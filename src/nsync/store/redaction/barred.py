"""Tells which values may not be stated again, because an order of redaction names them (R5.10).

Every way of publishing asks here. A value is barred for its field of its DID:

    from   the home's signature of an order that names a statement of it
    until  that order is cancelled or replaced without a majority, and otherwise for ever

The `{}` that a redaction leaves is barred like the value, since a restored row may have it. A value
is not barred if no order names another statement of it, and that is the home's or is shown. So an
order takes nothing from a value that was set twice, and the home can release a harmless one.

A document is also barred for one top-level key, if a correction has taken that out: a named
document had the key with this value, and none of these has:

    a document of the home that no order names
    the last document, unless an order names it although its DID is shown

The last one counts since an order names all documents of a withdrawn DID, and their harmless keys
must be able to return.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Optional

from nsync.core.catalogue.entries import DidEntry
from nsync.core.charter import open_orders
from nsync.core.charter.charter import Charter, redactions_in
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.log.branches import LogPosition
from nsync.core.namespace import blanks, fields, large_values
from nsync.core.namespace.keys import Attribute, Did, Key, Wire, did_of
from nsync.core.namespace.ops import Assert, Statement
from nsync.store import documents
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.catalogue.sizes import in_parts
from nsync.store.redaction import blanking, fingerprints
from nsync.store.redaction.stated_values import StatedValues
from nsync.store.sql.queries import chunks

REASON = "its home has signed the redaction of this value, or of one that it contains"


def among(catalogue: Catalogue, statements: Iterable[Statement]) -> list[Assert]:
    """Returns those of `statements` that have a barred value; of a large value in parts, the one
    that names it. They are not read unless there is an order."""
    orders = _orders(catalogue)
    if not orders.ids:
        return []
    with_json, parts = [], defaultdict(list)
    for said in statements:
        if isinstance(said, Assert) and _has_json(said.key, said.value):
            with_json.append(said)
        elif isinstance(said, Assert) and large_values.is_part(said.value):
            parts[said.key].append(said.value)
    removed = fingerprints.removed(catalogue.connection, {_did(said.key) for said in with_json})
    # Once all orders are carried out, the logs need be read only for the few values that they had.
    if orders.ids <= set(blanking.progress(catalogue.connection).done):
        with_json = [said for said in with_json if _did(said.key) in removed or blanks.is_blank(said.key, said.value)]
    barred = []
    for some in chunks(with_json):
        for dids in map(set, in_parts(sorted({_did(said.key) for said in some}), catalogue.tables.sizes)):
            bar = _Bar(catalogue, orders, dids, removed)
            barred += [said for said in some if _did(said.key) in dids and bar.has(said, parts)]
    return barred


def without(catalogue: Catalogue, statements: Sequence[Statement]) -> list[Statement]:
    """Returns `statements` without those that have a barred value. None of them is in parts."""
    barred = set(among(catalogue, statements))
    return [statement for statement in statements if statement not in barred]


def whole_value(key: Key, value: object) -> tuple[object, object]:
    """Returns what is the same for all statements that carry one value. Each statement of a large
    value has its hash (R3.8)."""
    if isinstance(key, Attribute) and key.field.startswith(fields.LARGE_PREFIX) and isinstance(value, tuple):
        name, _, part = key.field.removeprefix(fields.LARGE_PREFIX).partition(".")
        return Attribute(key.fact, name), value[0] if part else value[1]
    return key, value


class _Orders:
    """Knows the statements that the orders in effect and those that wait name."""

    def __init__(self, known: KnownDocuments, charter: Charter) -> None:
        self.ids: set[bytes] = set()
        self._at_seq: dict[int, list[tuple[bytes, int, str]]] = defaultdict(list)
        approved = [*redactions_in(charter).in_effect.values()]
        if any(document.order for document in known):  # the node may not have put the newest in effect
            approved += known.redactions().in_effect.values()
        waiting = [(redaction, order.home) for order in open_orders.waiting(known) for redaction in order.redactions]
        for redaction, signer in {*waiting, *((redaction, "") for redaction in approved)}:
            self.ids.add(redaction.id)
            for seq, mask in redaction.masks.items():
                self._at_seq[seq].append((redaction.segment, mask, signer))

    def names(self, catalogue: Catalogue, position: LogPosition, index: int, did: Did) -> bool:
        """Tells whether an order names the statement at `index` of an op. Nobody has checked an
        order that waits, so it counts only for the DIDs of its signer."""
        return any(
            mask & (1 << index)
            and segment == catalogue.branches.segment_with(position).hash
            and signer in ("", catalogue.charter.deciding_organisation(did))
            for segment, mask, signer in self._at_seq.get(position.seq, ())
        )


_last_orders: dict[tuple[bytes, bytes], _Orders] = {}
"""A cache with one entry, by the digest of the documents and the hash of the charter in effect."""


def _orders(catalogue: Catalogue) -> _Orders:
    version = documents.digest(catalogue.connection), catalogue.charter.hash
    if (orders := _last_orders.get(version)) is None:
        orders = _Orders(documents.known(catalogue.connection), catalogue.charter)
        _last_orders.clear()
        _last_orders[version] = orders
    return orders


class _Bar:
    """Reads from the logs what is barred for some DIDs. It compares values by fingerprints."""

    def __init__(
        self, catalogue: Catalogue, orders: _Orders, dids: Collection[Did], removed: Mapping[Did, set[bytes]]
    ) -> None:
        self._catalogue = catalogue
        self._named = {fingerprint for did in dids for fingerprint in removed.get(did, ())}
        self._named_documents: dict[Did, set[LogPosition]] = defaultdict(set)
        self._released: set[bytes] = set()
        of_others = set()
        for position, op in catalogue.statements.ops(catalogue.statements.ever_about(dids)):
            for index, (key, value) in enumerate(op.values.items()):
                if value is None or not _has_json(key, value) or _did(key) not in dids:
                    continue
                if orders.names(catalogue, position, index, _did(key)):
                    self._named.add(fingerprints.of(key, value))
                    if fingerprints.field_of(key, value) == fields.OPENDATA_META:
                        self._named_documents[_did(key)].add(position)
                elif self._is_of_home(position, _did(key)):
                    self._released.add(fingerprints.of(key, value))
                else:
                    of_others.add(fingerprints.of(key, value))
        self._shown = catalogue.entries(dids) if self._named else {}
        for did, entry in self._shown.items() if of_others else ():
            assert isinstance(entry, DidEntry)
            self._released |= of_others.intersection(fingerprints.of_fields(did_of(did), entry.stated()))

    def has(self, statement: Assert, parts: Mapping[Key, Sequence[Any]]) -> bool:
        """Tells whether the value of a statement is barred. `parts` are those of large values."""
        did, wholes = _did(statement.key), _fingerprints(statement)
        if not self._released.isdisjoint(wholes):
            return False
        if not self._named.isdisjoint(wholes):
            return True
        document = _document_in(statement, parts) if did in self._named_documents else None
        return document is not None and not self._taken_out(did).isdisjoint(
            fingerprints.of_keys(did, document).values()
        )

    def _taken_out(self, did: Did) -> set[bytes]:
        """Returns the fingerprints of the keys that corrections have taken out of a document."""
        stated = StatedValues(self._catalogue, Attribute(did, fields.OPENDATA_META))
        slots = [slot for slot in stated.slots if not slot.retract]
        # These include the void documents, which `slots` lacks.
        removed = fingerprints.by_statement(self._catalogue.connection, did).values()
        named, kept = {key for its in removed for key in its.of_keys or ()}, set[bytes]()
        for slot in slots:
            position, is_last = LogPosition(slot.dot.branch, slot.dot.seq), slot is slots[-1]
            if position in self._named_documents[did]:
                named.update(stated.keys_of(slot))
                is_kept = is_last and did not in self._shown
            else:
                is_kept = is_last or self._is_of_home(position, did)
            if is_kept:
                kept.update(stated.keys_of(slot))
        return named - kept

    def _is_of_home(self, position: LogPosition, did: Did) -> bool:
        charter = self._catalogue.charter
        author = charter.by_author(self._catalogue.branches.by_id[position.branch].author)
        return author is not None and charter.is_home(author, did.scope)


def _document_in(statement: Assert, parts: Mapping[Key, Sequence[Any]]) -> Optional[str]:
    """Returns the document that a statement has or names; None for another value."""
    key, value = statement
    assert isinstance(key, Attribute)
    if fingerprints.field_of(key, value) != fields.OPENDATA_META:
        return None
    large = large_values.named_by(key.field, value)
    return value if large is None else large_values.joined(large, lambda part: parts.get(Attribute(key.fact, part), ()))


def _has_json(key: Wire, value: Any) -> bool:
    return key[0] == fields.ATTRIBUTE and key[2] == fields.DID and bool(fingerprints.field_of(key, value))


def _did(key: Wire) -> Did:
    return Did(*key[3:])


def _fingerprints(statement: Assert) -> Collection[bytes]:
    """Returns the fingerprints under which the logs can have the value of a statement."""
    key = statement.key
    if isinstance(key, Attribute) and blanks.is_json(key.field):
        return fingerprints.of_fields(_did(key), {key.field: statement.value})
    return [fingerprints.of(key, statement.value)]
