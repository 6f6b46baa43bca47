"""Reads selected DIDs whole, several at a time. Their files wait in a temporary file.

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

from nsync.core.namespace.fields import CONTAINER, FILE, PUBLIC, SUSPENDED
from nsync.core.namespace.keys import Did
from nsync.importing.remote.calls import DIDS_MAX, RucioCalls, SourceRow
from nsync.importing.remote.choice import ALL, COLUMNS, LocalScopes, SourceChoice, UnfitData
from nsync.importing.remote.connection import SourceError, UnsureAnswer
from nsync.importing.remote.plan import FAILURES_MAX, PlannedDid
from nsync.importing.remote.storage import SourceStorage
from nsync.importing.writer.items import ImportedDid, ImportedFile, ImportedReplica, OpenDataValues

BATCH_FILES, BATCH_DIDS = 1000, 50
"""Say from how many files or DIDs on a batch is full. It is written in one transaction."""
OPEN_FILES = 200
"""How many files a dataset is taken to have whose row does not tell."""

_Part = tuple[int, int]
_Listed = tuple[int, str, str, Optional[str], Optional[int]]
"""The number of a dataset in its batch, and the scope, name, GUID and events of a file."""


class _FileSums(NamedTuple):
    """Sums up the listed files of a DID."""

    files: int = 0
    bytes: int = 0
    names_hash: int = 0


T = TypeVar("T")
U = TypeVar("U")


class Spool:
    """Keeps lists of plain values in a file without a name, for several threads."""

    def __init__(self) -> None:
        self._file, self._lock = tempfile.TemporaryFile(), threading.Lock()  # noqa: SIM115 - closed by `close`

    def close(self) -> None:
        """Frees the disk."""
        self._file.close()

    def put(self, values: list[Any]) -> _Part:
        """Stores a list, and returns where it is."""
        raw = marshal.dumps(values)
        with self._lock:
            return self._file.seek(0, 2), self._file.write(raw)

    def get(self, part: _Part) -> Any:
        """Returns a stored list."""
        with self._lock:
            self._file.seek(part[0])
            return marshal.loads(self._file.read(part[1]))  # noqa: S302 - this process has written it


class SpooledFiles:
    """Holds the files of one DID. They can be read again and again."""

    def __init__(self, spool: Spool) -> None:
        self._spool = spool
        self.parts: list[_Part] = []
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
    """Holds None if it waits, or is not selected after all."""
    files: SpooledFiles
    state: Optional[str]
    waits: str = ""
    """Why it stays as it is for now."""


Reading = Union[ReadDid, Exception]


def batches(planned: Iterable[PlannedDid]) -> Iterator[list[PlannedDid]]:
    """Groups DIDs that are read together."""
    batch: list[PlannedDid] = []
    files = 0
    for planned_did in planned:
        size = (
            1
            if planned_did.row.did_type in (CONTAINER, FILE)
            else OPEN_FILES
            if planned_did.row.length is None
            else planned_did.row.length
        )
        if batch and (files + size > BATCH_FILES or len(batch) == BATCH_DIDS):
            yield batch
            batch, files = [], 0
        batch.append(planned_did)
        files += size
    if batch:
        yield batch


class SourceReader:
    """Reads for one round. `pool` sends the requests of one batch side by side."""

    def __init__(
        self, calls: RucioCalls, pool: Executor, storage: SourceStorage, choice: SourceChoice, scopes: LocalScopes
    ) -> None:
        self._calls, self._pool, self._storage, self._choice, self._scopes = calls, pool, storage, choice, scopes
        self.files_read = 0
        self.sample: Optional[Did] = None
        """Names some file that was read."""
        self.given_up: Optional[SourceError] = None
        """The last error, once too many DIDs in a row have failed."""
        self._failures = 0
        self._newer: dict[Did, Optional[SourceRow]] = {}

    def read(self, batch: Sequence[PlannedDid], spool: Spool) -> list[Reading]:
        """Returns each DID whole, or the error for which it cannot be read."""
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
            if type(error) is SourceError:
                self._calls.ping()
                self._failures += 1
                self.given_up = error if self._failures > FAILURES_MAX else None
            return [error]

    def _whole(self, planned: Sequence[PlannedDid], spool: Spool) -> list[ReadDid]:
        if any(self._newer.get(planned_did.did, planned_did.row) is None for planned_did in planned):
            raise UnfitData("it was erased at the source while it was read")
        batch = [
            planned_did._replace(row=self._newer.get(planned_did.did) or planned_did.row) for planned_did in planned
        ]
        for planned_did in batch:
            self._scopes.did(planned_did.did)
        holders = [planned for planned in batch if planned.row.did_type != CONTAINER]
        due = [planned for planned in holders if not _why_it_waits(planned)]
        try:
            files = dict(zip((planned.did for planned in due), self._files(due, spool)))
            values = self._all(self._values, batch)
        finally:  # a change also explains an error
            self._require_unchanged(holders)
        self._failures = 0
        return [
            self._item(planned, files.get(planned.did, SpooledFiles(spool)), *own_values)
            for planned, own_values in zip(batch, values)
        ]

    def _require_unchanged(self, batch: Sequence[PlannedDid]) -> None:
        rows = self._calls.rows([planned.did for planned in batch])
        if changed := {planned.did: rows.get(planned.did) for planned in batch if rows.get(planned.did) != planned.row}:
            self._newer |= changed
            raise UnsureAnswer("it changes at the source each time that it is read")

    # ---- files

    def _files(self, batch: Sequence[PlannedDid], spool: Spool) -> list[SpooledFiles]:
        parts: list[_Part] = []
        sums = self._listed(batch, lambda some: parts.append(spool.put(some)))
        found = [SpooledFiles(spool) for _ in batch]
        for described in self._all(lambda part: self._described(spool, part), parts):
            for index, part, counts, misfits in described:
                found[index].parts.append(part)
                found[index].counts += counts
                found[index].misfits += misfits
        # Nothing can be attached to a closed dataset, so its row counts at least all that it has.
        loose = {index: total for index, total in enumerate(sums) if not _is_sealed(batch[index].row, total)}
        if loose:
            those = [batch[index] for index in loose]
            counted = self._all(lambda planned: self._calls.count(planned.did), those)
            if counted != [(total.files, total.bytes) for total in loose.values()] or self._listed(those, len) != [
                *loose.values()
            ]:
                raise UnsureAnswer(
                    "its files do not agree with the source's count: it is changing, or a list was truncated"
                )
        return found

    def _listed(self, batch: Sequence[PlannedDid], keep: Callable[[list[_Listed]], object]) -> list[_FileSums]:
        """Hands the files to `keep`, in parts. Returns their sums for each DID."""
        places = {(planned.did.scope, planned.did.name): index for index, planned in enumerate(batch)}
        sums, some = [_FileSums()] * len(batch), list[_Listed]()
        for line in self._calls.files([planned.did for planned in batch]) if batch else ():
            index, guid = places[line["parent_scope"], line["parent_name"]], line["guid"] and line["guid"].lower()
            some.append((index, line["scope"], line["name"], guid, line["events"]))
            count, size, digest = sums[index]
            sums[index] = _FileSums(
                count + 1, size + (line["bytes"] or 0), digest + hash((line["scope"], line["name"]))
            )
            if len(some) == DIDS_MAX:
                keep(some)
                some = []
        if some:
            keep(some)
        return sums

    def _described(self, spool: Spool, part: _Part) -> list[tuple[int, _Part, Counter[str], Counter[str]]]:
        """Asks for the replicas of listed files, and stores the files of each dataset."""
        listed: list[_Listed] = spool.get(part)
        dids, storage = list(dict.fromkeys(Did(scope, name) for _, scope, name, _, _ in listed)), self._storage
        lines = self._replicas(dids, storage.best_schemes)
        more = self._metadata(dids) if self._choice.metadata == ALL else {}
        found = []
        for index, group in groupby(listed, key=lambda file: file[0]):
            files, counts, misfits = [], Counter[str](), Counter[str]()
            for _, scope, name, guid, events in group:
                did = Did(scope, name)
                line = lines[did]
                replicas, unplaced = storage.replicas(line)
                misfits.update(unplaced or None)
                metadata = {key: value for key, value in (("guid", guid), ("events", events)) if value is not None}
                sums = (line["bytes"], _checksum(line["adler32"], 8), _checksum(line["md5"], 32))
                files.append((self._scopes.scope(scope), name, *sums, [*map(tuple, replicas)], more.get(did, metadata)))
                counts["files"] += 1
                counts["replicas"] += len(replicas)
                if not replicas:
                    counts["nowhere"] += 1
            found.append((index, spool.put(files), counts, misfits))
        self._require_one_path(lines)
        self.files_read, self.sample = self.files_read + len(listed), dids[0]
        return found

    def _replicas(self, dids: Sequence[Did], schemes: set[str]) -> dict[Did, Any]:
        return self._calls.connection.patiently(lambda: self._calls.replicas(dids, self._storage.rses, schemes))

    def _require_one_path(self, lines: Mapping[Did, Any]) -> None:
        """Asks for the addresses of all protocols, for one file of each RSE. A policy package can
        give each protocol another path, and a replica has only one here."""
        storage = self._storage
        if storage.all_schemes != storage.best_schemes:
            samples = {rse: did for did, line in lines.items() for rse in line["rses"]}
            for did, line in (
                self._replicas(sorted(set(samples.values())), storage.all_schemes).items() if samples else ()
            ):
                if rses := set(storage.replicas(line)[1]) - set(storage.replicas(lines[did])[1]):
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

    def _values(self, planned: PlannedDid) -> tuple[Mapping[str, Any], Optional[OpenDataValues]]:
        keys = {} if self._choice.metadata == COLUMNS else self._calls.json_keys(planned.did)
        return {**keys, **planned.row.columns}, self._calls.entry(planned.did) if planned.may_have_state else None

    def _item(
        self, planned: PlannedDid, files: SpooledFiles, metadata: Mapping[str, Any], entry: Optional[OpenDataValues]
    ) -> ReadDid:
        state = None if entry is None else entry.state
        if reason := _why_it_waits(planned) or _why_it_waits(planned._replace(state=state)):
            return ReadDid(planned, None, files, state, reason)
        is_open = planned.row.is_open
        if state is None and planned.is_marked:
            entry, is_open = OpenDataValues(PUBLIC if self._choice.publish else None), False
        elif state != PUBLIC and not (state == SUSPENDED and (planned.is_content or planned.is_known)):
            if not planned.is_content:
                return ReadDid(planned, None, files, state)
            entry = None  # nothing of a draft's record is taken
        children = [self._scopes.did(child) for child in planned.children]
        held: Iterable[ImportedFile] = files
        if planned.row.did_type == FILE:
            held = [file._replace(metadata=metadata) for file in files]
        item = ImportedDid(
            self._scopes.did(planned.did), planned.row.did_type, held, children, is_open, metadata, entry
        )
        return ReadDid(planned, item, files, state)

    def _all(self, work: Callable[[T], U], things: Sequence[T]) -> list[U]:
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
        return "it holds an open dataset, and waits until that is closed" if not planned.is_finished else ""
    return "it is open at the source, and waits until it is closed" if planned.row.is_open else ""


def _is_sealed(row: SourceRow, sums: _FileSums) -> bool:
    if row.did_type == FILE:
        return sums.files == 1
    return not row.is_open and row.length == sums.files and (row.bytes or 0) == sums.bytes


def _checksum(text: Optional[str], digits: int) -> Optional[str]:
    return text.strip().lower().zfill(digits) if text else None
