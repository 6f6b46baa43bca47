"""Uploads files into a dataset (docs/user/uploading.md).

The server registers the files together when all of them are stored. So a reader sees all or
none. After an interruption, the same call continues: what is stored already is not sent again.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from itertools import groupby
from pathlib import Path
from typing import Any, Callable, NamedTuple, Optional

from rucio.common.checksum import adler32, md5
from rucio.common.exception import FileReplicaAlreadyExists, InputValidationError, RucioException
from rucio.rse import rsemanager

from nsync.failpoints import failpoint

LOG = logging.getLogger(__name__)

AT_ONCE = 4
"""Says how many files are read or sent at a time."""
PART = 10
"""Says how many files use one connection. A connection takes longer than a small file."""

File = Mapping[str, Any]
OnStored = Callable[[int], object]


def describe(scope: str, path: Path) -> dict[str, Any]:
    """Returns what the server must know about a file. Reads the whole file."""
    size = path.stat().st_size
    return {"scope": scope, "name": path.name, "bytes": size, "adler32": adler32(path), "md5": md5(path)}


class UploadTarget(NamedTuple):
    """Describes where files go, and for whom."""

    rse: str
    vo: str
    token: Optional[str]
    """Holds the token for the storage. Without one, Rucio's protocols use the X.509 proxy."""
    find_missing: Callable[[], Collection[str]]
    """Returns the files that are not registered at the RSE. Raises an error if one of the names has
    other content now."""


def store(
    target: UploadTarget, files: Sequence[File], paths: Sequence[Path], missing: Collection[str], report: OnStored
) -> None:
    """Sends the `missing` ones of the files. Raises the first error when all others are done."""
    settings = rsemanager.get_rse_info(target.rse, vo=target.vo)
    if not settings["deterministic"]:
        raise InputValidationError(f"{target.rse} does not decide where files are stored; use 'rucio upload --pfn'")
    sending = [
        {**file, "filesize": file["bytes"], "directory": str(path.parent), "filename": path.name}
        for file, path in zip(files, map(Path.resolve, paths))
        if _did(file) in missing
    ]
    report(len(files) - len(sending))

    def send(part: Sequence[File]) -> None:
        _send(target, deepcopy(settings), part)  # Rucio passes the token on within the settings
        failpoint("upload-part")
        report(len(part))

    with ThreadPoolExecutor(AT_ONCE) as pool:
        sent = [pool.submit(send, sending[start : start + PART]) for start in range(0, len(sending), PART)]
    for one in sent:
        one.result()


def _send(target: UploadTarget, settings: dict[str, Any], files: Sequence[File]) -> None:
    """Tries each protocol for writing, in the order of the RSE, until all files are stored."""
    left, problem = files, RucioException(f"{target.rse} has no protocol for writing")
    for protocol in rsemanager.get_protocols_ordered(settings, "write"):
        options = {
            "force_scheme": protocol["scheme"],
            "sign_service": settings.get("sign_url") if protocol["scheme"] == "https" else None,
            "auth_token": target.token,
            "vo": target.vo,
            "logger": LOG.log,
        }
        problems = _upload(settings, left, options)
        there = [file for file in left if isinstance(problems.get(_did(file)), FileReplicaAlreadyExists)]
        for file in there:
            del problems[_did(file)]
            if not _is_stored(settings, file, target.token) and _did(file) in target.find_missing():
                # nobody has registered this name, so it is left from an upload that never ended
                problems.update(_upload(settings, [file], {**options, "delete_existing": True}))
        left = [file for file in left if _did(file) in problems]
        if not left:
            return
        problem = problems[_did(left[0])]
        LOG.warning("%s: %s", _did(left[0]), problem)
    raise problem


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


def _is_stored(settings: dict[str, Any], file: File, token: Optional[str]) -> bool:
    """Tells whether the storage has this content under the name of the file."""
    protocol = rsemanager.create_protocol(settings, "read", auth_token=token, logger=LOG.log)
    protocol.connect()
    try:
        (pfn,) = protocol.lfns2pfns({"scope": file["scope"], "name": file["name"]}).values()
        found = protocol.stat(pfn)
    except (RucioException, NotImplementedError):
        return False
    finally:
        protocol.close()
    return bool(int(found.get("filesize", -1)) == file["bytes"] and found.get("adler32") == file["adler32"])
