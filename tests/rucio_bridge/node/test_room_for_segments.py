"""Tests that the signatures of a batch are checked only once while the batch waits for room.

Meanwhile the peer offers the same batch again and again.
"""

from __future__ import annotations

import pytest

from nsync.core.namespace.ops import ACKNOWLEDGE
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.signing import verify
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from tests.support.databases.instances import EXPRESSION, Instance
from tests.support.fixed_keys import CHARTER, KEYS

ROOM, MORE = 20, 5
"""How many segments may wait, and how many more are offered."""


def test_a_batch_that_waits_for_room_is_verified_once(
    sqlite_pair: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nsync.store.logs.append.WAITING_SEGMENTS_MAX", ROOM)
    atlas, cms = sqlite_pair
    before = len(atlas.frames())
    with writing(atlas.engine) as connection:
        log = Transaction(connection, CHARTER)
        for _ in range(ROOM + MORE):
            log.publish([ACKNOWLEDGE], CHARTER.by_name("atlas").author, KEYS["atlas"].sign, atlas.now_ms)
    frames = atlas.frames()[before:]
    checked: list[bytes] = []

    def counted(key: bytes, purpose: str, message: bytes, signature: bytes) -> bool:
        checked.append(signature)
        return verify(key, purpose, message, signature)

    me = CHARTER.by_name("cms")
    bridge = Bridge(cms.engine, CHARTER, me, KEYS["cms"].sign, counted, EXPRESSION)
    first = bridge.peer_log.receive(frames, "atlas")
    assert first.lacks_room
    assert first.stored == ROOM
    assert len(checked) == len(frames)
    again = bridge.peer_log.receive(frames, "atlas")
    assert again.lacks_room
    assert again.refusals == first.refusals
    assert again.stored == 0
    assert len(checked) == len(frames), "no signature was checked twice"
    cms.work()
    last = bridge.peer_log.receive(frames, "atlas")
    assert (last.stored, last.refusals) == (MORE, ())
    assert len(checked) == len(frames)
    assert bridge.peer_log.receive(frames, "atlas").stored == 0
    assert len(checked) == 2 * len(frames), "a batch is forgotten once all of it is stored"
