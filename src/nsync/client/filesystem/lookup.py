"""Finds the files that a path or a pattern names, and remembers them for a while.

    tree/RECORD[/PATH]                  a folder or a file, by its true name (records.tree_paths)
    SCOPE:NAME, a DOI, a record id      a file, or a directory with all files of a collection
    DIRECTORY/NAME                      its file of this name or true name, unless that is a DID
    DIRECTORY/PATTERN                   its files with either name matching, from any folder on
    SCOPE:PATTERN[/PATTERN]             the DIDs that match, or their files

Names and DOIs can have slashes, so `a/b` does not tell where a directory ends. In a tree, the
shortest record that has the next part of the path counts, and elsewhere the longest directory.
Outside `tree/`, a listed file is named by its DID, which another process can open without a
listing.

A path is absent only if it was understood (records.pasted). Otherwise it raises InvalidName.
A directory with a gap (reader.selection) gives only files that are named: a listing, and a name
that it lacks, raise DataIncomplete.

Trees have a syntax of their own, because pyarrow, dask, Zarr and DuckDB expect a directory to list
paths below itself, whereas other programs expect DIDs. A path stays bound to its first DID, so a
correction cannot mix two files in one analysis. Each process lists the whole record before it opens
such a path, so `nsync files --scheme nsync` prints DIDs.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from fnmatch import translate
from itertools import islice
from typing import NamedTuple, Optional, TypeVar, Union

from fsspec.utils import glob_translate

from nsync.client.reader import (
    DataNotFound,
    Reader,
    WrongRequest,
    check_suspension,
    did_of,
    finder_of,
    wanted,
    why_unreadable,
)
from nsync.client.reader.errors import DataIncomplete, DataRetracted, InvalidName, MembersBehind, require_whole
from nsync.client.reader.selection import Selection
from nsync.client.reader.shapes import Json
from nsync.client.storage.checksums import ExpectedFile, RunningChecksum
from nsync.common.wording import printable
from nsync.errors import TransportError
from nsync.records import tree_paths
from nsync.records.replica_lists import FILES_AT_ONCE
from nsync.records.tree_paths import FileTree, TreePath
from nsync.records.true_names import composed, paths_of

FRESH_S = 600
"""Limits how long an answer is used. After it, a suspension or a new replica shows."""
FILES_MAX = 250_000
"""Limits the remembered files. They take some 150 MB."""
DIRECTORIES_MAX = 64
"""Limits the remembered directories, each of which may have the list of its files."""
SPLITS_MAX = 16
"""Limits the slashes at which a directory may end. Each costs a request."""

_MAGIC = re.compile(r"[*?\[]")
_Cached = TypeVar("_Cached")
_HOW_TO_ACCEPT = 'the storage option allow_incomplete=True, or behind a cache nsync={"allow_incomplete": True}'
_HOW_TO_READ_SUSPENDED = 'allow_suspended=True, or behind a cache nsync={"allow_suspended": True}'
_HOW_TO_CHOOSE_PARTS = (
    'add the storage option with_parts=True, or behind a cache nsync={"with_parts": True}, to get them as folders;'
    " with False they are left out"
)


class ReadOptions(NamedTuple):
    """Holds the storage options of a file system."""

    url: Optional[str]
    allow_suspended: bool
    allow_incomplete: bool
    with_parts: Optional[bool]


class KnownFile(NamedTuple):
    """Holds a file, in less memory than its JSON."""

    did: str
    paths: tuple[str, ...]
    """Its true names in the collection that was listed."""
    size: int
    adler32: Optional[str]
    md5: Optional[str]
    replicas: tuple[tuple[str, str], ...]
    """The RSE and the PFN of each replica, the best first."""
    problem: Optional[str]
    """Says in a sentence why there is no replica."""
    asked_s: float
    part_folder: str = ""
    """The folder with which its paths begin if it was listed for a part, with the slash."""

    def info(self) -> Json:
        """Returns fsspec's details. None of them changes, since caches compare them."""
        return {"name": self.did, "type": "file", "size": self.size, "adler32": self.adler32, "md5": self.md5}

    def checksum(self) -> RunningChecksum:
        """Returns a new sum, to compare bytes with this file."""
        return RunningChecksum(ExpectedFile.of(self.size, self.adler32, self.md5))


