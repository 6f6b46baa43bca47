"""Finds the files that a path or a pattern names, and remembers them for a while.

    SCOPE:NAME, a DOI, a record id      a file, or a directory with all files of a collection
    DIRECTORY/NAME                      the file of this name in it, unless there is such a DID
    DIRECTORY/PATTERN                   its files whose names match, from any folder on
    SCOPE:PATTERN[/PATTERN]             the DIDs that match, or their files

Names and DOIs can have slashes, so `a/b` does not tell where a directory ends. That is why a listed
file is always named by its DID. This path means one file only, and another process can open it
without listing the collection again.
"""

from __future__ import annotations

import re
import threading
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from fnmatch import translate
from itertools import islice
from typing import NamedTuple, Optional, TypeVar, Union

from nsync.client.reader import DataNotFound, Reader, WrongRequest, check_suspension, did_of, why_unreadable
from nsync.client.reader.errors import InvalidName, MembersBehind
from nsync.client.reader.shapes import Json, printable
from nsync.client.storage.checksums import ExpectedFile, RunningChecksum
from nsync.errors import TransportError

FRESH_S = 600
"""Limits how long an answer is used. After it, a suspension or a new replica shows."""
FILES_MAX = 250_000
"""Limits the remembered files. They take some 150 MB."""
DIRECTORIES_MAX = 64
"""Limits the remembered directories, each of which may hold the list of its files."""
SPLITS_MAX = 16
"""Limits the slashes at which a directory may end. Each costs a request."""

ABSENT = (DataNotFound, InvalidName)
"""The only errors which say that a path names nothing."""

_MAGIC = re.compile(r"[*?\[]")
_Kept = TypeVar("_Kept")


class KnownFile(NamedTuple):
    """Holds a file, in less memory than its JSON."""

    did: str
    size: int
    adler32: Optional[str]
    md5: Optional[str]
    replicas: tuple[tuple[str, str], ...]
    """The RSE and the PFN of each replica, the best first."""
    problem: Optional[str]
    """Says in a sentence why there is no replica."""
    asked_s: float

    def info(self) -> Json:
        """Returns fsspec's details. None of them changes, since caches compare them."""
        return {"name": self.did, "type": "file", "size": self.size, "adler32": self.adler32, "md5": self.md5}

    def checksum(self) -> RunningChecksum:
        """Returns a new sum, to compare bytes with this file."""
        return RunningChecksum(ExpectedFile.of(self.size, self.adler32, self.md5))


class KnownDirectory:
    """Holds a collection, and its files once they were listed."""

    def __init__(self, path: str, record: Json) -> None:
        self.path, self.record, self.asked_s = path, record, time.monotonic()
        self.files: Optional[list[KnownFile]] = None
        self.incomplete: list[str] = []

    def info(self) -> Json:
        """Returns fsspec's details. A directory has no size of its own."""
        told = {key: self.record[key] for key in ("title", "doi", "state", "length", "bytes", "incomplete")}
        return {"name": self.path, "type": "directory", "size": 0, "did": did_of(self.record), **told}


Known = Union[KnownFile, KnownDirectory]


