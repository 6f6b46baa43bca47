"""Hides open data for as long as they are, or hold, something that the source has taken back.

Many things can keep a DID from following its source: a guard against loss, a refusal, a reopening
or a failed request. Whatever it is, the source is then asked about this very DID:

| the source says                                    | hidden                       |
|----------------------------------------------------|------------------------------|
| The collection is erased, or a child was detached. | it, and all open data above  |
| The file is erased.                                | it                           |
| It is a draft, or has lost the state that it had.  | it                           |
| A file is lost, or it is only no longer selected.  | nothing                      |
| nothing definite                                   | what was hidden before       |

For example, a curator detaches a file from a dataset, and that removal waits for approval. The
PUBLIC container above the dataset is SUSPENDED here until the file has gone, or is attached again.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from concurrent.futures import Executor
from contextlib import suppress
from functools import partial
from typing import NamedTuple, Optional

from nsync.core.namespace.fields import CONTAINER, FILE, PUBLIC, SUSPENDED
from nsync.core.namespace.keys import Did
from nsync.importing.remote import removals
from nsync.importing.remote.calls import RucioCalls, SourceRow, did_of
from nsync.importing.remote.choice import OPEN_DATA, LocalScopes, SourceChoice, UnfitData
from nsync.importing.remote.connection import SourceError, UnsureAnswer
from nsync.importing.remote.plan import FAILURES_MAX, has_states
from nsync.importing.remote.report import RoundReport
from nsync.importing.remote.tables import SourceDid
from nsync.importing.writer.importer import Importer
from nsync.importing.writer.items import CHANGED, DRAFT, ImportedFile, ImportOutcome
from nsync.store.inheritance import reached_from


class Cause(NamedTuple):
    """Why a DID must not be shown as it is here."""

    text: str
    hides_parents: bool = True
    is_certain: bool = True


class Hiding:
    """Asks and hides for one round."""

    def __init__(
        self, calls: RucioCalls, importer: Importer, choice: SourceChoice, scopes: LocalScopes, is_rechosen: bool
    ) -> None:
        self._calls, self._importer, self._choice, self._scopes = calls, importer, choice, scopes
        self._is_rechosen = is_rechosen
        self._failures = 0

    def causes(self, pool: Executor, rows: Collection[SourceDid]) -> dict[Did, Cause]:
        """Asks the source about DIDs that may differ from it."""
        return {row.did: cause for row, cause in zip(rows, pool.map(self._cause, rows)) if cause is not None}

    def write(
        self, causes: Mapping[Did, Cause], items: Mapping[Did, SourceDid], report: RoundReport, may_show: bool
    ) -> None:
        """Hides those `items` that have a certain cause, and shows those again that have none."""
        hidden_before, report.hidden = self._importer.hidden(), {}
        if not causes and not hidden_before:
            return
        for did, cause in causes.items():
            if not cause.is_certain:
                report.fail(did, cause.text)
        inherited = self._with_parents(causes)
        hiding = {did for did, cause in inherited.items() if cause.is_certain and did in items}
        without_cause = hidden_before - inherited.keys() if may_show else set()
        showing = {did for did in without_cause if did in items and self._is_offered(items[did])}
        for did, state in sorted(self._importer.hide(hiding, showing).items()):
            if state == PUBLIC:
                report.add(ImportOutcome(did, CHANGED, changes=(f"set to {PUBLIC}",)))
            elif did in inherited:
                report.hidden[did] = inherited[did].text

    def _with_parents(self, causes: Mapping[Did, Cause]) -> dict[Did, Cause]:
        """Passes causes up along the attachments here. A certain one wins."""
        passed = [did for did, cause in causes.items() if cause.hides_parents]
        parents: dict[Did, set[Did]] = {}
        with self._importer.database.reading() as tx:
            for parent, children in tx.rows.ancestors_of(passed).items():
                for child in children:
                    parents.setdefault(child, set()).add(parent)
        inherited: dict[Did, Cause] = {}
        for did, cause in sorted(causes.items(), key=lambda item: item[1].is_certain):
            inherited.update(dict.fromkeys(reached_from([did], parents) if cause.hides_parents else [did], cause))
        return inherited

    def _is_offered(self, row: SourceDid) -> bool:
        """Asks once more, since the source may have suspended a DID while it was hidden here."""
        if not has_states(self._calls, self._choice):
            return row.state != SUSPENDED
        with suppress(SourceError, UnfitData):
            entry = self._calls.entry(row.at_source)
            if entry is None:
                return row.state is None and self._choice.select != OPEN_DATA
            return entry.state == PUBLIC
        return False

    # ---- one DID

    def _cause(self, row: SourceDid) -> Optional[Cause]:
        unknown = f"it is not known whether the source has taken back content of {row.did}"
        if self._failures > FAILURES_MAX:
            return Cause(f"{unknown}: too many requests have failed", is_certain=False)
        doubt = None
        for question in (self._of_content, self._of_state):
            try:
                if (cause := self._calls.connection.patiently(partial(question, row))) is not None:
                    return cause
            except (SourceError, UnfitData) as error:
                doubt = Cause(f"{unknown}: {error}", is_certain=False)
                if type(error) is SourceError:  # no answer at all; a refusal, its subclass, is one
                    self._failures += 1
        if doubt is None:
            self._failures = 0
        return doubt

    def _of_state(self, row: SourceDid) -> Optional[Cause]:
        if not has_states(self._calls, self._choice):
            return None
        entry = self._calls.entry(row.at_source)
        if entry is not None and entry.state == DRAFT:
            return Cause(f"{row.did} is a draft at the source", hides_parents=False)
        if entry is None and row.state in (PUBLIC, SUSPENDED) and not self._choice.publish:
            return Cause(f"{row.did} is no longer open data at the source", hides_parents=False)
        return None

    def _of_content(self, row: SourceDid) -> Optional[Cause]:
        now = self._calls.rows([row.at_source]).get(row.at_source)
        if now is None or now.did_type != row.did_type:
            # For its datasets, an erased file may only be lost.
            return Cause(f"{row.did} is erased at the source", hides_parents=row.did_type != FILE)
        if row.did_type == FILE:
            return None
        child = self._detached_collection(row) if row.did_type == CONTAINER else self._detached_file(row, now)
        return None if child is None else Cause(f"the source has taken {child} out of {row.did}")

    def _detached_collection(self, row: SourceDid) -> Optional[Did]:
        for child, names in self._lacking(row, self._calls.children(row.at_source)).items():
            if not all(self._calls.has_left(row.at_source, name) for name in names):
                raise UnsureAnswer(f"its content lacks {child}, which is neither detached nor erased")
            return child
        return None

    def _detached_file(self, row: SourceDid, now: SourceRow) -> Optional[Did]:
        files = set(map(did_of, self._calls.files([row.at_source])))
        if not (lacking := self._lacking(row, files)):
            return None
        is_sealed = not now.is_open and now.length == len(files)
        if not is_sealed and self._calls.count(row.at_source)[0] != len(files):
            raise UnsureAnswer("its files do not agree with the source's count")
        return min(removals.detached_files(self._calls, now, len(files), lacking), default=None)

    def _lacking(self, row: SourceDid, children: Collection[Did]) -> removals.SourceNames:
        """Returns what was imported with a collection, and is not among its `children` now."""
        listed = (ImportedFile(self._scopes.proposed(did.scope), did.name, 0) for did in children)
        lacking = sorted(removals.unlisted(self._importer.database, row.did, listed).files)
        if not self._is_rechosen:
            return removals.source_names(self._scopes, lacking)
        # Earlier options may have given other names to the scopes.
        names, scopes = {did.name for did in children}, {row.source_scope, *(did.scope for did in children)}
        return {did: {Did(scope, did.name) for scope in scopes} for did in lacking if did.name not in names}
