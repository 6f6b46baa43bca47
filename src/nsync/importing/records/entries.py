"""Reads one entry of a record's list of files."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple, Optional

from nsync.core.namespace import fields
from nsync.importing.records.places import Places
from nsync.importing.writer.items import ImportedReplica
from nsync.records import addresses
from nsync.records.file_lists import is_index, is_on_demand, stated_name, whole_number
from nsync.wording import meant

_DIGITS = {"adler32": 8, "md5": 32}
_MISSPELT = {"alder32": "adler32"}
_OTHER_KINDS = re.compile("(sha|blake|crc|xxh)[a-z0-9_-]*")
"""Matches the checksums that exist, and that Rucio cannot hold."""
_SLIP = 0.85
"""From which likeness (difflib) a key is taken for a mistyped one."""
_SECRETS = re.compile(r"(?<=://)[^/]*(?=@)|(?<=\?).*", re.DOTALL)


class BadRecord(ValueError):
    """Says why a record is not imported."""


class FileEntry(NamedTuple):
    """Describes a file at one address."""

    path: str
    """Its path at the server."""
    bytes: int
    adler32: Optional[str]
    md5: Optional[str]
    replica: ImportedReplica
    rules: list[str]
    """The rules that were applied (`mapping.RULES`)."""
    name: Optional[str] = None
    """The name that its entry states."""


def read_entry(listed: Any, where: Places) -> FileEntry:
    """Reads an object with `uri`, `size` and `checksum`. Raises BadRecord."""
    if not isinstance(listed, dict) or not isinstance(uri := listed.get("uri"), str):
        raise BadRecord(f"its file {fields.show(listed)} has no 'uri'")
    try:
        address = addresses.parse(uri)
        if not address.path or address.path.endswith("/"):
            raise ValueError("is a folder")
        if (size := whole_number(listed.get("size"))) is None or size > fields.BYTES_MAX:
            raise ValueError(f"has the size {fields.show(listed.get('size'))}; write its bytes as a whole number")
        check_keys("", listed, "checksum")
        checksums, rule = _checksums(listed.get("checksum"))
        replica = where.replica(address)
    except ValueError as error:
        raise BadRecord(f"its file {fields.show(_SECRETS.sub('…', uri))} {error}") from error
    rules = [rule] if rule else []
    if is_on_demand(listed):
        replica = where.on_tape(replica)
        rules.append("on-demand")
    # An index is recognised by its address (`TrueNames.is_index`), so it keeps that name.
    name = None if is_index(listed) else stated_name(listed)
    return FileEntry(address.path, size, checksums.get("adler32"), checksums.get("md5"), replica, rules, name)


def check_keys(who: str, values: Mapping[str, Any], *wanted: str) -> None:
    """Raises BadRecord if a key is missing, and another one looks like it."""
    for key in (key for key in wanted if key not in values):
        if (typed := meant(key, values, _SLIP)) is not None:
            raise BadRecord(f"{who}has the key {typed!r} and not {key!r}; correct that, or add {key!r} as null")


def _checksums(listed: Any) -> tuple[dict[str, str], str]:
    """Returns the checksum by Rucio's name for it, and the rule that was applied."""
    if listed in (None, ""):
        return {}, "no-checksum"
    written, colon, digits = (part.strip().lower() for part in str(listed).partition(":"))
    if not colon or not isinstance(listed, str):
        raise ValueError(f"has the checksum {fields.show(listed)}; write its kind before it, as adler32:0a1b2c3d")
    if _OTHER_KINDS.fullmatch(written):
        return {}, "no-checksum"
    if (kind := _MISSPELT.get(written, written)) not in _DIGITS:
        raise ValueError(f"has a checksum of the unknown kind {fields.show(written)}; Rucio supports adler32 and md5")
    if not re.fullmatch(f"[0-9a-f]{{{1 if kind == 'adler32' else 32},{_DIGITS[kind]}}}", digits):
        raise ValueError(f"has the checksum {fields.show(listed)}; {kind} has {_DIGITS[kind]} hexadecimal digits")
    is_corrected = len(digits) < _DIGITS[kind] or kind != written
    return {kind: digits.zfill(_DIGITS[kind])}, "short-checksum" if is_corrected else ""
