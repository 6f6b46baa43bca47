"""Recognises the links and pointer files that Git LFS and git-annex put in the place of data
(docs/user/uploading.md#folders)."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Optional

FETCH_LFS, FETCH_ANNEX = "git lfs pull", "git annex get"

_OBJECTS = "/.git/annex/objects/"
_POINTERS = {
    FETCH_LFS: re.compile(rb"version https://(git-lfs|hawser)\.github\.com/spec/\S+\r?\n(ext-.*\n)*oid \w+:"),
    # Where a file system has no links, Git writes the target of a link into a file.
    FETCH_ANNEX: re.compile(rb"((\.\./)*\.git)?/annex/objects/\S+--.+\s*\Z"),
}
"""Matches the start of a pointer file, by the command that fetches its data."""


def command_to_fetch(content: bytes) -> Optional[str]:
    """Returns the command that replaces a pointer file by its data; None for any other file."""
    return next((command for command, pointer in _POINTERS.items() if pointer.match(content)), None)


def is_annexed(path: Path) -> bool:
    """Tells whether a path links directly into the annex of a repository in which it lies."""
    if not path.is_symlink():
        return False
    folder = path.parent.resolve()
    repository, objects, _ = Path(os.path.normpath(folder / path.readlink())).as_posix().partition(_OBJECTS)
    if not objects or not folder.is_relative_to(os.path.realpath(repository)):
        return False
    return Path(os.path.realpath(path)).is_relative_to(os.path.realpath(repository + objects))


def real_path(path: Path) -> Path:
    """Resolves a path that exists. An annexed file counts as lying where its link is."""
    while path.is_symlink() and not is_annexed(path):
        path = path.parent / path.readlink()
    return path.parent.resolve() / path.name if path.is_symlink() else path.resolve()
