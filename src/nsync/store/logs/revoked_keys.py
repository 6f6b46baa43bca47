"""Finds the revocations that are not in effect, so that a thief's statements count (R5.1)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple, Optional

from sqlalchemy import Connection

from nsync.core.charter.charter import Instance, InstanceKey, Organisation
from nsync.core.charter.known_documents import KnownDocuments
from nsync.core.charter.listed_keys import lapsed_revocations
from nsync.store.logs.branches import Branches


class IneffectiveRevocation(NamedTuple):
    """Describes one such revocation."""

    instance: Instance
    key: InstanceKey
    reason: str
    fix: Optional[str]
    """The command for the organisation of the instance; None if it has left."""
    may_arrive: bool = False
    """Whether the log here is only too short, as while a node catches up."""

    @property
    def text(self) -> str:
        """Says what is wrong, and the way out."""
        return f"the revocation of the key {self.key.key.hex()} of {self.instance.name} is not in effect: {self.reason}"


def not_in_effect(connection: Connection, documents: KnownDocuments) -> Iterator[IneffectiveRevocation]:
    """Yields the revocations that name a position that is not here, and those that have lapsed."""
    if not len(documents):
        return
    branches = Branches(connection, documents.charter())
    for member in branches.charter.organisations:
        lapsed = {key.key for key in lapsed_revocations(documents, member.name)}
        for instance in member.instances:
            for key in instance.keys:
                if key.ends is None and key.key in lapsed:
                    fix = f"nsync key relist {key.key.hex()}"
                    reason = (
                        f"a later manifest has left it out. {member.name} can repeat the revocation with '{fix}', or"
                        " with 'nsync key rotate' where a node still signs with this key"
                    )
                    yield IneffectiveRevocation(instance, key, reason, fix)
                elif revocation := _with_missing_end(branches, member, instance, key):
                    yield revocation


def _with_missing_end(
    branches: Branches, member: Organisation, instance: Instance, key: InstanceKey
) -> Optional[IneffectiveRevocation]:
    """Describes the revocation of `key` if one of its last valid positions is not applied here."""
    missing = branches.missing(key.author, key.ends or ())
    if not missing:
        return None
    reason = f"its whole log stays valid until {', '.join(end.text() for end in missing)} is here. "
    if member.has_left:
        fix = None
        reason += "The charter cannot take a position back, so a member that has it must run its node"
    else:
        fix = f"nsync key rotate {' '.join(f'--drop {end.text()}' for end in missing)}"
        reason += f"If no member has that, {member.name} runs '{fix}'"
    applied = max((branch.applied for branch in branches.of(key.author)), default=0)
    return IneffectiveRevocation(instance, key, reason, fix, all(end.seq > applied for end in missing))
