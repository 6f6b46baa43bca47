"""Tells ROOT files by their names. ATLAS puts the number of the attempt after `.root`."""

from __future__ import annotations

from fnmatch import fnmatchcase

PATTERNS = "*.root,*.ROOT,*.root.[0-9],*.root.[0-9][0-9]"
"""The value of --filter-name for them. `*.root*` would also match `a.root.md5`."""


def is_root(path: str) -> bool:
    """Tells whether PATTERNS select a file."""
    return any(fnmatchcase(path, pattern) for pattern in PATTERNS.split(","))


def is_of_macos(path: str) -> bool:
    """Tells whether a file holds the attributes that macOS saves beside another. PATTERNS select
    `._a.root` too."""
    return path.rpartition("/")[2].startswith("._")
