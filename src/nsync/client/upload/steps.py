"""Uploads files into a dataset (docs/user/uploading.md).

The server registers the files together when all of them are stored. So a reader sees all or
none. After an interruption, the same call continues: what is stored already is not sent again.
"""

from __future__ import annotations

import logging
import math
import os
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from copy import deepcopy
from functools import partial
from itertools import groupby
from typing import Any, Callable, NamedTuple, Optional

from more_itertools import chunked
from rucio.common.exception import FileReplicaAlreadyExists, InputValidationError, RucioException
from rucio.rse import rsemanager
from rucio.rse.protocols import webdav

from nsync import net
from nsync.client.storage.facts import DIGITS, as_hex, checksum_wait_s, digests_in
from nsync.client.upload.files import FileToUpload, UploadRefused
from nsync.client.upload.requests import UploadRequests
from nsync.failpoints import failpoint
from nsync.records.pfn import WEB_SCHEMES

LOG = logging.getLogger(__name__)

AT_ONCE = 4
"""How many files are read or sent at a time."""
SMALL_AT_ONCE = 64
"""How many small files are sent at a time. Each mostly waits for its six round trips."""
SMALL_BYTES = 1 << 20
"""Limits a small file. One of this size takes less than a round trip at 100 Mbit/s."""
PART = 10
"""How many files use one connection. A connection takes longer than a small file."""
SMALL_PART_MIN = 5
"""The same where that leaves threads idle. Rucio's two connections take 0.15 s of CPU."""

File = Mapping[str, Any]
OnStored = Callable[[int], object]
"""A function that gets the number of files that were just stored."""
OnUploadStep = Callable[[str, int, int], object]
"""A function that gets the step of an upload, how many files are through it, and their total."""


class UploadTarget(NamedTuple):
    """Describes where files go, and for whom."""

    rse: str
    scope: str
    vo: str
    token: Callable[[], AbstractContextManager[Optional[str]]]
    """Provides the token for the storage. Without one, Rucio's protocols use the X.509 proxy."""
    server: UploadRequests


def check(target: UploadTarget, local_files: Sequence[FileToUpload], progress: OnUploadStep) -> list[dict[str, Any]]:
    """Raises what would be refused by the names and sizes of the files, or by the RSE. Returns the
    server's answers, which have its doubts."""
    answers = target.server.check(_named(target, local_files), _step("checking", len(local_files), progress))
    for protocol in rsemanager.get_protocols_ordered(_settings(target), "write")[:1]:
        is_direct = protocol["scheme"] not in (*WEB_SCHEMES, "file")
        if is_direct and (warning := net.bypass_warning(f"{protocol['scheme']}://{protocol['hostname']}")):
            LOG.warning("%s", warning)
    return answers


def run(target: UploadTarget, local_files: Sequence[FileToUpload], report: OnStored, progress: OnUploadStep) -> None:
    """Reads, reserves, sends and registers files that were checked."""
    files, settings = _named(target, local_files), _settings(target)
    step = partial(_step, total=len(files), progress=progress)
    for file, read in zip(files, with_checksums(local_files, progress)):
        file.update(read.checksums())
    # A name is reserved for its checksums, and before anything is written under it.
    missing = target.server.reserve(files, step("reserving"))
    failpoint("upload-reserved")
    on_sent = step("sending")
    unsent = {index for index, file in enumerate(files) if _did(file) in missing}

    def count_stored(count: int) -> None:
        report(count)
        on_sent(count)

    def send(indexes: Sequence[int], log_level: int = logging.WARNING) -> None:
        target.server.renew()
        part = [_with_source(files[index], local_files[index].path) for index in indexes]
        _send(target, deepcopy(settings), token, part, log_level)  # Rucio passes the token on within the settings
        for index in indexes:
            local_files[index].check_unchanged()  # Rucio is content with the right size
        failpoint("upload-part")
        unsent.difference_update(indexes)
        count_stored(len(part))

    count_stored(len(files) - len(unsent))
    small = [index for index in sorted(unsent) if local_files[index].bytes <= SMALL_BYTES]
    with target.token() as token:
        _try_many_at_once(partial(send, log_level=logging.DEBUG), small)
        _in_parts(send, sorted(unsent))  # the large files, and the small ones that have failed
    failpoint("upload-stored")
    on_registered = step("registering")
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


