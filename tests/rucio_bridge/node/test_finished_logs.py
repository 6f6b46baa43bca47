"""Tests that nothing waits for what a revoked key has signed beyond its last valid position (R4.4).

Here that rest can never be applied, and it stays in the log for ever.
"""

from __future__ import annotations

import pytest

from nsync.core.log.heads import Head
from nsync.core.log.segment import Dep
from nsync.core.namespace import keys
from nsync.core.namespace.keys import Did, Identity
from nsync.core.namespace.ops import Assert, encode_op
from nsync.crdt.clock import Stamp
from nsync.instance.config import PublicSettings
from nsync.instance.state import read_report
from nsync.node.comparing import status_report_of
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.signing import verify
from nsync.store.peers import freshness
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.peers.peer_table import PeerTable
from tests.conformance.make import sealed
from tests.support.bridge.restoring import adopt, amended
from tests.support.databases.instances import EXPRESSION, Instance
from tests.support.fixed_keys import AUTHOR, KEYS

NOW_MS = 1_700_000_000_000


def dataset(author, name, age_s, **header):
    op = encode_op([Assert(Did(author, name), Identity(keys.DATASET))])
    return sealed(author, [op], stamp=Stamp(NOW_MS - 1000 * age_s, 0), **header)


VALID, OF_BELLE2 = dataset("cms", "valid", age_s=900), dataset("belle2", "d1", age_s=700)
RESTS = {
    "older than its dep": {"deps": (Dep(AUTHOR["belle2"], 1, OF_BELLE2.hash),)},
    "its dep never comes": {"deps": (Dep(AUTHOR["belle2"], 9, b"?" * 16),)},
    "half a changeset": {"commit": False},
}


@pytest.fixture(params=RESTS)
def atlas(request, template_database, tmp_path):
    """Provides an instance that has the rest, and has just heard that cms has it too."""
    atlas = Instance(template_database, tmp_path, "atlas", durable=False)
    rest = dataset("cms", "void", age_s=800, first=2, prev=VALID.hash, **RESTS[request.param])
    assert atlas.bridge.peer_log.receive([VALID.frame, OF_BELLE2.frame, rest.frame], "cms").stored == 3
    heads = (Head(AUTHOR["cms"], 2, rest.hash),)
    atlas.bridge.note_announced(heads)
    PeerTable(atlas.engine).save([PeerRecord("cms", contact_ms=NOW_MS, heads=heads)])
    atlas.work()
    yield atlas
    atlas.close()


def who_waits(atlas):
    """Returns for each part whether it takes the log of cms for unfinished."""
    charter, me = atlas.bridge.charter, atlas.bridge.me
    settings = PublicSettings(me, charter, (), {}, EXPRESSION, None, 5.0)
    with atlas.bridge.database.reading() as tx:
        status = read_report(tx.connection, settings, NOW_MS, knows_rucio=False)
        return {
            "report of a node": status_report_of(tx.connection, charter).pending > 0,
            "status": status.summary.waiting > 0,
            "status of the home": status.homes["cms"].here.state != "same",
            "age of the data": freshness.ages_s(tx.connection, charter, me, NOW_MS)["cms"] > 0,
            "new PUBLIC states": bool(tx.backlog.blocked_scopes(tx.catalogue, ["cms"])),
            "catching up": atlas.bridge._worker.catching_up.is_behind(tx),
        }


@pytest.mark.parametrize(("end", "waits"), [(VALID.hash, False), (b"?" * 16, True)], ids=["end is here", "unknown end"])
def test_nothing_waits_for_the_rest_of_a_log_once_its_revocation_is_in_effect(atlas, end, waits):
    before, heads = who_waits(atlas), atlas.bridge.peer_log.heads()
    assert before == dict.fromkeys(before, True)

    adopt([atlas], amended(Head(AUTHOR["cms"], 1, end)))
    atlas.bridge = Bridge(atlas.engine, atlas.bridge.charter, atlas.bridge.me, KEYS["atlas"].sign, verify, EXPRESSION)
    atlas.bridge.note_announced(heads)  # a node starts again with each new manifest
    atlas.work()

    assert who_waits(atlas) == dict.fromkeys(before, waits)
    assert atlas.query("SELECT name FROM dids WHERE scope = 'cms'") == [("valid",)]
