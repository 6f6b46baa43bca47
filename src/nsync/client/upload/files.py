"""Finds the files of an upload, and gives each its name (docs/user/uploading.md).

A file that is named gets its own name. A file in a folder gets the name of the folder, and its path
from there: `/data/run1` gives `run1/raw/a.root`.
"""

# A Path takes ten times the memory of a text, and `resolve` would follow links.
# ruff: noqa: PTH100, PTH110, PTH112, PTH113, PTH114, PTH116, PTH118, PTH119, PTH123, PTH208

from __future__ import annotations

import hashlib
import os
import stat
import zlib
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple, Optional, Union

from rucio.common.exception import InvalidObject

from nsync.client.upload import pointers
from nsync.client.upload.choice import FileChoice
from nsync.client.upload.choice import OnSkipped as OnSkipped
from nsync.errors import NsyncError
from nsync.records import secret_files
from nsync.records.doubts import Doubt, File, Kind, doubt_about

FILES_MAX = 100_000
"""Limits the files of an upload. The server registers them in one transaction."""
SMALL_BYTES = 1 << 20
"""Limits a small file. One of this size takes less than a round trip at 100 Mbit/s."""
READ_BYTES = 1 << 20
"""How much of a file is in memory at a time."""


class UploadRefused(NsyncError, InvalidObject):  # type: ignore[misc]  # Rucio has no types
    """Reports files that cannot be uploaded as they are."""

    def __str__(self) -> str:
        return str(self.args[0])


class FileToUpload(NamedTuple):
    """Holds a file as it was found."""

    name: str
    path: str
    bytes: int
    changed_ns: int
    inner: str = ""
    """Its path below the folder that was named."""
    secret: Optional[tuple[str, str]] = None
    """The name of the file or of a folder above it that looks like a secret, and the kind."""
    link: Optional[str] = None
    """The target of a link that leaves the folder, or that leads to a hidden file."""
    missed_by: Optional[str] = None
    """A pattern of --exclude that matches it except for its capitals."""
    known_checksums: Optional[dict[str, Any]] = None
    shared: Optional[tuple[str, str]] = None
    """If an older version of the record has this file: the scope of the file, and that version."""
    withdrawn: Optional[str] = None
    """Says of which withdrawn file it has the bytes."""
    target: Optional[Path] = None
    """The real path to which a link leads, unless that is an annexed file's own content."""
    fetched_by: Optional[str] = None
    """If it is only a pointer: the command that fetches its data."""

    def did_in(self, scope: str) -> str:
        """Returns its DID in an upload to this scope. A shared file keeps its own."""
        return f"{scope if self.shared is None else self.shared[0]}:{self.name}"

    def checksums(self) -> dict[str, Any]:
        """Returns the checksums that Rucio keeps. Reads the whole file, once."""
        if self.known_checksums is not None:
            self.check_unchanged()
            return self.known_checksums
        adler32, md5 = zlib.adler32(b""), hashlib.md5(usedforsecurity=False)
        with open(self.path, "rb") as file:
            while chunk := file.read(READ_BYTES):
                adler32 = zlib.adler32(chunk, adler32)
                md5.update(chunk)
        self.check_unchanged()
        return {"adler32": f"{adler32:08x}", "md5": md5.hexdigest()}

    def check_unchanged(self) -> None:
        """Raises UploadRefused if the file was written since it was found."""
        now = os.stat(self.path)
        if (now.st_size, now.st_mtime_ns) != (self.bytes, self.changed_ns):
            raise UploadRefused(f"{self.path!r} has changed during the upload; run it again when the file is complete")


class FoundFiles(NamedTuple):
    """Holds all that the named paths have, except what --exclude leaves out."""

    files: list[FileToUpload]
    """The files, ordered by name."""
    unfit: dict[str, str]
    """The kind of each path that Rucio cannot store."""
    choice: FileChoice
    doubts: list[Doubt]
    """The links that are not among the files, and that --skip must not leave out."""


