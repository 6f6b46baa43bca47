"""Finds the sheets whose files the catalogue does not show as they are stated (R6.1-R6.4).

Many sheets differ only in their datasets, and in values that no rule compares. They are of one
kind. The rules decide about a whole file for each kind, and only about one attachment for each
dataset of the other sheets. If either is not shown, they decide about a whole file of each sheet in
doubt.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import NamedTuple

from nsync.core.catalogue.attachments import shown_attachments_of_files
from nsync.core.catalogue.readings import SlotReader
from nsync.core.catalogue.state import CatalogueUpdate, Derived, State
from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Did
from nsync.crdt import Slot
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.catalogue.changes import SheetFiles
from nsync.store.sql.gc_pause import collector_paused
from nsync.store.sql.queries import chunks

PART_SHEETS = 512
"""Says about how many whole files the rules decide at once. Each has up to 48 statements."""


class _Sample(NamedTuple):
    """Describes the last file of a sheet."""

    files: SheetFiles
    kind: Hashable
    attachments: Mapping[Attachment, Slot]


class SheetCheck:
    """Checks the sheets of one derivation, during which no statement is added."""

    @collector_paused()
    def __init__(
        self,
        catalogue: Catalogue,
        state: State,
        sheets: Sequence[SheetFiles],
        shows_all: Callable[[Sequence[SheetFiles]], bool],
    ) -> None:
        """Prepares the check. `shows_all` asks the rules about a whole file of each sheet."""
        self._catalogue, self._shows_all = catalogue, shows_all
        self._samples = list(map(self._sample, sheets))
        self._datasets = {edge.parent for one in self._samples for edge in one.attachments}
        self._known = CatalogueUpdate(state, SlotReader(catalogue.rulings))

    def _sample(self, files: SheetFiles) -> _Sample:
        branches, position = self._catalogue.branches, LogPosition(files.branch, files.first + files.indexes[-1])
        _, _, stamp, sheet = self._catalogue.statements.reader.sheet_with(position)
        file = Did(sheet.scope, sheet.names[files.indexes[-1]])
        slot = Slot(branches.dot(position), stamp, False, True, branches.segment_at(position))
        edges = {Attachment(Did(*one[1:]), file): slot for one in sheet.holders if one.kind == fields.ATTACHMENT}
        author = branches.charter.by_author(slot.dot.author)
        is_valid = author is not None and all(branches.charter.is_home(author, key[1]) for key in (file, *edges))
        if not (is_valid and branches.counts(position)):
            return _Sample(files, position, {})  # a kind of its own
        archives = tuple(one for one in sheet.holders if one.kind == fields.CONSTITUENT)
        rses, stated = tuple(place[:2] for place in sheet.places), frozenset((*sheet.same, *sheet.columns))
        return _Sample(files, (files.branch, sheet.scope, archives, rses, stated), edges)

    def note(self, derived: Derived) -> None:
        """Keeps what was just derived of the datasets, so that it is not read again."""
        self._known.learn(derived, self._datasets)

    @collector_paused()
    def not_shown(self) -> set[tuple[int, int]]:
        """Returns the branch and the first number of each sheet that is not shown as stated. Call
        it when all else is derived."""
        last_of_kind = {one.kind: one for one in self._samples}
        failed = self._failing(list(last_of_kind.values()))
        others = [one for one in self._samples if one is not last_of_kind[one.kind]]
        edges = {edge: slot for one in others for edge, slot in one.attachments.items()}
        shown, kinds = shown_attachments_of_files(self._known, edges), {one.kind for one in failed}
        failed += self._failing([one for one in others if one.kind in kinds or not shown.issuperset(one.attachments)])
        return {(one.files.branch, one.files.first) for one in failed}

    def _failing(self, samples: Sequence[_Sample]) -> list[_Sample]:
        """Returns those of `samples` of which the rules do not show all that is stated."""
        failed, parts = [], list(chunks(samples, PART_SHEETS))
        while parts:
            some = parts.pop()
            if self._shows_all([one.files for one in some]):
                continue
            if len(some) == 1:
                failed.append(some[0])
            else:
                parts += chunks(some, (len(some) + 1) // 2)
        return failed
