"""Encodes and decodes whether an RSE holds its replicas of one dataset (R7.16).

Like the result of a check, this is a field of the RSE. Earlier releases store it unread.
"""

from __future__ import annotations

from typing import Any, Optional

from nsync.core.namespace import checks
from nsync.core.namespace.keys import Attribute, Did, Rse

PREFIX = "held."
"""Begins the name of the field. The digest of the dataset's name follows."""

HELD = "held"
"""The reaper cannot take the files."""
UNLOCKED = "unlocked"
"""Some files have a tombstone and no lock."""
ENDING = "ending"
"""A command is about to end their protection, or has ended it."""
UNCONFIRMED = "unconfirmed"
"""Their rows have come back from a log or a backup, and nobody has found the bytes since."""
NOT_HELD = "not-held"
"""The RSE has no shared file of the dataset. It also stands for each hold state of a later
release."""

STATES = (HELD, UNLOCKED, ENDING, UNCONFIRMED, NOT_HELD)


def hold_key(rse: Rse, did: Did) -> Attribute:
    """Returns the key of the field for a dataset at an RSE."""
    return Attribute(rse, PREFIX + checks.digest_of(did))


def digest_in(key: Any) -> Optional[str]:
    """Returns the digest of the dataset if this is the key of such a field, or else None."""
    return checks.digest_in(key, PREFIX)


def hold_value(state: str) -> tuple[str]:
    """Returns the value to assert. Later versions may add parts at its end."""
    return (state,)


def state_in(value: Any) -> str:
    """Returns the hold state that a statement has as its value."""
    if type(value) is tuple and value and value[0] in STATES:
        return str(value[0])
    return NOT_HELD
