"""Defines the file system that fsspec loads for `nsync://`."""

from __future__ import annotations

import errno
import inspect
import io
import logging
import os
import re
import shutil
import traceback
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import datetime, timezone
from itertools import repeat
from pathlib import Path
from tempfile import TemporaryFile
from types import FrameType
from typing import Any, Callable, NamedTuple, NoReturn, Optional, Union

from fsspec.caching import MMapCache
from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.core import has_magic
from fsspec.mapping import FSMap
from fsspec.spec import AbstractBufferedFile, AbstractFileSystem, make_instance
from fsspec.utils import glob_translate, isfilelike, stringify_path

from nsync.client.filesystem.lookup import Known, KnownDirectory, KnownFile, PathLookup, ReadOptions, tree_info
from nsync.client.filesystem.ranges import RangeReader
from nsync.client.local_names import folded, unfit_parts
from nsync.client.reader import DataIncomplete, DataNotFound, DataSuspended, Reader, WrongRequest
from nsync.client.reader.shapes import Json
from nsync.client.storage import Retries, StorageClient
from nsync.client.storage.ranges import ByteRange
from nsync.common.files import replacing
from nsync.common.wording import printable
from nsync.errors import ProtocolError, TransportError
from nsync.records import tree_paths
from nsync.records.true_names import composed

FILES_AT_ONCE = 8
"""Limits the files that one call reads at a time. A browser asks a server for six."""

log = logging.getLogger("nsync.client")


class _PerProcess(NamedTuple):
    """Holds what all file systems of one process with the same options share. uproot makes one for
    each file, and fsspec would keep one for each thread."""

    reader: Reader
    storage: StorageClient
    lookup: PathLookup
    ranges: RangeReader
    token: str
    """A text that no other process has."""


_connected: dict[tuple[int, ReadOptions], _PerProcess] = {}


