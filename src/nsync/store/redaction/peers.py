"""Reads from the peers' reports who has carried out the redactions, and whom one stalls (R5.10).

An older release refuses a redacted segment. So it must have the segment already, or it waits there
with all logs that have seen the segment.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from functools import cache
from typing import NamedTuple, Optional

from nsync.core.charter.charter import Place, redactions_in
from nsync.core.charter.redactions import FIRST_RELEASE, RELEASE_NEEDED, Redaction
from nsync.core.log.branches import LogPosition, passes, path_to
from nsync.peer_record import PeerRecord
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.peers import peer_table
from nsync.store.redaction import blanking, orders

DONE, NOT_YET, CANNOT_TELL = "done", "not yet", "cannot tell"


class RedactionState(NamedTuple):
    """Tells whether an instance has removed the values from its logs."""

    state: str
    """DONE, NOT_YET or CANNOT_TELL."""
    why: str = ""


def is_older(record: PeerRecord) -> bool:
    """Tells whether a peer is known to run a release that cannot redact."""
    return record.version is not None and tuple(map(int, re.findall(r"\d+", record.version)[:2])) < FIRST_RELEASE


def records(catalogue: Catalogue, me: str) -> list[PeerRecord]:
    """Returns what is known of each other open instance, and of each member without one."""
    known = {record.name: record for record in peer_table.load(catalogue.connection)}
    names = [instance.name for instance in catalogue.charter.instances if not instance.is_closed]
    names += [member.name for member in catalogue.charter.organisations if not member.instances and not member.has_left]
    return [known.get(name, PeerRecord(name)) for name in names if name != me]


def lacking(
    catalogue: Catalogue, peers: Collection[PeerRecord], redactions: Iterable[Redaction], in_doubt: bool
) -> Iterator[PeerRecord]:
    """Yields those of `peers` that lack the segment of one of `redactions`. `in_doubt` is the
    answer for a peer whose heads are not known, or not applied here."""
    branches, find = catalogue.branches, cache(catalogue.branches.find)
    ends = [LogPosition(row.branch, row.last) for _, row in orders.stored(catalogue, redactions)] if peers else []

    def has(peer: PeerRecord, end: LogPosition) -> Optional[bool]:
        author = branches.by_id[end.branch].author
        heads = [head for head in peer.heads or () if head.author == author and head.seq >= end.seq]
        positions = [find(author, Place(head.seq, head.hash)) for head in heads]
        if any(position is not None and passes(path_to(branches.by_id, position), end) for position in positions):
            return True
        return None if peer.heads is None or None in positions else False

    for peer in peers:
        answers = {has(peer, end) for end in ends}
        if False in answers or (in_doubt and None in answers):
            yield peer


def states(catalogue: Catalogue, me: str) -> dict[str, RedactionState]:
    """Returns for each instance whether it has carried out all redactions of the charter."""
    expected = redactions_in(catalogue.charter).digest.hex()
    closed = RedactionState(CANNOT_TELL, "it has left or is retired, and gets no orders")
    found = {instance.name: closed for instance in catalogue.charter.instances}
    found.update((peer.name, _state_of(peer, expected)) for peer in records(catalogue, me))
    is_done = blanking.reported(catalogue.connection, catalogue.branches) == expected
    return {**found, me: RedactionState(DONE) if is_done else RedactionState(NOT_YET, "'nsync status' says why")}


def _state_of(peer: PeerRecord, expected: str) -> RedactionState:
    if is_older(peer):
        return RedactionState(NOT_YET, f"it keeps the values until it is upgraded to nsync {RELEASE_NEEDED}")
    if peer.failures or peer.compared is None:
        return RedactionState(CANNOT_TELL, "there is no current report from it")
    if peer.compared.redacted != expected:
        return RedactionState(NOT_YET, "if that lasts, 'nsync status' there says why")
    return RedactionState(DONE)
