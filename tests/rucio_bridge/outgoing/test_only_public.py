"""Tests that drafts, private fields and late attachments do not leave (R6.5, R7.2)."""

from __future__ import annotations

import pytest
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.core.namespace.keys import Attribute, Did
from nsync.core.namespace.ops import Assert
from nsync.rucio_bridge.diagnosis.drift.compare import Comparison
from tests.support.bridge.curating import (
    PUBLIC,
    causes,
    columns_of,
    end_pattern,
    keep_private,
    keys_of,
    record_of,
    set_meta,
    set_open_data,
    settle_and_compare,
    signed,
    withheld_at,
)
from tests.support.databases.instances import settle
from tests.support.plugins.repetitions import sampled

pytestmark = pytest.mark.postgres

D = Did("atlas", "d")


@pytest.mark.parametrize("publisher", ["atlas", "cms"])
def test_what_a_draft_has_waits_for_public(pair, publisher):
    atlas, cms = pair
    draft = Did("atlas.shared", "d")
    atlas.add_did(*draft[1:])
    atlas.set_open(*draft[1:], False)
    atlas.add_open_data(*draft[1:])
    set_open_data(atlas, draft, meta={"note": "not reviewed"}, doi="10.5072/ATLAS.SECRET", record_id=5)
    settle(pair)
    assert "d" in cms.names("atlas.shared")
    assert cms.query("SELECT * FROM dids_opendata") == []
    assert "not reviewed" not in signed(cms)
    assert "SECRET" not in signed(cms)
    assert withheld_at(atlas) == []
    with atlas.bridge.database.reading() as tx:
        assert list(Comparison(tx).differences()) == []
    if publisher == "cms":
        cms.add_open_data(*draft[1:])
    set_open_data(atlas if publisher == "atlas" else cms, draft, state=PUBLIC)
    assert causes(pair, draft) == ["", ""]
    assert record_of(cms, draft) == {"meta": {"note": "not reviewed"}, "doi": "10.5072/ATLAS.SECRET", "record_id": 5}


def test_the_doi_of_a_draft_follows_a_foreign_publication_on_sqlite_too(sqlite_pair):
    pair = atlas, cms = sqlite_pair
    draft = Did("atlas.shared", "d")
    atlas.add_did(*draft[1:])
    atlas.set_open(*draft[1:], False)
    atlas.add_open_data(*draft[1:])
    set_open_data(atlas, draft, doi="10.5072/ATLAS.1")
    settle(pair)
    cms.add_open_data(*draft[1:])
    set_open_data(cms, draft, state=PUBLIC)
    assert causes(pair, draft) == ["", ""]
    assert cms.catalogue()[draft].doi == "10.5072/ATLAS.1"


def test_a_draft_that_an_earlier_nsync_has_shared_is_taken_back(pair):
    atlas, cms = pair
    atlas.add_did("atlas", "d")
    atlas.add_open_data("atlas", "d")
    set_open_data(atlas, D, meta={"a": 1}, doi="10.5072/ATLAS.1")
    atlas.work()
    atlas.publish(Assert(Attribute(D, "opendata_meta"), '{"a":1}'), Assert(Attribute(D, "doi"), "10.5072/ATLAS.1"))
    settle(pair)
    before = record_of(atlas, D)
    assert record_of(cms, D) == before
    set_meta(atlas, D, {"project": "any change"})
    settle(pair)
    assert record_of(cms, D) == {"meta": {}, "doi": None, "record_id": None}
    assert record_of(atlas, D) == before


