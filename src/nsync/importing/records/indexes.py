"""Reads the files that the indexes of a record list: from the record, a folder or storage.
Finds out the sizes that a record does not state of its index files and their entries."""

from __future__ import annotations

import json
import zlib
from collections import defaultdict
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, Optional, TypeVar

from nsync.client.storage import ReplicaFailed, StorageClient
from nsync.client.storage.checksums import ExpectedFile, RunningChecksum
from nsync.client.storage.retries import Retries, RsePfn
from nsync.importing.records import reading
from nsync.importing.records.entries import BadRecord, FileEntry, read_entry
from nsync.importing.records.locations import Locations
from nsync.records.file_lists import INDICES, index_files, is_index, objects_in, whole_number

INDEX_BYTES_MAX = 64 << 20
"""How large the index files of one record may be together: some 250 000 files."""
CHUNK_BYTES = 1 << 20

_NO_SIZE = -1
"""Stands for the size of an index file while it is measured."""
_T = TypeVar("_T")


class UnreadableIndex(Exception):
    """Says why the files of an index are not known."""


class IndexReader:
    """Reads index files from `folder`, or without one from their storage."""

    def __init__(self, locations: Locations, folder: Optional[Path]) -> None:
        self._locations, self._folder, self._storage = locations, folder, StorageClient(retries=Retries())
        self._by_name: dict[str, list[Path]] = defaultdict(list)
        for path in reading.walk(folder) if folder else ():
            self._by_name[path.name].append(path)
        self._measured: dict[str, dict[str, Any]] = {}
        self.files_read = 0

    def close(self) -> None:
        """Closes the connections."""
        self._storage.close()

    def entries(self, record: Mapping[str, Any]) -> Iterator[Any]:
        """Yields the entries of all indexes of a record. Raises UnreadableIndex and BadRecord."""
        inline = objects_in(record, INDICES)
        for listing in inline:
            files = listing.get("files")
            if not isinstance(files, list) or whole_number(listing.get("number_files")) not in (None, len(files)):
                raise UnreadableIndex(
                    f"its {INDICES} lack files; fetch this one record from the portal's API, and import that answer"
                )
            yield from map(self._with_stored_size, files)
        if inline:
            return
        # An index.txt has the same addresses without sizes, and the portal ignores it too.
        stated = [entry for entry in index_files(record) if entry["type"] == "index.json"]
        indexes = [read_entry(self.measured(entry), self._locations) for entry in stated]
        if not indexes:
            raise UnreadableIndex("it has no index of the type index.json, which gives sizes and checksums")
        if sum(index.bytes for index in indexes) > INDEX_BYTES_MAX:
            raise UnreadableIndex(f"its indexes have more than {INDEX_BYTES_MAX >> 20} MiB; split the record")
        for index in indexes:
            data = self._from_folder(index) if self._folder else self._from_storage(index)
            yield from map(self._with_stored_size, _parsed(index, data))
            self.files_read += 1

    def measured(self, entry: Any) -> Any:
        """Returns one of a record's `files`. An index file without a size is read, and gets the
        size and the checksum that it lacks. Raises BadRecord."""
        if not _lacks_size(entry) or not is_index(entry):
            return entry
        index = read_entry({**entry, "size": 0}, self._locations)._replace(bytes=_NO_SIZE)
        if entry["uri"] not in self._measured:
            copies = self._by_name[index.path.rpartition("/")[2]]
            try:
                if len(copies) > 1:  # nothing tells the right one
                    raise UnreadableIndex(f"{self._folder} has several files like its index {index.path}; keep one")
                data = self._from_folder(index) if copies else self._from_storage(index)
                if entry["type"] == "index.json":  # an error page must not give its checksum
                    _parsed(index, data)
            except UnreadableIndex as error:
                raise BadRecord(f"{error}, or write the missing 'size' and 'checksum' into the record") from error
            self._measured[entry["uri"]] = {"size": len(data), "checksum": f"adler32:{zlib.adler32(data):08x}"}
        found = self._measured[entry["uri"]]
        return {**entry, "size": found["size"], "checksum": entry.get("checksum") or found["checksum"]}

    def _with_stored_size(self, entry: Any) -> Any:
        """Returns an entry of an index. The storage tells a missing size. Raises BadRecord."""
        if not _lacks_size(entry):
            return entry

        def size_at(replica: Mapping[str, Any]) -> int:
            facts = self._storage.stat(replica)
            if facts.size is None or facts.is_encoded or facts.media_type.startswith("text/html"):
                raise ReplicaFailed("its storage does not report the size")
            return facts.size

        file = read_entry({**entry, "size": 0}, self._locations)
        try:
            return {**entry, "size": self._asked(file, size_at)}
        except ReplicaFailed as error:
            remedy = f"correct the index, or list the files with their sizes in the record's {INDICES}"
            raise BadRecord(f"its index has no size for {file.path}: {error}; {remedy}") from error

    def _from_folder(self, index: FileEntry) -> bytes:
        """Returns the bytes of the first file of this name that has the right ones."""
        why = f"it is not in {self._folder}"
        for path in self._by_name[index.path.rpartition("/")[2]]:
            try:
                return _checked(index, _chunks(path))
            except (ReplicaFailed, OSError) as error:
                why = f"{path}: {error}"
        raise UnreadableIndex(f"its index {index.path} cannot be read: {why}")

    def _from_storage(self, index: FileEntry) -> bytes:
        """Returns the bytes of an index file."""
        try:
            return self._asked(index, lambda replica: _checked(index, self._storage.read(replica)))
        except ReplicaFailed as error:
            why = f"{error}; put a copy into a folder, and name that folder with --indexes"
            raise UnreadableIndex(f"its index {index.path} cannot be read: {why}") from error

    def _asked(self, file: FileEntry, ask: Callable[[Mapping[str, Any]], _T]) -> _T:
        """Calls `ask` with each address of a file until it succeeds, and then waits for storage
        that is busy or down. Raises ReplicaFailed with all causes."""

        def ask_at(replica: RsePfn) -> _T:
            rse, pfn = replica
            answer = ask({"rse": rse, "pfn": pfn})
            self._storage.retries.note_delivery(rse)
            return answer

        failures = {}
        for pfn in self._locations.pfns(file.replica):
            replica = (file.replica.rse, pfn)
            try:
                return ask_at(replica)
            except ReplicaFailed as error:
                failures[replica] = error
        try:
            return self._storage.retries.retry(failures, ask_at)
        except ReplicaFailed as error:
            raise ReplicaFailed("; ".join(map(str, failures.values()))) from error


