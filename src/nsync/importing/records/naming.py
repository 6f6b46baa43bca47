"""Names the DID of a file after its path, and after its content if that was corrected (ADR 41)."""

from __future__ import annotations

from nsync.importing.writer.items import ImportedFile
from nsync.records.file_names import is_plain, name_for
from nsync.rucio_access.host.naming_rules import is_valid, name_problem


def file_name(path: str, prefix: str = "") -> str:
    """Returns the name of the DID for a path, by the schema of this Rucio."""
    return name_for(path, prefix, _is_taken)


def corrected_name(path: str, file: ImportedFile) -> str:
    """Returns the name for a path whose first name stands for other content. It has no counter, so
    a restored database chooses the same."""
    return file_name(path, f"{file.bytes}-{file.adler32 or file.md5 or ''}.")


def _is_taken(name: str) -> bool:
    return (is_plain(name) or is_valid("name", name)) and name_problem("name", name) is None