class KnownDirectory:
    """Holds a collection, and its files once they were listed."""

    def __init__(
        self, path: str, record: Json, listed: Optional[list[Json]], gaps: list[str], records: list[Json]
    ) -> None:
        self.path, self.record, self.asked_s = path, record, time.monotonic()
        self.gaps, self.records = gaps, records
        """The records whose files it has: itself, and its parts if they are wanted."""
        self.listed = listed
        """The files that came with the record, until they are needed."""
        self.files: Optional[list[KnownFile]] = None
        self.tree: Optional[KnownTree] = None

    def info(self) -> Json:
        """Returns fsspec's details. A directory has no size of its own, and one with a gap has no
        totals."""
        details = {key: self.record[key] for key in ("title", "doi", "state", "length", "bytes")}
        gaps = "; ".join(self.gaps) or None
        if gaps or self.records != [self.record]:
            details.update(length=None, bytes=None)
        did = did_of(self.record)
        return {"name": self.path, "type": "directory", "size": 0, "did": did, **details, "incomplete": gaps}


Known = Union[KnownFile, KnownDirectory]


class KnownTree:
    """Holds the files of a record in their folders."""

    def __init__(self, files: list[KnownFile]) -> None:
        self._files: dict[str, KnownFile] = {}
        for file in files:  # a file of several parts is shown only in the first, so that it counts once
            self._files.setdefault(file.did, file)
        self._paths = FileTree((file.did, path) for file in self._files.values() for path in file.paths)
        paths = (*self._paths.dids, *self._paths.children)
        self._by_composed = {composed(path): path for path in paths if not path.isascii()}

    def _stored(self, inner: str) -> str:
        """Returns a path in the Unicode form that the record has."""
        if inner in self._paths.dids or inner in self._paths.children:
            return inner
        return self._by_composed.get(composed(inner), inner)

    def file(self, inner: str) -> Optional[KnownFile]:
        """Returns the file at a path below the root, if there is one."""
        did = self._paths.dids.get(self._stored(inner))
        return None if did is None else self._files[did]

    def is_folder(self, inner: str) -> bool:
        """Tells whether a path below the root names a folder."""
        return self._stored(inner) in self._paths.children

    def entries(self, folder: TreePath) -> list[Json]:
        """Returns fsspec's details of what is directly in a folder."""
        stored = self._stored(folder.inner)  # fsspec expects the children below the path as it was written
        return [
            tree_info(f"{folder.root}/{folder.inner}{child.removeprefix(stored)}", self.file(child))
            for child in sorted(self._paths.children[stored])
        ]


def tree_info(path: str, known: Optional[Known]) -> Json:
    """Returns fsspec's details of a file or a folder in a tree."""
    if isinstance(known, KnownFile):
        return {**known.info(), "name": path, "did": known.did}
    return {"name": path, "type": "directory", "size": 0}


