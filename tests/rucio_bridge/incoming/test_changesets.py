"""Tests of how nsync writes a changeset: in parts, and with what Rucio's daemons need to know."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

import pytest

from nsync.rucio_bridge.node.bridge import Bridge
from nsync.signing import verify
from nsync.store.catalogue import changes
from tests.support.bridge.parking import left_by_a_pilot
from tests.support.databases.instances import EXPRESSION, Instance, everything, settle
from tests.support.fixed_keys import CHARTER, KEYS


def test_one_message_tells_of_a_changeset(either_pair: Sequence[Instance]) -> None:
    atlas, cms = either_pair
    atlas.publish_dataset("atlas", "d1", files=3)
    settle(either_pair)
    ((payload,),) = cms.query(
        "SELECT payload FROM messages WHERE event_type = 'NSYNC_CHANGESET' AND payload LIKE '%atlas %'"
    )
    told = json.loads(payload)
    assert told["added"] == {"dids": 4, "attachments": 3, "replicas": 3}
    assert told["removed"] == {}
    assert cms.query("SELECT event_type FROM messages WHERE event_type <> 'NSYNC_CHANGESET'") == [], (
        "Rucio's own messages, one for each DID, are not sent"
    )
    atlas.detach("atlas", "d1", [("atlas", "d1.f0")])
    settle(either_pair)
    last = cms.query("SELECT payload FROM messages WHERE event_type = 'NSYNC_CHANGESET' ORDER BY created_at DESC")[0][0]
    assert json.loads(last)["removed"] == {"attachments": 1}
    assert not atlas.query(
        "SELECT payload FROM messages WHERE event_type = 'NSYNC_CHANGESET' AND payload LIKE '%atlas %'"
    )


def test_foreign_collections_are_new_to_subscriptions_where_the_operator_says_so(either: Sequence[Instance]) -> None:
    atlas, cms, belle2 = either
    cms.bridge = Bridge(cms.engine, CHARTER, cms.bridge.me, KEYS["cms"].sign, verify, EXPRESSION, is_new=True)
    atlas.publish_dataset("atlas", "d1", files=1)
    settle(either)
    is_new = "SELECT name, is_new FROM dids WHERE scope = 'atlas' ORDER BY name"
    assert cms.query(is_new) == [("d1", 1), ("d1.f0", None)]
    assert belle2.query(is_new) == [("d1", None), ("d1.f0", None)]


@pytest.mark.parametrize("size", [pytest.param(1, marks=pytest.mark.long), 2, pytest.param(7, marks=pytest.mark.long)])
def test_a_changeset_is_written_part_by_part_as_it_is_whole(
    size: int, either: Sequence[Instance], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    atlas, cms, belle2 = either
    for number in range(2):
        atlas.publish_dataset("atlas", f"d{number}", files=5, doi=f"10.1234/d{number}")
    atlas.work()
    cms.fetch(atlas)
    belle2.fetch(atlas)
    cms.work()
    monkeypatch.setattr(changes, "PART_FACTS", size)
    belle2.work()
    assert belle2.rows() == cms.rows() == atlas.rows()
    atlas.set_open_data("atlas", "d0", doi="10.1234/swap")
    atlas.set_open_data("atlas", "d1", doi="10.1234/d0")
    atlas.set_open_data("atlas", "d0", doi="10.1234/d1")
    atlas.detach("atlas", "d0", [("atlas", f"d0.f{n}") for n in range(4)])
    atlas.delete_replicas("atlas", [f"d0.f{n}" for n in range(4)])
    settle(either)
    assert belle2.rows() == cms.rows() == atlas.rows()
    assert not cms.parked()
    assert not belle2.parked()
    counted = (
        "SELECT sum(files), sum(bytes) FROM updated_rse_counters c JOIN rses r ON r.id = c.rse_id WHERE r.rse ="
        " 'ATLAS_DISK'"
    )
    assert belle2.query(counted) == cms.query(counted) == [(6, 60)]
    updated = (
        "SELECT name, rule_evaluation_action FROM updated_dids WHERE scope = 'atlas' ORDER BY name,"
        " rule_evaluation_action"
    )
    assert belle2.query(updated) == cms.query(updated) == [("d0", "D")]


def test_what_does_not_fit_is_parked_whole_in_whatever_part_it_comes(
    either_pair: Sequence[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first part is written before the last one is read. When the last one does not fit, the
    first one is undone."""
    atlas, cms = either_pair
    monkeypatch.setattr(changes, "PART_FACTS", 2)
    with cms.session() as session:
        session.connection().exec_driver_sql(
            "INSERT INTO dids (scope, name, account, did_type, bytes, adler32, availability, monotonic, hidden,"
            " obsolete, suppressed, purge_replicas, transient, created_at, updated_at) VALUES ('atlas', 'd1.f4',"
            " 'root', 'F', 1, '00000009', 'A', FALSE, FALSE, FALSE, FALSE, TRUE, FALSE, '2026-01-01', '2026-01-01')"
        )
    left_by_a_pilot(cms, "d1.f4")
    before = everything(cms)
    atlas.publish_dataset("atlas", "d1", files=5)
    settle(either_pair)
    assert any("exists here as" in reason for reason in cms.parked().values())
    assert len(cms.parked()) == 17
    after = everything(cms)
    assert {table for table, rows in before.items() if rows != after[table] and not table.startswith("nsync_")} == set()
