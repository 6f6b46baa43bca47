"""Reads and writes the orders by which a charter removes old values from the logs (R5.10, ADR 67).

The signature of a segment covers its header, which has the hash of its ops. An order names
statements of a segment, and vouches for the hash of its ops without their values. A version of the
charter has at most one order. Those of all versions in the line in effect count together.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple, Optional

FIELD = "redacted"
"""The field of a charter that has an order."""
WHOLE_OP = (1 << 64) - 1
"""The mask of all statements of an op. With it, the many ops of a run make one range."""

_HASH_BYTES = 16
_SEGMENT_OPS_MAX = 4096
_SEQ_MAX = 1 << 62


class Redaction(NamedTuple):
    """Names the values that are removed from one segment."""

    segment: bytes
    """The hash of its header."""
    first: int
    """The seq of its first op, by which it is found."""
    ranges: tuple[tuple[int, int, int], ...]
    """The first and last seq of ops, and a mask with one bit for each statement of such an op."""
    body: bytes
    """The hash of its ops without these values."""

    @classmethod
    def of(cls, segment: bytes, first: int, masks: Mapping[int, int], body: bytes) -> Redaction:
        """Returns the redaction with these `masks`."""
        ranges: list[tuple[int, int, int]] = []
        for seq, mask in sorted(masks.items()):
            continues = bool(ranges) and ranges[-1][1:] == (seq - 1, mask)
            ranges.append((ranges.pop()[0] if continues else seq, seq, mask))
        return cls(segment, first, tuple(ranges), body)

    @property
    def id(self) -> bytes:
        """Returns what tells it from all others. Several segments can get the same body."""
        return self.segment + self.body

    @property
    def masks(self) -> dict[int, int]:
        """Returns the mask of each op, by its seq."""
        return {seq: mask for low, high, mask in self.ranges for seq in range(low, high + 1)}

    def plain(self) -> dict[str, Any]:
        """Returns the redaction as an order has it."""
        statements = " ".join(f"{low}-{high}:{mask:x}" for low, high, mask in self.ranges)
        return {"segment": self.segment.hex(), "first": self.first, "statements": statements, "body": self.body.hex()}

    def includes(self, other: Redaction) -> bool:
        """Tells whether this removes all that `other` removes from the same segment."""
        if self.ranges == other.ranges:  # the usual case needs no masks
            return True
        masks = self.masks
        return all(masks.get(seq, 0) & mask == mask for seq, mask in other.masks.items())


class Order(NamedTuple):
    """Holds what one home wants to be removed."""

    home: str
    number: int
    """Counts the orders of the home. One that waits for votes is replaced by the next."""
    redactions: tuple[Redaction, ...]
    """Empty in an order that only cancels the one before."""

    def plain(self) -> dict[str, Any]:
        """Returns the order as a charter has it."""
        segments = [redaction.plain() for redaction in self.redactions]
        return {"home": self.home, "number": self.number, "segments": segments}


def read_order(value: Any) -> Optional[Order]:
    """Returns the order in the field of a charter; None if it is malformed. That charter is valid
    nevertheless, since older releases accept any value."""
    try:
        order = Order(value["home"], value["number"], tuple(map(_redaction, value["segments"])))
    except (KeyError, TypeError, ValueError, AttributeError):
        return None
    names_each_once = len({redaction.segment for redaction in order.redactions}) == len(order.redactions)
    return order if names_each_once and type(order.home) is str and type(order.number) is int else None


def _redaction(entry: Mapping[str, Any]) -> Redaction:
    segment, first, body = bytes.fromhex(entry["segment"]), entry["first"], bytes.fromhex(entry["body"])
    if type(first) is not int or not 0 < first <= _SEQ_MAX or not len(segment) == len(body) == _HASH_BYTES:
        raise ValueError("it names no segment")
    ranges, next_seq = [], first
    for text in entry["statements"].split():
        seqs, digits = text.split(":")
        (low, high), mask = map(int, seqs.split("-")), int(digits, 16)
        if not next_seq <= low <= high < first + _SEGMENT_OPS_MAX or not 0 < mask <= WHOLE_OP:
            raise ValueError("its ranges do not ascend within one segment")
        ranges.append((low, high, mask))
        next_seq = high + 1
    return Redaction(segment, first, tuple(ranges), body)


@dataclass(frozen=True, eq=False)
class Redactions:
    """Holds what the orders of all valid versions say together."""

    in_effect: Mapping[bytes, Redaction] = field(default_factory=dict)
    """The redaction of each segment, by its hash. Only these are accepted from peers."""
    approved: Mapping[tuple[bytes, bytes], Redaction] = field(default_factory=dict)
    """Also earlier ones and those of lost versions, by segment and body. A stored segment may have
    any of these forms."""

    @classmethod
    def of(cls, of_line: Iterable[Order], of_other_lines: Iterable[Order]) -> Redactions:
        """Joins the orders of the line in effect, the oldest first. A later redaction of a segment
        counts only if it includes the earlier one, so that no value can come back."""
        in_effect: dict[bytes, Redaction] = {}
        approved = {(lost.segment, lost.body): lost for order in of_other_lines for lost in order.redactions}
        for order in of_line:
            for redaction in order.redactions:
                approved[redaction.segment, redaction.body] = redaction
                if redaction.includes(in_effect.get(redaction.segment, redaction)):
                    in_effect[redaction.segment] = redaction
        return cls(in_effect, approved)

    def covers(self, redaction: Redaction) -> bool:
        """Tells whether all that `redaction` removes is removed already."""
        return redaction.segment in self.in_effect and self.in_effect[redaction.segment].includes(redaction)

    @cached_property
    def digest(self) -> bytes:
        """Returns the hash of what is in effect; empty if nothing is."""
        listed = repr(sorted(map(tuple, self.in_effect.values()))).encode()
        return hashlib.blake2b(listed, digest_size=_HASH_BYTES).digest() if self.in_effect else b""
