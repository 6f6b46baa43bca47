"""Names the files of a record, and compares them with those that it has (ADR 59).

Its files are named as those of an import, with the name of the dataset as their base folder. So
each version of a folder has names of its own, and its document has what else readers need for the
true names. A version that shares files takes over the base folder of its predecessor, so that their
true names still follow from their DIDs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, Optional

from nsync.client.upload.files import FileToUpload, UploadRefused
from nsync.client.upload.steps import OnUploadStep, with_checksums
from nsync.client.upload.unchanged_files import UnchangedFiles
from nsync.client.upload.withdrawn_bytes import Original, WithdrawnBytes
from nsync.errors import some_of
from nsync.records.file_lists import ADDED
from nsync.records.true_names import MARK_CHARS, TrueNames, is_plain, mark_of, name_for
from nsync.records.versions import is_own_file

NAME_CHARS_MAX = 240
"""Limits the name of a file. Rucio adds `.rucio.upload` at the storage, whose disks allow 255."""
LISTED_FILES_MAX = 1000
"""Limits a version whose document lists the true names of its own files. In a larger one they
might not fit, so each name begins with the hash from which readers derive it."""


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
        self.shared: set[str] = set(answer.get("shared", ()))
        """The DIDs that it has from an older version."""
        self.own_paths = {file["path"] for did, file in self.described.items() if did not in self.shared}
        """The true names of the others."""
        self.is_shared: bool = answer.get("is_shared", False)
        """Whether other members get a file as soon as the dataset has it."""
        self.is_version = "folder" in answer
        self.folder: str = answer.get("folder", f"{dataset}/")
        """The base folder of the true names."""
        self.derived = TrueNames({ADDED: {"folder": self.folder}})
        older = answer.get("predecessor", {})
        self.older: Mapping[str, Mapping[str, Any]] = older.get("files", {})
        """The files of the predecessor, each also with `why_not` if it cannot be shared."""
        self.has_hashed_names = False
        self.withdrawn = WithdrawnBytes(answer, older)
        self._public_md5s = {
            file["md5"] for file in self.older.values() if older.get("is_public") and not file["why_not"]
        }

    def __contains__(self, file: object) -> bool:
        """Tells whether the dataset has the bytes of a file under its true name. Reads the file
        only if that name is taken."""
        assert isinstance(file, FileToUpload)
        return file.name in self._md5s and file.checksums()["md5"] in self._md5s[file.name]

    def has_only(self, file: FileToUpload) -> bool:
        """Tells whether the dataset has these bytes, and no others, at the file's true name."""
        return self._md5s.get(file.name) == {file.checksums()["md5"]}

    @cached_property
    def _md5s(self) -> dict[str, set[Optional[str]]]:
        """Returns the MD5s at each true name. An equal Adler-32 is no proof of equal bytes."""
        md5s: dict[str, set[Optional[str]]] = {}
        for file in self.described.values():
            md5s.setdefault(file["path"], set()).add(file["md5"])
        return md5s

    def original_of(self, file: FileToUpload) -> Optional[Original]:
        """Returns the withdrawn file whose bytes a file would bring into the record, or publish."""
        if (original := self.withdrawn.original_of(file)) is None:
            return None
        content = {**file.checksums(), "bytes": file.bytes}
        did = self.did(self.name_of_content(file.name, content))
        if self.is_published and did in self.dids:
            return None
        if "within" in original:
            return None if content["md5"] in self._public_md5s else original
        # The server refuses to publish the withdrawn DID itself, whatever --include says.
        return None if did in self.dids and original.get("did", did) == did else original

    @cached_property
    def sizes(self) -> dict[str, int]:
        """Returns the size at each true name."""
        return dict(sorted((file["path"], file["bytes"] or 0) for file in self.described.values()))

    def name(self, path: str, prefix: str = "") -> str:
        """Returns the name of the DID for a true name."""
        if self.has_hashed_names:
            hashed = f"{mark_of(self.folder + path)}.{name_for(f'{self.dataset}/{path}')}"
            if _fits(prefix + hashed) and self.derived.of(hashed) == path:
                return prefix + hashed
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
    first name is taken, or that may be shared. Raises UploadRefused or OSError."""

    def __init__(
        self, files: Sequence[FileToUpload], stored: StoredFiles, predecessor: Optional[str], progress: OnUploadStep
    ) -> None:
        if unfit := [ascii(file.path) for file in files if not _is_unicode(file.name)]:
            raise UploadRefused(f"the name of {some_of(unfit)} is not valid UTF-8; rename it")
        self._stored = stored
        stored.has_hashed_names = len(files) > LISTED_FILES_MAX and stored.folder != f"{stored.dataset}/"
        self.sizes = {file.name: file.bytes for file in files}
        """The size at each true name."""
        self.outside = {file.name: file.link for file in files if file.link}
        sizes = {file["bytes"] for file in stored.older.values()}
        to_read = [
            file for file in files if self._is_taken(file.name) or file.name in stored.sizes or file.bytes in sizes
        ]
        read = {file.name: file for file in with_checksums(to_read, progress)}
        # A draft follows the predecessor that is named. Any other version keeps what it has.
        kept = stored.described if stored.is_version and stored.why_fixed is not None else {}
        own = {file.name: self._named(read.get(file.name, file)) for file in files}
        self.unchanged = UnchangedFiles(read, kept, stored.older, {file.name: path for path, file in own.items()})
        self.named: list[FileToUpload] = []
        """The files to store or to attach, with the names of their DIDs."""
        self.dids: dict[str, str] = {}
        """The DID at each true name."""
        self.shared: list[str] = []
        """The true names of the files that an older version has too."""
        for path, file in own.items():
            self._add(path, file, predecessor)
        names = {did.partition(":")[2]: path for path, did in self.dids.items()}
        self.paths = {name: path for name, path in names.items() if stored.derived.of(name) != path}
        """The true names that a reader could not derive."""
        self.leaving = sorted(stored.dids.difference(self.dids.values()))
        """The DIDs to detach."""
        self.has_new = not stored.dids.issuperset(self.dids.values())
        paths = {stored.described[did]["path"] if stored.described else did for did in self.leaving}
        if self.shared or stored.shared:  # with another predecessor, the same bytes get another DID
            paths = {path for path in paths if path not in read or not stored.has_only(read[path])}
        self.replaced, self.removed = sorted(paths & self.sizes.keys()), sorted(paths - self.sizes.keys())
        self.differences = self.unchanged.differences(self.dids) if stored.older else {}
        """How each true name differs from the predecessor."""

    def _add(self, path: str, own: FileToUpload, predecessor: Optional[str]) -> None:
        stored = self._stored
        self.dids[path] = did = self.unchanged.dids.get(path, stored.did(own.name))
        if did == stored.did(own.name):
            self.named.append(own)
            return
        scope, _, name = did.partition(":")
        if not is_own_file(stored.did(stored.dataset), did, path):
            self.shared.append(path)
        if did not in stored.dids or (did in stored.older and stored.older[did]["why_not"] is None):
            assert predecessor is not None
            self.named.append(own._replace(name=name, shared=(scope, predecessor)))

    def _is_taken(self, path: str) -> bool:
        first = self._stored.did(self._stored.name(path))
        return first in self._stored.described or first in self._stored.former or path in self._stored.own_paths

    def _named(self, file: FileToUpload) -> FileToUpload:
        if not self._is_taken(file.name):
            return file._replace(name=self._stored.name(file.name))
        content = {**file.checksums(), "bytes": file.bytes}
        return file._replace(name=self._stored.name_of_content(file.name, content))

    def refuse_changes(self, replace: bool) -> None:
        """Raises UploadRefused if files would leave, unless that is possible and wanted."""
        is_wanted = replace or not (self.removed or self.replaced)
        if not self.leaving or (is_wanted and self._stored.why_fixed is None):
            return
        causes = []
        if self.removed:
            causes.append(f"has files that are not in this upload: {some_of(list(map(repr, self.removed)))}")
        if self.replaced:
            causes.append(f"exists with other content in {some_of(list(map(repr, self.replaced)))}")
        if not causes:
            causes.append("has the same content, but with another predecessor")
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