def test_private_keys_never_leave_and_are_no_fault(pair):
    atlas, cms = pair
    keep_private(atlas, "internal_*", "phys_group")
    atlas.publish_dataset("atlas", "d")
    set_meta(atlas, D, {"internal_note": "SECRET", "phys_group": "SECRET", "energy": 8})
    set_open_data(atlas, D, meta={"title": "t", "internal_mail": "SECRET"})
    atlas.edit("UPDATE dids SET phys_group = 'SECRET' WHERE did_type = 'F'")
    assert causes(pair, D) == ["", ""]
    assert withheld_at(atlas) == []
    assert "SECRET" not in signed(cms)
    assert "internal" not in signed(cms)
    assert keys_of(cms, D) == {"energy": 8}
    assert record_of(cms, D)["meta"] == {"title": "t"}
    with atlas.bridge.database.reading() as tx:
        assert list(Comparison(tx).differences()) == []

    before = keys_of(atlas, D), record_of(atlas, D)
    keep_private(atlas, "energy", "title")
    for pattern in ("internal_*", "phys_group"):
        end_pattern(atlas, pattern)
    assert causes(pair, D) == ["", ""]
    assert keys_of(cms, D) == {"internal_note": "SECRET"}
    assert record_of(cms, D)["meta"] == {"internal_mail": "SECRET"}
    assert columns_of(cms, Did("atlas", "d.f0"))["phys_group"] == "SECRET"
    assert (keys_of(atlas, D), record_of(atlas, D)) == before


def test_a_private_name_takes_nothing_from_others(pair):
    atlas, cms = pair
    shared = Did("atlas.shared", "d")
    keep_private(atlas, "note")
    cms.add_did(*shared[1:])
    set_meta(cms, shared, {"note": "of cms"})
    settle(pair)
    set_meta(atlas, shared, {"note": "SECRET", "other": 1})
    settle(pair)
    assert keys_of(cms, shared) == {"note": "of cms", "other": 1}
    assert "SECRET" not in signed(cms)


@pytest.mark.parametrize(
    "drains", [(0, 0), (0, 1), (1, 0), (1, 1)], ids=["all at once", "cut after reopening", "cut before", "each alone"]
)
@pytest.mark.parametrize("scope", ["atlas", "atlas.private"])
@pytest.mark.sample(
    "atlas-all at once", "atlas.private-cut after reopening", "atlas-cut before", "atlas.private-each alone"
)
def test_what_is_attached_to_reopened_open_data_waits_for_the_close(sqlite_pair, scope, drains):
    pair = atlas, cms = sqlite_pair
    did, late = (
        Did(scope, "d"),
        [("atlas.private", "SECRET1"), ("atlas.private", "SECRET2"), ("atlas", "s1"), ("atlas", "s2")],
    )
    atlas.publish_dataset(scope, "d")
    for is_cut, step in zip(drains, (lambda: atlas.set_open(scope, "d", True), lambda: None)):
        if is_cut:
            settle_and_compare(pair)
        step()
    for of, name in late:
        atlas.add_files(of, [name])
    atlas.attach(scope, "d", late)
    for change in (lambda: None, lambda: set_meta(atlas, did, {"project": "x"})):
        change()
        assert causes(pair, did) == ["withheld", "withheld"]
        assert cms.children(scope, "d") == {"d.f0", "d.f1", "d.f2"}
        assert "SECRET" not in signed(cms)
    set_open_data(atlas, did, state=OpenDataDIDState.SUSPENDED)
    settle(pair)
    assert len(cms.children(scope, "d")) == 3
    assert columns_of(atlas, did)["is_open"]
    assert sorted(one.did[1:] for one in withheld_at(atlas)) == sorted(late)
    atlas.set_open(scope, "d", False)
    set_open_data(atlas, did, state=PUBLIC)
    assert causes(pair, did) == ["", ""]
    assert len(cms.children(scope, "d")) == 7
    assert withheld_at(atlas) == []
    assert cms.conflicts() == {}


