"""Tests what peers get of an import: all of it, at once, and never as a loss."""

from __future__ import annotations

import pytest

from nsync.core.namespace import fields
from nsync.importing.writer.items import DRAFT, ImportedDid, ImportedReplica, OpenDataValues
from nsync.rucio_bridge.completeness import losses
from nsync.rucio_bridge.outgoing import publish_limit
from tests.support.bridge.importing import EOS, PUBLIC, ImportSite
from tests.support.databases.instances import everything, settle

pytestmark = pytest.mark.postgres


def test_a_peer_ends_equal_and_a_second_run_writes_no_row(site: ImportSite) -> None:
    rich = site.file("f1", md5="ab" * 16, metadata={"events": 7, "guid": "12" * 16, "kind": {"a": [1e22, 0.5]}})
    bad = site.file("f2", replicas=(ImportedReplica("EOS", "/f2"),), adler32=None)
    values = OpenDataValues(fields.PUBLIC, {"title": "Muons é"}, "10.5072/ATLAS.IMPORT", None)
    items = [
        site.dataset("d", rich, bad, opendata=values, metadata={"project": "p", "hidden": True, "year": 2012}),
        site.dataset("empty"),
        site.dataset("inner", "f3", rich, opendata=None),
        site.container("c", "d", "inner"),
        ImportedDid(site.did("alone"), fields.FILE, [site.file("alone")], opendata=PUBLIC),
    ]
    outcomes = site.importer().write(items)
    assert outcomes == [
        (item.did, "created", files, 10 * files, (), (), ()) for item, files in zip(items, (2, 0, 2, 0, 1))
    ]
    site.settle()
    assert site.peer.names(site.scope) == {"d", "empty", "inner", "c", "alone", "f1", "f2", "f3"}
    assert site.shared_rows(site.peer) == site.shared_rows(site.home)
    assert site.column(site.peer, "dids_opendata_meta", "meta") == {"d": {"title": "Muons é"}}
    assert site.importer().known().items() >= {item.did: item.did_type for item in items}.items()
    before = everything(site.home)
    site.importer().storage([EOS])
    assert site.write(*items) == ["unchanged"] * 5
    assert everything(site.home) == before


@pytest.mark.parametrize("is_open", [True, pytest.param(False, marks=pytest.mark.long)])
def test_a_change_of_a_public_dataset_is_one_changeset_and_no_loss(site: ImportSite, is_open: bool) -> None:
    site.write(site.dataset("d", "stays", "goes", "moves"), site.container("c", "d"))
    site.settle()
    (outcome,) = site.importer().write(
        [site.dataset("d", "stays", "comes", "too", site.file("moves", "new/place"), is_open=is_open)]
    )
    assert sorted(outcome.changes) == [
        "1 file removed",
        "1 replica moved",
        "1 replica removed",
        "2 files added",
    ]
    site.home.now_ms += 1000
    assert len(site.home.bridge.work(site.home.now_ms).applied) == 1
    site.peer.fetch(site.home)
    site.peer.work()
    assert site.peer.children(site.scope, "d") == {"stays", "comes", "too", "moves"}
    assert site.column(site.peer, "replicas", "path")["moves"] == "new/place"
    site.settle()
    assert site.shared_rows(site.peer) == site.shared_rows(site.home)
    for at in (site.home, site.peer):
        assert "goes" not in at.names(site.scope)
        assert site.column(at, "dids", "length").items() >= {"d": 4, "c": 4}.items()
    with site.home.session() as session:
        assert not losses.lost(session, {site.did("d"): 4})


def test_states_follow_the_source_and_a_removal_arrives(site: ImportSite) -> None:
    for state, shown in ((None, None), (fields.PUBLIC, "P"), (None, "P"), (DRAFT, "S"), (fields.PUBLIC, "P")):
        assert " " not in site.write(site.dataset("d", "f", opendata=OpenDataValues(state)))[0]
        site.settle()
        assert site.column(site.peer, "dids_opendata", "state").get("d") == shown
    assert [one.changes for one in site.importer().suspend([site.did("d"), site.did("f")])] == [
        ("set to SUSPENDED",),
        (),
    ]
    assert site.write(site.dataset("d", "f")) == ["changed"]
    site.write(site.dataset("e", "g"), site.container("c", "d", "e"))
    site.settle()
    assert site.remove("d", "unknown") == ["removed", "unchanged"]
    site.settle()
    assert site.peer.names(site.scope) == site.home.names(site.scope) == {"c", "e", "g"}
    with site.home.session() as session:
        assert not losses.lost(session, {site.did("c"): 1})
    assert site.remove("e", "c") == ["removed", "removed"]
    site.settle()
    assert not site.peer.names(site.scope)
    assert not site.home.names(site.scope)
    assert not site.column(site.home, "nsync_imported_part", "item")
    assert not site.column(site.home, "nsync_imported", "id")


def test_an_import_names_what_the_limit_holds_back(site: ImportSite, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nsync.instance.config.publish_max", lambda: 2)
    monkeypatch.setattr(site.home.bridge.publisher.options, "publish_max", 2)
    items = site.dataset("large", "f1", "f2", "f3"), site.dataset("small", "f4")
    assert site.write(*items) == ["created too-many", "created"]
    settle([site.home, site.peer])
    assert site.peer.names(site.scope) == {"small", "f4"}
    assert site.write(*items) == ["unchanged too-many", "unchanged"]
    with site.home.bridge.database.writing_rucio() as tx:
        publish_limit.allow(tx, site.did("large"))
    assert site.write(*items) == ["unchanged", "unchanged"]
    site.settle()
    assert site.shared_rows(site.peer) == site.shared_rows(site.home)