def find(paths: Iterable[Union[str, Path]], choice: FileChoice, is_record: bool = False) -> FoundFiles:
    """Walks the named files and folders. Raises UploadRefused or OSError."""
    tops = list(map(str, paths))
    is_the_record = is_record and len(tops) == 1  # whatever the folder is called here
    prefixes = {top: "" if is_the_record else f"{name_of(top)}/" for top in tops if os.path.isdir(top)}
    for top in tops:
        os.stat(top)  # what is named must exist
        choice.add_top(top, shown=prefixes.get(top, name_of(top)))
    _refuse_nested(tops, prefixes)
    search, by_name, plain_count = _Search(choice, prefixes), dict[str, FileToUpload](), 0
    for top in tops:
        for file in search.files(top, prefixes.get(top, "")):
            if (other := by_name.setdefault(file.name, file)) is not file:
                raise UploadRefused(
                    f"{other.path!r} and {file.path!r} would both be named {file.name!r}; upload a folder above them"
                )
            if file.secret is None and "/." not in f"/{file.name}":  # any other may yet be skipped
                plain_count += 1
                refuse_too_many(plain_count)
    missed = choice.missed_by_capitals(file.inner for file in by_name.values())
    files = [file._replace(missed_by=missed[file.inner]) if file.inner in missed else file for file in by_name.values()]
    return FoundFiles(sorted(files), search.unfit, choice, search.doubts)


def _refuse_nested(tops: Iterable[str], folders: Iterable[str]) -> None:
    """Raises UploadRefused for a named path within a named folder. A shell makes these of a pattern
    without quotes, whose further matches would then be uploaded twice instead of never."""
    by_real_path = {Path(folder).resolve(): folder for folder in folders}
    for top in tops if by_real_path else ():
        parent = Path(os.path.abspath(top)).parent.resolve()
        for above in (parent, *parent.parents):
            if above in by_real_path and by_real_path[above] != top:
                raise UploadRefused(
                    f"{top!r} is given together with its folder {by_real_path[above]!r}, and would be uploaded twice."
                    " If it comes from a pattern, put that in quotes, as in --exclude '*.log'"
                )


def refuse_too_many(count: int) -> None:
    """Raises UploadRefused for more files than one upload can have."""
    if count > FILES_MAX:
        raise UploadRefused(f"these are more than {FILES_MAX} files; split them into several uploads")


def name_of(path: Union[str, Path]) -> str:
    """Returns the name that a named file or folder has in Rucio."""
    return os.path.basename(os.path.abspath(path))


def is_visible(name: str, secret: Optional[tuple[str, str]]) -> bool:
    """Tells whether neither a file's name nor a folder above it is hidden or secret."""
    return doubt_about(File(name)) is None and (secret is None or secret[0] == name)


def doubt_about_link(name: str, target: Path) -> Doubt:
    """Returns the doubt about a visible link into what the upload leaves out."""
    otherwise = "put a copy in its place" if target.is_dir() else "to --include"
    remedy = f"give the link's path to --exclude, or {otherwise} if anybody may have these data"
    return Doubt(Kind.LINK, name, f"{name!r} is a link to {str(target)!r}, which is not uploaded; {remedy}")


def doubt_about_pointer(name: str, command: str) -> Doubt:
    """Returns the doubt about a file whose data this command would fetch."""
    remedy = f"fetch the data with '{command}' in its repository, or leave the file out with --exclude"
    return Doubt(Kind.INCOMPLETE, name, f"{name!r} is only a pointer to its data; {remedy}")


