"""Encodes and decodes the result of checking one public dataset at one RSE (R7.12).

It is a field of the RSE, so only the instance of that RSE can state it, and it needs no grant.
nsync 0.2.0 stores it unread. It is not checked on arrival: a value of another form has no effect.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, NamedTuple, Optional

from nsync.core.namespace import codec, fields
from nsync.core.namespace.keys import Attribute, Did, Rse, key_bytes

PREFIX = "check."
"""Begins the name of the field. The digest of the dataset's name follows, since a name can be
longer than a field's."""
DIGEST_BYTES = 16

MISSING, DAMAGED, UNREADABLE = "missing", "damaged", "unreadable"
BY_CHECKSUM, BY_READING = "checksum", "read"

BAD_MAX = 200
"""How many bad files a result names. It counts all."""
VALUE_BYTES_MAX = 50_000
"""How large a result may be. A field has room for 60 000 bytes."""
TIME_MS_MAX = 253_370_764_800_000
"""The latest time that a result may have: the year 9999, after which Python has no dates."""


class BadFile(NamedTuple):
    """Names a file that was found missing, damaged or unreadable."""

    scope: str
    name: str
    finding: str
    declared: bool
    """Tells whether it was declared bad in Rucio. The state of its replica then says the rest."""
    also_bad: tuple[tuple[str, str], ...] = ()
    """The instance and RSE of each replica of others that was found bad too."""


class SignedCheck(NamedTuple):
    """What an instance has found of one dataset at one of its RSEs."""

    scope: str
    name: str
    checked_ms: int
    method: str
    """BY_READING if all bytes were read, or else BY_CHECKSUM."""
    files: int
    """How many files were checked, right or bad."""
    bytes: int
    bad_files: int = 0
    undeclared: int = 0
    """How many of the bad files Rucio still has as AVAILABLE."""
    bad: tuple[BadFile, ...] = ()
    """Names the first bad files, the undeclared ones before the others."""
    is_opened: bool = False
    """Tells whether each right file has sent at least one byte. nsync 0.3.0 does not say so:
    BY_CHECKSUM it asked only the name space of the storage, which outlives a lost disk."""
    unreadable: int = 0
    """How many of the bad files are UNREADABLE."""


def digest_of(did: Did) -> str:
    """Returns what stands for a dataset in the name of the field."""
    return blake2b(key_bytes(did), digest_size=DIGEST_BYTES).hexdigest()


def result_key(rse: Rse, did: Did) -> Attribute:
    """Returns the key of the result for a dataset at an RSE."""
    return Attribute(rse, PREFIX + digest_of(did))


def digest_in(key: Any, prefix: str = PREFIX) -> Optional[str]:
    """Returns the digest of the dataset if this is the key of a result, or else None."""
    is_result = key[0] == fields.ATTRIBUTE and key[2] == fields.RSE and key[1].startswith(prefix)
    return key[1][len(prefix) :] if is_result else None


def result_value(result: SignedCheck) -> tuple[Any, ...]:
    """Returns the value to assert. It names as many bad files as fit."""
    counts = (result.files, result.bytes, result.bad_files, result.undeclared)
    head = (result.scope, result.name, result.checked_ms, result.method, *counts)
    tail = (result.is_opened, result.unreadable)
    named = []
    room = VALUE_BYTES_MAX - len(codec.pack((*head, *tail)))
    for file in sorted(result.bad, key=lambda file: (file.declared, not file.also_bad))[:BAD_MAX]:
        wire = (file.scope, file.name, file.finding, file.declared, tuple(map(tuple, file.also_bad)))
        if (room := room - len(codec.pack(wire))) < 0:
            break
        named.append(wire)
    return (*head, tuple(named), *tail)


def result_in(value: Any) -> Optional[SignedCheck]:
    """Returns the result that a statement has as its value; None if it has another form. Later
    versions may add parts at its end, and at the end of a bad file."""
    if not _has_parts(value, str, str, int, str, int, int, int, int, tuple):
        return None
    first_parts, bad_files, later_parts = value[:8], value[8], value[9:]
    if not all(map(_is_bad_file, bad_files)):
        return None
    result = SignedCheck(*first_parts)._replace(bad=tuple(BadFile(*file[:5]) for file in bad_files))
    if _has_parts(later_parts, bool, int):  # nsync 0.3.0 does not send them
        is_opened, unreadable, *_ = later_parts
        if 0 <= unreadable <= result.bad_files:
            result = result._replace(is_opened=is_opened, unreadable=unreadable)
    is_valid = (
        all(map(_is_name, (result.scope, result.name, result.method)))
        and 0 <= result.checked_ms <= TIME_MS_MAX
        and 0 <= result.undeclared <= result.bad_files
        and min(result.files, result.bytes) >= 0
    )
    return result if is_valid else None


def _is_bad_file(value: Any) -> bool:
    return (
        _has_parts(value, str, str, str, bool, tuple)
        and all(map(_is_name, value[:3]))
        and all(_has_parts(pair, str, str) and len(pair) == 2 and all(map(_is_name, pair)) for pair in value[4])
    )


def _has_parts(value: Any, *types: type) -> bool:
    return type(value) is tuple and tuple(map(type, value[: len(types)])) == types


def _is_name(value: str) -> bool:
    return fields.is_text(value, fields.NAME_CHARS_MAX)
