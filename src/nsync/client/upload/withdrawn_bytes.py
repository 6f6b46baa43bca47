"""Recognises the copies of withdrawn files by their sizes and checksums (R9.9)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from shlex import quote
from typing import Any, Optional

from nsync.client.upload.choice import escaped
from nsync.client.upload.files import FileToUpload
from nsync.client.upload.requests import UploadRequests
from nsync.records.doubts import has_checksums_of

Original = Mapping[str, Any]
"""A withdrawn file: its size and checksums, its `did`, and unless it was withdrawn by name, the
collection `within` which it has left."""


class WithdrawnBytes:
    """Holds the withdrawn files from answers of the server."""

    def __init__(self, *answers: Mapping[str, Any]) -> None:
        self._by_size: dict[int, list[Original]] = {}
        self._asks_sizes = any(answer.get("asks_sizes") for answer in answers)
        self._add(file for answer in answers for file in answer.get("withdrawn", ()))

    def _add(self, files: Iterable[Original]) -> None:
        for file in files:
            self._by_size.setdefault(file["bytes"], []).append(file)

    def ask(self, server: UploadRequests, sizes: Iterable[int]) -> None:
        """Adds the content of withdrawn collections. It can be large, so the server tells it only
        for the sizes at hand."""
        if self._asks_sizes:
            self._add(server.withdrawn(set(sizes) - {0}))

    def original_of(self, file: FileToUpload) -> Optional[Original]:
        """Returns a withdrawn file with these bytes, if possible one that was named. Reads `file`
        only if one has its size."""
        return self.with_content(file.bytes, file.checksums()) if file.bytes in self._by_size else None

    def with_content(self, size: int, checksums: Mapping[str, Any]) -> Optional[Original]:
        """Does the same for a size and checksums, of which some may be None."""
        same = (old for old in self._by_size.get(size, ()) if has_checksums_of(checksums, old))
        return min(same, key=lambda old: ("within" in old, old["did"]), default=None)


def marked(file: FileToUpload, original: Optional[Original]) -> FileToUpload:
    """Returns the file with its doubt. Only the mere content of a collection may be harmless."""
    if original is None:
        return file
    if "within" not in original:
        return file._replace(withdrawn=f"has the bytes of the withdrawn {original['did']}")
    return file._replace(
        withdrawn=f"has the bytes of {original['did']}, which was withdrawn with {original['within']}; if anybody may"
        f" have it, add --include {quote('/' + escaped(file.inner or file.name))}"
    )