def _lacks_size(entry: Any) -> bool:
    return isinstance(entry, dict) and entry.get("size") is None


def _chunks(path: Path) -> Generator[bytes, None, None]:
    with path.open("rb") as file:
        yield from iter(partial(file.read, CHUNK_BYTES), b"")


def _checked(index: FileEntry, chunks: Generator[bytes, None, None]) -> bytes:
    """Returns the bytes of an index file. Raises ReplicaFailed if its size or checksum is wrong."""
    bytes_max, data = INDEX_BYTES_MAX if index.bytes == _NO_SIZE else index.bytes, bytearray()
    with closing(chunks):
        for chunk in chunks:
            data += chunk
            if len(data) > bytes_max:
                raise ReplicaFailed(f"it has more than {bytes_max} bytes")
    size = len(data) if index.bytes == _NO_SIZE else index.bytes
    checksum = RunningChecksum(ExpectedFile.of(size, index.adler32, index.md5))
    checksum.add(whole := bytes(data))
    if difference := checksum.difference():
        raise ReplicaFailed(difference)
    return whole


def _parsed(index: FileEntry, data: bytes) -> list[Any]:
    try:
        entries = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise UnreadableIndex(f"its index {index.path} is not valid JSON: {error}") from error
    if not isinstance(entries, list):
        raise UnreadableIndex(f"its index {index.path} should be a list of objects with 'uri', 'size' and 'checksum'")
    return entries