class NsyncFileSystem(AbstractFileSystem):  # type: ignore[misc]  # fsspec has no types
    """Reads files by their DIDs. A dataset or container, its DOI and its record id are a directory
    with all its files. After `tree/` they are a tree of folders, with the true names.

    `url` is that of a `Reader`. Data that are SUSPENDED are refused without `allow_suspended`.
    Listing an incomplete record raises DataIncomplete without `allow_incomplete`. So does listing a
    record with parts, unless `with_parts` says whether they are wanted.
    """

    protocol = "nsync"
    cachable = False

    def __init__(
        self,
        url: Optional[str] = None,
        allow_suspended: bool = False,
        allow_incomplete: bool = False,
        with_parts: Optional[bool] = None,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        switches = {"allow_suspended": allow_suspended, "allow_incomplete": allow_incomplete, "with_parts": with_parts}
        for name, value in switches.items():
            if value is not None and not isinstance(value, bool):
                raise ValueError(f"{name} is {value!r}; it should be True or False")
        self.url = Reader(url).url
        self._options = ReadOptions(self.url, allow_suspended, allow_incomplete, with_parts)

    def __reduce__(self) -> tuple[Any, ...]:
        """Takes the URL along, since a worker may lack NSYNC_FROM."""
        return make_instance, (type(self), (), self._options._asdict())

    @classmethod
    def clear_instance_cache(cls) -> None:
        """Closes all connections of this process, and forgets all answers."""
        for key in [key for key in _connected if key[0] == os.getpid()]:
            closed = _connected.pop(key)
            closed.reader.close()
            closed.storage.close()

    def invalidate_cache(self, path: Optional[str] = None) -> None:
        """Forgets all answers of servers."""
        self._shared.lookup.forget()

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        """Returns a path without `nsync://`. A DID keeps slashes at its end: a name can have
        them."""
        if isinstance(path, list):
            return [cls._strip_protocol(item) for item in path]
        path = stringify_path(path).removeprefix("nsync://")
        return path.rstrip("/") if path.startswith(tree_paths.PREFIX) else path

    def _in_tree(self, path: str) -> bool:
        return bool(self._strip_protocol(path).startswith(tree_paths.PREFIX))

    # ---- listing

    def info(self, path: str, **options: Any) -> Json:
        """Returns `name`, `type` and `size`; for a file its checksums, and for a directory the
        summary of its record."""
        try:
            entry = self._find(path)
        except FileNotFoundError:
            raise
        except Exception:
            # A cache turns each error into False, and the program would skip the file. After True
            # it opens the file, and gets the error.
            if self._wrapper_is_in(AbstractFileSystem.exists, AbstractFileSystem.isfile):
                return {"name": self._strip_protocol(path), "type": "file", "size": None}
            raise
        return tree_info(self._strip_protocol(path), entry) if self._in_tree(path) else entry.info()

    def modified(self, path: str) -> datetime:
        """Returns the same time for all files, since none ever changes. DuckDB asks for it."""
        self._find(path)
        return datetime(1970, 1, 1, tzinfo=timezone.utc)

    def ukey(self, path: str) -> str:
        """Returns a text that stays the same while a file does, and a new one if nobody can tell.

        After an error here, a cache would leave the file out of `cat`. With a new text it fetches
        the file, and passes on the error of that. A file without a checksum has another text in
        each process, since nothing shows that an earlier copy is right.
        """
        try:
            entry, key = self._find(path), str(super().ukey(path))
        except (FileNotFoundError, PermissionError):
            raise
        except (OSError, DataIncomplete):
            return uuid.uuid4().hex
        if isinstance(entry, KnownFile) and not entry.checksum().expected.checksums:
            return key + self._shared.token
        return key

    def exists(self, path: str, **options: Any) -> bool:
        """Tells whether there are such data. If that cannot be told, it raises an error."""
        return self._type(path) is not None

    def isfile(self, path: str) -> bool:
        """Tells whether a path names a file."""
        return self._type(path) == "file"

    def isdir(self, path: str) -> bool:
        """Tells whether a path names a collection, or a folder of a tree."""
        return self._type(path) == "directory"

    def ls(self, path: str, detail: bool = True, **options: Any) -> Union[list[Json], list[str]]:
        """Lists a folder of a tree, or all files of a collection by their DIDs."""
        if frame := self._wrapper_is_in(AbstractFileSystem.info):
            # A cache lists the folder to find one file, which may be known while others are not.
            wanted = frame.f_locals["path"]
            entries = [{**self.info(wanted), "name": wanted}]
        elif self._in_tree(path):
            with _as_os_errors():
                entries = self._shared.lookup.entries(self._strip_protocol(path))
        else:
            entries = [file.info() for file in self._files(self._find(path))]
        return entries if detail else [entry["name"] for entry in entries]

    def find(
        self, path: str, maxdepth: Optional[int] = None, withdirs: bool = False, detail: bool = False, **options: Any
    ) -> Any:
        """Lists all files below a path."""
        if self._in_tree(path):
            return super().find(path, maxdepth, withdirs, detail, **options)
        entry = self._find(path)
        return _shown([*([entry] if withdirs else []), *self._files(entry)], detail)

    def walk(
        self, path: str, maxdepth: Optional[int] = None, topdown: bool = True, on_error: Any = "omit", **options: Any
    ) -> Iterator[tuple[str, Any, Any]]:
        """Yields the folders of a tree, or the one directory with the DIDs of its files. Unlike
        fsspec, it omits only a folder that is absent from its record."""
        if self._in_tree(path):
            with _as_os_errors():  # a record that was suspended must not look empty
                self._shared.lookup.divide(self._strip_protocol(path))
            on_error = _raise_unless_absent if on_error == "omit" else on_error
            yield from super().walk(path, maxdepth, topdown, on_error, **options)
        else:
            detail = options.get("detail", False)
            yield self._strip_protocol(path), _shown([], detail), self.find(path, detail=detail)

    def glob(self, path: str, maxdepth: Optional[int] = None, detail: bool = False, **options: Any) -> Any:
        """Returns the paths in a tree that match, by fsspec's rules. Elsewhere it returns DIDs, and
        * stands for any text, also with slashes, as in Rucio. A pattern in a record that does not
        exist raises FileNotFoundError."""
        try:
            if self._in_tree(path):
                with _as_os_errors():  # fsspec would only find nothing
                    self._shared.lookup.divide(self._strip_protocol(path), is_pattern=True)
                    if has_magic(str(path)) and not str(path).endswith("/"):
                        self._shared.lookup.check_reach(self._strip_protocol(path))
                if str(path).isascii():
                    return super().glob(path, maxdepth, detail=detail, **options)
                found = self._glob_in_either_form(str(path), maxdepth, **options)
                return found if detail else list(found)
            with _as_os_errors():
                return _shown(self._shared.lookup.glob(self._strip_protocol(path)), detail)
        except FileNotFoundError:
            if has_magic(str(path)):  # a record that was suspended must not look empty
                raise
            return _shown([], detail)

    def _glob_in_either_form(self, path: str, maxdepth: Optional[int], **options: Any) -> dict[str, Json]:
        """Lets fsspec search without the names that have accents, and compares these in NFC."""
        pattern = self._strip_protocol(path)
        root, _, inner = self._shared.lookup.divide(pattern, is_pattern=True)
        wider = "/".join([root, *(part if part.isascii() else "*" for part in inner.split("/"))])
        found = super().glob(wider + ("/" if path.endswith("/") else ""), maxdepth, detail=True, **options)
        matches = re.compile(glob_translate(composed(pattern))).match
        return {name: info for name, info in found.items() if matches(composed(name))}

    # ---- reading

    def cat(self, path: Any, recursive: bool = False, on_error: str = "raise", **options: Any) -> Any:
        """Returns the bytes of a file, or of several by their paths. Only absent ones are omitted.

        A mapper asks for errors to be returned. Then it drops them, or Zarr 2 fills in NaN. So a
        mapper gets them raised.
        """
        is_for_mapper = on_error == "return" and self._wrapper_is_in(FSMap.getitems) is not None
        results = super().cat(path, recursive, "raise" if on_error == "raise" else "return", **options)
        if not isinstance(results, dict) or (on_error == "return" and not is_for_mapper):
            return results
        for value in results.values():
            if not isinstance(value, (bytes, FileNotFoundError, IsADirectoryError)):
                raise value
        return {key: value for key, value in results.items() if is_for_mapper or isinstance(value, bytes)}

    def cat_file(self, path: str, start: Optional[int] = None, end: Optional[int] = None, **options: Any) -> bytes:
        """Returns a range of a file, counted as in a slice."""
        (data,) = self._read_slices(path, [slice(start, end)])
        return data

    def cat_ranges(
        self, paths: list[str], starts: Any, ends: Any, max_gap: Any = None, on_error: str = "raise", **options: Any
    ) -> list[Union[bytes, Exception]]:
        """Returns ranges. Those of one file are fetched together, and the files in parallel.

        Unlike fsspec, it raises an error unless told to return it: uproot and the block cache would
        take the error for bytes.
        """
        starts, ends = _for_each_path(starts, paths), _for_each_path(ends, paths)
        if not isinstance(paths, list) or len(starts) != len(paths) or len(ends) != len(paths):
            raise ValueError("paths should be a list, with as many starts and ends")

        slices: dict[str, list[slice]] = {}
        for path, start, end in zip(paths, starts, ends):
            slices.setdefault(path, []).append(slice(start, end))

        def fetch(path: str) -> Iterator[Union[bytes, Exception]]:
            try:
                return iter(self._read_slices(path, slices[path]))
            except OSError as error:
                if on_error != "return":
                    raise
                return repeat(error)

        if len(slices) == 1:
            results = {path: fetch(path) for path in slices}
        else:
            with ThreadPoolExecutor(FILES_AT_ONCE) as pool:
                results = dict(zip(slices, pool.map(fetch, slices)))
        return [next(results[path]) for path in paths]  # a path gets its slices in their order

    def _read_slices(self, path: str, slices: Sequence[slice]) -> list[bytes]:
        """Returns the bytes of each slice of one file."""
        file = self._file(path)
        ranges = [_range_in(file, part) for part in slices]
        with _as_os_errors():
            if file.size and ByteRange(0, file.size) in ranges:  # then its checksums can be compared
                self._shared.ranges.whole(file, target := io.BytesIO())
                data = target.getvalue()
                return [data[part] for part in slices]
            needed = [part for part in ranges if part.start < part.end]
            fetched = dict(zip(needed, self._shared.ranges.parts(file, needed))) if needed else {}
        return [fetched.get(part, b"") for part in ranges]

    def get(self, rpath: Any, lpath: Any, *args: Any, **options: Any) -> None:
        """Copies files. fsspec puts those of a list into one folder, where two names can meet. A
        single DID gets its name without the scope, whatever the release of fsspec."""
        is_one_did = isinstance(rpath, str) and not has_magic(rpath) and "/" not in self._strip_protocol(rpath)
        if is_one_did and _is_folder(lpath) and isinstance(file := self._find(rpath), KnownFile):
            rpath, lpath = [rpath], [_in_folder(lpath, file)]
        super().get(rpath, lpath, *args, **options, written={})

    def get_file(
        self, rpath: str, lpath: Any = None, callback: Any = DEFAULT_CALLBACK, outfile: Any = None, **options: Any
    ) -> None:
        """Copies a file. It gets its name only when its checksum is right, so that no cache keeps a
        part of it."""
        file = self._find(rpath)
        if isinstance(file, KnownDirectory):
            if self._in_tree(rpath):
                Path(lpath).mkdir(parents=True, exist_ok=True)
            return
        if _is_folder(lpath):
            lpath = _in_folder(lpath, file)
        # `get` passes in `written` the targets of its earlier files.
        if (other := options.get("written", {}).setdefault(folded(str(lpath)), file.did)) != file.did:
            text = f"{other} and {file.did} would both be saved as {lpath}; get their dataset, or name a path for each"
            raise FileExistsError(errno.EEXIST, printable(text))
        callback.set_size(file.size)
        outfile = lpath if isfilelike(lpath) else outfile
        with _as_os_errors(), _written(file, lpath) if outfile is None else _passed_on(outfile) as target:
            self._shared.ranges.whole(file, target, callback.absolute_update)

    def _open(self, path: str, mode: str = "rb", **options: Any) -> AbstractBufferedFile:
        if mode != "rb":
            self._refuse()
        file = self._file(path)
        if file.problem is not None:
            raise OSError(errno.EIO, printable(f"{file.did} cannot be read: {file.problem}"))
        return _CheckedFile(self, path, file, options)

    def _refuse(self, *args: Any, **options: Any) -> NoReturn:
        raise PermissionError(errno.EROFS, "nsync:// is read-only; add files with 'nsync upload'")

    mkdir = makedirs = rmdir = rm = rm_file = mv = copy = cp_file = touch = put = put_file = pipe_file = _refuse

    # ---- asking

    @property
    def _shared(self) -> _PerProcess:
        key = (os.getpid(), self._options)  # a child must not use its parent's connections
        return _connected.get(key) or _connected.setdefault(key, _connect(self._options))

    def _wrapper_is_in(self, *methods: Callable[..., Any]) -> Optional[FrameType]:
        """Returns the running call of one of fsspec's `methods`, on a mapper or a cache over this
        file system.

        Nothing else in nsync reads the call stack. Here it must, since these methods would make
        existing data look absent, and no subclass can replace them: `fsspec.get_mapper(url)` makes
        an `FSMap` without calling our `get_mapper`, and a cache takes the others from
        `AbstractFileSystem`. Their calls look like those of a program, so the only other way is to
        give all programs the same answer, and that is worse:

        method              its fault                   what all programs would get instead
        FSMap.getitems      drops a failed file         an error, despite on_error="return"
        exists, isfile      say False after a failure   an invented file from `info`, and no error
        info                lists the file's folder     a part of an incomplete record from `ls`
        """
        codes = [method.__code__ for method in methods]
        for frame, _ in traceback.walk_stack(inspect.currentframe()):
            if frame.f_code in codes and getattr(frame.f_locals["self"], "fs", None) is self:
                return frame
        return None

    def _find(self, path: str) -> Known:
        with _as_os_errors():
            return self._shared.lookup.find(self._strip_protocol(path))

    def _file(self, path: str) -> KnownFile:
        if isinstance(entry := self._find(path), KnownDirectory):
            folder = self._strip_protocol(path).rstrip("/")
            raise IsADirectoryError(errno.EISDIR, printable(f"{path} is a directory; its files are {folder}/*"))
        return entry

    def _files(self, entry: Known) -> list[KnownFile]:
        with _as_os_errors():
            return self._shared.lookup.files(entry)

    def _type(self, path: str) -> Optional[str]:
        try:
            return str(self.info(path)["type"])
        except FileNotFoundError:
            return None


class _CheckedFile(AbstractBufferedFile):  # type: ignore[misc]  # fsspec has no types
    """Compares a file with its checksums when it is read from its beginning to its end, in pieces
    of any size. The read that reaches the end raises the error."""

    def __init__(self, fs: NsyncFileSystem, path: str, file: KnownFile, options: Json) -> None:
        self._known, self._checksum, self._is_checked = file, file.checksum(), file.size == 0
        super().__init__(fs, path, "rb", **{**options, "size": file.size})

    def read(self, length: Optional[int] = -1) -> bytes:
        """Returns the next bytes. fsspec's other ways to read call this one."""
        start, checksum = self.loc, self._checksum
        data: bytes = self._read_blocks(length) if isinstance(self.cache, MMapCache) else super().read(length)
        if not self._is_checked and start <= checksum.size:
            checksum.add(data[checksum.size - start :])
            if checksum.size == self.size and (difference := checksum.difference()):
                if isinstance(self.cache, MMapCache):  # or the next run would take it as a local file, unchecked
                    self.cache.blocks.clear()
                raise self.fs._shared.ranges.damaged(self._known, difference)
        return data

    def _read_blocks(self, length: Optional[int]) -> bytes:
        """Reads through fsspec's block cache, which marks blocks as cached before it fetches them,
        and after a failure would give zeros. So it works on a copy of the marks, which counts only
        after success."""
        end = self.size if length is None or length < 0 else min(self.loc + length, self.size)
        last = min(end, self.size - 1)  # a mark beyond the file would make fsspec count it as complete
        needed = range(self.loc // self.blocksize, last // self.blocksize + 1)
        cached = self.cache.blocks
        self.cache.blocks = cached.intersection(needed)
        try:
            data: bytes = super().read(length)
            cached.update(self.cache.blocks.intersection(needed))
        finally:
            self.cache.blocks = cached
        return data

    def _fetch_range(self, start: int, end: int) -> bytes:
        data: bytes = self.fs.cat_file(self.path, start, end)
        self._is_checked = len(data) == self.size and not self._checksum.size  # `cat_file` has compared them
        return data


def _is_folder(lpath: Any) -> bool:
    return isinstance(lpath, (str, Path)) and (str(lpath).endswith("/") or Path(lpath).is_dir())


def _in_folder(folder: Union[str, Path], file: KnownFile) -> str:
    return str(Path(folder, Path(file.did.partition(":")[2]).name).expanduser())


def _connect(options: ReadOptions) -> _PerProcess:
    reader = Reader(options.url)
    if reader.url is None:
        from nsync.client.credentials import user_storage  # these import Rucio's client
        from nsync.client.retry import RetryingClient

        storage = user_storage(RetryingClient(), Retries())
    else:
        storage = StorageClient(member=reader.url.split(",")[0], retries=Retries())
    lookup = PathLookup(reader, options)
    return _PerProcess(reader, storage, lookup, RangeReader(storage, lookup.again), uuid.uuid4().hex)


def _raise_unless_absent(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error


def _range_in(file: KnownFile, part: slice) -> ByteRange:
    start, end, _ = part.indices(file.size)
    return ByteRange(start, end)


def _for_each_path(offsets: Any, paths: Sequence[str]) -> list[Any]:
    """Returns a list of offsets. A single one stands for all paths."""
    return list(offsets) if isinstance(offsets, (list, tuple)) else [offsets] * len(paths)


def _shown(entries: Sequence[Known], detail: bool) -> Union[dict[str, Json], list[str]]:
    """Returns the names of entries, sorted and each once; with `detail`, their details by name."""
    by_name = {}
    for entry in entries:
        info = entry.info()
        by_name[info["name"]] = info
    return dict(sorted(by_name.items())) if detail else sorted(by_name)


@contextmanager
def _as_os_errors() -> Iterator[None]:
    """Raises the errors that users of a file system expect."""
    try:
        yield
    except DataNotFound as error:
        raise FileNotFoundError(errno.ENOENT, str(error)) from None
    except DataSuspended as error:
        raise PermissionError(errno.EACCES, str(error)) from None
    except (TransportError, ProtocolError) as error:
        log.warning("%s", error)  # some libraries take any OSError for an absent file
        raise ConnectionError(str(error)) from None
    except WrongRequest as error:
        raise OSError(errno.EINVAL, str(error)) from None


@contextmanager
def _written(file: KnownFile, lpath: Any) -> Iterator[Any]:
    """Opens a file that gets the name `lpath` when it is complete."""
    path = Path(lpath)
    if ".." in path.parts and ".." in file.did.split("/"):
        raise PermissionError(errno.EACCES, printable(f"the name of {file.did} leads out of the target folder"))
    for part in unfit_parts("/".join([file.did.partition(":")[2], *file.paths])):
        if f"/{Path(part).as_posix()}/" in f"/{path.as_posix()}/":
            text = f"Windows does not allow the name {part!r}; name another target, or use 'nsync download'"
            raise OSError(errno.EINVAL, printable(text))
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path) as target:
        yield target


@contextmanager
def _passed_on(outfile: Any) -> Iterator[Any]:
    """Opens a file whose bytes go to `outfile` when it is complete."""
    with TemporaryFile() as target:
        yield target
        target.seek(0)
        shutil.copyfileobj(target, outfile)
