"""Names the files of a record, and compares them with those that it has (ADR 59).

Its files are named as those of an import, with the name of the dataset as their base folder. So
each version of a folder has names of its own, and its document has what else readers need for the
true names.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, Optional

from nsync.client.upload.files import FileToUpload, UploadRefused
from nsync.client.upload.steps import OnUploadStep, with_checksums
from nsync.errors import some_of
from nsync.records.file_lists import ADDED
from nsync.records.true_names import MARK_CHARS, TrueNames, is_plain, name_for

NAME_CHARS_MAX = 240
"""Limits the name of a file. Rucio adds `.rucio.upload` at the storage, whose disks allow 255."""


class WithdrawnBytes:
    """Holds the sizes and checksums of withdrawn files, from an answer of the server."""

    def __init__(self, answer: Mapping[str, Any]) -> None:
        self._by_size: dict[int, list[Mapping[str, Any]]] = {}
        for content in answer.get("withdrawn", ()):
            self._by_size.setdefault(content["bytes"], []).append(content)

    def content_of(self, file: FileToUpload) -> Optional[dict[str, Any]]:
        """Returns the size and checksums of a file if a withdrawn one has them. Reads it only if
        one has its size."""
        if file.bytes not in self._by_size:
            return None
        local = {**file.checksums(), "bytes": file.bytes}
        return local if any(_is_same(content, local) for content in self._by_size[file.bytes]) else None

    def has(self, file: FileToUpload) -> bool:
        return self.content_of(file) is not None


class StoredFiles:
    """Holds what the dataset has before the upload, from the server's answer to a trial."""

    def __init__(self, scope: str, dataset: str, answer: Mapping[str, Any]) -> None:
        self.scope, self.dataset = scope, dataset
        self.described: Mapping[str, Mapping[str, Any]] = answer.get("files", {})
        """The true name, size and checksums of each DID."""
        self.former = set(answer.get("former", ()))
        """The DIDs that were detached. Their names stay taken."""
        self.why_fixed: Optional[str] = answer.get("why_fixed", "Give a new version another name")
        """Why no file can be replaced or removed, and what to do."""
        self.is_published: bool = answer.get("is_published", False)
        """Whether the dataset is PUBLIC or SUSPENDED."""
        self.dids: set[str] = set(answer["content"])
        self.is_shared: bool = answer.get("is_shared", False)
        """Whether other members get a file as soon as the dataset has it."""
        self._withdrawn = WithdrawnBytes(answer)

    def __contains__(self, file: object) -> bool:
        """Tells whether the dataset has the bytes of a file under its true name. Reads the file
        only if that name is taken."""
        assert isinstance(file, FileToUpload)
        return file.name in self._md5s and file.checksums()["md5"] in self._md5s[file.name]

    @cached_property
    def _md5s(self) -> dict[str, set[Optional[str]]]:
        """Returns the MD5s at each true name. An equal Adler-32 is no proof of equal bytes."""
        md5s: dict[str, set[Optional[str]]] = {}
        for file in self.described.values():
            md5s.setdefault(file["path"], set()).add(file["md5"])
        return md5s

    def is_withdrawn(self, file: FileToUpload) -> bool:
        """Tells whether a file would bring the bytes of a withdrawn one into the record."""
        content = self._withdrawn.content_of(file)
        return content is not None and self.did(self.name_of_content(file.name, content)) not in self.dids

    @cached_property
    def sizes(self) -> dict[str, int]:
        """Returns the size at each true name."""
        return dict(sorted((file["path"], file["bytes"] or 0) for file in self.described.values()))

    def name(self, path: str, prefix: str = "") -> str:
        """Returns the name of the DID for a true name."""
        return name_for(f"{self.dataset}/{path}", prefix, _fits, NAME_CHARS_MAX)

    def name_of_content(self, path: str, content: Mapping[str, Any]) -> str:
        """Returns the name of the DID for a size and checksums at a true name that is taken. A
        corrected name has no counter, so a repeated upload chooses the same."""
        first = self.name(path)
        if _is_same(self.described.get(self.did(first)), content):
            return first
        return self.name(path, f"{content['bytes']}-{content['md5'][:MARK_CHARS]}.")

    def did(self, name: str) -> str:
        return f"{self.scope}:{name}"


class RecordFiles:
    """Names the files of a record, and compares them with the stored ones. Reads only those whose
    first name is taken. Raises UploadRefused or OSError."""

    def __init__(self, files: Sequence[FileToUpload], stored: StoredFiles, progress: OnUploadStep) -> None:
        if unfit := [ascii(file.path) for file in files if not _is_unicode(file.name)]:
            raise UploadRefused(f"the name of {some_of(unfit)} is not valid UTF-8; rename it")
        self._stored = stored
        self.sizes = {file.name: file.bytes for file in files}
        """The size at each true name."""
        self.outside = {file.name: file.link for file in files if file.link}
        taken = [file for file in files if self._is_taken(file.name)]
        read = {file.name: file for file in with_checksums(taken, progress)}
        self.named = [self._named(read.get(file.name, file)) for file in files]
        """The files, with the names of their DIDs."""
        derived = TrueNames({ADDED: {"folder": f"{stored.dataset}/"}})
        self.paths = {
            named.name: file.name for named, file in zip(self.named, files) if derived.of(named.name) != file.name
        }
        """The true names that a reader could not derive."""
        self.leaving = sorted(stored.dids - {stored.did(file.name) for file in self.named})
        """The DIDs to detach."""
        self.has_new = any(stored.did(file.name) not in stored.dids for file in self.named)
        paths = {stored.described[did]["path"] if stored.described else did for did in self.leaving}
        self.replaced, self.removed = sorted(paths & self.sizes.keys()), sorted(paths - self.sizes.keys())

    def _is_taken(self, path: str) -> bool:
        first = self._stored.did(self._stored.name(path))
        return first in self._stored.described or first in self._stored.former or path in self._stored.sizes

    def _named(self, file: FileToUpload) -> FileToUpload:
        if file.known_checksums is None:
            return file._replace(name=self._stored.name(file.name))
        content = {**file.known_checksums, "bytes": file.bytes}
        return file._replace(name=self._stored.name_of_content(file.name, content))

    def refuse_changes(self, replace: bool) -> None:
        """Raises UploadRefused if files would leave, unless that is possible and wanted."""
        if not self.leaving or (replace and self._stored.why_fixed is None):
            return
        causes = []
        if self.removed:
            causes.append(f"has files that are not in this upload: {some_of(list(map(repr, self.removed)))}")
        if self.replaced:
            causes.append(f"exists with other content in {some_of(list(map(repr, self.replaced)))}")
        advice = self._stored.why_fixed or "With replace=True, the draft is updated to match these files"
        raise UploadRefused(f"{self._stored.did(self._stored.dataset)} {', and '.join(causes)}. {advice}")


def _is_same(stored: Optional[Mapping[str, Any]], local: Mapping[str, Any]) -> bool:
    return stored is not None and all(stored[key] in (None, value) for key, value in local.items())


def _fits(name: str) -> bool:
    return len(name) <= NAME_CHARS_MAX and is_plain(name)


def _is_unicode(name: str) -> bool:
    try:
        name.encode()
    except UnicodeEncodeError:
        return False
    return True