class PathLookup:
    """Asks a reader about paths. Threads can share it."""

    def __init__(self, reader: Reader, options: ReadOptions) -> None:
        self._reader, self._options, self._lock = reader, options, threading.RLock()
        self._finder = finder_of(reader)
        self._files: dict[str, KnownFile] = {}
        self._directories: dict[str, KnownDirectory] = {}
        self._dids: dict[str, str] = {}
        """The DID that was found at each path in a directory."""
        self._roots: dict[str, str] = {}
        """The record at each root of a tree that was not the first guess. Shorter ones are not
        tried again."""

    def forget(self) -> None:
        """Forgets all answers."""
        with self._lock:
            self._files, self._directories, self._dids, self._roots = {}, {}, {}, {}

    def find(self, path: str) -> Known:
        """Returns what a path names; for a folder of a tree, its collection. Raises DataNotFound
        with the cause.

        A correction gives a true name to another DID. uproot asks by path for each range, so a path
        keeps its DID: otherwise it would get parts of two files.
        """
        if earlier := self._dids.get(path):
            with suppress(DataNotFound):
                return self._named(earlier)
        is_in_tree = path.startswith(tree_paths.PREFIX)
        target = self._find_in_tree(self.divide(path)) if is_in_tree else self._find_by_names(path)
        if isinstance(target, KnownFile) and target.did != path:
            with self._lock:
                _cache(self._dids, {path: target.did}, FILES_MAX)
            if earlier not in (None, target.did):
                raise TransportError(printable(f"{path} was {earlier}, and is now {target.did}; open it again"))
        return target

    def entries(self, path: str) -> list[Json]:
        """Returns fsspec's details of what is in a folder of a tree, or of the file itself."""
        target = self.find(path)
        if isinstance(target, KnownFile):
            return [tree_info(path, target)]
        self._check_whole(target)
        return self._tree_of(target).entries(self.divide(path))

    def divide(self, path: str, is_pattern: bool = False) -> TreePath:
        """Returns a path in a tree, divided where its record ends. Raises DataNotFound if there is
        no such record.

        A record's name can have slashes, so each way to divide the path is tried, the shortest
        record first. The first record that has the next part of the path wins. If none has it, the
        first that exists is returned.
        """
        readings = _understood_readings(path, is_pattern)
        remembered = [index for index, reading in enumerate(readings) if reading.root in self._roots]
        candidates = readings[max(remembered, default=0) :]
        first_existing: Optional[TreePath] = None
        absence: Optional[DataNotFound] = None
        for reading in candidates:
            try:
                has_beginning = self._has_beginning(reading)
            except DataRetracted as error:  # a tombstone says more than any other absence
                absence = error
                continue
            except DataNotFound as error:
                absence = absence or DataNotFound(printable(f"{path} does not name a record: {error}"))
                continue
            if reading != candidates[0]:
                with self._lock:
                    _cache(self._roots, {reading.root: reading.record}, FILES_MAX)
            if has_beginning:
                return reading
            first_existing = first_existing or reading
            if re.fullmatch(r"[^/]*\.[^/]*", reading.inner):  # one name with a dot, such as .zarray
                break  # libraries probe for many such files, and each would cost a request
        if first_existing is not None:
            return first_existing
        assert absence is not None
        raise absence

    def check_reach(self, pattern: str) -> None:
        """Raises DataIncomplete if a pattern in a tree matches a file of a part, but not at the
        path where the tree shows it."""
        root, record, inner = self.divide(pattern, is_pattern=True)
        directory = self._named(record, FILES_AT_ONCE)
        if self._options.allow_incomplete or isinstance(directory, KnownFile) or not self._options.with_parts:
            return
        matches = re.compile(glob_translate(composed(inner))).match
        is_found: dict[str, bool] = {}
        for file in self.files(directory):
            if is_found.setdefault(file.did, any(matches(composed(path)) for path in file.paths)):
                continue
            within_part = [path.removeprefix(file.part_folder) for path in file.paths]
            if any(matches(composed(path)) for path in (*file.paths, *within_part)):
                gap = printable(f"{pattern} leaves out {file.did}, which is in another folder")
                wider = printable(f"nsync://{root}/**/{inner.removeprefix(file.part_folder)}")
                raise DataIncomplete(f"{gap}; write {wider} for the record with all its parts, or name only one", [gap])

    def files(self, known: Known) -> list[KnownFile]:
        """Returns all files of a directory, or the file itself. Raises DataIncomplete."""
        if isinstance(known, KnownDirectory):
            self._check_whole(known)
        return self._listable(known)

    def glob(self, pattern: str) -> list[Known]:
        """Returns what matches. Raises DataNotFound if not even the directory exists."""
        if not _MAGIC.search(pattern):
            return [self.find(pattern)]
        _check_understood(pattern)
        if "*" not in pattern:  # a name can have ? and [ in it
            with suppress(DataNotFound):
                return [self._named(pattern)]
        if split := self._directory_in(pattern):
            directory, rest = split
            return [*_matching(self.files(directory), rest)]
        for head, rest in [(pattern, ""), *_splits(pattern)]:
            if _MAGIC.search(head) and (dids := self._dids_like(head)):
                with _known_to_exist():
                    matches = list(map(self._named, dids))
                return [file for match in matches for file in _matching(self.files(match), rest)] if rest else matches
        raise DataNotFound(
            printable(f"no data match {pattern}, and it does not begin with a dataset, DOI or record id")
        )

    def again(self, file: KnownFile) -> KnownFile:
        """Asks for the replicas of a file again."""
        fresh = self._ask(file.did)
        return fresh if isinstance(fresh, KnownFile) else file

    def _check_whole(self, directory: KnownDirectory) -> None:
        """Raises DataIncomplete if a directory has a gap that the user has not accepted."""
        if not self._options.allow_incomplete:
            require_whole(directory.gaps, None, _HOW_TO_ACCEPT)

    def _listable(self, known: Known) -> list[KnownFile]:
        """Returns those files of a directory that can be listed, or the file itself."""
        if isinstance(known, KnownFile):
            return [known]
        with self._lock:
            if known.files is None:
                files = []
                for record in known.records:
                    if record is known.record:
                        files += self._list(record, known.listed)
                    else:  # a part is a folder, as a dataset is in a container
                        files += [_below(record["name"], file) for file in self._list(record, None)]
                known.files, known.listed = files, None
            return known.files

    def _has_beginning(self, path: TreePath) -> bool:
        """Tells whether the record of a path has the first part of the rest. Raises DataNotFound if
        there is no such record."""
        first = path.inner.partition("/")[0]
        try:
            root = self._named(path.record, FILES_AT_ONCE)
        except TransportError:
            if path.record in self._directories:
                return True  # `_find_in_tree` decides whether the old listing is enough
            raise
        if not first or isinstance(root, KnownFile):
            return not first
        tree = root.tree or self._tree_of(root)
        return tree.is_folder(first) or tree.file(first) is not None

    def _find_in_tree(self, path: TreePath) -> Known:
        """Returns the file at a divided path, or its record for a folder. Raises DataNotFound."""
        try:
            root = self._named(path.record, FILES_AT_ONCE)
        except TransportError:  # storage may work while no member does
            old = self._directories.get(path.record)
            if old and old.tree and (file := old.tree.file(path.inner)):
                return file
            raise
        if not path.inner:
            return root
        if isinstance(root, KnownDirectory):
            tree = self._tree_of(root)
            if tree.is_folder(path.inner):
                return root
            if file := tree.file(path.inner):
                return file
            self._check_whole(root)  # the name may be in a gap
        raise DataNotFound(printable(f"{path.record} has no file or folder {path.inner}"))

    def _tree_of(self, directory: KnownDirectory) -> KnownTree:
        files = self._listable(directory)
        with self._lock:
            if directory.tree is None:
                directory.tree = KnownTree(files)
            return directory.tree

    def _find_by_names(self, path: str) -> Known:
        """Returns what a path outside `tree/` names: data of this very name, or else a file in the
        directory with which it begins. Raises DataNotFound."""
        if file := self._in_known_record(path):
            return file
        _check_understood(path)
        try:
            return self._named(path)
        except (DataNotFound, MembersBehind) as error:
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

    def _in_known_record(self, path: str) -> Optional[KnownFile]:
        """Returns the file at DOI/NAME without asking all members whether that is a DOI, too."""
        if ":" in path or self._fresh(path):  # a DID comes first
            return None
        for head, name in _splits(path):
            if isinstance(directory := self._fresh(head), KnownDirectory):
                matches = _with_name(directory.files or [], name)
                return matches[0] if len(matches) == 1 else None
        return None

    def _named(self, path: str, files_max: int = 1) -> Known:
        """Returns the file or collection that a whole path names, from the cache while it is fresh.
        A collection with at most `files_max` files brings them along. Raises DataNotFound."""
        if cached := self._fresh(path):
            return cached
        if "*" in path:
            raise DataNotFound(printable(f"{path} is a pattern; use glob() or fsspec.open_files() for it"))
        if problem := _misunderstanding(path):  # the caller has understood another part of its path
            raise DataNotFound(str(problem))
        with self._lock:
            try:
                return self._fresh(path) or self._ask(path, files_max)
            except TransportError:  # storage may work while no member does
                if path not in self._files:
                    raise
                self._files[path] = self._files[path]._replace(asked_s=time.monotonic())
                return self._files[path]

    def _fresh(self, path: str) -> Optional[Known]:
        cached = self._files.get(path) or self._directories.get(path)
        return cached if cached is not None and time.monotonic() - cached.asked_s < FRESH_S else None

    def _ask(self, path: str, files_max: int = 1) -> Known:
        """Asks the reader what a path names, and caches the answer. Raises DataSuspended unless
        that is allowed."""
        with self._lock:
            record, listed = self._finder.look_up(path, files_max)
            self._check_suspension(record)
            if record["did_type"] != "FILE":
                directory = self._directory(path, record, listed)
                _cache(self._directories, {path: directory}, DIRECTORIES_MAX)
                return directory
            files = self._list(record, listed)
            if not files:
                raise TransportError(
                    printable(f"{path} cannot be listed: {record['incomplete'] or 'it has just changed'}; try again")
                )
            _cache(self._files, {path: files[0], files[0].did: files[0]}, FILES_MAX)
            return files[0]

    def _directory(self, path: str, record: Json, listed: Optional[list[Json]]) -> KnownDirectory:
        selection = Selection(self._finder, self._options.with_parts, parts_advice=_HOW_TO_CHOOSE_PARTS)
        records = list(selection.records([record]))
        for part in records:
            if part is not record:
                self._check_suspension(part)
        return KnownDirectory(path, record, listed, selection.gaps(), records)

    def _check_suspension(self, record: Json) -> None:
        check_suspension(record, self._options.allow_suspended, _HOW_TO_READ_SUSPENDED)

    def _list(self, record: Json, listed: Optional[list[Json]]) -> list[KnownFile]:
        files = [_known(file) for file in listed or self._finder.files_of([record])]
        _cache(self._files, {file.did: file for file in files}, max(FILES_MAX, len(files)))
        return files

    def _directory_in(self, path: str) -> Optional[tuple[KnownDirectory, str]]:
        """Returns the longest directory with which a path begins, and the rest. If it cannot be
        told whether a longer one exists, a shorter one counts only if the rest matches a file in
        it; otherwise MembersBehind is raised."""
        behind = None
        for head, rest in _splits(path):
            try:
                directory = self._named(head)
            except DataNotFound:
                continue
            except MembersBehind as error:
                behind = error
                continue
            if isinstance(directory, KnownDirectory) and (behind is None or _matching(self._listable(directory), rest)):
                return directory, rest
        if behind is not None:
            raise behind
        return None

    def _file_in(self, directory: KnownDirectory, name: str) -> Optional[KnownFile]:
        """Returns the file of this name; None only if the directory surely has none."""
        matches = _with_name(self._listable(directory), name)
        if len(matches) > 1:
            raise WrongRequest(
                printable(f"{directory.path} has {len(matches)} files named {name}; name one by its DID")
            )
        if not matches:
            self._check_whole(directory)  # the name may be in a gap
        return matches[0] if matches else None

    def _dids_like(self, pattern: str) -> list[str]:
        with suppress(DataNotFound, InvalidName):  # the caller has understood another part of its path
            dids = self._reader.resolve(re.sub(r"(\[[^]]*\]?|[*?])+", "*", pattern))
            return sorted(filter(re.compile(translate(pattern)).match, dids))
        return []


