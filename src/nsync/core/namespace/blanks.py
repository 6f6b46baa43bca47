"""Replaces the values of documents and JSON keys in ops by the empty object (R5.10).

Keys, kinds and numbers stay, and so do the index, the pasts and all rulings. A large value becomes
a whole large value again, so that it still replaces what it had replaced.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Any

from nsync.core.namespace import codec, fields, large_values
from nsync.core.namespace.keys import Wire
from nsync.core.namespace.ops import STATEMENTS_KIND, checked_op, count_ops, is_sheet, numbered

BLANK = "{}"
_DIGEST = sha256(BLANK.encode()).digest()


def is_json(field: str) -> bool:
    """Tells whether a field has a document or the value of a JSON key."""
    return field == fields.OPENDATA_META or field.startswith(fields.JSON_PREFIX)


def blank(key: Wire, value: Any) -> Any:
    """Returns the value that a statement has after a redaction. Any other field keeps its value.
    So does a single digit, since an op that grows could exceed its limit."""
    if key[0] != fields.ATTRIBUTE or key[2] != fields.DID:
        return value
    field: str = key[1]
    empty: Any
    if (large := large_values.named_by(field, value)) is not None:
        empty = (large.field, _DIGEST, 1) if is_json(large.field) else value
    elif field.startswith(fields.LARGE_PREFIX):
        empty = (_DIGEST, BLANK.encode() if field.endswith(".0") else b"")
    else:
        empty = BLANK if is_json(field) else value
    return empty if len(codec.pack(empty)) <= len(codec.pack(value)) else value


def is_blank(key: Wire, value: Any) -> bool:
    """Tells whether a statement gives a field the value that a redaction leaves."""
    large = large_values.named_by(key[1], value) if key[0] == fields.ATTRIBUTE else None
    return bool(value == BLANK) if large is None else large.digest == _DIGEST


def blanked(ops: Sequence[bytes], first: int, masks: Mapping[int, int]) -> tuple[bytes, ...]:
    """Returns the ops of a segment that begins at `first` without some values. `masks` has, by the
    seq of an op, one bit for each such statement. Raises RejectedSegment for a malformed op."""
    return tuple(
        _blanked_op(raw, masks[seq]) if seq in masks and not is_sheet(raw) else raw
        for seq, raw in numbered(ops, first, sum(map(count_ops, ops)))
    )


def _blanked_op(raw: bytes, mask: int) -> bytes:
    kind, *statements = checked_op(raw)
    if kind != STATEMENTS_KIND:
        return raw
    for index, (key, *value) in enumerate(statements):
        if value and mask & (1 << index):  # a Retract has no value
            statements[index] = (key, blank(key, *value))
    return codec.pack((kind, *statements))
