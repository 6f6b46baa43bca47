"""Reads selected DIDs whole, several at a time. Their files and JSON wait in a temporary file.

Small datasets share their requests, and a large one is read in several. First come the names of
the files, then their replicas, and then the proof: a dataset whose row or count is another one by
then is read again.
"""

from __future__ import annotations

import marshal
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Executor, wait
from itertools import groupby
from typing import Any, NamedTuple, Optional, TypeVar, Union

from more_itertools import constrained_batches

from nsync.core.namespace.fields import CONTAINER, FILE, PUBLIC, SUSPENDED
from nsync.core.namespace.keys import Did
from nsync.importing.remote.calls import DIDS_MAX, IN_UNKNOWN_STATE, RucioCalls, SourceRow
from nsync.importing.remote.choice import ALL, COLUMNS, LocalScopes, SourceChoice, UnfitData
from nsync.importing.remote.connection import SourceError, UnsureAnswer
from nsync.importing.remote.lifetimes import lifetimes_of
from nsync.importing.remote.plan import FAILURES_MAX, PlannedDid
from nsync.importing.remote.storage import SourceStorage
from nsync.importing.writer.items import ImportedDid, ImportedFile, ImportedReplica, OpenDataValues
from nsync.store.catalogue import sizes

BATCH_FILES, BATCH_DIDS = 1000, 50
"""Say from how many files or DIDs on a batch is full. It is written in one transaction, unless
it has large documents."""
OPEN_FILES = 200
"""How many files a dataset is taken to have whose row does not tell."""

_Span = tuple[int, int]
"""The offset and the length of a list in a spool."""
_Listed = tuple[int, str, str, Optional[str], Optional[int]]
"""The index of a dataset in its batch, and the scope, name, GUID and events of a file. It is a
plain tuple, since `marshal` stores no other."""


class _FileSums(NamedTuple):
    """Sums up the listed files of a DID."""

    files: int = 0
    bytes: int = 0
    names_hash: int = 0


T = TypeVar("T")
U = TypeVar("U")


class Spool:
    """Stores lists of plain values in a file without a name, for several threads."""

    def __init__(self) -> None:
        self._file, self._lock = tempfile.TemporaryFile(), threading.Lock()  # noqa: SIM115 - closed by `close`

    def close(self) -> None:
        """Frees the disk."""
        self._file.close()

    def put(self, values: list[Any]) -> _Span:
        """Stores a list, and returns where it is."""
        raw = marshal.dumps(values)
        with self._lock:
            return self._file.seek(0, 2), self._file.write(raw)

    def get(self, part: _Span) -> Any:
        """Returns a stored list."""
        offset, length = part
        with self._lock:
            self._file.seek(offset)
            return marshal.loads(self._file.read(length))  # noqa: S302 - this process has written it


class SpooledFiles:
    """Holds the files of one DID. They can be read again and again."""

    def __init__(self, spool: Spool) -> None:
        self._spool = spool
        self.parts: list[_Span] = []
        self.counts: Counter[str] = Counter()
        """Counts the "files", their "replicas", and the files that are "nowhere"."""
        self.misfits: Counter[str] = Counter()
        """Counts by RSE the replicas whose address is not understood."""
        self.lost: list[Did] = []
        """Names those of the files that the source has lost."""

    def add_lost(self, files: Sequence[ImportedFile]) -> None:
        """Adds files that the source has lost. They have no replica."""
        rows = [(file.scope, file.name, file.bytes, file.adler32, file.md5, (), file.metadata) for file in files]
        self.parts.append(self._spool.put(rows))
        self.counts.update(files=len(files), nowhere=len(files))
        self.lost += [Did(file.scope, file.name) for file in files]

    def __iter__(self) -> Iterator[ImportedFile]:
        for part in self.parts:
            for scope, name, size, adler32, md5, replicas, metadata in self._spool.get(part):
                yield ImportedFile(
                    scope, name, size, adler32, md5, tuple(map(ImportedReplica._make, replicas)), metadata
                )


class ReadDid(NamedTuple):
    """Holds a DID as it was read."""

    planned: PlannedDid
    item: Optional[ImportedDid]
    """None if it waits, or is not selected after all."""
    files: SpooledFiles
    state: Optional[str]
    waits: str = ""
    """Why it stays as it is for now."""
    json: _Span = (0, 0)
    """Where the JSON metadata and the document of the item are. It lacks them until `loaded`."""


Reading = Union[ReadDid, Exception]


