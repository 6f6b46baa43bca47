"""Reads what the document of a record says about its files, and compares that with what it has.

A document can be any JSON. Nothing here raises an error: a value of another type says nothing.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple, Optional

from nsync.common.wording import counted, size
from nsync.records.relations import PART, relations_in

INDICES = "_file_indices"
"""The key under which the portal's API has the index files, with their entries."""
ADDED = "_nsync"
"""The key of what an import adds to a document (docs/operator/importing_records.md)."""
UNKNOWN_LENGTH = 100_000
"""The number of files that an upload states in its first request, before it has chosen them. It is
the greatest that servers accept, so they list all stored files. Released programs rely on it."""
OTHER_KINDS = re.compile("(sha|blake|crc|xxh)[a-z0-9_-]*")
"""Matches the checksums that exist, and that Rucio cannot store."""


class OtherChecksum(NamedTuple):
    """Holds a checksum that Rucio cannot store."""

    kind: str
    digits: str


def objects_in(value: Any, key: str) -> list[Mapping[str, Any]]:
    """Returns the objects in a list of an object."""
    entries = value.get(key) if isinstance(value, Mapping) else None
    return [entry for entry in entries if isinstance(entry, Mapping)] if isinstance(entries, list) else []


def object_in(value: Any, key: str) -> Mapping[str, Any]:
    """Returns an object within an object; an empty one if there is none."""
    inner = value.get(key) if isinstance(value, Mapping) else None
    return inner if isinstance(inner, Mapping) else {}


def whole_number(value: Any) -> Optional[int]:
    """Reads a whole number that is not negative, also from a text or as 12.0."""
    if isinstance(value, str) and re.fullmatch("[0-9]{1,20}", value.strip()):
        return int(value)
    is_whole = type(value) is int or (type(value) is float and value.is_integer() and value < 1 << 53)
    return int(value) if is_whole and 0 <= value < 10**20 else None


def index_files(document: Any) -> list[Mapping[str, Any]]:
    """Returns those of a record's `files` that are lists of files."""
    return [entry for entry in objects_in(document, "files") if is_index(entry)]


def is_index(entry: Mapping[str, Any]) -> bool:
    """Tells whether one of a record's `files` is a list of files."""
    return str(entry.get("type")).startswith("index.")


def has_indexes(document: Any) -> bool:
    """Tells whether a record has lists of files, in either form."""
    return bool(index_files(document) or objects_in(document, INDICES))


def is_expanded(document: Any) -> bool:
    """Tells whether an import has taken the files that the indexes list."""
    return object_in(document, ADDED).get("expanded") is True


def stated_name(entry: Mapping[str, Any]) -> Optional[str]:
    """Returns the name that the entry of a file states beside its address. The portal's API has
    both keys in its indexes, and there `key` is only a number after the name of the index."""
    return next((name for name in (entry.get("filename"), entry.get("key")) if isinstance(name, str) and name), None)


def other_checksum(entry: Mapping[str, Any]) -> Optional[OtherChecksum]:
    """Returns the checksum of a file if Rucio cannot store it, in a form that can be compared."""
    kind, _, digits = (part.strip().lower() for part in str(entry.get("checksum")).partition(":"))
    return OtherChecksum(re.sub("[_-]", "", kind), digits) if digits and OTHER_KINDS.fullmatch(kind) else None


def contradict(one: Optional[OtherChecksum], other: Optional[OtherChecksum]) -> bool:
    """Tells whether two checksums show that their files differ."""
    return one is not None and other is not None and one.kind == other.kind and one != other


def is_on_demand(entry: Mapping[str, Any]) -> bool:
    """Tells whether a file, or the distribution of a record, is only on tape."""
    return str(entry.get("availability")).replace(" ", "").lower() == "ondemand"


def shortfall(document: Any, files: int, files_bytes: int) -> Optional[str]:
    """Says what a record with so many files lacks, after the words "it has"; None if nothing."""
    stated, indexes = object_in(document, "distribution"), index_files(document)
    stated_files, stated_bytes = whole_number(stated.get("number_files")), whole_number(stated.get("size"))
    if stated_files is not None and files - len(indexes) >= stated_files:
        return None
    if is_expanded(document):  # the stated numbers are those of the data, without the index files
        files = max(0, files - len(indexes))
        files_bytes = max(0, files_bytes - _bytes_of(indexes))

    cause = _unexpanded_indexes(document, files)
    if cause is None:
        # Either stated number alone proves nothing: real records count the files within an archive,
        # or keep the size of an earlier version.
        if stated_files is None or stated_bytes is None or files >= stated_files or files_bytes >= stated_bytes:
            return None
        cause = _why_fewer_than_stated(document)
    if cause is None:
        return None

    if stated_files is None or files >= stated_files:
        return f"only a part of its data: {cause}"
    sizes = "" if stated_bytes is None else f" ({size(files_bytes)} of {size(stated_bytes)})"
    return f"{files} of {counted(stated_files, 'file')}{sizes}: {cause}"


def is_given_on_demand(document: Any) -> bool:
    """Tells whether a record says that its home gives files only on demand."""
    return is_on_demand(object_in(document, "distribution"))


def _bytes_of(entries: list[Mapping[str, Any]]) -> int:
    return sum(whole_number(entry.get("size")) or 0 for entry in entries)


def _unexpanded_indexes(document: Any, files: int) -> Optional[str]:
    """Says that a record lacks the files that its indexes list; None if it may have them."""
    if not has_indexes(document) or is_expanded(document) or files > len(objects_in(document, "files")):
        return None
    if indexes := index_files(document):
        return f"it holds {counted(len(indexes), 'index file')}, and the files listed there were not imported"
    return "the files that its indexes list were not imported"


def _why_fewer_than_stated(document: Any) -> Optional[str]:
    """Says why a record has less than it states; None if it has parts, whose sums it states."""
    if any(relation.kind == PART for relation in relations_in(document)):
        return None
    if is_given_on_demand(document):
        return "its owner provides the others only on demand"
    return "its description lists more than its owner has registered"
