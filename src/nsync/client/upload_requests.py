"""Sends the requests of one upload to Rucio's server (web.uploads.views has their order)."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any, Callable

from rucio.common import exception

from nsync.client.upload_files import UploadRefused
from nsync.errors import ConfigError, TransportError

FILES_MAX = 1000
"""Limits the files of a request, as the server does. For release 0.2.0, that is the whole
upload."""
RENEW_S = 6 * 3600
"""When the names are reserved again. The server keeps them for a day."""

DescribedFiles = Sequence[Mapping[str, Any]]
AskUploads = Callable[[str, str, str], Any]
"""Sends a request by its method, its path below /nsync/uploads and its body. Returns an answer
that is no error."""


class UploadRequests:
    """Speaks with the server about one upload. `report` gets numbers of files that are through."""

    def __init__(self, ask: AskUploads, rse: str, scope: str, dataset: str, create: bool) -> None:
        self._ask = ask
        self._about: dict[str, Any] = {"rse": rse, "dataset": {"scope": scope, "name": dataset}}
        self._about.update({"create": True} if create else {})
        self._takes_parts = True
        self._files: DescribedFiles = ()
        self._parts: list[str] = []
        self._reserved_s, self._renewing = 0.0, threading.Lock()

    def check(self, files: DescribedFiles, report: Callable[[int], object]) -> None:
        """Raises what the server would refuse by the names and sizes of the files."""
        needed = 0
        for part in _parts(files):
            try:
                needed += self._send("POST", "/check", files=part, bytes_before=needed).json()["bytes"]
            except ConfigError as error:  # release 0.2.0 lacks this path
                self._takes_parts = False
                if len(files) > FILES_MAX or "create" in self._about:
                    raise UploadRefused(
                        f"this server has nsync 0.2.0 or none. Such a server accepts at most {FILES_MAX} files at a"
                        " time, and cannot create a dataset; split the upload and use 'rucio did add', or ask its"
                        " operator to update"
                    ) from error
            report(len(part))

    def reserve(self, files: DescribedFiles, report: Callable[[int], object]) -> set[str]:
        """Reserves the names of all files. Returns the DIDs of those that are not at the RSE."""
        began_s, parts, missing = time.time(), [], set()
        for part in _parts(files):
            answer = self._send("POST", "", files=part, **({"is_part": True} if self._takes_parts else {})).json()
            parts += [answer["part"]] if "part" in answer else []
            missing |= _missing(answer)
            report(len(part))
        self._files, self._parts, self._reserved_s = files, parts, began_s
        return missing

    def renew(self) -> None:
        """Reserves the names again if it is time."""
        with self._renewing:
            if time.time() - self._reserved_s > RENEW_S:
                self.reserve(self._files, lambda count: None)

    def find_missing(self, files: DescribedFiles) -> set[str]:
        """Returns the DIDs of those of a few files that are not at the RSE. Raises an error if one
        of the names has other content or another user now."""
        return _missing(self._send("POST", files=files).json())

    def register(self) -> None:
        """Registers all files that were reserved, in one transaction."""
        if not self._takes_parts:
            self._send("PUT", files=self._files)
        elif self._parts:
            last = _last_line(self._send("PUT", parts=self._parts).content)
            if "ExceptionClass" in last:
                raise getattr(exception, last["ExceptionClass"], exception.RucioException)(last["ExceptionMessage"])
            if not last.get("done"):
                raise TransportError("the server has not confirmed the files; run the upload again to resume it")

    def try_record(self, record: Mapping[str, Any]) -> dict[str, Any]:
        """Raises what the server would refuse of a record. Returns what it would be."""
        return self._send_record("POST", record)

    def write_record(self, record: Mapping[str, Any]) -> None:
        """Makes the dataset a record, in one transaction."""
        self._send_record("PUT", record)

    def _send_record(self, method: str, record: Mapping[str, Any]) -> dict[str, Any]:
        try:
            return dict(self._send(method, "/record", **record).json())
        except ConfigError as error:
            raise UploadRefused(
                "this server has no nsync, or one that cannot make records; ask its operator to update, or upload the"
                " files without --record, --document, --doi and --publish"
            ) from error

    def _send(self, method: str, path: str = "", **fields: object) -> Any:
        return self._ask(method, path, json.dumps({**self._about, **fields}))


def _parts(files: DescribedFiles) -> list[DescribedFiles]:
    return [files[start : start + FILES_MAX] for start in range(0, len(files), FILES_MAX)]


def _missing(answer: Mapping[str, Any]) -> set[str]:
    return {f"{file['scope']}:{file['name']}" for file in answer.get("missing", ())}


def _last_line(content: bytes) -> dict[str, Any]:
    try:
        return dict(json.loads(content.splitlines()[-1]))
    except (IndexError, ValueError):  # the answer was cut
        return {}