@pytest.mark.parametrize("is_seen", [False, True], ids=["at once", "after it was withheld"])
@pytest.mark.parametrize("into", ["top", "d", "open"])
@pytest.mark.sample("top-at once", "d-after it was withheld", "open-at once", "open-after it was withheld")
def test_what_was_attached_and_detached_again_never_leaves(sqlite_pair, into, is_seen):
    pair = atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas.private", "d")
    atlas.add_did("atlas.private", "open")
    atlas.add_did("atlas.private", "top", DIDType.CONTAINER)
    atlas.attach("atlas.private", "top", [("atlas.private", "open")])
    atlas.set_open("atlas.private", "top", False)
    atlas.add_open_data("atlas.private", "top")
    set_open_data(atlas, Did("atlas.private", "top"), state=PUBLIC)
    atlas.add_files("atlas.private", ["SECRET"])
    atlas.add_did("atlas.private", "SECRETS")
    atlas.attach("atlas.private", "SECRETS", [("atlas.private", "SECRET")])
    settle(pair)
    child = [("atlas.private", "SECRETS" if into == "top" else "SECRET")]
    if into != "open":
        atlas.set_open("atlas.private", into, True)
    atlas.attach("atlas.private", into, child)
    if is_seen and into != "open":  # an open dataset in a public container shares it at once
        settle(pair)
        assert len(withheld_at(atlas)) == 1
    atlas.detach("atlas.private", into, child)
    settle(pair)
    atlas.set_open("atlas.private", into, False)
    assert causes(pair, Did("atlas.private", "top")) == ["", ""]
    assert "SECRET" not in signed(cms)
    assert withheld_at(atlas) == []


@pytest.mark.parametrize("is_erased", [True, False])
def test_a_dataset_that_is_made_again_in_a_reopened_record_waits_for_the_close(sqlite_pair, is_erased):
    atlas, cms = sqlite_pair
    scope, record = "atlas.private", "record"
    atlas.add_files(scope, ["old", "new"])
    atlas.add_did(scope, record, DIDType.CONTAINER)
    atlas.add_did(scope, "d")
    atlas.attach(scope, "d", [(scope, "old")])
    atlas.set_open(scope, "d", False)
    atlas.attach(scope, record, [(scope, "d")])
    atlas.set_open(scope, record, False)
    atlas.add_open_data(scope, record)
    atlas.set_open_data(scope, record, state=OpenDataDIDState.PUBLIC)
    settle([atlas, cms])

    atlas.set_open(scope, record, True)
    atlas.detach(scope, record, [(scope, "d")])
    if is_erased:
        atlas.delete_did(scope, "d")
        atlas.add_did(scope, "d")
        atlas.attach(scope, "d", [(scope, "new")])
    atlas.attach(scope, record, [(scope, "d")])
    settle([atlas, cms])
    shared = {name for (name,) in cms.query("SELECT name FROM dids")}
    assert shared == ({record} if is_erased else {record, "d", "old"})

    atlas.set_open(scope, record, False)
    settle([atlas, cms])
    assert cms.children(scope, record) == {"d"}
    assert cms.children(scope, "d") == {"new" if is_erased else "old"}


@pytest.mark.parametrize("count", sampled([1], [1, 300]))
@pytest.mark.postgres
def test_so_do_files_that_are_made_again(pair, count):
    atlas, cms = pair
    scope = "atlas.private"
    atlas.publish_dataset(scope, "d", files=count + 1)
    settle(pair)
    names = sorted(atlas.children(scope, "d") - {"d.f0"})
    files = [(scope, name) for name in names]
    atlas.set_open(scope, "d", True)
    atlas.detach(scope, "d", files)
    for table in ("replicas", "dids"):
        atlas.edit(f"DELETE FROM {table} WHERE name NOT IN ('d', 'd.f0')")
    atlas.add_files(scope, names)
    atlas.edit("UPDATE dids SET project = 'unreviewed' WHERE name NOT IN ('d', 'd.f0')")
    atlas.attach(scope, "d", files)
    settle(pair)
    assert sorted(cms.query("SELECT name FROM dids")) == [("d",), ("d.f0",)]
    atlas.set_open(scope, "d", False)
    settle(pair)
    assert cms.children(scope, "d") == {"d.f0", *names}
