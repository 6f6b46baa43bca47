"""Compares the old values of DIDs with what their orders name (R5.10).

An order *covers* each field of which it names a value. A further old value of such a field may
repeat the redacted one, as when a grantee that was away signs a whole document again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from nsync.core.charter import open_orders
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Did
from nsync.store import withheld
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.redaction import old_values, orders, returned_values


class Coverage(NamedTuple):
    """Says what the orders name of some DIDs, and what they leave in the logs."""

    approved: int
    """Of how many statements an order in effect names the value."""
    waiting: int
    """Of how many only an order that waits for votes does."""
    covered: set[Attribute]
    remaining: list[Attribute]
    """The covered fields with an old value that no order names, and that is not the shown one."""
    others: list[Attribute]
    """The fields with old values that no order covers."""


def of(catalogue: Catalogue, known: KnownDocuments, dids: Collection[Did]) -> Coverage:
    """Returns the coverage of `dids` by the orders that are in effect or wait."""
    approved = orders.naming(catalogue, known.redactions().in_effect.values(), dids)
    named = dict(approved)
    for order in open_orders.waiting(known):
        named.update(orders.naming(catalogue, order.redactions, dids))
    covered = {Attribute(at.did, field) for at, field in named.items() if field}
    concerned = {at.did for at in named}
    shown = returned_values.shown_fingerprints(catalogue, concerned)
    old = old_values.of(catalogue, concerned)
    unnamed = [value for value in old if value.at not in named and value.fingerprint not in shown]
    return Coverage(
        approved=sum(1 for field in approved.values() if field),
        waiting=sum(1 for at, field in named.items() if field and at not in approved),
        covered=covered,
        remaining=sorted(old_values.by_field(unnamed, covered)),
        others=sorted({Attribute(value.at.did, value.field) for value in unnamed if value.field} - covered),
    )


def withheld_in(covered: Collection[Attribute], rows: Iterable[withheld.Withheld]) -> list[Attribute]:
    """Returns the covered fields of which `rows` list a value. No log has it, so no order reaches
    it, and it may be a variant of the redacted one."""
    listed = {
        (row.fact, fields.OPENDATA_META if row.field.startswith(withheld.OF_DOCUMENT) else row.field)
        for row in rows
        if row.code != withheld.CONFIRMED
    }
    return sorted(key for key in covered if (key.fact, key.field) in listed)
