"""Keeps the values that an order of redaction bars out of a program's changeset (R5.10)."""

from __future__ import annotations

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attribute, Key
from nsync.core.namespace.ops import Assert, is_sheet
from nsync.library import packing
from nsync.library.effects import Reason, WithoutEffect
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
        without_effect.tell(Reason(f"{field}: its home has signed the redaction of this value"))
    values = {_whole_value(*statement) for statement in found}
    remaining = []
    for op in ops:
        keys = {key for key, value in packing.stated_in(op) if _whole_value(key, value) in values}
        remaining += packing.without(op, keys)
    return remaining


def _whole_value(key: Key, value: object) -> tuple[object, object]:
    """Returns what is the same for all statements that carry one value. Each statement of a large
    value has its hash (R3.8)."""
    if isinstance(key, Attribute) and key.field.startswith(fields.LARGE_PREFIX) and isinstance(value, tuple):
        name, _, part = key.field.removeprefix(fields.LARGE_PREFIX).partition(".")
        return Attribute(key.fact, name), value[0] if part else value[1]
    return key, value
