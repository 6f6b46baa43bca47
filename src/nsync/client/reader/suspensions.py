"""Keeps readers from data that their publisher has withdrawn."""

from __future__ import annotations

import logging
from typing import Optional

from nsync.client.reader.errors import DataSuspended
from nsync.client.reader.shapes import Json, did_of, printable
from nsync.errors import some_of
from nsync.records.description import tombstone_reason

log = logging.getLogger("nsync.client")


def suspension(record: Json) -> Optional[str]:
    """Returns a sentence if a record is SUSPENDED, or holds data that are."""
    if record["state"] == "SUSPENDED":
        return suspended_sentence(did_of(record), tombstone_reason(record.get("document")))
    if inside := list(map(did_of, record["suspended"])):
        return printable(
            f"{did_of(record)} holds SUSPENDED data, which their publisher has withdrawn: {some_of(inside)}"
        )
    return None


def suspended_sentence(did: str, reason: str) -> str:
    """Says that a record is SUSPENDED, with the reason of its tombstone if it has one."""
    sentence = f"{did} is SUSPENDED: its publisher has withdrawn it"
    return printable(f"{sentence} (reason: {reason})" if reason else sentence)


def check_suspension(record: Json, is_allowed: bool, how: str = "--allow-suspended") -> None:
    """Raises DataSuspended for withdrawn data. If they are allowed, it logs a warning."""
    if (sentence := suspension(record)) is None:
        return
    if not is_allowed:
        raise DataSuspended(f"{sentence}; to read the files all the same, add {how}")
    log.warning(sentence)
