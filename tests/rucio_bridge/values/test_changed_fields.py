"""Tests that nsync writes only what changed, and nothing at the origin (R7.5)."""

from __future__ import annotations

import pytest
from rucio.db.sqla import models

from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.diagnosis.drift.compare import Comparison
from tests.support.bridge.curating import (
    causes,
    columns_of,
    delete_meta,
    files_of,
    key,
    keys_of,
    record_of,
    set_meta,
    set_open_data,
    settle_and_compare,
    verdict,
    withheld_at,
)
from tests.support.databases.instances import everything, settle

pytestmark = pytest.mark.postgres

D = Did("atlas", "d")
SHARED = Did("atlas.shared", "d")


def rucio_rows(at):
    """Returns Rucio's rows, each with the transaction that wrote it."""
    return {table: rows for table, rows in everything(at).items() if not table.startswith("nsync_")}


def test_publishing_writes_no_row_at_the_home(pair):
    atlas, _ = pair
    atlas.publish_dataset("atlas", "d")
    many = {f"k{number:04}": number for number in range(1001)}
    with atlas.session() as session:
        models.DidMeta(**key(D), meta={**many, "a\tb": 1, "k" * 300: 2}).save(session=session)
    steps = [
        lambda: set_meta(atlas, D, {"campaign": "mc23\n", "project": "data15"}),
        lambda: set_meta(atlas, D, {"datatype": "AOD"}),
        lambda: atlas.delete_replicas("atlas", ["d.f0"]),  # Rucio leaves the length as it was
        lambda: atlas.set_open("atlas", "d", True),
        lambda: set_open_data(atlas, D, doi="10.5072/ATLAS.1"),
    ]
    for step in steps:
        step()
        before = rucio_rows(atlas)
        settle_and_compare(pair)
        assert rucio_rows(atlas) == before


def test_withdrawing_leaves_the_rows_of_the_home(pair):
    atlas, cms = pair
    atlas.publish_dataset("atlas", "d")
    settle(pair)
    before = rucio_rows(atlas)
    atlas.bridge.retract_everything(atlas.now_ms)
    settle(pair)
    assert rucio_rows(atlas) == before
    assert cms.names("atlas") == set()


def test_a_peer_keeps_its_own_values_until_the_home_changes_the_same_field(pair):
    atlas, cms = pair
    atlas.publish_dataset("atlas", "d")
    set_meta(atlas, D, {"project": "data15", "energy": 8, "old": 1})
    settle(pair)
    set_meta(cms, D, {"cms_review": "checked", "phys_group": "ours", "project": "edited", "energy": 9})
    set_meta(atlas, D, {"campaign": "mc23", "new": 2})
    delete_meta(atlas, D, "old")
    settle(pair)
    assert keys_of(cms, D) == {"cms_review": "checked", "energy": 9, "new": 2}
    assert [columns_of(cms, D)[name] for name in ("phys_group", "project", "campaign")] == ["ours", "edited", "mc23"]
    set_meta(atlas, D, {"project": "data16", "energy": 13})
    settle(pair)
    assert (columns_of(cms, D)["project"], keys_of(cms, D)["energy"]) == ("data16", 13)
    cms.bridge.rebuild(cms.now_ms)
    assert keys_of(cms, D)["cms_review"] == "checked"


def test_what_changed_while_a_did_was_parked_is_written_later_and_nothing_else(pair):
    atlas, cms = pair
    atlas.publish_dataset("atlas", "d")
    set_meta(atlas, D, {"gone": 1, "edited": 1})
    settle(pair)
    set_meta(cms, D, {"note": "ours", "edited": 2})
    draft = Did("cms.private", "draft")
    cms.add_did(*draft[1:])
    cms.add_open_data(*draft[1:])
    set_open_data(cms, draft, doi="10.5072/ATLAS.1")
    set_open_data(atlas, D, doi="10.5072/ATLAS.1")
    delete_meta(atlas, D, "gone")
    assert causes(pair, D) == ["", "parked"]
    set_meta(atlas, D, {"later": 3})
    settle(pair)
    assert keys_of(cms, D) == {"gone": 1, "edited": 2, "note": "ours"}
    set_open_data(cms, draft, doi="10.5072/CMS.1")
    cms.bridge.retry_parked(cms.now_ms)
    assert keys_of(cms, D) == {"edited": 2, "note": "ours", "later": 3}
    assert record_of(cms, D)["doi"] == "10.5072/ATLAS.1"
    assert cms.query("SELECT * FROM nsync_unwritten") == []


def test_a_grantee_changes_at_the_home_only_what_it_states(pair):
    atlas, cms = pair
    atlas.add_did(*SHARED[1:])
    set_meta(atlas, SHARED, {"campaign": "mc23\n", "a\tb": 1, "both": 1})
    settle(pair)
    set_meta(cms, SHARED, {"project": "joint", "theirs": 2})
    delete_meta(cms, SHARED, "both")
    settle(pair)
    assert [columns_of(atlas, SHARED)[name] for name in ("campaign", "project")] == ["mc23\n", "joint"]
    assert keys_of(atlas, SHARED).items() >= {"a\tb": 1, "theirs": 2}.items()
    set_meta(cms, SHARED, {"campaign": "mc24"})
    settle(pair)
    assert columns_of(atlas, SHARED)["campaign"] == "mc24"
    assert [one.field for one in withheld_at(atlas)] == ["'json.a\\tb'"]


def test_keys_of_others_push_no_key_out_of_a_row(pair):
    """Both stay within the limit, and together they are beyond it."""
    atlas, _ = pair
    atlas.add_did(*SHARED[1:])
    settle(pair)
    for at, letter in zip(pair, "za"):
        with at.session() as session:
            models.DidMeta(**key(SHARED), meta={f"{letter}{n:03}": n for n in range(600)}).save(session=session)
    settle(pair)
    assert len(keys_of(atlas, SHARED)) == 1200


def test_a_local_clash_of_a_record_id_costs_only_that_number(pair):
    atlas, cms = pair
    draft = Did("cms.private", "draft")
    cms.add_did(*draft[1:])
    cms.add_open_data(*draft[1:])
    set_open_data(cms, draft, record_id=7)
    atlas.publish_dataset("atlas", "d", doi="10.5072/ATLAS.1")
    set_open_data(atlas, D, record_id=7, meta={"title": "t"})
    assert causes(pair, D) == ["", "record-id-taken"]
    assert "cms.private:draft" in verdict(cms, D).text
    assert record_of(cms, D) == {**record_of(atlas, D), "record_id": None}
    assert len(files_of(cms, D)) == 3
    assert cms.parked() == {}
    with cms.bridge.database.reading() as tx:
        assert [one.resolve for one in Comparison(tx).differences()] == [verdict(cms, D).text]
    before = everything(cms)
    cms.bridge.retry_parked(cms.now_ms)
    assert everything(cms) == before
    set_open_data(cms, draft, record_id=8)
    cms.bridge.retry_parked(cms.now_ms)
    assert causes(pair, D) == ["", ""]
    assert record_of(cms, D)["record_id"] == 7