class _Search:
    """Walks folders, and notes the kind of each path that is unfit."""

    def __init__(self, choice: FileChoice, folders: Iterable[str]) -> None:
        self._choice, self._folders = choice, {Path(folder).resolve() for folder in folders}
        self.unfit: dict[str, str] = {}
        self.doubts: list[Doubt] = []

    def files(self, top: str, prefix: str) -> Iterator[FileToUpload]:
        """Yields the files at and below a path. Their names begin with `prefix`."""
        # A secret folder passes its name and kind down, so that it is reported once.
        waiting: list[tuple[str, str, Optional[tuple[str, str]]]]
        waiting = [(top, "" if os.path.isdir(top) else name_of(top), None)]
        while waiting:
            path, inner, secret = waiting.pop()
            is_folder = os.path.isdir(path) and (path == top or not os.path.islink(path))
            inner += "/" if inner and is_folder else ""
            if self._choice.excludes(top, path, inner):
                continue
            children = sorted(os.listdir(path), reverse=True) if is_folder else []
            name, is_in_secret = prefix + inner, secret is not None
            content = None if is_in_secret else _small_content(path)
            if not is_in_secret and (kind := _secret_at(Path(path), children, content, is_named=path == top)):
                secret = (name.rstrip("/"), kind)
            if children:
                waiting += [(os.path.join(path, child), inner + child, secret) for child in children]
            elif (kind := _why_unfit(path)) is None:
                status, fetched_by = os.stat(path), pointers.command_to_fetch(content or b"")
                file = FileToUpload(name, path, status.st_size, status.st_mtime_ns, inner, secret)
                yield from self._with_target(file._replace(fetched_by=fetched_by), is_named=path == top)
            elif pointers.is_annexed(Path(path)) and is_visible(name, secret):
                self.doubts.append(doubt_about_pointer(name, pointers.FETCH_ANNEX))
            elif os.path.isdir(path) and is_visible(name, secret) and (target := self._target_left_out(path)):
                self.doubts.append(doubt_about_link(name, target))
            elif not is_in_secret:
                self.unfit[path] = kind

    def _with_target(self, file: FileToUpload, is_named: bool) -> Iterator[FileToUpload]:
        """Yields a file with its target, unless it is a link that brings in what is excluded."""
        if not os.path.islink(file.path) or pointers.is_annexed(Path(file.path)):
            yield file
            return
        target = pointers.real_path(Path(file.path))
        if not self._choice.excludes_target(target) or self._choice.spells_out(file.name, file.inner):
            yield file._replace(target=target, link=self._doubtful_target(file.path, target, is_named))
        elif is_visible(file.name, file.secret):
            self.doubts.append(doubt_about_link(file.name, target))
        else:
            self._choice.report_excluded(file.path)

    def _target_left_out(self, path: str) -> Optional[Path]:
        """Returns the folder to which a link leads, if that is excluded, or is a hidden or secret
        one within a named folder."""
        if not os.path.islink(path):
            return None
        target = Path(path).resolve()
        inners = (target.relative_to(above).as_posix() for above in self._folders.intersection(target.parents))
        is_left_out = self._choice.excludes_target(target) or not all(is_visible(inner, None) for inner in inners)
        return target if is_left_out else None

    def _doubtful_target(self, path: str, target: Path, is_named: bool) -> Optional[str]:
        """Returns the target of a link, unless that is a visible file of a named folder. A shell
        turns `muons/*` into named files, whose folder is the one they lie in."""
        own_folder = Path(path).parent.resolve() if is_named else None
        for above in target.parents:
            if above in self._folders or above == own_folder:
                return str(target) if any(map(secret_files.is_hidden, target.relative_to(above).parts)) else None
        return str(target)


def _small_content(path: str) -> Optional[bytes]:
    """Returns the bytes of a file that is small enough to be searched."""
    is_small = os.path.isfile(path) and os.stat(path).st_size <= secret_files.CONTENT_BYTES_MAX
    return Path(path).read_bytes() if is_small and os.access(path, os.R_OK) else None


def _secret_at(path: Path, children: Collection[str], content: Optional[bytes], is_named: bool) -> Optional[str]:
    """Returns the kind of secret that a path seems to be. A link, and a path that the user has
    named, are also judged by where they really are."""
    real = pointers.real_path(path) if (is_named or path.is_symlink()) and os.path.exists(path) else Path(path.name)
    for name in (path.name, *real.parts):
        if kind := secret_files.by_name(name):
            return kind
    if content is None:
        return secret_files.by_children(children)
    return next(filter(None, (secret_files.by_content(name, content) for name in {path.name, real.name})), None)


def _why_unfit(path: str) -> Optional[str]:
    """Judges a path that has nothing below it to walk."""
    is_link = os.path.islink(path)
    if is_link and not os.path.exists(path):
        return "broken link"
    mode = os.stat(path).st_mode
    if stat.S_ISDIR(mode):  # a link may lead in a circle, or to a whole other disk
        return "link to a folder" if is_link else "empty folder"
    return None if stat.S_ISREG(mode) else "special file"
