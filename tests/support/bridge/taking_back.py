"""Publishes collections, changes them, and withdraws them."""

from __future__ import annotations

from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.curation.taking_back import TakingBack
from nsync.instance.dialogue import Dialogue
from nsync.rucio_bridge.capture import audit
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


def taking(at, *dids, dialogue=None):
    return TakingBack(at.bridge, dids, dialogue or Dialogue(), lambda: at.now_ms)


def withdraw(at, did, undo=False, reason=""):
    """Does what `nsync did withdraw` does."""
    taking_back = taking(at, did)
    return (taking_back.undo() if undo else taking_back.withdraw(reason, with_content=False))[did]


def audited(pair):
    with pair[0].bridge.database.writing() as tx:
        audit.request(tx.connection, "a test")
    settle_and_compare(pair)
