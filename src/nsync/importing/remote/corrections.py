"""Lets the values of imported DIDs follow the source, whatever holds back their content.

| at the source                    | its keys and columns     | its document, DOI and record id  |
|----------------------------------|--------------------------|----------------------------------|
| PUBLIC or SUSPENDED              | follow                   | follow                           |
| no state, and selected           | follow                   | go with --publish                |
| no state, and maybe not selected | lose the outdated values | go with --publish                |
| a draft                          | lose the outdated values | stay; `taken_back` hides the DID |
| an unknown state                 | stay                     | stay; the DID is SUSPENDED       |

With `--metadata all`, its files lose their outdated values too. They get no new ones while they
wait, since the source may have detached them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from concurrent.futures import Executor
from functools import partial
from typing import Optional, Union

from nsync.core.namespace.fields import DATASET
from nsync.core.namespace.keys import Did
from nsync.importing.remote import removals
from nsync.importing.remote.calls import DIDS_MAX, IN_UNKNOWN_STATE, RucioCalls
from nsync.importing.remote.choice import ALL, COLUMNS, LocalScopes, SourceChoice, UnfitData
from nsync.importing.remote.connection import SourceError
from nsync.importing.remote.plan import FAILURES_MAX, Plan, has_states
from nsync.importing.remote.reading import BATCH_DIDS
from nsync.importing.remote.report import RoundReport
from nsync.importing.remote.tables import SourceDid
from nsync.importing.remote.taken_back import Cause
from nsync.importing.writer.corrections import OUTDATED
from nsync.importing.writer.importer import Importer
from nsync.importing.writer.items import DRAFT, ImportedValues, OpenDataValues
from nsync.store.sql.queries import chunks


class Corrections:
    """Corrects for one round, each DID once."""

    def __init__(
        self, calls: RucioCalls, importer: Importer, choice: SourceChoice, scopes: LocalScopes, report: RoundReport
    ) -> None:
        self._calls, self._importer, self._choice, self._scopes, self._report = calls, importer, choice, scopes, report
        self.plan = Plan()
        """It is empty until the round has planned."""
        self._causes: dict[Did, Optional[Cause]] = {}
        self._failures = 0

    def write(self, pool: Executor, rows: Collection[SourceDid], do_files_wait: bool = True) -> dict[Did, Cause]:
        """Corrects these DIDs. Returns those that may still have a value which the source has taken
        back."""
        for batch in chunks([row for row in rows if row.did not in self._causes], BATCH_DIDS):
            self._causes.update((row.did, None) for row in batch)
            corrections = []
            for row, read in zip(batch, pool.map(self._read, batch)):
                if isinstance(read, Exception):
                    self._doubt(row, read)
                elif read is not None:
                    corrections.append((row, read._replace(do_files_wait=do_files_wait)))
            self._write([values for _, values in corrections])
            for row, values in corrections:
                if self._choice.metadata == ALL and row.did_type == DATASET:
                    self._write_files(row, only_removes=do_files_wait or values.only_removes)
        return {row.did: cause for row in rows if (cause := self._causes[row.did]) is not None}

    def _write(self, corrections: list[ImportedValues]) -> None:
        for outcome in self._importer.correct(corrections):
            if why := dict(outcome.notes).get(OUTDATED):
                text = f"the source has taken back a part of the document of {outcome.did}, and {why}"
                self._causes[outcome.did] = Cause(text, hides_parents=False)
            self._report.add_correction(outcome)

    def _read(self, row: SourceDid) -> Union[ImportedValues, Exception, None]:
        if self._failures > FAILURES_MAX:
            return SourceError("too many requests have failed")
        try:
            values = self._calls.connection.patiently(partial(self._values, row))
        except (SourceError, UnfitData) as error:
            if type(error) is SourceError:  # no answer at all; a refusal, its subclass, is one
                self._failures += 1
            return error
        self._failures = 0
        return values

    def _values(self, row: SourceDid) -> Optional[ImportedValues]:
        did, calls = row.at_source, self._calls
        now = calls.rows([did]).get(did)
        if now is None or now.did_type != row.did_type:
            return None
        metadata = {**({} if self._choice.metadata == COLUMNS else calls.json_keys(did)), **now.columns}
        # The state comes last, so that it is not older than the values.
        entry = calls.entry(did) if has_states(calls, self._choice) else None
        if entry is IN_UNKNOWN_STATE:
            return None
        if entry is not None:
            is_draft = entry.state == DRAFT
            return ImportedValues(row.did, row.did, metadata, None if is_draft else entry, only_removes=is_draft)
        planned = self.plan.selected.get(did)
        is_selected = did in self.plan.unchanged or (planned is not None and (planned.is_marked or planned.is_content))
        opendata = OpenDataValues(None) if self._choice.publish else None
        return ImportedValues(row.did, row.did, metadata, opendata, only_removes=not is_selected)

    def _write_files(self, row: SourceDid, only_removes: bool) -> None:
        try:
            for files in self._metadata_of_files(row):
                self._write([ImportedValues(row.did, *file, only_removes=only_removes) for file in files.items()])
        except (SourceError, UnfitData) as error:
            self._doubt(row, error)

    def _metadata_of_files(self, row: SourceDid) -> Iterator[dict[Did, dict[str, object]]]:
        """Yields in parts the imported files of a dataset, with their metadata at the source."""
        for files in chunks(list(removals.unlisted(self._importer.database, row.did, ()).files), DIDS_MAX):
            here = {name: file for file, names in removals.source_names(self._scopes, files).items() for name in names}
            if rows := self._calls.rows(list(here)):
                keys = self._calls.json_keys_of_many(list(rows))
                yield {here[did]: {**keys[did], **rows[did].columns} for did in rows}

    def _doubt(self, row: SourceDid, error: Exception) -> None:
        text = f"it is not known whether the source has corrected a value of {row.did}: {error}"
        self._causes[row.did] = self._causes[row.did] or Cause(text, is_certain=False)
