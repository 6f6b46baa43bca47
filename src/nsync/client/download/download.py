"""Defines `Download`, which is the same with and without an account."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from queue import SimpleQueue
from typing import Optional, Union

from nsync.client.download.plan import DownloadPlan, PlannedFile
from nsync.client.download.results import FileResult, FilesMissing
from nsync.client.download.sources import ReplicaSources
from nsync.client.download.transfer import FileTransfer
from nsync.client.reader import Reader, WrongRequest
from nsync.client.storage import StorageClient
from nsync.client.storage.https import CONNECTIONS_MAX
from nsync.errors import NsyncError

PARALLEL = 4
"""How many files are fetched at a time, unless the user chooses."""
PARALLEL_MAX = CONNECTIONS_MAX
"""Limits the files at a time, as storage limits the connections of one user."""
STOP_S = 1
"""Limits the wait for the threads after an interruption. One that waits for storage is left."""

_Work = Callable[[FileTransfer], FileResult]


class _Stopped(BaseException):
    """Ends the work of a thread when nobody waits for it any more."""


class Download:
    """Lists the files that `what` names, to fetch or check them in `directory`.

    `what` holds DIDs, patterns, DOIs and record ids. `is_wanted` chooses files by their names. An
    NsyncError says why there is no file, or that data are SUSPENDED. Each method yields one result
    for each file, as soon as it is known. All files are here only if none has a `problem`, and
    `incomplete` is empty.
    """

    def __init__(
        self,
        reader: Reader,
        what: Sequence[str],
        directory: Union[str, Path] = ".",
        is_wanted: Callable[[str], bool] = lambda name: True,
        allow_suspended: bool = False,
    ) -> None:
        self._reader, self._folder = reader, Path(directory)
        self._plan = DownloadPlan(reader, what, is_wanted, allow_suspended)
        self.length, self.bytes = len(self._plan), self._plan.bytes
        self.incomplete, self.empty = self._plan.incomplete, self._plan.empty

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

    def _sources(self) -> ReplicaSources:
        if self._reader.url is not None:
            return ReplicaSources(StorageClient(member=self._reader.url.split(",")[0]))
        from nsync.client.download.account import AccountSources  # it imports Rucio's client

        return AccountSources(self._folder)

    def _each(self, work: _Work, parallel: int, on_bytes: Callable[[int], object]) -> Generator[FileResult, None, None]:
        """Runs the threads. They are daemons, so that Ctrl-C does not wait for a silent storage."""
        if not 1 <= parallel <= PARALLEL_MAX:
            raise WrongRequest(f"1 to {PARALLEL_MAX} files can be fetched at a time, and not {parallel}")
        todo: SimpleQueue[Optional[PlannedFile]] = SimpleQueue()
        done: SimpleQueue[Union[FileResult, BaseException]] = SimpleQueue()
        stop, warned = threading.Event(), set[str]()

        def handle(file: PlannedFile) -> FileResult:
            told = 0

            def reached(count: int) -> None:
                nonlocal told
                if stop.is_set():
                    raise _Stopped
                count = min(count, file.listed["bytes"])
                on_bytes(count - told)
                told = count

            result = work(FileTransfer(file, self._folder, sources, reached, warned))
            on_bytes(result.bytes - told)
            return result

        def run() -> None:
            try:
                while (file := todo.get()) is not None and not stop.is_set():
                    done.put(handle(file))
            except BaseException as error:
                done.put(error)

        def next_result() -> FileResult:
            if isinstance(result := done.get(), BaseException):
                raise result
            return result

        with closing(self._sources()) as sources, ExitStack() as ending:
            for _ in range(min(parallel, self.length)):
                (thread := threading.Thread(target=run, daemon=True)).start()
                ending.callback(thread.join, STOP_S / parallel)
            for _ in range(parallel):
                ending.callback(todo.put, None)
            ending.callback(stop.set)
            waiting = 0
            for file in self._plan:
                todo.put(file)
                if (waiting := waiting + 1) > 2 * parallel:
                    waiting -= 1
                    yield next_result()
            for _ in range(waiting):
                yield next_result()


def download_files(
    *what: Union[str, int],
    directory: Union[str, os.PathLike[str]] = ".",
    url: Optional[str] = None,
    is_wanted: Callable[[str], bool] = lambda name: True,
    allow_suspended: bool = False,
    parallel: int = PARALLEL,
) -> list[Path]:
    """Downloads all files of DIDs, patterns, DOIs or record ids, and returns their paths in order.
    `url` is that of `Reader`. Raises FilesMissing after it has fetched all that it can."""
    with (
        Reader(url) as reader,
        Download(reader, list(map(str, what)), Path(directory), is_wanted, allow_suspended) as download,
    ):
        found = list(download.fetch(parallel))
    if (missing := [result for result in found if result.problem]) or download.incomplete:
        raise FilesMissing(missing, download.incomplete)
    return sorted(path for result in found for path in result.paths)