def _misunderstanding(text: str) -> Optional[InvalidName]:
    try:
        wanted.parse(text)
    except InvalidName as error:
        return error
    return None


def _check_understood(path: str) -> None:
    """Raises InvalidName unless a path, or its part before a slash, can name data."""
    problem = _misunderstanding(path)
    if problem and all(_misunderstanding(head) for head, _ in _splits(path)):
        raise problem


def _understood_readings(path: str, is_pattern: bool) -> list[TreePath]:
    """Returns the ways to divide a path in a tree whose record can name one. Raises InvalidName."""
    readings = list(islice(tree_paths.readings(path), SPLITS_MAX))
    understood = [reading for reading in readings if not _misunderstanding(reading.record)]
    if not understood:
        wanted.parse(readings[-1].record if readings else "")
    magic = _MAGIC if is_pattern else re.compile(r"\*")  # a name can have ? and [ in it
    if literal := [reading for reading in understood if not magic.search(reading.root)]:
        return literal
    raise InvalidName(printable(f"{path} has a pattern for its record; a tree has only one record, so name one"))


@contextmanager
def _known_to_exist() -> Iterator[None]:
    """Keeps one match that has gone from making all matches absent."""
    try:
        yield
    except DataNotFound as error:
        raise TransportError(f"the matching data have just changed; try again: {error}") from error


