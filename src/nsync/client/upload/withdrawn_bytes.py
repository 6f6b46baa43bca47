"""Recognises the copies of withdrawn files by their sizes and checksums (R9.9)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from shlex import quote
from typing import Any, Optional

from nsync.client.upload.choice import escaped
from nsync.client.upload.files import FileToUpload
from nsync.client.upload.requests import UploadRequests
from nsync.records.same_bytes import SameBytes, content_of

Original = Mapping[str, Any]
"""A withdrawn file: its size and checksums, its `did`, and unless it was withdrawn by name, the
collection `within` which it has left."""


class WithdrawnBytes:
    """Holds the withdrawn files from answers of the server."""

    def __init__(self, *answers: Mapping[str, Any]) -> None:
        self._asks_sizes = any(answer.get("asks_sizes") for answer in answers)
        self._told = [file for answer in answers for file in answer.get("withdrawn", ())]
        self._index()

    def _index(self) -> None:
        # Of equal files, one that was named counts.
        last_first = sorted(self._told, key=_rank, reverse=True)
        self._originals = SameBytes({content_of(file): file for file in last_first}.items())

    def ask(self, server: UploadRequests, sizes: Iterable[int]) -> None:
        """Adds the withdrawn files of other datasets. They can be many, so the server tells them
        only for the sizes at hand."""
        if self._asks_sizes:
            self._told += server.withdrawn(set(sizes) - {0})
            self._index()

    def original_of(self, file: FileToUpload) -> Optional[Original]:
        """Returns a withdrawn file with these bytes, if possible one that was named. Reads `file`
        only if one has its size."""
        if not self._originals.has((file.bytes, None, None)):
            return None
        return self.like({**file.checksums(), "bytes": file.bytes})

    def like(self, described: Mapping[str, Any]) -> Optional[Original]:
        """Does the same for a size and checksums, of which some may be None."""
        return min(self._originals.fitting(content_of(described)), key=_rank, default=None)


def _rank(original: Original) -> tuple[bool, str]:
    return "within" in original, original["did"]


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
