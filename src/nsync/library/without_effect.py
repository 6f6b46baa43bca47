"""Collects why statements of a program have no effect, for its error or its warning."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from nsync.errors import NoEffect, NoEffectWarning

REASONS_MAX = 100
"""For how many statements the reason is stored. The others are counted."""


class Reason(NamedTuple):
    """Says why one statement has no effect."""

    text: str
    cancel: str = ""
    """The statement that takes it back, if it is signed and can still take effect."""

    def __str__(self) -> str:
        return f"{self.text}. To cancel it, publish {self.cancel}" if self.cancel else self.text


@dataclass
class WithoutEffect:
    """Counts the statements that have no effect, or none yet."""

    count: int = 0
    waiting: int = 0
    """How many of them only wait for their home."""
    reasons: list[Reason] = field(default_factory=list)

    def tell(self, reason: Reason) -> None:
        """Adds one statement."""
        self.add(WithoutEffect(1, 0, [reason]))

    def add(self, other: WithoutEffect) -> None:
        """Adds the statements of `other`."""
        self.count += other.count
        self.waiting += other.waiting
        self.reasons += other.reasons[: REASONS_MAX - len(self.reasons)]

    def as_warning(self, outcome: str) -> NoEffectWarning:
        """Returns the warning for a changeset that was signed."""
        waiting = [str(reason) for reason in self.reasons if reason.cancel]
        return NoEffectWarning(outcome, list(map(str, self.reasons)), self.count, waiting)

    def as_error(self) -> NoEffect:
        """Returns the error for a changeset that was not signed, so that none needs cancelling."""
        waiting = [reason.text for reason in self.reasons if reason.cancel]
        return NoEffect("nothing is published", [reason.text for reason in self.reasons], self.count, waiting)
