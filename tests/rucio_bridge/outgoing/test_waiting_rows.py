"""Tests that a row which is parked or waits neither lets a DID enter nor makes one leave (R7.2,
R7.10)."""

from __future__ import annotations

import pytest

from nsync.core.log.heads import Head
from nsync.core.namespace.keys import Attachment, Did
from tests.support.bridge.foreign_links import WRITE, attach, audit, collection, container, files, grant, make_public
from tests.support.bridge.parking import left_by_a_pilot
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import settle

SCOPE = "atlas.private"
TOP, D1, D2, F1, F2 = (Did(SCOPE, name) for name in ("top", "d1", "d2", "f1", "f2"))


@pytest.fixture
def pair(federation):
    """Provides atlas and its grantee cms. TOP is PUBLIC with the open D1 and D2, and F1 is in
    D1."""
    atlas, cms, _ = federation
    files(atlas, SCOPE, "f1", "f2")
    make_public(atlas, container(atlas, TOP, [collection(atlas, D1, [F1]), collection(atlas, D2, [])]))
    grant(atlas, "cms", SCOPE, [*WRITE, "publish"])
    settle([atlas, cms])
    return atlas, cms


def park_at_the_home(atlas, cms):
    """Adds a file to the next changeset of cms whose name a dataset has at atlas."""
    atlas.add_did(SCOPE, "clash")
    left_by_a_pilot(atlas, "clash")
    attach(cms, D2, files(cms, SCOPE, "clash"))
    settle([atlas, cms])


def end_the_clash(atlas, cms):
    atlas.edit("DELETE FROM dids WHERE name = 'clash'")
    atlas.bridge.retry_parked(atlas.now_ms)
    settle([atlas, cms])
    assert atlas.parked() == {}


def test_what_is_attached_to_a_parked_row_enters_once_that_is_written(pair):
    atlas, cms = pair
    cms.edit("UPDATE dids SET campaign = 'new' WHERE name = 'd1'")
    park_at_the_home(atlas, cms)
    assert D1 in atlas.parked()
    attach(atlas, D1, [F2])
    settle(pair)
    assert cms.children(*D1.names) == {"f1"}
    end_the_clash(atlas, cms)
    assert cms.children(*D1.names) == {"f1", "f2"}


def test_a_link_that_is_parked_holds_its_file(pair):
    atlas, cms = pair
    attach(cms, D2, [F1])
    park_at_the_home(atlas, cms)
    assert Attachment(D2, F1) in atlas.parked()
    atlas.detach(*D1.names, [F1.names])
    audit(atlas)
    end_the_clash(atlas, cms)
    assert atlas.children(*D2.names) == cms.children(*D2.names) == {"f1", "clash"}


def test_a_state_that_is_parked_is_no_erasure(pair):
    atlas, cms = pair
    atlas.set_open(*D1.names, False)
    atlas.add_did(SCOPE, "local")
    atlas.add_open_data(SCOPE, "local")
    atlas.set_open_data(SCOPE, "local", doi="10.5072/CMS.1")
    settle(pair)
    make_public(cms, D1)
    cms.set_open_data(*D1.names, doi="10.5072/CMS.1")
    settle(pair)
    assert D1 in atlas.parked()
    atlas.edit("UPDATE dids SET campaign = 'new' WHERE name = 'd1'")
    settle(pair)
    assert cms.query("SELECT state FROM dids_opendata WHERE name = 'd1'") == [("P",)]


def test_a_did_without_a_row_can_be_withdrawn(pair):
    atlas, cms = pair
    attach(cms, D1, files(cms, SCOPE, "new"))
    park_at_the_home(atlas, cms)
    assert not withdraw(atlas, Did(SCOPE, "new")).shared
    settle(pair)
    assert cms.children(*D1.names) == {"f1"}


def test_private_content_enters_only_when_the_state_of_its_record_has_stopped_waiting(pair):
    atlas, cms = pair
    record = collection(atlas, Did("atlas", "record"), [F2])
    atlas.set_open(*record.names, False)
    grant(atlas, "cms", "atlas", ["publish"])
    settle(pair)
    make_public(cms, record)
    atlas.bridge.note_announced([Head(cms.bridge.me.author, 1000, b"")])
    settle(pair)
    assert cms.children(*record.names) == set()
    atlas.now_ms += 61_000
    cms.now_ms += 61_000
    settle(pair)
    assert cms.children(*record.names) == {"f2"}
