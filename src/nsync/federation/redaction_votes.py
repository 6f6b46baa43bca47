"""Checks an order of redaction before a command or a program signs it (R5.10)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import NamedTuple

from sqlalchemy import Connection

from nsync.common.wording import counted, quoted
from nsync.core.catalogue.entries import time_of
from nsync.core.charter import open_orders
from nsync.core.charter.charter import organisation_of
from nsync.core.charter.documents import Document
from nsync.core.charter.known_documents import KnownDocuments
from nsync.errors import ConfigError
from nsync.instance.dialogue import Dialogue
from nsync.store.catalogue.catalogue import Catalogue
from nsync.store.logs.branches import Branches
from nsync.store.peers import peer_table
from nsync.store.peers.peer_record import OLDEST_SERVED
from nsync.store.redaction import orders
from nsync.store.redaction.old_values import OldValue

FIELDS_SHOWN_MAX, TIMES_SHOWN_MAX = 50, 5
"""How many fields a list for people names, and how many times of each."""


class OldField(NamedTuple):
    """A document or JSON key with old values."""

    did: str
    field: str
    stated: Sequence[str]
    """The time at which each value was stated, the oldest first."""


def catalogue_of(connection: Connection, known: KnownDocuments) -> Catalogue:
    """Returns the statements as the newest documents judge them. The node may not have put these
    in effect yet."""
    return Catalogue(connection, Branches(connection, known.charter()))


def review(connection: Connection, known: KnownDocuments, version: Document, me: str, dialogue: Dialogue) -> None:
    """Lists what the order in `version` removes, and its room. Raises ConfigError unless it fits
    into the charter, is right by the logs here, and no peer is known to be too old for it."""
    assert version.order is not None
    if not version.order.redactions:  # nothing may hold up a cancellation
        return
    catalogue = catalogue_of(connection, known)
    room = open_orders.require_room(known, version)
    dialogue.note(_listing(version.order.home, old_fields(orders.check(catalogue, version.order))))
    dialogue.note(f"This needs {room.needed:,} of the {room.left:,} bytes that the charter has left for redactions.")
    _refuse_older_peers(catalogue, me)


def _listing(home: str, fields: Sequence[OldField]) -> str:
    lines = [f"These old values of {home} are removed from the logs of all members, for ever:"]
    for did, field, stated in islice(fields, FIELDS_SHOWN_MAX):
        more = f" and {len(stated) - TIMES_SHOWN_MAX} more" if len(stated) > TIMES_SHOWN_MAX else ""
        lines.append(f"{quoted(did)}  {quoted(field)}  published {', '.join(stated[:TIMES_SHOWN_MAX])}{more}")
    if len(fields) > FIELDS_SHOWN_MAX:
        lines.append(f"and {counted(len(fields) - FIELDS_SHOWN_MAX, 'further field')}")
    if not fields:
        return "The values are removed here already. New members need this vote to get the redacted logs."
    return "\n  ".join(lines)


def old_fields(values: Iterable[OldValue]) -> list[OldField]:
    """Groups values by their fields. The parts of a large value are left out."""
    stamps = defaultdict(list)
    for value in values:
        if value.field:
            stamps[str(value.at.did), value.field].append(value.stamp)
    return [OldField(did, field, list(map(time_of, sorted(its)))) for (did, field), its in sorted(stamps.items())]


def _refuse_older_peers(catalogue: Catalogue, me: str) -> None:
    """Raises ConfigError if a peer runs a release that is no longer served."""
    peers = peer_table.of_members(catalogue.connection, catalogue.charter, me)
    if older := [peer.name for peer in peers if peer.is_older]:
        raise ConfigError(
            f"the redaction is not signed: the nsync of {' and '.join(older)} is older than {OLDEST_SERVED}. It may"
            " keep the values, stop at a redacted segment, and miss later suspensions. Ask its operator to upgrade,"
            f" or propose to end its membership with 'nsync charter expel {organisation_of(older[0])}'"
        )
