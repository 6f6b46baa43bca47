"""Finds the orders of redaction that wait for votes, and makes the version to sign (R5.10).

An order waits if it is the newest that its home has signed, or if its version had a majority and
has lost against a concurrent one. It has a version of its own, which changes nothing else.
"""

from __future__ import annotations

import json
from functools import lru_cache
from itertools import count

from nsync.core.charter import amendments, redactions
from nsync.core.charter.documents import CHARTER, Document, document_hasher
from nsync.core.charter.known_documents import PROPOSALS_MAX, KnownDocuments
from nsync.core.charter.quorum import has_signed
from nsync.core.charter.redactions import Order
from nsync.errors import ConfigError

ORDERS_BYTES_MAX = 768 << 10
"""How many bytes the orders in all known documents may have: some 6000 segments. A newcomer gets
all documents in one message of 2.8 MiB, and the rest of that is for changes of the members."""
WAITING_MAX = PROPOSALS_MAX // 2
"""How many versions with orders of one home may wait to follow the same version."""

_LOSING_HASH = b"\xff\xff"
"""Begins the hash of each version with an order. Of two competing versions the smaller hash wins,
also at older nodes. So a redaction does not undo a concurrent change of the members."""


def waiting(known: KnownDocuments) -> list[Order]:
    """Returns the orders that wait, the newest first."""
    with_orders = [(document, order) for document in known if (order := known.new_order(document)) is not None]
    if not with_orders:
        return []
    # Any root keys that the home has had count here. The members may have carried a lost order out,
    # so newcomers need it again even if its home has left.
    line = [known.lines.versions[version] for version in known.charter_chain()]
    orders = set()
    for document, order in with_orders:
        listings = filter(None, (version.organisation(order.home) for version in line))
        if document.hash in known.lines.versions and any(has_signed(document, home) for home in listings):
            orders.add(order)
    for home in line[-1].present:
        orders.update(signed_by(known, home.name)[-1:])
    is_covered = known.redactions().covers
    still_open = (order for order in orders if not all(map(is_covered, order.redactions)))
    return sorted(still_open, key=lambda order: (order.number, order), reverse=True)


def signed_by(known: KnownDocuments, name: str) -> list[Order]:
    """Returns the orders of a member that its present root keys have signed, the oldest first."""
    home = known.member(name)
    orders = (known.new_order(document) for document in known if home is not None and has_signed(document, home))
    return sorted(order for order in orders if order is not None and order.home == name)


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


def require_room(known: KnownDocuments, version: Document) -> None:
    """Raises ConfigError if a version with an order would take room that changes of the members
    need."""
    assert version.order is not None
    others = [document for document in known if document.order is not None and document.hash != version.hash]
    used, needed = sum(map(_order_bytes, others)), _order_bytes(version)
    if used + needed > ORDERS_BYTES_MAX:
        raise ConfigError(
            f"the charter is full: this redaction takes {needed:,} bytes, and {max(ORDERS_BYTES_MAX - used, 0):,} are"
            " left for redactions. The rest is kept for changes of the members. Name fewer DIDs"
        )
    competing = [other.order for other in others if other.body.get("previous") == version.body["previous"]]
    if not version.signatures and sum(order.home == version.order.home for order in competing if order) >= WAITING_MAX:
        raise ConfigError(
            f"{version.order.home} has proposed {WAITING_MAX} redactions without a vote. First let the members run"
            f" 'nsync approve {version.order.home}'"
        )


def _order_bytes(document: Document) -> int:
    return len(json.dumps(document.body[redactions.FIELD], separators=(",", ":")))
