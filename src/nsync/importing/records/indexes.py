"""Reads the files that the indexes of a record list: from the record, a folder or storage."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Generator, Iterator, Mapping
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, Optional

from nsync.client.storage import ReplicaFailed, StorageClient
from nsync.client.storage.checksums import ExpectedFile, RunningChecksum
from nsync.client.storage.retries import Retries, RsePfn
from nsync.importing.records import reading
from nsync.importing.records.entries import FileEntry, read_entry
from nsync.importing.records.locations import Locations
from nsync.records.file_lists import INDICES, index_files, objects_in, whole_number

INDEX_BYTES_MAX = 64 << 20
"""How large the index files of one record may be together: some 250 000 files."""
CHUNK_BYTES = 1 << 20


class UnreadableIndex(Exception):
    """Says why the files of an index are not known."""


class IndexReader:
    """Reads index files from `folder`, or without one from their storage."""

    def __init__(self, locations: Locations, folder: Optional[Path]) -> None:
        self._locations, self._folder, self._storage = locations, folder, StorageClient(retries=Retries())
        self._by_name: dict[str, list[Path]] = defaultdict(list)
        for path in reading.walk(folder) if folder else ():
            self._by_name[path.name].append(path)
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
                raise UnreadableIndex(f"its {INDICES} lack files; save the API's answer for this one record")
            yield from files
        if inline:
            return
        # An index.txt has the same addresses without sizes, and the portal ignores it too.
        indexes = [read_entry(entry, self._locations) for entry in index_files(record) if entry["type"] == "index.json"]
        if not indexes:
            raise UnreadableIndex("it has no index of the type index.json, which gives sizes and checksums")
        if sum(index.bytes for index in indexes) > INDEX_BYTES_MAX:
            raise UnreadableIndex(f"its indexes have more than {INDEX_BYTES_MAX >> 20} MiB; split the record")
        for index in indexes:
            yield from _parsed(index, self._from_folder(index) if self._folder else self._from_storage(index))
            self.files_read += 1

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
        """Returns the bytes of an index file. It tries each address, and then waits for storage
        that is busy or down."""

        def read(replica: RsePfn) -> bytes:
            rse, pfn = replica
            data = _checked(index, self._storage.read({"rse": rse, "pfn": pfn}))
            self._storage.retries.note_delivery(rse)
            return data

        failures = {}
        for pfn in self._locations.pfns(index.replica):
            replica = (index.replica.rse, pfn)
            try:
                return read(replica)
            except ReplicaFailed as error:
                failures[replica] = error
        try:
            return self._storage.retries.retry(failures, read)
        except ReplicaFailed as error:
            why = "; ".join([*map(str, failures.values()), "name a folder that has it with --indexes"])
            raise UnreadableIndex(f"its index {index.path} cannot be read: {why}") from error


def _chunks(path: Path) -> Generator[bytes, None, None]:
    with path.open("rb") as file:
        yield from iter(partial(file.read, CHUNK_BYTES), b"")


def _checked(index: FileEntry, chunks: Generator[bytes, None, None]) -> bytes:
    """Returns the bytes of an index file. Raises ReplicaFailed if its size or checksum is wrong."""
    checksum, read = RunningChecksum(ExpectedFile.of(index.bytes, index.adler32, index.md5)), []
    with closing(chunks):
        for chunk in chunks:
            checksum.add(chunk)
            read.append(chunk)
            if checksum.size > index.bytes:
                break
    if difference := checksum.difference():
        raise ReplicaFailed(difference)
    return b"".join(read)


def _parsed(index: FileEntry, data: bytes) -> list[Any]:
    try:
        entries = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise UnreadableIndex(f"its index {index.path} is not valid JSON: {error}") from error
    if not isinstance(entries, list):
        raise UnreadableIndex(f"its index {index.path} should be a list of objects with 'uri', 'size' and 'checksum'")
    return entries
