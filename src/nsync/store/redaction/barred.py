"""Tells which values may not be stated again, because an order of redaction names them (R5.10).

Every way of publishing asks here. A value is barred for its field of its DID:

    from   the home's signature of an order that names a statement of it
    until  that order is cancelled or replaced without a majority, and otherwise for ever

The `{}` that a redaction leaves is barred like the value, since a restored row may have it. A value
is not barred if no order names another statement of it, and that is the home's or is shown. So an
order takes nothing from a value that was set twice, and the home can release a harmless one.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from nsync.core.catalogue.entries import DidEntry
from nsync.core.charter import open_orders
from nsync.core.charter.charter import Charter, redactions_in
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.log.branches import LogPosition
from nsync.core.namespace import blanks, fields
from nsync.core.namespace.keys import Attribute, Did, Wire, did_of
from nsync.core.namespace.ops import Assert, Statement
from nsync.store import documents
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.redaction import blanking, fingerprints
from nsync.store.sql.queries import chunks


def among(catalogue: Catalogue, statements: Iterable[Statement]) -> list[Assert]:
    """Returns those of `statements` that have a barred value; of a large value in parts, the one
    that names it. They are not read unless there is an order."""
    orders = _orders(catalogue)
    if not orders.ids:
        return []
    with_json = [said for said in statements if isinstance(said, Assert) and _has_json(said.key, said.value)]
    removed = fingerprints.removed(catalogue.connection, {_did(said.key) for said in with_json})
    # Once all orders are carried out, the logs need be read only for the few values that they had.
    if orders.ids <= set(blanking.progress(catalogue.connection).done):
        with_json = [said for said in with_json if _did(said.key) in removed or blanks.is_blank(said.key, said.value)]
    barred = []
    for some in chunks(with_json):
        values = _barred_values(catalogue, orders, {_did(said.key) for said in some}, removed)
        barred += [said for said in some if not values.isdisjoint(_fingerprints(said))]
    return barred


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


def _barred_values(
    catalogue: Catalogue, orders: _Orders, dids: Collection[Did], removed: Mapping[Did, set[bytes]]
) -> set[bytes]:
    """Returns the fingerprints of the barred values of `dids`."""
    named = {fingerprint for did in dids for fingerprint in removed.get(did, ())}
    of_home, of_others = set(), set()
    for position, op in catalogue.statements.ops(catalogue.statements.ever_about(dids)):
        author = catalogue.charter.by_author(catalogue.branches.by_id[position.branch].author)
        for index, (key, value) in enumerate(op.values.items()):
            if value is None or not _has_json(key, value) or _did(key) not in dids:
                continue
            if orders.names(catalogue, position, index, _did(key)):
                named.add(fingerprints.of(key, value))
            elif author is not None and catalogue.charter.is_home(author, _did(key).scope):
                of_home.add(fingerprints.of(key, value))
            else:
                of_others.add(fingerprints.of(key, value))
    barred = named - of_home
    if barred & of_others:
        for did, entry in catalogue.entries(dids).items():
            assert isinstance(entry, DidEntry)
            barred -= of_others.intersection(fingerprints.of_fields(did_of(did), entry.stated()))
    return barred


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
