"""Names the DID of a file after its path, and after its content if that was corrected (ADR 41)."""

from __future__ import annotations

import re

from nsync.importing.writer.items import ImportedFile
from nsync.records.true_names import SLASH, mark_of
from nsync.rucio_bridge.host.naming_rules import is_valid, name_problem

NAME_CHARS_MAX = 250
"""The width of Rucio's own schema."""


def file_name(path: str, prefix: str = "") -> str:
    """Returns the name of the DID for a path: the path with SLASH for each slash. Rucio's client
    makes no folders for a name, and some schemas refuse slashes.

    If Rucio refuses that name, or another path could have it too, a hash of the path stands before
    as much of its end as fits.
    """
    name = path.replace("/", SLASH)
    if not re.search("[-/]{2}", path) and _is_taken(prefix + name):
        return prefix + name
    start = f"{prefix}{mark_of(path)}."
    return start + re.sub("[^A-Za-z0-9._-]", "_", name)[len(start) - NAME_CHARS_MAX :]


def corrected_name(path: str, file: ImportedFile) -> str:
    """Returns the name for a path whose first name stands for other content. It has no counter, so
    a restored database chooses the same."""
    return file_name(path, f"{file.bytes}-{file.adler32 or file.md5 or ''}.")


def _is_taken(name: str) -> bool:
    is_plain = re.fullmatch("[A-Za-z0-9][A-Za-z0-9._/-]*", name) is not None or is_valid("name", name)
    return is_plain and name_problem("name", name) is None
