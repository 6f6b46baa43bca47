"""Names the DID of a file after its path, for imports and uploads (ADR 41). `true_names` finds the
path again."""

from __future__ import annotations

import re
from collections.abc import Callable

from nsync.records.true_names import SLASH, mark_of

NAME_CHARS_MAX = 250
"""The width of Rucio's own schema."""


def is_plain(name: str) -> bool:
    """Tells whether a name has only what Rucio's own schema allows."""
    return len(name) <= NAME_CHARS_MAX and re.fullmatch("[A-Za-z0-9][A-Za-z0-9._/-]*", name) is not None


def name_for(
    path: str, prefix: str = "", is_allowed: Callable[[str], bool] = is_plain, chars_max: int = NAME_CHARS_MAX
) -> str:
    """Returns the name of the DID for a path: the path with SLASH for each slash. Rucio's client
    makes no folders for a name, and some schemas refuse slashes.

    If that name is not allowed, or another path could have it too, a hash of the path stands before
    as much of its end as fits into `chars_max`.
    """
    name = path.replace("/", SLASH)
    if not re.search("[-/]{2}", path) and is_allowed(prefix + name):
        return prefix + name
    start = f"{prefix}{mark_of(path)}."
    return start + re.sub("[^A-Za-z0-9._-]", "_", name)[len(start) - chars_max :]