def _named(target: UploadTarget, local_files: Sequence[FileToUpload]) -> list[dict[str, Any]]:
    return [{"scope": target.scope, "name": file.name, "bytes": file.bytes} for file in local_files]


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


def _settings(target: UploadTarget) -> dict[str, Any]:
    settings = rsemanager.get_rse_info(target.rse, vo=target.vo)
    if not settings["deterministic"]:
        raise InputValidationError(f"{target.rse} is not a deterministic RSE; use 'rucio upload --pfn'")
    return dict(settings)


def _try_many_at_once(send: Callable[[Sequence[int]], None], small: Sequence[int]) -> None:
    """Sends small files in many threads, until one fails. A storage may refuse so many connections,
    and any other cause comes again when the rest is sent."""
    if len(small) <= AT_ONCE * SMALL_PART_MIN:
        return
    size = min(PART, max(SMALL_PART_MIN, math.ceil(len(small) / SMALL_AT_ONCE)))
    try:
        _in_threads(send, small, size, SMALL_AT_ONCE)
    except UploadRefused:
        raise
    except (RucioException, OSError) as error:
        LOG.info("going on with %d files at a time, after: %s", AT_ONCE, error)


def _in_parts(work: Callable[[Sequence[int]], None], indexes: Sequence[int]) -> None:
    _in_threads(work, indexes, max(1, min(PART, len(indexes) // AT_ONCE)), AT_ONCE)


def _in_threads(work: Callable[[Sequence[int]], None], indexes: Sequence[int], size: int, threads: int) -> None:
    """Does the work in parts of `size`. After an error or Ctrl-C, it begins no further part."""
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(work, chunked(indexes, size)))


def _with_source(file: File, path: str) -> File:
    directory, name = os.path.split(os.path.realpath(path))
    return {**file, "filesize": file["bytes"], "directory": directory, "filename": name}


def _send(
    target: UploadTarget, settings: dict[str, Any], token: Optional[str], files: Sequence[File], log_level: int
) -> None:
    """Tries each protocol for writing, in the order of the RSE, until all files are stored. Raises
    the problem of a file that no protocol has stored."""
    unsent = files
    problem: Exception = RucioException(f"{target.rse} has no protocol for writing")
    for protocol in rsemanager.get_protocols_ordered(settings, "write"):
        problems = _send_by(protocol["scheme"], target, settings, token, unsent)
        unsent = [file for file in unsent if _did(file) in problems]
        if not unsent:
            return
        problem = problems[_did(unsent[0])]
        LOG.log(log_level, "%s: %s", _did(unsent[0]), problem)
    raise problem


def _send_by(
    scheme: str, target: UploadTarget, settings: dict[str, Any], token: Optional[str], files: Sequence[File]
) -> dict[str, Exception]:
    """Sends files by one protocol. Returns the problem of each file that was not stored."""
    options = {
        "force_scheme": scheme,
        "sign_service": settings.get("sign_url") if scheme == "https" else None,
        "auth_token": token,
        "vo": target.vo,
        "logger": LOG.log,
    }
    problems = _upload(settings, files, options)
    # Missing folders are ruled out first, since Rucio reports them as files that exist.
    if may_lack_folder := [file for file in files if _may_lack_folder(file, problems.get(_did(file)))]:
        for file in _make_folders(settings, may_lack_folder, token, scheme):
            del problems[_did(file)]
            problems.update(_upload(settings, [file], options))
    # A file that does exist is either this one, stored by an earlier try, or is replaced.
    if existing := [file for file in files if isinstance(problems.get(_did(file)), FileReplicaAlreadyExists)]:
        for file in existing:
            del problems[_did(file)]
        replaceable = _replaceable(target, settings, token, existing)
        problems.update(_upload(settings, replaceable, {**options, "delete_existing": True}))
    return problems


def _upload(settings: dict[str, Any], files: Sequence[File], options: Mapping[str, Any]) -> dict[str, Exception]:
    """Returns the problem of each file that was not stored.

    Rucio's protocols want the directory apart from the name; XRootD's finds no absolute path.
    """
    results = {}
    for directory, group in groupby(files, key=lambda file: file["directory"]):
        part = list(group)
        try:
            results.update(rsemanager.upload(settings, part, source_dir=directory, **options)[1])
        except RucioException as error:  # there was only one file, or no connection
            results.update({_did(file): error for file in part})
    return {did: result for did, result in results.items() if isinstance(result, Exception)}


def _did(file: File) -> str:
    return f"{file['scope']}:{file['name']}"


@contextmanager
def _connected(
    settings: dict[str, Any], operation: str, token: Optional[str], scheme: Optional[str] = None
) -> Iterator[Any]:
    protocol = rsemanager.create_protocol(settings, operation, scheme, auth_token=token, logger=LOG.log)
    protocol.connect()
    try:
        yield protocol
    finally:
        protocol.close()


def _pfn(protocol: Any, file: File) -> str:
    (pfn,) = protocol.lfns2pfns({"scope": file["scope"], "name": file["name"]}).values()
    return str(pfn)


def _may_lack_folder(file: File, problem: Optional[Exception]) -> bool:
    """Tells whether a missing folder can be the cause of a problem. WebDAV answers it with 409,
    which Rucio takes for a file that exists."""
    return isinstance(problem, FileReplicaAlreadyExists) or (problem is not None and "/" in file["name"])


def _make_folders(settings: dict[str, Any], files: Sequence[File], token: Optional[str], scheme: str) -> list[File]:
    """Makes the folders of files at a WebDAV storage, and returns the files that were not there.
    Rucio's protocol makes only the three folders that a name without a slash needs."""
    absent = []
    with suppress(RucioException), _connected(settings, "write", token, scheme) as protocol:
        for file in files if isinstance(protocol, webdav.Default) else ():
            if not protocol.exists(pfn := _pfn(protocol, file)):
                absent.append(file)
                for level in range(file["name"].count("/") + 3, 0, -1):
                    with suppress(RucioException):  # it exists, or the next attempt tells the cause
                        protocol.mkdir(pfn.rsplit("/", level)[0])
    return absent


def _replaceable(
    target: UploadTarget, settings: dict[str, Any], token: Optional[str], existing: Sequence[File]
) -> list[File]:
    """Returns those of the `existing` files under whose names the storage may have other bytes,
    from an upload that never ended. Nobody has registered their names, so these bytes can be
    replaced."""
    with _connected(settings, "read", token) as protocol:
        differing = [file for file in existing if not _is_stored(protocol, file)]
    described = [{key: file[key] for key in ("scope", "name", "bytes", *DIGITS)} for file in differing]
    missing = target.server.find_missing(described) if differing else set()
    return [file for file in differing if _did(file) in missing]


def _is_stored(protocol: Any, file: File) -> bool:
    """Tells whether the storage has this content under the name of the file, by a checksum."""
    try:
        facts = dict(protocol.stat(pfn := _pfn(protocol, file)))
        if isinstance(protocol, webdav.Default):  # it tells only the size
            asking = {"headers": {"Want-Digest": "adler32, md5;q=0.5"}, "verify": False, "cert": protocol.cert}
            wait_s = protocol.timeout + checksum_wait_s(file["bytes"])
            answer = protocol.session.head(pfn, timeout=wait_s, allow_redirects=True, **asking)
            facts.update(digests_in(answer.headers.get("Digest", "")))
    except (RucioException, NotImplementedError, OSError):
        return False
    agreements = [as_hex(kind, facts[kind]) == file[kind] for kind in DIGITS if facts.get(kind)]
    return int(facts.get("filesize", -1)) == file["bytes"] and bool(agreements) and all(agreements)
