"""Tests that the dashboard lists each cause once, under the instance that must act."""

from __future__ import annotations

import pytest
from rucio.db.sqla.constants import DIDType

from nsync.core.namespace.keys import Did
from nsync.monitoring import overview
from nsync.rucio_bridge.status import parked
from nsync.store.parked_codes import Reason, ReasonCode
from tests.support.bridge.curating import PUBLIC, set_meta, settle_and_compare, status

pytestmark = [pytest.mark.postgres]


def grouped(at, instances):
    settle_and_compare(instances)
    summary = status(at, instances)
    with at.bridge.database.reading() as tx:
        return overview.group_problems(tx, summary)


def cases(found):
    """Returns who must act, the check, the subject, and where which collection is incomplete."""
    return [(*kind.who, kind.code, one.subject, one.incomplete) for kind, its in found.groups.items() for one in its]


@pytest.mark.parametrize("name", ["charter version 3", "rebuilt catalogue", "atlas is its first word"])
def test_a_parked_batch_without_an_author_is_left_to_this_instance(cms, name):
    did = Did("atlas", "d1")
    with cms.bridge.database.writing() as tx:
        parked.park(tx.session, parked.Batch(name), [did], {did: Reason(ReasonCode.BAD_VALUE, "too long")}, 1)
    summary = status(cms, [cms])
    with cms.bridge.database.reading() as tx:
        assert cases(overview.group_problems(tx, summary)) == [("cms", "parked", "atlas:d1", {})]
        assert parked.newest_cause(tx.connection, name.split()[0]) is None, "no peer is told that it must act"


@pytest.mark.long
def test_each_instance_sees_its_own_work_first(pair):
    atlas, cms = pair
    for name in ("withheld", "edited"):
        atlas.publish_dataset("atlas", name, files=1)
    cms.add_scope("atlas.raw")
    settle_and_compare(pair)
    set_meta(atlas, Did("atlas", "withheld"), {"campaign": "mc23\n"})
    cms.edit("DELETE FROM contents WHERE name = 'edited'")
    settle_and_compare(pair)
    atlas.add_scope("atlas.raw")
    atlas.publish_dataset("atlas.raw", "run1")

    assert cases(grouped(cms, pair)) == [
        ("cms", "parked", "atlas.raw", {"atlas.raw:run1": ["cms"]}),
        ("cms", "incomplete", "atlas:edited", {"atlas:edited": ["cms"]}),
        ("atlas", "incomplete", "atlas:withheld", {"atlas:withheld": ["cms", "atlas"]}),
    ]
    at_atlas = grouped(atlas, pair)
    assert cases(at_atlas)[0] == ("atlas", "withheld", "atlas:withheld", {"atlas:withheld": ["atlas", "cms"]})
    assert {one[:2] for one in cases(at_atlas)[1:]} == {("cms", "parked-at-peer"), ("cms", "incomplete")}
    assert at_atlas.to_do()["atlas"] == 1


@pytest.mark.long
def test_what_is_not_read_is_counted(pair, monkeypatch):
    monkeypatch.setattr(overview, "READ_MAX", 2)
    for number in range(5):
        for at in pair:
            at.add_did(at.name, f"c{number}", DIDType.CONTAINER)
            at.add_open_data(at.name, f"c{number}")
            at.set_open_data(at.name, f"c{number}", doi=f"10.5072/{number}")
            at.set_open(at.name, f"c{number}", False)
            at.set_open_data(at.name, f"c{number}", PUBLIC)
    found = grouped(pair[0], pair)
    assert sum(one[1] == "conflict" for one in cases(found)) == 2
    assert "3 more conflicts: nsync conflict list" in found.left_out
