"""Registers the records of files in this Rucio, some hundreds in one transaction.

A second import changes only what differs. So one that was stopped is simply begun again.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple, Optional, Union

from more_itertools import chunked

from nsync.common.clocks import wall_ms
from nsync.common.wording import counted, size
from nsync.core.namespace import fields
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError, some_of
from nsync.importing.records import earlier, mapping, reading
from nsync.importing.records.earlier import EarlierImport
from nsync.importing.records.entries import BadRecord, read_entry
from nsync.importing.records.indexes import IndexReader, UnreadableIndex
from nsync.importing.records.mapping import MappedRecord
from nsync.importing.records.pages import Pages
from nsync.importing.records.target import ImportTarget, RecordOptions
from nsync.importing.writer.corrections import OUTDATED
from nsync.importing.writer.importer import Importer, WouldLose
from nsync.importing.writer.items import (
    REFUSED,
    ImportedDid,
    ImportedFile,
    ImportedValues,
    ImportOutcome,
    OpenDataValues,
)
from nsync.importing.writer.rses import RECORDS, PrefixTaken, RseTaken
from nsync.importing.writer.same_paths import OTHER_SCOPE
from nsync.instance import config
from nsync.instance.dialogue import Dialogue
from nsync.records.doubts import Publication, doubts
from nsync.records.file_lists import has_indexes, is_expanded, shortfall
from nsync.rucio_access.database import RucioDatabase, RucioTransaction
from nsync.rucio_access.host.engine import get_engine
from nsync.rucio_bridge.operations.own_rows import still_in_use
from nsync.store.catalogue import sizes as value_sizes

BATCH_RECORDS, BATCH_FILES = 200, 10_000
"""Say with how many records or files a transaction is full. So it is with `sizes.PART_BYTES` of
documents, old and new ones together."""

_CORRECT = "give it a new name at the same address with --allow-corrections"
_LOSSES = {
    "no-doi": "its DOI was left out, since Rucio does not accept it; correct it, or move it to another key",
    "no-true-names": "too many files were renamed to keep their original names; divide it into smaller records",
}
"""The adjustments (`mapping.RULES`) by which readers get less than a record states."""


class RecordOutcome(NamedTuple):
    """Says what has happened to one record, or to a file that cannot be read."""

    path: Path
    recid: Optional[str]
    outcome: ImportOutcome
    applied: dict[str, list[str]]
    """The rules that were applied (`mapping.RULES`)."""


class _Input(NamedTuple):
    """Holds a record as it was read."""

    path: Path
    recid: str
    record: Mapping[str, Any]
    before: EarlierImport
    size: int
    """The bytes of the record and of its earlier document."""


class _Prepared(NamedTuple):
    """Holds a record that waits for its transaction."""

    read: _Input
    item: ImportedDid
    applied: dict[str, list[str]]
    notes: tuple[tuple[str, str], ...]


class _Refusal(NamedTuple):
    """Says why a record, or a whole file, is not imported."""

    path: Path
    recid: Optional[str]
    why: str


class _Gain(NamedTuple):
    """What a published record would gain from its indexes."""

    bytes: int
    is_mirrored: bool


class _Overtaken(Exception):
    """Says that the dataset of a record has changed since the record was mapped."""

    def __init__(self, present: dict[Did, EarlierImport]) -> None:
        self.present = present


class RecordImport:
    """Does one import. Raises ConfigError before it writes anything if an option is wrong."""

    def __init__(self, paths: Sequence[Path], options: RecordOptions, dialogue: Dialogue) -> None:
        self.files = reading.files_in(paths, without=options.index_folder)
        self.files_read = 0
        settings = config.read_public()
        self._database = RucioDatabase(get_engine(), settings.charter, settings.me)
        self._options, self._dialogue = options, dialogue
        self._target = ImportTarget(self._database, options, dialogue)
        self._importer = Importer(self._database, RECORDS, options.account, options.dry_run)
        self._indexes = IndexReader(self._target.locations, options.index_folder)
        self._pages = Pages()
        self.undone: list[str] = []
        """What was asked for and is not done, beside the problems of single records."""
        self._replaced: set[Did] = set()
        self._has_files = self._has_republished = False
        self.preview = self._importer.start_preview()
        self._wrong_in_a_row = 0
        self._published: dict[Optional[str], _Input] = {}
        """The published records that wait for their outcome, by their recids."""
        self._agreed = self._agree_to_expansions() if options.expands_published else set()
        """The recids of the published records that may gain the files of their indexes."""

    def run(self) -> Iterator[RecordOutcome]:
        """Yields the outcome of each record when its transaction has ended."""
        yield from map(self._with_corrected_document, self._outcomes())
        for text in self.preview.warnings() if self.preview else ():
            self._dialogue.warn(text)

    def _with_corrected_document(self, record: RecordOutcome) -> RecordOutcome:
        """Writes the document of a published record although the record is refused, unless it adds
        a doubt. If it cannot be stored, and has lost a value, it suspends the record."""
        read, outcome = self._published.pop(record.recid, None), record.outcome
        if read is None or outcome.result != REFUSED:
            return record
        try:
            opendata = OpenDataValues(None, mapping.plain_document(read.record))
        except BadRecord:
            return record
        stays_public = read.before.state == fields.PUBLIC and self._options.state != fields.SUSPENDED
        if stays_public and doubts(Publication(opendata.document), wall_ms(), Publication(read.before.document)):
            return record
        changes = outcome.changes
        for done in self._importer.correct(
            [ImportedValues(outcome.did, outcome.did, {}, opendata, keeps_references=True)]
        ):
            changes += self._importer.suspend([done.did])[0].changes if OUTDATED in dict(done.notes) else done.changes
        return record._replace(outcome=outcome._replace(changes=changes))

    def _outcomes(self) -> Iterator[RecordOutcome]:
        batch: list[_Prepared] = []
        files = batch_bytes = 0
        with closing(self._indexes):
            for read in self._inputs():
                prepared = read if isinstance(read, _Refusal) else self._prepared(read)
                if isinstance(prepared, _Refusal):
                    if prepared.recid not in self._published:  # these may still be corrected or suspended
                        self._wrong_in_a_row += 1
                    yield self._refused(prepared)
                    continue
                self._wrong_in_a_row = 0
                batch.append(prepared)
                batch_bytes += prepared.read.size
                files += sum(1 for _ in prepared.item.files)
                if len(batch) >= BATCH_RECORDS or files >= BATCH_FILES or batch_bytes >= value_sizes.PART_BYTES:
                    yield from self._write(batch)
                    batch, files, batch_bytes = [], 0, 0
            yield from self._write(batch)
        self.undone += [*self._pages.gaps(), *self._target.unshared, *self._unfinished_corrections()]
        for text in self._unused_options():
            self._dialogue.warn(text)

    # ---- reading

    def _inputs(self) -> Iterator[Union[_Input, _Refusal]]:
        """Yields each record of the files once, with what an earlier import has made of it. A file
        or a record that cannot be read gives a refusal."""
        seen: dict[str, tuple[Path, bytes]] = {}
        self.files_read = 0
        for path in self.files:
            try:
                records = reading.records_in(path, self._pages)
            except reading.UnreadableFile as error:
                records = []
                yield _Refusal(path, None, str(error))
            self._wrong_in_a_row = 0
            for some in chunked(enumerate(records, 1), BATCH_RECORDS):
                if self._wrong_in_a_row >= reading.WRONG_RECORDS_MAX and self._options.state != fields.SUSPENDED:
                    why = f"{self._wrong_in_a_row} records in a row are wrong; correct or remove them"
                    self.undone.append(f"{path} is not read from record number {some[0][0]} on, since {why}")
                    break
                yield from self._inputs_among(path, some, seen)
            self.files_read += 1

    def _inputs_among(
        self, path: Path, numbered: Sequence[tuple[int, Any]], seen: dict[str, tuple[Path, bytes]]
    ) -> Iterator[Union[_Input, _Refusal]]:
        new: dict[Did, _Input] = {}
        for number, record in numbered:
            recid = None
            try:
                recid, text = mapping.recid_of(record), json.dumps(record, sort_keys=True)
                if _is_new(seen, recid, text, path):
                    new[self._did(recid)] = _Input(path, recid, record, EarlierImport(), len(text))
            except BadRecord as error:
                yield _Refusal(path, recid, str(error) if recid else f"record number {number} in it: {error}")
        with self._database.quick_read() as tx:
            earlier_sizes = tx.rows.sizes(new)
        for dids in value_sizes.in_parts(new, lambda _: earlier_sizes):
            with self._database.quick_read() as tx:
                before = earlier.earlier_imports(tx, dids)
            for did in dids:
                all_bytes = new[did].size + earlier_sizes.get(did, 0)
                yield new[did]._replace(before=before.get(did, EarlierImport()), size=all_bytes)

    def _did(self, recid: str) -> Did:
        return mapping.did_of(self._options.scope, recid)

    def _agree_to_expansions(self) -> set[str]:
        """Shows what published records would gain from their indexes, and asks the operator, since
        mirrors would copy that. Returns their recids. Raises ConfigError without consent."""
        expandable: set[str] = set()
        has_candidate = is_mirrored = False
        all_bytes = 0
        for read in self._inputs():
            if isinstance(read, _Refusal) or not _needs_consent(read):
                continue
            has_candidate = True
            if gain := self._show_gain(read):
                expandable.add(read.recid)
                all_bytes += gain.bytes
                is_mirrored = is_mirrored or gain.is_mirrored
        if not has_candidate:
            self._dialogue.warn("--expand-indexes had no effect: no published record lacks the files of its indexes")
        if expandable:
            self._dialogue.note(
                f"In all {size(all_bytes)}. Mirrors of these records copy the new files, even beyond their budgets."
            )
        if self._options.dry_run:
            return expandable
        if is_mirrored:
            self._dialogue.confirm("Have the operators of these mirrors agreed?")
        elif expandable and self._dialogue.offer("Further mirrors may copy the new files. Continue?") is False:
            raise ConfigError("nothing is imported")
        return expandable

    def _show_gain(self, read: _Input) -> Optional[_Gain]:
        """Tells the operator what the indexes of one record list, and who mirrors it. Returns None,
        after a warning, if they cannot be read."""
        did = self._did(read.recid)
        try:
            sizes = [read_entry(entry, self._target.locations).bytes for entry in self._indexes.entries(read.record)]
        except (UnreadableIndex, BadRecord) as error:
            self._dialogue.warn(f"{did} is not expanded: {error}")
            return None
        with self._database.reading() as tx:
            mirrors = earlier.mirrors_of(tx, did)
        who = f"mirrored by {', '.join(mirrors)}" if mirrors else "no mirror has shared a copy of it"
        self._dialogue.note(f"{did} gains {counted(len(sizes), 'file')}, {size(sum(sizes))}; {who}")
        return _Gain(sum(sizes), bool(mirrors))

    # ---- mapping

    def _prepared(self, read: _Input) -> Union[_Prepared, _Refusal]:
        """Turns a record into an item for the writer, or refuses it."""
        if read.before.is_published:
            self._published[read.recid] = read
        stays_suspended = self._stays_suspended(read)
        try:
            (item, applied), why_unexpanded = self._mapped(read, None if stays_suspended else self._options.state)
        except BadRecord as error:
            return _Refusal(read.path, read.recid, str(error))
        if item.replaced and not self._options.allows_corrections:
            why = f"the size or checksum of {some_of(sorted(map(str, item.replaced)))} has changed; {_CORRECT}"
            return _Refusal(read.path, read.recid, why)
        if stays_suspended:
            applied["suspended"] = []
        sizes = [file.bytes for file in item.files]
        if sizes:
            self._has_files = True
        if self._options.state == fields.SUSPENDED:
            return _Prepared(read, item, applied, ())
        notes = [(code, text) for code, text in _LOSSES.items() if code in applied]
        if lacking := shortfall(item.opendata and item.opendata.document, len(sizes), sum(sizes)):
            notes.append(("short", "; ".join(filter(None, [f"it is incomplete, with {lacking}", why_unexpanded]))))
        elif why_unexpanded:
            notes.append(("short", f"the files that its indexes list are not imported: {why_unexpanded}"))
        return _Prepared(read, item, applied, tuple(notes))

    def _stays_suspended(self, read: _Input) -> bool:
        """Tells whether a SUSPENDED record stays so although the import publishes. It becomes
        PUBLIC again only with --republish, whose use is noted."""
        if self._options.state != fields.PUBLIC or read.before.state != fields.SUSPENDED:
            return False
        if self._options.republishes:
            self._has_republished = True
            return False
        return True

    def _mapped(self, read: _Input, state: Optional[str]) -> tuple[MappedRecord, str]:
        """Returns the dataset, and why it is without the files of its indexes. Raises BadRecord."""
        what = (read.record, self._options.scope, self._target.locations, state)
        known = (read.before.document, self._corrected, self._indexes.measured)
        why_not = ""
        if _needs_consent(read) and read.recid not in self._agreed:
            why_not = "the record is published, so they are added only with --expand-indexes"
        elif has_indexes(read.record):
            try:
                indexed = self._indexes.entries(read.record)
                return mapping.mapped(*what, indexed, *known), ""
            except UnreadableIndex as error:
                if is_expanded(read.before.document):  # it must not lose files for that
                    raise BadRecord(str(error)) from error
                why_not = str(error)
        return mapping.mapped(*what, None, *known), why_not

    def _corrected(self, files: Mapping[str, ImportedFile]) -> list[str]:
        if not (self._options.allows_corrections and files):
            return []
        with self._database.reading() as tx:
            return earlier.corrected_paths(tx, files)

    # ---- writing

    def _write(self, batch: Sequence[_Prepared]) -> Iterator[RecordOutcome]:
        """Writes a batch in one transaction, without the records that would lose published data.
        Yields the outcome of each record."""
        items = [
            prepared.item._replace(
                how_to_rename=f"{_CORRECT}; {OTHER_SCOPE}", how_to_separate=OTHER_SCOPE, is_checked=True
            )
            for prepared in batch
        ]
        try:
            outcomes = self._write_guarded(batch, items)
        except _Overtaken as overtaken:
            present = overtaken.present
            yield from self._write_again(
                [read._replace(before=present.get(item.did, read.before)) for read, item, *_ in batch]
            )
            return
        except (RseTaken, PrefixTaken) as error:
            self._target.choose_again(error, items)
            yield from self._write_again([prepared.read for prepared in batch])
            return
        self._target.note_written([item for item in items if outcomes[item.did].result != REFUSED], self._importer)
        for read, item, applied, notes in batch:
            outcome = outcomes[item.did]
            advised = tuple((code, _with_advice(code, text)) for code, text in outcome.notes)
            if outcome.result != REFUSED:
                self._replaced.update(item.replaced)
                advised += notes
            yield RecordOutcome(read.path, read.recid, outcome._replace(notes=advised), applied)

    def _write_again(self, reads: Sequence[_Input]) -> Iterator[RecordOutcome]:
        """Maps records anew after what they depend on has changed, and writes them."""
        again = list(map(self._prepared, reads))
        yield from (self._refused(refusal) for refusal in again if isinstance(refusal, _Refusal))
        yield from self._write([prepared for prepared in again if isinstance(prepared, _Prepared)])

    def _write_guarded(self, batch: Sequence[_Prepared], items: Sequence[ImportedDid]) -> dict[Did, ImportOutcome]:
        """Writes the items, except those that would take files, addresses or a DOI from published
        data. Raises _Overtaken, RseTaken and PrefixTaken."""
        guard = partial(self._guard, {prepared.item.did: prepared.read.before for prepared in batch})
        outcomes: dict[Did, ImportOutcome] = {}
        while True:
            rest = [item for item in items if item.did not in outcomes]
            try:
                written = self._importer.write(rest, self._target.rses_for(rest), guard=guard)
                return outcomes | {outcome.did: outcome for outcome in written}
            except WouldLose as error:
                for outcome in error.outcomes:
                    lost = " and ".join(outcome.losses)
                    why = f"it is published, and this would mean {lost}; if that is right, add --allow-removals"
                    outcomes[outcome.did] = self._refusal_of(outcome.did, "removal", why)

    def _guard(
        self, before: Mapping[Did, EarlierImport], tx: RucioTransaction, items: Sequence[ImportedDid]
    ) -> set[Did]:
        """Returns the items that must lose nothing. It runs within their transaction, since imports
        wait for each other only there. Raises _Overtaken if one is no longer as `before`."""
        if not self._options.dry_run:  # which sees its own earlier batches only here
            now = earlier.earlier_imports(tx, [item.did for item in items])
            present = {item.did: now.get(item.did, EarlierImport()) for item in items}
            if any(found != before[did] for did, found in present.items()):
                raise _Overtaken(present)
        return set() if self._options.allows_removals else {item.did for item in earlier.shrinking(tx.session, items)}

    def _refused(self, refusal: _Refusal) -> RecordOutcome:
        did = self._did(refusal.recid) if refusal.recid else Did(self._options.scope, "")
        return RecordOutcome(refusal.path, refusal.recid, self._refusal_of(did, "input", refusal.why), {})

    def _refusal_of(self, did: Did, code: str, why: str) -> ImportOutcome:
        """Refuses a record. Its suspension does not wait until it is right."""
        changes: tuple[str, ...] = ()
        if did.name and self._options.state == fields.SUSPENDED:
            changes = self._importer.suspend([did])[0].changes
        return ImportOutcome(did, REFUSED, changes=changes, notes=((code, why),))

    def _unfinished_corrections(self) -> Iterator[str]:
        if self._replaced and not self._options.dry_run:
            with self._database.quick_read() as tx:
                parents_by_file = still_in_use(tx, self._replaced)
            parents = sorted({str(did) for dids in parents_by_file.values() for did in dids})
            if parents:
                yield (
                    f"a corrected file still has its old size or checksum in {some_of(parents)}; import those records"
                    " with the correction too. Until then the old file is not withdrawn"
                )

    def _unused_options(self) -> Iterator[str]:
        """Yields a warning for each option that has had no effect."""
        options = self._options
        if (options.storage or options.rse) and not self._has_files:
            yield f"{'--storage' if options.storage else '--rse'} had no effect: no record has a file there"
        if options.index_folder and not self._indexes.files_read:
            yield f"--indexes had no effect: no index file was read from {options.index_folder}; check that folder"
        if options.republishes and not self._has_republished:
            yield "--republish had no effect: none of these records is SUSPENDED"
        if options.allows_corrections and not self._replaced:
            yield "--allow-corrections had no effect: no shared file was replaced"


def _needs_consent(read: _Input) -> bool:
    """Tells whether a record was published without the files of its indexes."""
    return has_indexes(read.record) and read.before.is_published and not is_expanded(read.before.document)


def _with_advice(code: str, text: str) -> str:
    """Adds advice to a note of the writer, since the file names of records cannot be chosen."""
    return f"{text}; {_CORRECT}" if code == "checksum" else text


def _is_new(seen: dict[str, tuple[Path, bytes]], recid: str, text: str, path: Path) -> bool:
    """Tells whether this is the first record with its recid. Raises BadRecord for another one that
    differs."""
    digest = sha256(text.encode()).digest()
    if recid not in seen:
        seen[recid] = (path, digest)
        return True
    first_path, first_digest = seen[recid]
    if first_digest != digest:
        raise BadRecord(f"a different record in {first_path} has this recid too, and came first; change one recid")
    return False
