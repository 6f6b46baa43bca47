"""Collects what a round has done."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Optional

from nsync.core.namespace.keys import Did
from nsync.importing.remote.tables import Amount
from nsync.importing.writer.items import REFUSED, ImportOutcome

if TYPE_CHECKING:
    from nsync.importing.writer.previews import ImportPreview

FAILED, SKIPPED, WAITING = "failed", "skipped", "waiting"
"""The results that a DID can have here, beside those of the importer."""


class RoundReport:
    """The counts and warnings of one round. `tell` gets each outcome when it is known."""

    def __init__(self, tell: Callable[[ImportOutcome], None]) -> None:
        self._tell = tell
        self.results: Counter[str] = Counter()
        self.files = self.replicas = self.nowhere = self.lacking = self.drafts = 0
        self.selected = self.read_before = self.due = self.done = 0
        self.problem = ""
        """What has failed first."""
        self.error: Optional[str] = None
        """Why the round has ended early."""
        self.is_unreachable = self.is_empty = False
        self.is_unfinished = False
        """Tells whether a later round may do more, although no DID has failed."""
        self.warnings: list[str] = []
        self.waiting = Amount()
        self.hidden: dict[Did, str] = {}
        """The open data that the import keeps SUSPENDED, each with the cause."""
        self.corrected: dict[Did, list[str]] = {}
        """The changes of the DIDs of which only values were written."""
        self.preview: Optional[ImportPreview] = None
        self._troubled: set[Did] = set()
        self.is_cut = False
        """Tells whether its time was over before the pass."""
        self.files_read: Callable[[], int] = lambda: 0

    def add(self, outcome: ImportOutcome) -> None:
        """Counts an outcome. A DID that needs attention already does not count as failed again."""
        if outcome.result != FAILED or outcome.did not in self._troubled:
            self.results[outcome.result] += 1
        if outcome.result in (FAILED, REFUSED):
            self._troubled.add(outcome.did)
            self.problem = self.problem or f"{outcome.did}: {'; '.join(text for _, text in outcome.notes)}"
        elif outcome.result not in (SKIPPED, WAITING) and outcome.notes:
            self.lacking += 1
        self._tell(outcome)

    def add_correction(self, outcome: ImportOutcome) -> None:
        """Notes the corrected values of a DID. Its result is that of its content."""
        if outcome.changes:
            self.corrected.setdefault(outcome.did, []).extend(outcome.changes)
        for _, text in outcome.notes:
            self.lack(f"{outcome.did}: {text}")

    def fail(self, did: Did, reason: str) -> None:
        """Reports a DID as failed, unless it needs attention already."""
        if did not in self._troubled:
            self.add(ImportOutcome(did, FAILED, notes=((FAILED, reason),)))

    def lack(self, text: str) -> None:
        """Reports something that was asked for and is not done."""
        self.lacking += 1
        self.warn(text)

    def warn(self, text: str) -> None:
        """Adds a warning, once. It does not change the exit code."""
        if text not in self.warnings:
            self.warnings.append(text)
