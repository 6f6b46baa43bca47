"""Keeps the values that an order of redaction bars out of a program's changeset (R5.10)."""

from __future__ import annotations

from nsync.core.namespace.keys import Attribute
from nsync.core.namespace.ops import Assert, is_sheet
from nsync.library import packing
from nsync.library.without_effect import Reason, WithoutEffect
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.redaction import barred, fingerprints


def without_barred(catalogue: Catalogue, ops: list[bytes], without_effect: WithoutEffect) -> list[bytes]:
    """Returns `ops` without the statements of barred values, and tells each of these."""
    stated = (pair for op in ops if not is_sheet(op) for pair in packing.stated_in(op))
    found = barred.among(catalogue, (Assert(key, value) for key, value in stated if value is not None))
    if not found:
        return ops
    for key, value in found:
        assert isinstance(key, Attribute)
        field = Attribute(key.fact, fingerprints.field_of(key, value))
        without_effect.tell(Reason(f"{field}: {barred.REASON}"))
    values = {barred.whole_value(*statement) for statement in found}
    remaining = []
    for op in ops:
        keys = {key for key, value in packing.stated_in(op) if barred.whole_value(key, value) in values}
        remaining += packing.without(op, keys)
    return remaining
