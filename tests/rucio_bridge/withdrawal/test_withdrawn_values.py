"""Tests that rows which stay at a holder lose their shared metadata with a withdrawal (R7.10)."""

from __future__ import annotations

import pytest
from rucio.db.sqla.constants import DIDType

from nsync.core.namespace.keys import Did
from nsync.rucio_access.tables import metadata
from tests.support.bridge.curating import columns_of, keys_of, record_of, set_meta, set_open_data
from tests.support.bridge.kept_copies import mirror
from tests.support.bridge.taking_back import audited, publish, withdraw
from tests.support.databases.instances import settle

pytestmark = [pytest.mark.postgres, pytest.mark.parametrize("either_pair", ["postgresql"], indirect=True)]

VALUES = {"campaign": "PERSONAL", "contact": "PERSONAL"}
TOP, DATASET, FILE = (Did("atlas.private", name) for name in ("top", "d", "d.f0"))


def with_the_value(at):
    tables = ("dids", "did_meta", "dids_opendata_meta")
    sql = "SELECT name FROM {} t WHERE strpos(CAST(t AS text), 'PERSONAL') > 0"
    return {(table, name) for table in tables for (name,) in at.query(sql.format(table))}


def collect(cms, did):
    cms.add_scope("user.alice")
    cms.add_did("user.alice", "mine", DIDType.CONTAINER)
    cms.attach("user.alice", "mine", [did.names])


@pytest.mark.parametrize("history", ["withdrawn", "erased first", "left by an earlier release"])
def test_no_account_reads_the_value_of_a_collected_record(either_pair, monkeypatch, history):
    pair = atlas, cms = either_pair
    atlas.publish_dataset(*DATASET.names)
    set_meta(atlas, DATASET, VALUES)
    set_open_data(atlas, DATASET, meta=VALUES)
    settle(pair)
    collect(cms, DATASET)
    set_meta(cms, DATASET, {"project": "local", "note": "local"})
    assert len(with_the_value(cms)) == 3
    if history == "erased first":
        atlas.delete_did(*DATASET.names)
        settle(pair)
    with monkeypatch.context() as patch:
        if history == "left by an earlier release":
            patch.setattr(metadata, "clear_shared", lambda *_: None)
        withdraw(atlas, DATASET)
        settle(pair)
    if history == "left by an earlier release":
        assert with_the_value(cms)
        cms.bridge.retry_parked(cms.now_ms)
    assert with_the_value(cms) == set()
    assert record_of(cms, DATASET)["meta"] == {}
    assert columns_of(cms, DATASET)["project"] == "local"
    assert keys_of(cms, DATASET) == {"note": "local"}


@pytest.mark.parametrize("links_max", [1000, pytest.param(1, marks=pytest.mark.long)], ids=["whole", "in parts"])
def test_content_loses_its_values_and_an_undo_brings_them_back(either_pair, links_max):
    pair = atlas, cms = either_pair
    files = [FILE, Did(FILE.scope, "d.f1"), Did(FILE.scope, "d.f2")]
    atlas.add_files(FILE.scope, [file.name for file in files])
    atlas.add_did(*DATASET.names)
    atlas.attach(*DATASET.names, [file.names for file in files])
    atlas.set_open(*DATASET.names, False)
    for did in (DATASET, *files):
        set_meta(atlas, did, VALUES)
    set_meta(atlas, FILE, {"events": 7, "guid": "ab" * 16})
    publish(atlas, TOP, [DATASET], DIDType.CONTAINER)
    settle(pair)
    mirror(cms, DATASET)
    settle(pair)
    everywhere, file = with_the_value(atlas), columns_of(cms, FILE)

    atlas.bridge.publisher.links_max = links_max
    withdraw(atlas, TOP)
    settle(pair)
    assert with_the_value(cms) == set()
    assert with_the_value(atlas) == everywhere
    assert columns_of(cms, FILE) == {**file, "campaign": None, "events": None, "guid": None}

    withdraw(atlas, TOP, undo=True)
    settle(pair)
    assert with_the_value(cms) == everywhere
    assert columns_of(cms, FILE) == file


@pytest.mark.parametrize("author", [0, 1], ids=["values of the home", "values of the grantee"])
def test_a_grantee_does_not_publish_the_clearing(either_pair, author):
    pair = atlas, cms = either_pair
    did = Did("atlas.shared", "d")
    atlas.add_did(*did.names)
    settle(pair)
    set_meta(pair[author], did, VALUES)
    collect(cms, did)
    audited([cms, atlas])
    signed = cms.segments(cms.bridge.me.author)

    withdraw(atlas, did)
    settle(pair)
    audited([cms, atlas])
    assert with_the_value(cms) == set()
    assert "d" in cms.names(did.scope)
    withdraw(atlas, did, undo=True)
    audited([cms, atlas])
    assert with_the_value(cms) == with_the_value(atlas) == {("dids", "d"), ("did_meta", "d")}
    assert cms.segments(cms.bridge.me.author) == signed
