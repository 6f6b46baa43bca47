"""Publishes collections, changes them, and withdraws them."""

from __future__ import annotations

from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.withdrawal import withdrawing
from tests.support.bridge.curating import settle_and_compare


def change(at, did, attach=(), detach=()):
    at.set_open(*did.names, True)
    if attach:
        at.attach(*did.names, [child.names for child in attach])
    if detach:
        at.detach(*did.names, [child.names for child in detach])
    at.set_open(*did.names, False)


def publish(at, did, children, did_type=DIDType.DATASET):
    at.add_did(*did.names, did_type)
    at.attach(*did.names, [child.names for child in children])
    at.set_open(*did.names, False)
    at.add_open_data(*did.names)
    at.set_open_data(*did.names, state=OpenDataDIDState.PUBLIC)


def withdraw(at, did, undo=False, **options):
    return (withdrawing.undo if undo else withdrawing.withdraw)(
        at.bridge.database, at.bridge.publisher, did, at.now_ms, **options
    )


def audited(pair):
    with pair[0].bridge.database.writing() as tx:
        audit.request(tx.connection, "a test")
    settle_and_compare(pair)
