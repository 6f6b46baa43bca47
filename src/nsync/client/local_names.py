"""Gives each file of a download a path of its own within one folder (docs/reference/client.md).

A file gets the first of these paths that no other file wants, and that is no folder of another:

    in a collection                         asked for by itself
    COLLECTION/NAME, as Rucio stores it     SCOPE/NAME
    COLLECTION/WHOLE-NAME                   (Rucio keeps only the end of a name like /store/1/f)
    COLLECTION/SCOPE/WHOLE-NAME             (only if a file of another scope is in the way)
    COLLECTION/WHOLE-NAME~DIGEST            SCOPE/NAME~DIGEST

Any member can have written the names. So what has a meaning in a path is percent-encoded. On
Windows, so is all that it does not allow in a name.
"""

from __future__ import annotations

import hashlib
import re
import sys
import unicodedata
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple, Optional

from nsync.errors import NsyncError

FOLDER_BYTES_MAX = 255
"""Limits the name of a folder, as file systems do."""
PART = "~part"
"""Ends the path of a file until it is complete. No path of a file or folder ends so."""
FILE_BYTES_MAX = FOLDER_BYTES_MAX - len(PART)
"""Limits the name of a file, so that its part has a name too."""
DIGEST_CHARS = 16
"""Sets the length of the digest that keeps names apart: 64 bits, for millions of files."""
SUFFIX_CHARS_MAX = 10
"""Limits the suffix that stays at the end of a name with a digest, such as `.root`."""

_UNFIT = re.compile(r"[:\\]|(?<=/)/|/\Z|(?<![^/])\.\.(?![^/])|(?<![^/])\.\Z|~(?=(?i:part)(?![^/]))")
_UNFIT_ON_WINDOWS = re.compile(
    r"""
    [<>"|?*]
    | [.\ ]\Z                                   # Windows would drop it
    | ~(?=[0-9]{1,6}(\.[^.]{0,3})?\Z)           # as in LONGNA~1.TXT, the short name of another file
    | \A(?=(CON|CONIN\$|CONOUT\$|PRN|AUX|NUL|(COM|LPT)[0-9¹²³])\ *(\.|\Z)).     # a device
    """,
    re.VERBOSE | re.IGNORECASE,
)
_AS_RUCIO, _WHOLE, _IN_SCOPE, _DIGESTED = range(4)


class WantedFile(NamedTuple):
    """Names a file, and the collection for which it is fetched. That is None for a file that was
    asked for by itself."""

    did: str
    collection: Optional[str]
    true_name: str = ""
    """Stands in the path in place of its name."""


def local_paths(files: Sequence[WantedFile]) -> list[str]:
    """Returns a relative path for each file. Only equal DIDs get equal paths, and their order does
    not matter."""
    levels = bytearray(len(files))  # for each file, its row of the table in the header
    paths = [_path(file, _AS_RUCIO) for file in files]
    # A new path can clash with another file's, so this is repeated.
    while clashes := dict(_clashes(files, [folded(path) for path in paths])):
        movable = [index for index in clashes if levels[index] < _DIGESTED]
        if not movable:
            did = files[min(clashes)].did
            raise NsyncError(f"{did!r} cannot be given a unique local path; download it into another folder")
        for index in movable:
            is_other_scope = clashes[index]
            if levels[index] == _WHOLE and not is_other_scope:  # a folder for its scope would not help
                levels[index] = _DIGESTED
            else:
                levels[index] += 1
            paths[index] = _path(files[index], levels[index])
    return paths


def with_digest(name: str, of: str, bytes_max: int = FILE_BYTES_MAX) -> str:
    """Returns a name with the digest of a text before its suffix, shortened if it must be."""
    stem, dot, suffix = name.rpartition(".")
    stem, suffix = (stem, dot + suffix) if stem and len(suffix) <= SUFFIX_CHARS_MAX else (name, "")
    end = f"~{hashlib.sha256(of.encode(errors='surrogatepass')).hexdigest()[:DIGEST_CHARS]}{suffix}"
    return stem.encode()[: bytes_max - len(end.encode())].decode(errors="ignore") + end


def unfit_parts(name: str) -> list[str]:
    """Returns the parts of a name that this system does not allow as they are."""
    if sys.platform != "win32":
        return []
    return [part for part in name.split("/") if _UNFIT_ON_WINDOWS.search(part) or re.search(r"[:\\\x00-\x1f]", part)]


def folded(path: str) -> str:
    """Returns a path as the file system compares it. Those of macOS and Windows ignore the case."""
    if sys.platform in ("darwin", "win32"):
        return unicodedata.normalize("NFC", unicodedata.normalize("NFD", path).upper().casefold())
    return path


def _clashes(files: Sequence[WantedFile], paths: Sequence[str]) -> Iterator[tuple[int, bool]]:
    """Yields the index of each file that must move, and whether one of another scope is in its way.
    Of a file and a folder, the file moves."""
    first: dict[str, str] = {}
    scopes: dict[str, set[str]] = defaultdict(set)
    for file, path in zip(files, paths):
        if (other := first.setdefault(path, file.did)) != file.did:
            scopes[path].update(did.partition(":")[0] for did in (other, file.did))
    parents = {path.rpartition("/")[0] for path in paths}
    folders = {parent[: slash.start()] for parent in parents for slash in re.finditer("/", f"{parent}/")}
    return (
        (index, len(scopes.get(path, ())) > 1) for index, path in enumerate(paths) if path in scopes or path in folders
    )


def _path(file: WantedFile, level: int) -> str:
    """Returns the path of a file by one row of the table in the header."""
    scope, _, name = file.did.partition(":")
    name = file.true_name.lstrip("/") or name  # with all its folders, as in nsync://tree/
    folder = _parts(scope if file.collection is None else file.collection.partition(":")[2])
    if folder[0].startswith("."):  # it could be .ssh, if the download goes to the home directory
        folder[0] = f"%2E{folder[0][1:]}"
    *inner, last = _parts(name)
    if level == _DIGESTED:
        last = with_digest(last, file.did)
    elif file.collection is not None and level == _IN_SCOPE:
        inner = [*_parts(scope), *inner]
    elif file.collection is not None and level == _AS_RUCIO and name.startswith("/"):
        inner = []
    return "/".join([*(_short(part, FOLDER_BYTES_MAX) for part in (*folder, *inner)), _short(last, FILE_BYTES_MAX)])


def _parts(name: str) -> list[str]:
    """Returns the parts of a name. None of them is empty, `.` or `..`."""
    fit = _UNFIT.sub(lambda match: _encoded(match[0]), name)
    if not fit.isprintable():
        fit = "".join(char if char.isprintable() else _encoded(char) for char in fit)
    parts = [part for part in fit.removeprefix("/").split("/") if part != "."] if fit else ["%"]
    if sys.platform == "win32":
        return [_UNFIT_ON_WINDOWS.sub(lambda match: _encoded(match[0]), part) for part in parts]
    return parts


def _encoded(text: str) -> str:
    return "".join(f"%{byte:02X}" for byte in text.encode(errors="surrogatepass"))


def _short(name: str, bytes_max: int) -> str:
    return name if len(name.encode()) <= bytes_max else with_digest(name, name, bytes_max)
