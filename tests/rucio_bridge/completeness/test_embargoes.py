"""Tests that the advice for an unreadable file does not lead to a copy of closed data (R9.9)."""

import pytest
from rucio.db.sqla.constants import DIDType

from nsync.core.namespace.keys import Did
from tests.support.bridge.curating import set_open_data, settle_and_compare, verdict
from tests.support.bridge.taking_back import publish

pytestmark = pytest.mark.postgres


def test_only_an_embargo_within_the_record_forbids_the_copy(pair):
    atlas = pair[0]
    container, record = Did("atlas", "container"), Did("atlas", "v1")
    atlas.add_files("atlas", ["closed", "open"])
    for draft, file in (("draft", "closed"), ("v2", "open")):
        atlas.add_did("atlas", draft)
        atlas.attach("atlas", draft, [("atlas", file)])
        atlas.add_open_data("atlas", draft)
        set_open_data(atlas, Did("atlas", draft), meta={"embargo_until": "2099-01-01"})
    publish(atlas, container, [Did("atlas", "draft")], DIDType.CONTAINER)
    publish(atlas, record, [Did("atlas", "open")])
    atlas.edit("UPDATE replicas SET state = 'C'")
    settle_and_compare([atlas])
    assert verdict(atlas, container).cause == verdict(atlas, record).cause == "unreadable"
    assert "do not copy it" in verdict(atlas, container).fix
    assert "puts a replica at a shared RSE" in verdict(atlas, record).fix
