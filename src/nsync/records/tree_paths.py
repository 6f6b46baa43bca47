"""Spells the paths of `nsync://tree/RECORD/PATH`, and arranges a record's files in folders.

RECORD can have slashes, so only a server can tell where it ends. If they are written %2F, the first
guess is right (docs/reference/client.md).
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple
from urllib.parse import quote, unquote

PREFIX = "tree/"
"""Begins no DID, since a scope has no slash, and neither a DOI nor a record id."""


class TreePath(NamedTuple):
    """Holds the parts of a path."""

    root: str
    """The path of the record's own folder, as it was written."""
    record: str
    inner: str
    """The path below the root; empty for the root itself."""


def readings(path: str) -> Iterator[TreePath]:
    """Yields each way to divide a path that begins with PREFIX, the shortest record first."""
    for end in re.compile(r"(?<=[^/])(?:/+|\Z)").finditer(path, len(PREFIX)):
        root = path[: end.start()]
        yield TreePath(root, unquote(root.removeprefix(PREFIX)), path[end.end() :])


def url_of(did: str, inner: str) -> str:
    """Returns the URL of a path in a record."""
    return f"nsync://{PREFIX}{quote(did, safe=':')}/{inner}"


def _fits(path: str) -> bool:
    """Tells whether a path has one meaning, and stays in the folder to which it is copied."""
    return "\\" not in path and {"", ".", ".."}.isdisjoint(path.split("/"))


class FileTree:
    """Arranges files, given each DID with each of its true names. A file whose name does not fit,
    or is that of another file or of a folder, stands at the top under its percent-encoded DID."""

    def __init__(self, true_names: Iterable[tuple[str, str]]) -> None:
        self.dids: dict[str, str] = {}
        """The DID at each path."""
        self.children: dict[str, set[str]] = {"": set()}
        """The paths directly in each folder."""
        paths = {(did, name.lstrip("/")) for did, name in true_names}
        uses = Counter(path for _, path in paths if _fits(path))
        folders = {folder for path in uses for folder in _folders_above(path)}
        for did, path in sorted(paths):
            if uses[path] != 1 or path in folders:
                path = quote(did, safe="")
                while path in uses or path in folders or path in self.dids:
                    path += "~"
            self._add(path, did)

    def _add(self, path: str, did: str) -> None:
        self.dids[path] = did
        child = path
        for folder in _folders_above(path):
            self.children.setdefault(folder, set()).add(child)
            child = folder


def _folders_above(path: str) -> Iterator[str]:
    """Yields the folders that contain a path: the nearest first, and the root last."""
    while path:
        path = path.rpartition("/")[0]
        yield path
