"""Uploads files into a dataset (docs/user/uploading.md).

The server registers the files together when all of them are stored. So a reader sees all or
none. After an interruption, the same call continues: what is stored already is not sent again.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Callable, NamedTuple

from more_itertools import chunked

from nsync.client.upload.files import SMALL_BYTES, FileToUpload
from nsync.client.upload.requests import UploadRequests
from nsync.client.upload.sender import NotStored, Sender
from nsync.common import net
from nsync.common.failpoints import failpoint
from nsync.records.pfn import WEB_SCHEMES

LOG = logging.getLogger(__name__)

AT_ONCE = 4
"""How many files are read or sent at a time."""
SMALL_AT_ONCE = 64
"""How many small files are sent at a time. Each mostly waits for its five round trips."""
PART = 10
"""How many files one of Rucio's protocols sends. Connecting takes longer than a small file."""
SMALL_PART_MIN = 5
"""The same where that leaves threads idle."""

OnStored = Callable[[int], object]
"""A function that gets the number of files that were just stored."""
OnUploadStep = Callable[[str, int, int], object]
"""A function that gets the step of an upload, how many files are through it, and their total."""


class UploadTarget(NamedTuple):
    """Describes where files go, and for whom."""

    scope: str
    sender: Callable[[], AbstractContextManager[Sender]]
    """Provides the way to the RSE, or raises an error if its settings forbid an upload."""
    server: UploadRequests


def check(target: UploadTarget, local_files: Sequence[FileToUpload], progress: OnUploadStep) -> list[dict[str, Any]]:
    """Raises what would be refused by the names and sizes of the files, or by the RSE. Returns the
    server's answers, which have its doubts."""
    named = [_named(target, file) for file in local_files]
    answers = target.server.check(named, _step("checking", len(local_files), progress))
    with target.sender() as sender:
        best = sender.protocols("write")[0]
    is_direct = best["scheme"] not in (*WEB_SCHEMES, "file")
    if is_direct and (warning := net.bypass_warning(f"{best['scheme']}://{best['hostname']}")):
        LOG.warning("%s", warning)
    return answers


def run(
    target: UploadTarget,
    local_files: Sequence[FileToUpload],
    report: OnStored,
    progress: OnUploadStep,
    confirm: Callable[[], None] = lambda: None,
) -> None:
    """Reads, reserves, sends and registers files that were checked. `confirm` raises an error to
    prevent the registration."""
    files = with_checksums(local_files, progress)
    step = partial(_step, total=len(files), progress=progress)
    # A name is reserved for its checksums, and before anything is written under it.
    missing = target.server.reserve([_described(target, file) for file in files], step("reserving"))
    failpoint("upload-reserved")
    on_sent = step("sending")
    # Rucio's row of a shared file is no proof that the storage still has it.
    unsent = {
        index
        for index, file in enumerate(files)
        if file.did_in(target.scope) in missing or (file.shared and target.server.stores_shared)
    }

    def count_stored(count: int) -> None:
        report(count)
        on_sent(count)

    def send(indexes: Sequence[int], log_level: int = logging.WARNING) -> None:
        target.server.renew()
        sender.send([files[index] for index in indexes], partial(_unregistered, target), log_level)
        failpoint("upload-part")
        unsent.difference_update(indexes)
        count_stored(len(indexes))

    count_stored(len(files) - len(unsent))
    small = [index for index in sorted(unsent) if files[index].bytes <= SMALL_BYTES]
    with target.sender() as sender:
        _try_many_at_once(partial(send, log_level=logging.DEBUG), small)
        _in_parts(send, sorted(unsent))  # the large files, and the small ones that have failed
    failpoint("upload-stored")
    on_registered = step("registering")
    confirm()
    target.server.register()
    failpoint("upload-registered")
    on_registered(len(files))


def with_checksums(files: Sequence[FileToUpload], progress: OnUploadStep) -> list[FileToUpload]:
    """Reads the files whose checksums are not known yet."""
    if not files:
        return []
    done, on_read = list(files), _step("reading", len(files), progress)

    def read(indexes: Sequence[int]) -> None:
        for index in indexes:
            done[index] = files[index]._replace(known_checksums=files[index].checksums())
            on_read(1)

    _in_parts(read, range(len(files)))
    return done


def _step(name: str, total: int, progress: OnUploadStep) -> OnStored:
    """Begins a step, and returns the function that counts its files."""
    done, lock = 0, threading.Lock()

    def advance(count: int) -> None:
        nonlocal done
        with lock:
            done += count
            progress(name, done, total)

    advance(0)
    return advance


def _try_many_at_once(send: Callable[[Sequence[int]], None], small: Sequence[int]) -> None:
    """Sends small files in many threads, until one fails. A storage may refuse so many connections,
    and any other cause comes again when the rest is sent."""
    if len(small) <= AT_ONCE * SMALL_PART_MIN:
        return
    size = min(PART, max(SMALL_PART_MIN, math.ceil(len(small) / SMALL_AT_ONCE)))
    try:
        _in_threads(send, small, size, SMALL_AT_ONCE)
    except NotStored as error:
        LOG.info("going on with %d files at a time, after: %s", AT_ONCE, error)


def _in_parts(work: Callable[[Sequence[int]], None], indexes: Sequence[int]) -> None:
    _in_threads(work, indexes, max(1, min(PART, len(indexes) // AT_ONCE)), AT_ONCE)


def _in_threads(work: Callable[[Sequence[int]], None], indexes: Sequence[int], size: int, threads: int) -> None:
    """Does the work in parts of `size`. After an error or Ctrl-C, it begins no further part."""
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(work, chunked(indexes, size)))


def _named(target: UploadTarget, file: FileToUpload) -> dict[str, Any]:
    """Returns a file as the server is told of it before it is read."""
    named = {"scope": target.scope, "name": file.name, "bytes": file.bytes}
    if file.shared is not None:
        named["scope"], named["predecessor"] = file.shared
    return named


def _described(target: UploadTarget, file: FileToUpload) -> dict[str, Any]:
    """Returns a file as the server is told of it. Its checksums were read."""
    return {**_named(target, file), **(file.known_checksums or {})}


def _unregistered(target: UploadTarget, files: Sequence[FileToUpload]) -> list[FileToUpload]:
    missing = target.server.find_missing([_described(target, file) for file in files])
    return [file for file in files if file.did_in(target.scope) in missing]