def _matching(files: list[KnownFile], pattern: str) -> list[KnownFile]:
    plain = f"/{pattern}".replace("/**/*", "/*").replace("/**/", "/*").lstrip("/")
    matches = re.compile(f"(?s:.*/)?{translate(composed(plain))}").match
    return [file for file in files if any(matches(composed(name)) for name in (_name(file), *file.paths))]


def _below(folder: str, file: KnownFile) -> KnownFile:
    prefix = f"{folder.strip('/')}/"
    return file._replace(paths=tuple(prefix + path for path in file.paths), part_folder=prefix)


def _with_name(files: list[KnownFile], name: str) -> list[KnownFile]:
    """Returns the files of this name, or else those of this true name."""
    name = name.lstrip("/")
    exact = [file for file in files if _name(file) == name] or [file for file in files if name in file.paths]
    matches = exact or [file for file in files if composed(name) in map(composed, file.paths)]
    return list({file.did: file for file in matches}.values())  # a file can be in several parts


def _splits(path: str) -> list[tuple[str, str]]:
    """Returns what stands before and after each slash, for the last slash first."""
    return [(path[:at], path[at + 1 :]) for at in reversed(range(len(path))) if path[at] == "/"][:SPLITS_MAX]


def _name(file: KnownFile) -> str:
    return file.did.partition(":")[2].lstrip("/")


def _known(file: Json) -> KnownFile:
    replicas = tuple((replica["rse"], replica["pfn"]) for replica in file["replicas"])
    problem = None if replicas else why_unreadable(file)
    paths = tuple(path.lstrip("/") for path in paths_of(file) or [file["name"]])
    return KnownFile(
        did_of(file), paths, file["bytes"], file["adler32"], file["md5"], replicas, problem, time.monotonic()
    )


def _cache(cached: dict[str, _Cached], new: dict[str, _Cached], most: int) -> None:
    """Adds entries, and forgets the oldest ones beyond `most`."""
    for key in new:
        cached.pop(key, None)
    cached.update(new)
    for key in list(islice(cached, max(0, len(cached) - most))):
        del cached[key]
