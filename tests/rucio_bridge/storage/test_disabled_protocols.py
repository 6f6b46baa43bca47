"""Tests that an upgrade from Rucio 38 shares no protocol that was disabled there (R7.11)."""

from __future__ import annotations

import pytest
from rucio.core import rse

from nsync.core.namespace.keys import Did
from nsync.monitoring.checks.release import _priorities
from nsync.rucio_access.host import release, rows_release
from nsync.rucio_access.tables.rse_rows import ZERO_IS_OFF
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.signing import verify
from nsync.web.public.rses import PfnMaker
from tests.support.bridge.curating import signed
from tests.support.databases.instances import EXPRESSION, settle
from tests.support.databases.prepared import SHARED
from tests.support.fixed_keys import CHARTER, KEYS
from tests.support.scenarios import daemons

LAN_HOST = "lan.atlas.example.org"
ONLY_FOR_THE_LAN = {
    "scheme": "https",
    "hostname": LAN_HOST,
    "port": 443,
    "prefix": "/inner/",
    "impl": "rucio.rse.protocols.webdav.Default",
    "domains": {"lan": {"read": 1}, "wan": {"read": 0, "third_party_copy_read": 0}},
}


@pytest.mark.parametrize("applies_options", [True, False], ids=["at the start", "in the first step"])
def test_priority_zero_stays_off_until_the_operator_says_otherwise(sqlite_pair, monkeypatch, applies_options):
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "d", files=1)
    settle([atlas, cms])
    with monkeypatch.context() as patch, atlas.session() as session:
        patch.setattr(release, "keeps_record_ids", lambda: False)
        rows_release.note_writing(session.connection())
        disk = rse.get_rse_id("DISK", session=session)
        rse.add_protocol(disk, dict(ONLY_FOR_THE_LAN), session=session)

    atlas.bridge = Bridge(atlas.engine, CHARTER, atlas.bridge.me, KEYS["atlas"].sign, verify, EXPRESSION)
    if applies_options:
        atlas.bridge.share(SHARED["atlas"])
        with atlas.bridge.database.writing_rucio() as tx:  # another job may drain before the first step
            atlas.bridge.publisher.publish(tx, atlas.now_ms)
    settle([atlas, cms])

    assert LAN_HOST not in signed(atlas)
    assert len(cms.addresses("atlas", "d")) == 1
    with atlas.bridge.database.reading() as tx:
        (note,) = _priorities(tx.rows)
    assert "DISK" in note.text
    assert ZERO_IS_OFF in note.text
    with daemons.as_rucio(atlas), atlas.session() as session:
        ((_, for_readers),) = PfnMaker(session, disk).of(Did("atlas", "d.f0"), None)
        assert LAN_HOST not in for_readers
        rse.del_rse_attribute(disk, ZERO_IS_OFF, session=session)
    settle([atlas, cms])
    assert LAN_HOST in signed(atlas)