class PathLookup:
    """Asks a reader about paths. Threads can share it."""

    def __init__(self, reader: Reader, allow_suspended: bool) -> None:
        self._reader, self._allow_suspended, self._lock = reader, allow_suspended, threading.RLock()
        self._files: dict[str, KnownFile] = {}
        self._directories: dict[str, KnownDirectory] = {}

    def forget(self) -> None:
        """Forgets all answers."""
        with self._lock:
            self._files, self._directories = {}, {}

    def find(self, path: str) -> Known:
        """Returns what a path names. Raises one of ABSENT with the cause."""
        try:
            return self._named(path)
        except (DataNotFound, InvalidName, MembersBehind) as error:
            if (split := self._directory_in(path)) is None:
                raise
            directory, name = split
            if not name.strip("/"):
                return directory
            if file := self._file_in(directory, name):
                return file
            if isinstance(error, MembersBehind):
                raise
            raise DataNotFound(printable(f"{directory.path} has no file named {name}, and {error}")) from None

    def files(self, known: Known) -> list[KnownFile]:
        """Returns all files of a directory, or the file itself. Warns if some cannot be listed."""
        if isinstance(known, KnownFile):
            return [known]
        with self._lock:
            if known.files is None:
                known.incomplete = []
                known.files = self._list(known.record, known.incomplete)
        for sentence in known.incomplete:
            warnings.warn(sentence, stacklevel=2)
        return known.files

    def glob(self, pattern: str) -> list[Known]:
        """Returns what matches. Raises DataNotFound if not even the directory exists."""
        if not _MAGIC.search(pattern):
            return [self.find(pattern)]
        if "*" not in pattern:  # a name can have ? and [ in it
            with suppress(*ABSENT):
                return [self._named(pattern)]
        if split := self._directory_in(pattern):
            return [*self._matching(*split)]
        for head, rest in [(pattern, ""), *_splits(pattern)]:
            if _MAGIC.search(head) and (dids := self._dids_like(head)):
                with _known_to_exist():
                    found = list(map(self._named, dids))
                return [file for known in found for file in self._matching(known, rest)] if rest else found
        raise DataNotFound(
            printable(f"no data match {pattern}, and it does not begin with a dataset, DOI or record id")
        )

    def again(self, file: KnownFile) -> KnownFile:
        """Asks for the replicas of a file again."""
        found = self._ask(file.did)
        return found if isinstance(found, KnownFile) else file

    def _named(self, path: str) -> Known:
        if kept := self._fresh(path):
            return kept
        if "*" in path:
            raise InvalidName(printable(f"{path} is a pattern; use glob() or fsspec.open_files() for it"))
        with self._lock:
            try:
                return self._fresh(path) or self._ask(path)
            except TransportError:  # storage may work while no member does
                if path not in self._files:
                    raise
                self._files[path] = self._files[path]._replace(asked_s=time.monotonic())
                return self._files[path]

    def _fresh(self, path: str) -> Optional[Known]:
        kept = self._files.get(path) or self._directories.get(path)
        return kept if kept is not None and time.monotonic() - kept.asked_s < FRESH_S else None

    def _ask(self, path: str) -> Known:
        with self._lock:
            record = self._reader.record(path)
            check_suspension(record, self._allow_suspended, "allow_suspended=True")
            if record["did_type"] != "FILE":
                _keep(self._directories, {path: (directory := KnownDirectory(path, record))}, DIRECTORIES_MAX)
                return directory
            # Released members, and Rucio for an account, tell the replicas only in a listing.
            files = [_known(record["file"])] if "file" in record else self._list(record, [])
            if not files:
                raise TransportError(
                    printable(f"{path} cannot be listed: {record['incomplete'] or 'it has just changed'}; try again")
                )
            _keep(self._files, {path: files[0], files[0].did: files[0]}, FILES_MAX)
            return files[0]

    def _list(self, record: Json, incomplete: list[str]) -> list[KnownFile]:
        files = [_known(file) for file in self._reader.files(record, incomplete.append)]
        _keep(self._files, {file.did: file for file in files}, max(FILES_MAX, len(files)))
        return files

    def _directory_in(self, path: str) -> Optional[tuple[KnownDirectory, str]]:
        """Returns the longest directory with which a path begins, and the rest."""
        doubt = None
        for head, rest in _splits(path):
            try:
                found = self._named(head)
            except ABSENT:
                continue
            except MembersBehind as error:
                doubt = error
                continue
            if isinstance(found, KnownDirectory) and (doubt is None or self._matching(found, rest)):
                return found, rest
        if doubt is not None:
            raise doubt
        return None

    def _file_in(self, directory: KnownDirectory, name: str) -> Optional[KnownFile]:
        """Returns the file of this name; None only if the directory surely has none."""
        found = [file for file in self.files(directory) if _name(file) == name.lstrip("/")]
        if len(found) > 1:
            raise WrongRequest(printable(f"{directory.path} has {len(found)} files named {name}; name one by its DID"))
        if not found and directory.incomplete:
            raise TransportError(
                printable(f"{name} is not listed, but {directory.incomplete[0]}; try again later, or ask its home")
            )
        return found[0] if found else None

    def _matching(self, known: Known, pattern: str) -> list[KnownFile]:
        plain = f"/{pattern}".replace("/**/*", "/*").replace("/**/", "/*").lstrip("/")
        matches = re.compile(f"(?s:.*/)?{translate(plain)}").match
        return [file for file in self.files(known) if matches(_name(file))]

    def _dids_like(self, pattern: str) -> list[str]:
        with suppress(*ABSENT):
            dids = self._reader.resolve(re.sub(r"(\[[^]]*\]?|[*?])+", "*", pattern))
            return sorted(filter(re.compile(translate(pattern)).match, dids))
        return []


@contextmanager
def _known_to_exist() -> Iterator[None]:
    """Keeps one match that has gone from making all matches absent."""
    try:
        yield
    except ABSENT as error:
        raise TransportError(f"the matches have just changed; try again: {error}") from error


def _splits(path: str) -> list[tuple[str, str]]:
    """Returns what stands before and after each slash, for the last slash first."""
    return [(path[:at], path[at + 1 :]) for at in reversed(range(len(path))) if path[at] == "/"][:SPLITS_MAX]


def _name(file: KnownFile) -> str:
    return file.did.partition(":")[2].lstrip("/")


def _known(file: Json) -> KnownFile:
    replicas = tuple((replica["rse"], replica["pfn"]) for replica in file["replicas"])
    problem = None if replicas else why_unreadable(file)
    return KnownFile(did_of(file), file["bytes"], file["adler32"], file["md5"], replicas, problem, time.monotonic())


def _keep(kept: dict[str, _Kept], new: dict[str, _Kept], most: int) -> None:
    """Adds entries, and forgets the oldest ones beyond `most`."""
    for key in new:
        kept.pop(key, None)
    kept.update(new)
    for key in list(islice(kept, max(0, len(kept) - most))):
        del kept[key]
