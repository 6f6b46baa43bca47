"""Collects what has happened to one item, and turns it into an outcome."""

from __future__ import annotations

from collections import Counter
from enum import Enum, auto

from nsync.core.namespace.keys import Did
from nsync.importing.writer.items import CHANGED, CREATED, REFUSED, REMOVED, UNCHANGED, ImportOutcome


class ItemRefused(Exception):
    """Says with a code and a sentence why an item cannot be written whole."""


class ChangeKind(Enum):
    """What a change means for the code that reads an outcome."""

    ORDINARY = auto()
    LOSS = auto()  # takes a file, an address or a DOI from readers
    RETAINED = auto()  # a row stays although the source has dropped it


class ItemReport:
    """Follows one item through one transaction."""

    def __init__(self, did: Did) -> None:
        self.did = did
        self.id = 0
        """Its number in `nsync_imported`, or 0 if it has none yet."""
        self.child_noun = "file"
        """The noun for its children in messages."""
        self.replaced: frozenset[Did] = frozenset()
        self.shrunk: set[Did] = set()
        """The collections that have lost content with this item."""
        self.bystanders: set[Did] = set()
        self.result = UNCHANGED
        self.files = self.bytes = 0
        self._changes: Counter[tuple[str, str, ChangeKind]] = Counter()
        self._notes: dict[str, str] = {}
        self._repeats: Counter[str] = Counter()

    @property
    def is_refused(self) -> bool:
        return self.result == REFUSED

    def count(self, noun: str, verb: str, kind: ChangeKind = ChangeKind.ORDINARY) -> None:
        """Counts one change, such as a "file" that was "added"."""
        self._changes[noun, verb, kind] += 1
        if self.result == UNCHANGED:
            self.result = CHANGED

    def change(self, text: str, kind: ChangeKind = ChangeKind.ORDINARY) -> None:
        """Notes a change of the item itself."""
        self.count("", text, kind)

    def note(self, code: str, sentence: str) -> None:
        """Notes what was left out. Of each code, the first one is told and the others are
        counted."""
        if code in self._notes:
            self._repeats[code] += 1
        self._notes.setdefault(code, sentence)

    def refuse(self, code: str, sentence: str) -> None:
        """Notes a reason why nothing of the item is written."""
        if not self.is_refused:  # earlier notes describe a write that will not happen
            self.result, self._notes, self._repeats = REFUSED, {}, Counter()
        self.note(code, sentence)

    def outcome(self) -> ImportOutcome:
        """Returns the result, with each kind of change and each note described for people."""
        changes, losses = [], []
        for (noun, verb, kind), number in self._changes.items():
            if self.result == CREATED or (self.result == REMOVED and kind is not ChangeKind.RETAINED):
                continue  # the result says it already
            plural = "" if number == 1 else "s"
            change = f"{number} {noun}{plural} {verb}" if noun else verb
            changes.append(change)
            if kind is ChangeKind.LOSS:
                losses.append(change)
        notes = []
        for code, sentence in self._notes.items():
            suffix = f" (and {self._repeats[code]} more like it)" if self._repeats[code] else ""
            notes.append((code, sentence + suffix))
        return ImportOutcome(self.did, self.result, self.files, self.bytes, tuple(changes), tuple(notes), tuple(losses))
