"""Takes the arguments of the library as Rucio's client spells them. Each error names the
argument."""

from __future__ import annotations

import operator
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Optional, Union

from nsync.core.namespace import fields, keys
from nsync.core.namespace.names import Did, core_key, public_did

Name = Union[str, Did, Mapping[str, Any]]
"""A `Did`, its text "scope:name", or a dict with "scope" and "name"."""

_TYPES = {
    "FILE": fields.FILE,
    "DATASET": fields.DATASET,
    "CONTAINER": fields.CONTAINER,
    "COLLECTION": fields.DATASET + fields.CONTAINER,
    "ALL": fields.FILE + fields.DATASET + fields.CONTAINER,
}


def named(given: Union[Name, keys.Did], argument: str = "did") -> Did:
    """Returns a DID as programs see it. Raises ValueError or TypeError."""
    if isinstance(given, Did):
        return given
    if isinstance(given, str):
        scope, _, name = given.partition(":")
        if not (scope and name):
            raise ValueError(f"{argument}={given!r} is not a DID: write scope:name")
        return Did(scope, name)
    if isinstance(given, keys.Did):
        return public_did(given)
    if isinstance(given, Mapping) and "scope" in given and "name" in given:
        return Did(scope_name(given["scope"]), text(given["name"], "name"))
    raise TypeError(f"{argument}={fields.show(given)} is not a DID: write scope:name, or a dict with scope and name")


def did(given: Name, argument: str = "did") -> keys.Did:
    """Returns the key of a DID in the merge rules. Raises ValueError or TypeError."""
    key: keys.Did = core_key(named(given, argument))
    return key


def dids(given: Iterable[Name]) -> set[keys.Did]:
    """Returns the keys of a list of DIDs in the merge rules. Raises ValueError or TypeError."""
    if isinstance(given, (str, keys.Did, Mapping)):
        raise TypeError(f"dids={fields.show(given)} is not a list of DIDs")
    return {did(name, "dids") for name in given}


def scope_name(given: Any) -> str:
    """Returns the name of a scope, also of the InternalScope that Rucio's daemons have."""
    scope = text(getattr(given, "external", given), "scope")
    if ":" in scope:  # its DIDs would equal those of another scope
        raise ValueError(f"scope={scope!r} has a colon")
    return scope


def text(given: Any, argument: str) -> str:
    """Returns a text, without any subclass. Raises TypeError."""
    if not isinstance(given, str):
        raise TypeError(f"{argument}={fields.show(given)} is not a string")
    return str(given)


def choice(given: Any, argument: str, choices: Collection[str]) -> str:
    """Returns the one of `choices` that a word in any case, or one of Rucio's enums, names."""
    word = str(getattr(given, "name", given)).upper()
    for known in choices:
        if known.upper() == word:
            return known
    raise ValueError(f"{argument}={given!r} is not one of {', '.join(choices)}")


def did_types(given: Any) -> str:
    """Returns the letters of the types that `did_type` selects."""
    if given in (fields.FILE, fields.DATASET, fields.CONTAINER):
        return str(given)
    return _TYPES[choice(given or "ALL", "did_type", _TYPES)]


def number(given: Any, argument: str) -> int:
    """Returns a whole number, also one of numpy. Raises TypeError."""
    if isinstance(given, bool) or not hasattr(given, "__index__"):
        raise TypeError(f"{argument}={fields.show(given)} is not a whole number")
    return operator.index(given)


def checksum(given: Optional[str], argument: str, size: int) -> Optional[bytes]:
    """Returns the `size` bytes of a checksum. An adler32 may lack its leading zeros."""
    if given is None:
        return None
    try:
        found = bytes.fromhex(given.zfill(2 * fields.ADLER32_BYTES))
    except (AttributeError, TypeError, ValueError):
        found = b""
    if len(found) != size or not given:
        raise ValueError(f"{argument}={given!r} is not a text of {2 * size} hexadecimal digits")
    return found
