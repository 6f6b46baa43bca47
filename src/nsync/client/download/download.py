"""Defines `Download`, which is the same with and without an account."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Optional, Union

from nsync.client.download.plan import DownloadPlan, PlannedFile
from nsync.client.download.results import FileResult, FilesMissing
from nsync.client.download.sources import ReplicaSources
from nsync.client.download.speeds import RseSpeeds
from nsync.client.download.transfer import FilePostponed, FileTransfer, TransferContext
from nsync.client.reader import Reader, WrongRequest, did_of, finder_of
from nsync.client.reader.name_filter import every_name, is_chosen
from nsync.client.reader.selection import Selection
from nsync.client.storage import StorageClient
from nsync.client.storage.https import CONNECTIONS_MAX
from nsync.client.storage.retries import Retries
from nsync.common.files import with_home
from nsync.errors import NsyncError

PARALLEL = 4
"""How many files are fetched at a time, unless the user chooses."""
PARALLEL_MAX = CONNECTIONS_MAX
"""Limits the files at a time, as storage limits the connections of one user."""
STOP_S = 1
"""Limits the wait for the threads after an interruption. One that waits for storage is left."""

_Work = Callable[[FileTransfer], FileResult]
_Handle = Callable[[PlannedFile], Optional[FileResult]]


class _Stopped(BaseException):
    """Ends the work of a thread when nobody waits for it any more."""


class Download:
    """Lists the files that `what` names, to fetch or check them in `directory`.

    `what` holds DIDs, patterns, DOIs and record ids. `is_wanted` chooses files by their names. An
    NsyncError says why there is no file, or that data are SUSPENDED. Each method yields one result
    for each file, as soon as it is known. After the last one it raises FilesMissing if one has a
    `problem`, or if `incomplete` names other gaps.

    `limit` takes only the first files, and `beyond_limit` counts the others. `rses` names the only
    RSEs to read from. `patience_s` is how long failing storage is tried, in place of
    NSYNC_PATIENCE.

    `true_names` stores files under their paths within their records; None chooses as the command
    does. `or_path` chooses more files by these paths. `with_parts` says whether the parts of
    records are wanted too. If nothing is said, parts that are left out are a gap, unless a filter
    or the limit has left them out.
    """

    def __init__(
        self,
        reader: Reader,
        what: Sequence[str],
        directory: Union[str, Path] = ".",
        is_wanted: Callable[[str], bool] = every_name,
        allow_suspended: bool = False,
        *,
        limit: Optional[int] = None,
        rses: Sequence[str] = (),
        patience_s: Optional[float] = None,
        true_names: Optional[bool] = False,
        with_parts: Optional[bool] = None,
        or_path: Callable[[str], bool] = lambda path: False,
    ) -> None:
        if limit is not None and limit < 1:
            raise WrongRequest(f"the limit should be at least 1 file, not {limit}")
        self._rses = [rses] if isinstance(rses, str) else list(rses)
        self._patience_s = patience_s
        self._reader, self._folder = reader, with_home(Path(directory))
        finder = finder_of(reader)
        selection = Selection(finder, with_parts, is_wanted)
        takes = partial(is_chosen, by_name=is_wanted, by_path=or_path)
        self._plan = DownloadPlan(finder, selection, what, takes, allow_suspended, limit, true_names, self._folder)
        self.beyond_limit = len(self._plan.beyond_limit)
        self.length, self.bytes = len(self._plan), self._plan.bytes
        self.incomplete, self.empty = selection.gaps(), self._plan.empty

    def __repr__(self) -> str:
        return f"<Download of {self.length} files, {self.bytes} bytes, to '{self._folder}'>"

    def __enter__(self) -> Download:
        return self

    def __exit__(self, *error: object) -> None:
        self._plan.close()

    def fetch(
        self, parallel: int = PARALLEL, on_bytes: Callable[[int], object] = int
    ) -> Generator[FileResult, None, None]:
        """Fetches the files that are not here. `on_bytes` is told of each step towards `bytes`,
        from any thread."""
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise NsyncError(f"{self._folder} cannot be made: {error.strerror}; choose another folder") from error
        return self._each(FileTransfer.fetch, parallel, on_bytes)

    def verify(
        self, parallel: int = PARALLEL, on_bytes: Callable[[int], object] = int
    ) -> Generator[FileResult, None, None]:
        """Compares the local files with their checksums, and writes nothing."""
        return self._each(FileTransfer.verify, parallel, on_bytes)

    def preview(self) -> Generator[FileResult, None, None]:
        """Tells where each file would come from, and writes nothing."""
        return self._each(FileTransfer.preview, 1, int)

    def _sources(self, retries: Retries) -> ReplicaSources:
        if self._reader.url is not None:
            return ReplicaSources(StorageClient(member=self._reader.url.split(",")[0], retries=retries))
        from nsync.client.download.account import AccountSources  # it imports Rucio's client

        return AccountSources(self._folder, retries)

    def _each(self, work: _Work, parallel: int, on_bytes: Callable[[int], object]) -> Generator[FileResult, None, None]:
        """Yields the result of `work` for each file. The first pass does not wait for failing
        storage, and postpones such files. The second pass has only those, and waits."""
        if not 1 <= parallel <= PARALLEL_MAX:
            raise WrongRequest(f"1 to {PARALLEL_MAX} files can be fetched at a time, not {parallel}")
        workers = _Workers(min(parallel, self.length))
        retries = Retries(self._patience_s, sleep=workers.sleep)
        postponed: set[str] = set()
        missing: list[FileResult] = []

        def handle(file: PlannedFile) -> Optional[FileResult]:
            """Works on one file in a thread. Returns None if it is postponed."""
            reported_bytes = 0

            def reached(count: int) -> None:
                nonlocal reported_bytes
                workers.check_running()
                count = min(count, file.listed["bytes"])
                on_bytes(count - reported_bytes)
                reported_bytes = count

            may_postpone = retries.patience_s > 0 and did_of(file.listed) not in postponed
            try:
                result = work(FileTransfer(file, context, reached, may_postpone))
            except FilePostponed:
                postponed.add(did_of(file.listed))
                reached(0)  # its next transfer counts the part again
                return None
            on_bytes(result.bytes - reported_bytes)
            if result.problem:
                missing.append(result)
            return result

        with closing(self._sources(retries)) as sources, workers:
            context = TransferContext(self._folder, sources, self._rses, retries, RseSpeeds(), warned=set())
            yield from workers.results(handle, self._plan)
            if postponed:
                yield from workers.results(handle, (file for file in self._plan if did_of(file.listed) in postponed))
        if missing or self.incomplete:
            raise FilesMissing(missing, self.incomplete)


class _Workers:
    """Runs the threads. They are daemons, so that Ctrl-C does not wait for a silent storage."""

    def __init__(self, count: int) -> None:
        self._todo: SimpleQueue[Optional[tuple[_Handle, PlannedFile]]] = SimpleQueue()
        self._done: SimpleQueue[Union[FileResult, BaseException, None]] = SimpleQueue()
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._run, daemon=True) for _ in range(count)]

    def __enter__(self) -> None:
        for thread in self._threads:
            thread.start()

    def __exit__(self, *error: object) -> None:
        self._stop.set()
        for _ in self._threads:
            self._todo.put(None)
        for thread in self._threads:
            thread.join(STOP_S / len(self._threads))

    def results(self, handle: _Handle, files: Iterable[PlannedFile]) -> Iterator[FileResult]:
        """Yields the results that `handle` returns, and raises its errors. At most two files for
        each thread are queued, so that a long list stays on the disk."""
        waiting = 0
        for file in files:
            self._todo.put((handle, file))
            if waiting < 2 * len(self._threads):
                waiting += 1
            elif result := self._next_result():
                yield result
        for _ in range(waiting):
            if result := self._next_result():
                yield result

    def check_running(self) -> None:
        """Ends the calling thread if the download has ended."""
        if self._stop.is_set():
            raise _Stopped

    def sleep(self, seconds: float) -> None:
        """Waits in a thread, but not beyond the end of the download."""
        self._stop.wait(seconds)
        self.check_running()

    def _next_result(self) -> Optional[FileResult]:
        while True:
            try:
                result = self._done.get(timeout=STOP_S)  # on Windows, Ctrl-C does not end a wait
            except Empty:
                continue
            if isinstance(result, BaseException):
                raise result
            return result

    def _run(self) -> None:
        try:
            for handle, file in iter(self._todo.get, None):
                self.check_running()
                self._done.put(handle(file))
        except BaseException as error:
            self._done.put(error)


def download_files(
    *what: Union[str, int],
    directory: Union[str, os.PathLike[str]] = ".",
    url: Optional[str] = None,
    is_wanted: Callable[[str], bool] = every_name,
    allow_suspended: bool = False,
    parallel: int = PARALLEL,
    limit: Optional[int] = None,
    rses: Sequence[str] = (),
    patience_s: Optional[float] = None,
    true_names: Optional[bool] = False,
    with_parts: Optional[bool] = None,
) -> list[Path]:
    """Downloads all files of DIDs, patterns, DOIs or record ids, and returns their paths in order.
    `url` is that of `Reader`. Raises FilesMissing after it has fetched all that it can."""
    with (
        Reader(url) as reader,
        Download(
            reader,
            list(map(str, what)),
            Path(directory),
            is_wanted,
            allow_suspended,
            limit=limit,
            rses=rses,
            patience_s=patience_s,
            true_names=true_names,
            with_parts=with_parts,
        ) as download,
    ):
        return sorted(path for result in download.fetch(parallel) for path in result.paths)