def loaded(
    batch: Sequence[PlannedDid], readings: Sequence[Reading], spool: Spool
) -> Iterator[list[tuple[PlannedDid, Reading]]]:
    """Yields the readings of a batch with whole items, in parts that may be in memory together."""

    def json_bytes(pair: tuple[PlannedDid, Reading]) -> int:
        _, length = pair[1].json if isinstance(pair[1], ReadDid) else (0, 0)
        return length

    for part in constrained_batches(zip(batch, readings), sizes.PART_BYTES, get_len=json_bytes, strict=False):
        yield [(planned, _with_json(read, spool)) for planned, read in part]


def _with_json(read: Reading, spool: Spool) -> Reading:
    if isinstance(read, Exception) or read.item is None:
        return read
    keys, document = spool.get(read.json)
    item = read.item._replace(metadata={**keys, **read.item.metadata})
    if item.opendata is not None:
        item = item._replace(opendata=item.opendata._replace(document=document))
    if item.did_type == FILE:
        item = item._replace(files=[file._replace(metadata=item.metadata) for file in item.files])
    return read._replace(item=item)


def batches(due: Iterable[PlannedDid]) -> Iterator[list[PlannedDid]]:
    """Groups DIDs that are read together. A container is judged after its content is written."""
    batch: list[PlannedDid] = []
    files = 0
    for planned in due:
        size = _expected_files(planned.row)
        holds_earlier = any(earlier.did in planned.children for earlier in batch)
        if batch and (files + size > BATCH_FILES or len(batch) == BATCH_DIDS or holds_earlier):
            yield batch
            batch, files = [], 0
        batch.append(planned)
        files += size
    if batch:
        yield batch


def _expected_files(row: SourceRow) -> int:
    if row.did_type in (CONTAINER, FILE):
        return 1
    return OPEN_FILES if row.length is None else row.length


