"""Finds the orders of redaction that wait for votes, and makes the version to sign (R5.10).

    the order                                                   what happens to it
    had a majority, and its version is in effect                it is carried out
    had a majority, and has lost against a concurrent version   it waits for new votes
    is the newest that its home has signed                      it waits for votes
    is any other                                                nodes do not offer it

So a home replaces an order by signing the next, and cancels it by signing an empty one. No
signature can be taken back, so late votes can still give the earlier order a majority. Each order
has a version of its own, which changes nothing else.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from functools import lru_cache
from itertools import count
from typing import NamedTuple, Optional

from nsync.core.charter import amendments, redactions
from nsync.core.charter.documents import CHARTER, Document, document_hasher
from nsync.core.charter.known_documents import PROPOSALS_MAX, KnownDocuments
from nsync.core.charter.quorum import has_signed
from nsync.core.charter.redactions import Order, Redaction, Redactions
from nsync.errors import ConfigError

ORDERS_BYTES_MAX = 768 << 10
"""How many bytes all redactions with a majority may have, each counted once: some 5500 segments."""
STORED_BYTES_MAX = 1792 << 10
"""How many bytes all stored versions with orders may have, also cancelled and lost ones. A newcomer
gets all documents in one message of 2.8 MiB, and 1 MiB of that is kept for changes of the
members."""
WAITING_MAX = PROPOSALS_MAX // 2
"""How many versions with orders of one home may wait to follow the same version."""

_LOSING_HASH = b"\xff\xff"
"""Begins the hash of each version with an order. Of two competing versions the smaller hash wins,
also at older nodes. So a redaction does not undo a concurrent change of the members."""


def waiting(known: KnownDocuments) -> list[Order]:
    """Returns the orders that wait, the newest first."""
    if not any(document.order for document in known):
        return []
    orders = set(lost(known))
    for home in known.current_version().present:
        for newest in signed_by(known, home.name)[-1:]:
            # A cancellation needs no votes, unless only a new version lets its home propose again.
            is_needed = not newest.redactions and _has_proposed_most(known, home.name)
            if is_needed or not _is_covered(newest, known.redactions()):
                orders.add(newest)
    return sorted(orders, key=lambda order: (order.number, order), reverse=True)


def lost(known: KnownDocuments) -> list[Order]:
    """Returns the orders that had a majority, and are not in effect."""
    in_effect = known.redactions()
    return [
        order
        for order in _with_majority(known)
        if not _is_covered(order, in_effect) and _was_signed_by_its_home(known, order)
    ]


def _with_majority(known: KnownDocuments) -> set[Order]:
    return set(filter(None, (known.new_order(known.document(version)) for version in known.lines.versions)))


def _is_covered(order: Order, by: Redactions) -> bool:
    return all(map(by.covers, order.redactions))


def _versions_with(known: KnownDocuments, order: Order) -> list[Document]:
    """Returns the stored versions that propose `order`, the earliest first."""
    return [document for document in known if known.new_order(document) == order]


def _was_signed_by_its_home(known: KnownDocuments, order: Order) -> bool:
    """Accepts any root keys that the home has had. The members may have carried a lost order out,
    so newcomers need it again even if its home has left."""
    listings = (known.lines.versions[version].organisation(order.home) for version in known.charter_chain())
    versions = _versions_with(known, order)
    return any(has_signed(version, home) for home in filter(None, listings) for version in versions)


def signed_by(known: KnownDocuments, name: str) -> list[Order]:
    """Returns the orders of a member that its present root keys have signed, the oldest first."""
    home = known.member(name)
    orders = (known.new_order(document) for document in known if home is not None and has_signed(document, home))
    return sorted(order for order in orders if order is not None and order.home == name)


def cancellable(known: KnownDocuments, home: str) -> Optional[Order]:
    """Returns the order of `home` that waits and never had a majority. Its next order ends it."""
    for order in waiting(known):
        if order.home == home and order.redactions and order not in _with_majority(known):
            return order
    return None


def completed_late(known: KnownDocuments, home: str) -> list[Order]:
    """Returns the orders that got a majority although `home` had replaced or cancelled them. Its
    next order ends this report, since that follows or repeats all that had a majority."""
    own = signed_by(known, home)
    if not own:
        return []
    newest = own[-1]
    previous = bytes.fromhex(_versions_with(known, newest)[0].body["previous"])
    followed = filter(None, (known.document(version).order for version in known.lines.line_to(previous)))
    meant = Redactions.of([*followed, newest], ())
    return sorted(order for order in _with_majority(known).intersection(own) if not _is_covered(order, meant))


def next_order(known: KnownDocuments, home: str, wanted: tuple[Redaction, ...]) -> Order:
    """Returns the order of `home` with the redactions `wanted`. That is its newest one if a command
    is only repeated."""
    own = signed_by(known, home)
    if own and own[-1].redactions == wanted:
        return own[-1]
    return Order(home, own[-1].number + 1 if own else 1, wanted)


def version_with(known: KnownDocuments, order: Order) -> Document:
    """Returns the next version of the charter with `order`, and the signatures that it has here."""
    body = {**amendments.charter_with(known, []).body, redactions.FIELD: {**order.plain(), "slack": 0}}
    body[redactions.FIELD]["slack"] = _slack(Document(CHARTER, body, {}).signed)
    made = Document(CHARTER, body, {})
    return next((stored for stored in known if stored.hash == made.hash), made)


@lru_cache(maxsize=16)
def _slack(signed: bytes) -> int:
    """Returns the least number that gives a version a losing hash. It stands near the end of the
    text, so each try hashes only a few bytes."""
    before, name, after = signed.rpartition(b'"slack":')
    beginning = document_hasher(before + name)

    def hash_with(number: int) -> bytes:
        hasher = beginning.copy()
        hasher.update(b"%d%s" % (number, after.removeprefix(b"0")))
        return hasher.digest()

    return next(number for number in count() if hash_with(number).startswith(_LOSING_HASH))


# ---- room


class Room(NamedTuple):
    """Says how many bytes of the charter an order takes."""

    needed: int
    left: int
    """What all redactions have, before this one takes its part."""


def room_for(known: KnownDocuments, version: Document) -> Room:
    """Returns the room of a version with an order, by the limit that it comes closer to."""
    assert version.order is not None
    approved = {redaction for order in _with_majority(known) for redaction in order.redactions}
    room = Room(_bytes_of(set(version.order.redactions) - approved), max(ORDERS_BYTES_MAX - _bytes_of(approved), 0))
    if any(document.hash == version.hash for document in known):  # a further vote stores no further order
        return room
    # A new order leaves room to be signed again. If it loses after a majority, newcomers need that.
    copies = 1 if _versions_with(known, version.order) else 2
    stored = sum(_stored_bytes(known, document) for document in known)
    in_message = Room(len(version.text()), max(STORED_BYTES_MAX - stored, 0) // copies)
    return min(room, in_message, key=lambda one: one.left - one.needed)


def _bytes_of(some: Iterable[Redaction]) -> int:
    return sum(len(json.dumps(redaction.plain(), separators=(",", ":"))) + 1 for redaction in some)


def _stored_bytes(known: KnownDocuments, document: Document) -> int:
    """Returns what a document adds to a newcomer's message because of an order."""
    if document.order is None:
        return 0
    is_copy = known.new_order(document) is None
    return _bytes_of(document.order.redactions) if is_copy else len(document.text())


def require_room(known: KnownDocuments, version: Document) -> Room:
    """Returns the room of a version with an order. Raises ConfigError if it would take room that
    changes of the members need."""
    assert version.order is not None
    home, room = version.order.home, room_for(known, version)
    if room.needed > room.left:
        raise ConfigError(
            f"the charter is full: this redaction needs {room.needed:,} bytes, and {room.left:,} are left for"
            " redactions. The rest is kept for changes of the members. Name fewer DIDs, or only some of their fields"
            " with --key"
        )
    if not version.signatures and _has_proposed_most(known, home):
        raise ConfigError(
            f"{home} has signed {WAITING_MAX} redactions and cancellations without a vote. First let the members run "
            f"'nsync approve {home}'. If the request that waits is wrong, cancel it before: nsync did redact --cancel"
        )
    return room


def _has_proposed_most(known: KnownDocuments, home: str) -> bool:
    current = known.charter_chain()[-1].hex()
    following = (known.new_order(document) for document in known if document.body.get("previous") == current)
    return sum(order.home == home for order in following if order is not None) >= WAITING_MAX
