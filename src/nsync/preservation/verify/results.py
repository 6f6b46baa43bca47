"""Defines what can be found out about one replica."""

from __future__ import annotations

from dataclasses import dataclass

RIGHT = "right"
MISSING = "missing"
DAMAGED = "damaged"
DOWN = "down"
"""Says that the storage gives no answer that can be believed."""
REFUSED = "refused"
"""Says that the storage does not let us in, or cannot prove who it is."""
UNCHECKABLE = "uncheckable"
"""Says that trying again will not help: there is no protocol or checksum, or no leave to read."""

BY_CHECKSUM, BY_READING = "checksum", "read"


@dataclass(frozen=True)
class Probed:
    """Holds what was found out about one replica."""

    outcome: str
    method: str
    """Says whether the outcome rests on the storage's word, or on the bytes."""
    text: str = ""
    """Says why, for people. It is empty if there is nothing to tell."""
    bytes_read: int = 0