class SourceReader:
    """Reads for one round. `pool` sends the requests of one batch side by side."""

    def __init__(
        self,
        calls: RucioCalls,
        pool: Executor,
        storage: SourceStorage,
        choice: SourceChoice,
        scopes: LocalScopes,
        checked: Mapping[Did, bool],
    ) -> None:
        self._calls, self._pool, self._storage, self._choice, self._scopes = calls, pool, storage, choice, scopes
        self.checked = checked
        """The DIDs that --publish makes public, each with whether it has done so before."""
        self.files_read = 0
        self.sample: Optional[Did] = None
        """Names some file that was read."""
        self.given_up: Optional[SourceError] = None
        """The last error, once too many DIDs in a row have failed."""
        self._failures = 0
        self._newer: dict[Did, Optional[SourceRow]] = {}

    def read(self, batch: Sequence[PlannedDid], spool: Spool) -> list[Reading]:
        """Returns each DID whole, or the error for which it cannot be read. A batch that fails is
        halved, until the DID that causes it is alone; only then is it tried again."""
        if self.given_up is not None:
            return [self.given_up] * len(batch)
        if len(batch) > 1:
            try:
                return list(self._whole(batch, spool))
            except (SourceError, UnfitData):
                return self.read(batch[: len(batch) // 2], spool) + self.read(batch[len(batch) // 2 :], spool)
        try:
            return list(self._calls.connection.patiently(lambda: self._whole(batch, spool)))
        except (SourceError, UnfitData) as error:
            if type(error) is SourceError:  # no answer at all; a refusal, its subclass, is one
                self._calls.ping()  # ends the round if the whole source is down
                self._failures += 1
                self.given_up = error if self._failures > FAILURES_MAX else None
            return [error]

    def _whole(self, as_planned: Sequence[PlannedDid], spool: Spool) -> list[ReadDid]:
        """Reads a batch once. Raises UnsureAnswer if a DID has changed meanwhile; the next try then
        starts from its new row."""
        batch = list(map(self._with_newest_row, as_planned))
        for planned in batch:
            self._scopes.did(planned.did)  # raises UnfitData before anything is asked
        with_files = [planned for planned in batch if planned.row.did_type != CONTAINER]
        due = [planned for planned in with_files if not _why_it_waits(planned)]
        try:
            files = dict(zip((planned.did for planned in due), self._files(due, spool)))
            values = self._in_parallel(lambda planned: self._values(planned, spool), batch)
        finally:  # a change also explains an error
            self._require_unchanged(with_files)
        read = [
            self._item(planned, files.get(planned.did, SpooledFiles(spool)), entry)._replace(json=json)
            for planned, (entry, json) in zip(batch, values)
        ]
        for_checks = self._in_parallel(self._for_checks, read)
        self._failures = 0
        return for_checks

    def _with_newest_row(self, planned: PlannedDid) -> PlannedDid:
        row = self._newer.get(planned.did, planned.row)
        if row is None:
            raise UnfitData("it was erased at the source while it was read")
        return planned._replace(row=row)

    def _require_unchanged(self, batch: Sequence[PlannedDid]) -> None:
        rows = self._calls.rows([planned.did for planned in batch])
        if changed := {planned.did: rows.get(planned.did) for planned in batch if rows.get(planned.did) != planned.row}:
            self._newer |= changed
            raise UnsureAnswer("it changes at the source each time that it is read")

    # ---- files

    def _files(self, batch: Sequence[PlannedDid], spool: Spool) -> list[SpooledFiles]:
        """Returns the files of each DID, with their replicas. Raises UnsureAnswer if a list may be
        incomplete."""
        # The list is spooled whole first: no request may be sent while a stream is being read.
        name_lists: list[_Span] = []
        sums = self._list_files(batch, lambda chunk: name_lists.append(spool.put(chunk)))
        files = [SpooledFiles(spool) for _ in batch]
        for described in self._in_parallel(lambda names: self._described(spool, names), name_lists):
            for index, part, counts, misfits in described:
                files[index].parts.append(part)
                files[index].counts += counts
                files[index].misfits += misfits
        self._require_complete(batch, sums)
        return files

    def _require_complete(self, batch: Sequence[PlannedDid], sums: Sequence[_FileSums]) -> None:
        """Raises UnsureAnswer unless the listed files of each DID agree with its row, or else with
        both the source's count and a second listing."""
        # Nothing can be attached to a closed dataset, so its row counts at least all that it has.
        unproven, their_sums = [], []
        for planned, total in zip(batch, sums):
            if not _is_sealed(planned.row, total):
                unproven.append(planned)
                their_sums.append(total)
        if not unproven:
            return
        counts = self._in_parallel(lambda planned: self._calls.count(planned.did), unproven)
        counts_agree = counts == [(total.files, total.bytes) for total in their_sums]
        if not counts_agree or self._list_files(unproven, lambda chunk: None) != their_sums:
            raise UnsureAnswer(
                "its files do not agree with the source's count: it is changing, or a list was truncated"
            )

    def _list_files(self, batch: Sequence[PlannedDid], take: Callable[[list[_Listed]], object]) -> list[_FileSums]:
        """Lists the files of a batch, and hands them to `take` in chunks. Returns their sums for
        each DID."""
        indexes = {(planned.did.scope, planned.did.name): index for index, planned in enumerate(batch)}
        sums, chunk = [_FileSums()] * len(batch), list[_Listed]()
        for line in self._calls.files([planned.did for planned in batch]) if batch else ():
            index, guid = indexes[line["parent_scope"], line["parent_name"]], line["guid"] and line["guid"].lower()
            chunk.append((index, line["scope"], line["name"], guid, line["events"]))
            count, size, digest = sums[index]
            sums[index] = _FileSums(
                count + 1, size + (line["bytes"] or 0), digest + hash((line["scope"], line["name"]))
            )
            if len(chunk) == DIDS_MAX:
                take(chunk)
                chunk = []
        if chunk:
            take(chunk)
        return sums

    def _described(self, spool: Spool, part: _Span) -> list[tuple[int, _Span, Counter[str], Counter[str]]]:
        """Asks for the replicas of a spooled list of files, and spools the described files of each
        dataset. Returns for each its index in the batch, where its files are, their counts, and the
        replicas whose address is not understood."""
        names: list[_Listed] = spool.get(part)
        dids, storage = list(dict.fromkeys(Did(scope, name) for _, scope, name, _, _ in names)), self._storage
        lines = self._replicas(dids, storage.best_schemes)
        all_metadata = self._metadata(dids) if self._choice.metadata == ALL else {}
        by_dataset = []
        for index, group in groupby(names, key=lambda file: file[0]):
            files, counts, misfits = [], Counter[str](), Counter[str]()
            for _, scope, name, guid, events in group:
                did = Did(scope, name)
                line = lines[did]
                replicas, misfit_rses = storage.replicas(line)
                misfits.update(misfit_rses or None)
                metadata = {key: value for key, value in (("guid", guid), ("events", events)) if value is not None}
                sums = (line["bytes"], _checksum(line["adler32"], 8), _checksum(line["md5"], 32))
                files.append(
                    (self._scopes.scope(scope), name, *sums, [*map(tuple, replicas)], all_metadata.get(did, metadata))
                )
                counts["files"] += 1
                counts["replicas"] += len(replicas)
                if not replicas:
                    counts["nowhere"] += 1
            by_dataset.append((index, spool.put(files), counts, misfits))
        self._require_one_path(lines)
        self.files_read, self.sample = self.files_read + len(names), dids[0]
        return by_dataset

    def _replicas(self, dids: Sequence[Did], schemes: set[str]) -> dict[Did, Any]:
        return self._calls.connection.patiently(lambda: self._calls.replicas(dids, self._storage.rses, schemes))

    def _require_one_path(self, lines: Mapping[Did, Any]) -> None:
        """Asks for the addresses of all protocols, for one file of each RSE. A policy package can
        give each protocol another path, and a replica has only one here. Raises UnfitData then."""
        storage = self._storage
        if storage.all_schemes == storage.best_schemes:
            return
        samples = {rse: did for did, line in lines.items() for rse in line["rses"]}
        if not samples:
            return
        for did, line in self._replicas(sorted(set(samples.values())), storage.all_schemes).items():
            _, misfits_with_all = storage.replicas(line)
            _, misfits_with_best = storage.replicas(lines[did])
            if rses := set(misfits_with_all) - set(misfits_with_best):
                raise UnfitData(
                    f"{did} has another path for each protocol of {min(rses)}; choose one with --scheme, of"
                    f" {', '.join(sorted(storage.all_schemes))}"
                )

    def _metadata(self, dids: Sequence[Did]) -> dict[Did, dict[str, Any]]:
        rows = self._calls.rows(dids)
        if len(rows) < len(dids):
            raise UnsureAnswer("one of its files was erased while it was read")
        keys = self._calls.json_keys_of_many(dids)
        return {did: {**keys[did], **rows[did].columns} for did in dids}

    # ---- the DID itself

    def _values(self, planned: PlannedDid, spool: Spool) -> tuple[Optional[OpenDataValues], _Span]:
        """Returns the open-data entry without its document, and where the JSON is spooled."""
        keys = {} if self._choice.metadata == COLUMNS else self._calls.json_keys(planned.did)
        entry = self._calls.entry(planned.did) if planned.may_have_state else None
        if entry is None or entry.document is None:
            return entry, spool.put([keys, None])
        return entry._replace(document=None), spool.put([keys, entry.document])

    def _item(self, planned: PlannedDid, files: SpooledFiles, entry: Optional[OpenDataValues]) -> ReadDid:
        """Makes the item for the writer, by the table in `plan`. The state in `entry` decides,
        since it is newer than the planned one."""
        state = None if entry is None else entry.state
        if entry is IN_UNKNOWN_STATE:
            return ReadDid(planned, None, files, state, "it waits while it has a state that nsync does not know")
        if reason := _why_it_waits(planned) or _why_it_waits(planned._replace(state=state)):
            return ReadDid(planned, None, files, state, reason)
        is_open = planned.row.is_open
        keeps_suspension = state == SUSPENDED and (planned.is_content or planned.was_imported)
        if state is None and planned.is_marked:
            entry, is_open = OpenDataValues(planned.default_state), False
        elif state != PUBLIC and not keeps_suspension:
            if not planned.is_content:  # it is not selected after all
                return ReadDid(planned, None, files, state)
            entry = None  # nothing of a draft's record is taken
        children = [self._scopes.did(child) for child in planned.children]
        item = ImportedDid(
            self._scopes.did(planned.did), planned.row.did_type, files, children, is_open, planned.row.columns, entry
        )
        return ReadDid(planned, item, files, state)

    def _for_checks(self, read: ReadDid) -> ReadDid:
        """Marks an item that --publish makes public, and adds its lifetimes the first time."""
        did = read.planned.did
        if read.item is None or did not in self.checked or read.state in (PUBLIC, SUSPENDED):
            return read
        files = (Did(scope, file.name) for file in read.files for scope in self._scopes.at_source(file.scope))
        lifetimes = [] if self.checked[did] else list(lifetimes_of(self._calls, did, files))
        return read._replace(item=read.item._replace(is_checked=True, lifetimes=lifetimes))

    def _in_parallel(self, work: Callable[[T], U], things: Sequence[T]) -> list[U]:
        """Works on things side by side. After an error, nothing of it goes on."""
        futures = [self._pool.submit(work, thing) for thing in things]
        try:
            return [future.result() for future in futures]
        finally:
            wait([future for future in futures if not future.cancel()])


def _why_it_waits(planned: PlannedDid) -> str:
    """Says why a DID is not written now. What is attached to open data is not public before they
    are closed again (R6.5), and an open dataset may be half of one."""
    if planned.state in (PUBLIC, SUSPENDED):
        return "it was opened again at the source, and waits until it is closed" if planned.row.is_open else ""
    if not planned.is_marked or planned.row.did_type == FILE:
        return ""
    if planned.row.did_type == CONTAINER:
        return "it contains an open dataset, and waits until that is closed" if not planned.is_finished else ""
    return "it is open at the source, and waits until it is closed" if planned.row.is_open else ""


def _is_sealed(row: SourceRow, sums: _FileSums) -> bool:
    if row.did_type == FILE:
        return sums.files == 1
    return not row.is_open and row.length == sums.files and (row.bytes or 0) == sums.bytes


def _checksum(text: Optional[str], digits: int) -> Optional[str]:
    return text.strip().lower().zfill(digits) if text else None
