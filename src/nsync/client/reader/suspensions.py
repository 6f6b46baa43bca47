"""Keeps readers from data that their publisher has suspended or withdrawn."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Optional

from nsync.client.reader.errors import DataSuspended
from nsync.client.reader.shapes import Json, did_of
from nsync.common.wording import printable
from nsync.errors import some_of
from nsync.records.description import tombstone_reason
from nsync.records.relations import PART, leading_on, related_identifiers, related_of, successors_in

log = logging.getLogger("nsync.client")


def suspension(record: Json) -> Optional[str]:
    """Returns a sentence if a record is SUSPENDED, or contains data that are."""
    if record["state"] == "SUSPENDED":
        if record.get("metadata", {}).get("withdrawn") is True:
            return printable(f"{did_of(record)} was withdrawn by its publisher, and counts as SUSPENDED here")
        return suspended_sentence(did_of(record), tombstone_reason(record.get("document")), related_identifiers(record))
    if inside := list(map(did_of, record["suspended"])):
        return printable(f"{did_of(record)} contains SUSPENDED data: {some_of(inside)}")
    return None


def suspended_sentence(did: str, reason: str, related: Iterable[tuple[str, str, str]]) -> str:
    """Says that a record is SUSPENDED, with the reason of its tombstone and its newer versions if
    it has any."""
    sentence = f"{did} is SUSPENDED by its publisher"
    return printable(leading_on(f"{sentence} (reason: {reason})" if reason else sentence, successors_in(related)))


def check_suspension(record: Json, is_allowed: bool, how: str = "--allow-suspended") -> None:
    """Raises DataSuspended for SUSPENDED data. If they are allowed, it logs a warning."""
    if (sentence := suspension(record)) is None:
        return
    if not is_allowed:
        if _is_empty(record):
            raise DataSuspended(f"{sentence}; it has no files that can be read here")
        raise DataSuspended(f"{sentence}; to read the files anyway, add {how}")
    log.warning(sentence)


def _is_empty(record: Json) -> bool:
    """Tells whether a record has neither files nor parts, as after its home has withdrawn it."""
    return record["length"] == 0 and not any(other["relation"] == PART for other in related_of(record))
