"""Plans redactions at an `Instance`, and signs them with the fixed root keys."""

from __future__ import annotations

from nsync.core.charter import open_orders
from nsync.federation import redacting, redaction_votes
from nsync.store import documents
from tests.support.charters import signed
from tests.support.fixed_keys import ROOTS, known


def plan(at, did, keys=()):
    with at.bridge.database.reading() as tx:
        before = documents.known(tx.connection)
        catalogue = redaction_votes.catalogue_of(tx.connection, before)
        return redacting.plan_of(tx, catalogue, before, [did], True, keys)


def with_order(at, did, voters=("atlas", "cms")):
    """Returns all documents, with the next order and these votes."""
    with at.engine.connect() as connection:
        before = documents.known(connection)
    version = open_orders.version_with(before, plan(at, did).order)
    return known([signed(version, [ROOTS[name] for name in voters])], before).text()
