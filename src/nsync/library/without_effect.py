"""Collects why statements of a program have no effect, for its error or its warning."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from more_itertools import unique_everseen

from nsync.common.wording import counted
from nsync.errors import NoEffect, NoEffectWarning

REASONS_MAX = 100
"""For how many statements the reason is stored. The others are counted."""
CAUSES_MAX = 3
"""How many causes a message names."""


class Reason(NamedTuple):
    """Says why one statement has no effect."""

    text: str
    cancel: str = ""
    """The statement that takes it back, if it is signed and can still take effect."""
    fix: str = ""
    """What to do, as a sentence. Statements with the same fix have the same cause."""

    def sentences(self) -> list[str]:
        """Returns the text, and what the program's author can do."""
        cancel = self.cancel and f"To cancel it, publish {self.cancel}"
        return [sentence for sentence in (self.text, self.fix, cancel) if sentence]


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
        labelled = [
            reason._replace(text=f"{'Not yet in effect' if reason.cancel else 'Without effect'}: {reason.text}")
            for reason in self.reasons
        ]
        return NoEffectWarning(self._message(outcome, labelled), _texts(self.reasons), self.count)

    def as_error(self) -> NoEffect:
        """Returns the error for a changeset that was not signed, so that none needs cancelling."""
        reasons = [reason._replace(cancel="") for reason in self.reasons]
        return NoEffect(self._message("nothing is published", reasons), _texts(reasons), self.count)

    def _message(self, outcome: str, reasons: Sequence[Reason]) -> str:
        """Returns the outcome, and then the first causes, each with its fix on a line of its
        own."""
        causes = list(islice(unique_everseen(reasons, lambda reason: reason.fix or reason.text), CAUSES_MAX))
        lines = [f"{outcome}.", *("\n  ".join(cause.sentences()) for cause in causes)]
        if more := self.count - len(causes):
            lines.append(f"and {counted(more, 'more change')}; the attribute `reasons` has the first {REASONS_MAX}")
        return "\n".join(lines)


def _texts(reasons: Sequence[Reason]) -> list[str]:
    return [". ".join(reason.sentences()) for reason in reasons]
