"""Tests that files which have left the namespace return in sheets, and are packed again
(store.catalogue.returning)."""

from __future__ import annotations

import pytest

from nsync.core.namespace.keys import Attribute, Did, Replica
from nsync.core.namespace.ops import Assert, Retract, encode_op
from nsync.core.namespace.sheets import encode_sheet, make_sheet
from nsync.store.catalogue import run_index
from tests.support.bridge.drift import diff
from tests.support.bridge.taking_back import change, publish, withdraw
from tests.support.databases.instances import common_rows, settle
from tests.support.scenarios import bulk_histories as bulk
from tests.support.scenarios.bulk_histories import NAMES, ops_in_runs, packed
from tests.support.scenarios.user_actions import TAPE

SCOPE = "atlas.private"
D1 = Did(SCOPE, "d1")
OF_D1 = NAMES[: bulk.FILES]


def begin(instances):
    """Returns the instances, after atlas has published two datasets that cms may mirror."""
    bulk.begin(instances, [SCOPE])
    return instances


def leave_and_return(instances, meanwhile=lambda: None):
    withdraw(instances[0], D1)
    settle(instances)
    meanwhile()
    withdraw(instances[0], D1, undo=True)
    settle(instances)


def require_right(instances):
    """The rows agree, and so does a catalogue that is derived from all statements."""
    assert common_rows(*instances)
    for instance in instances:
        assert instance.bridge.rebuild(instance.now_ms) == 0
        assert not diff(instance).differences


def datatypes(at):
    return dict(at.query("SELECT name, datatype FROM dids WHERE datatype IS NOT NULL"))


@pytest.mark.long
@pytest.mark.parametrize("links_max", [pytest.param(1000, marks=pytest.mark.long), 3], ids=["whole", "in parts"])
def test_after_an_undo_the_files_are_packed_and_change_in_runs(either, links_max):
    atlas, _, belle2 = begin(either)
    atlas.bridge.publisher.links_max = links_max
    leave_and_return(either)
    for act in (
        lambda: bulk.set_column(atlas, "datatype", "AOD", SCOPE),
        lambda: bulk.add_replicas(atlas, TAPE, SCOPE),
        lambda: bulk.delete_replicas(atlas, "DISK", SCOPE),
    ):
        listed = ops_in_runs(belle2)
        act()
        settle(either)
        assert ops_in_runs(belle2) == listed + 1
    require_right(either)
    assert [packed(instance) for instance in either] == [len(NAMES)] * 3


@pytest.mark.parametrize("block_files", [4, 64], ids=["in another block", "in the same block"])
def test_a_run_from_before_the_withdrawal_says_nothing_about_a_returned_file(federation, monkeypatch, block_files):
    monkeypatch.setattr(run_index, "BLOCK_FILES", block_files)
    pair = atlas, cms = begin(federation)[:2]
    bulk.set_column(atlas, "datatype", "old", SCOPE)  # one op for the files that leave and those that stay
    settle(pair)
    leave_and_return(pair, lambda: bulk.set_column(atlas, "datatype", "new", SCOPE, OF_D1))
    expected = {name: "new" if name in OF_D1 else "old" for name in NAMES}
    with cms.bridge.database.reading() as tx:
        entries = tx.catalogue.entries([Did(SCOPE, name) for name in NAMES])
    assert {did.name: entry.stated()["datatype"] for did, entry in entries.items()} == datatypes(cms) == expected
    assert packed(cms) == (len(NAMES) if block_files == 4 else bulk.FILES)
    require_right(pair)


def test_the_replicas_of_a_mirror_show_again_beside_the_sheet(federation, monkeypatch):
    monkeypatch.setattr(run_index, "BLOCK_FILES", 4)
    _, cms, belle2 = begin(federation)
    bulk.add_replicas(cms, "DISK", SCOPE)
    settle(federation)
    before = belle2.catalogue()
    assert sum(isinstance(fact, Replica) and fact.rse.instance == "cms" for fact in before) == len(NAMES)
    leave_and_return(federation)
    assert belle2.catalogue() == before
    assert packed(belle2) == len(NAMES)
    bulk.delete_replicas(cms, "DISK", SCOPE, OF_D1[:3])
    settle(federation)
    assert len(belle2.catalogue()) == len(before) - 3
    require_right(federation)


def test_a_file_with_another_checksum_returns_fact_by_fact(federation):
    pair = atlas, cms = begin(federation)[:2]
    leave_and_return(pair, lambda: bulk.set_column(atlas, "adler32", "00000002", SCOPE, OF_D1[:1]))
    assert packed(cms) == len(NAMES) - 1
    assert Did(SCOPE, OF_D1[0]) in cms.conflicts()
    assert cms.bridge.rebuild(cms.now_ms) == 0


def test_detached_files_return_in_a_sheet_too(federation):
    pair = atlas, cms = begin(federation)[:2]
    files = [Did(SCOPE, name) for name in OF_D1]
    change(atlas, D1, detach=files)
    settle(pair)
    assert packed(cms) == bulk.FILES
    publish(atlas, Did(SCOPE, "d3"), files)
    settle(pair)
    assert packed(cms) == len(NAMES)
    require_right(pair)


def test_a_value_that_still_stands_shows_although_the_sheet_lacks_it(sqlite_pair):
    atlas, cms = sqlite_pair
    with_value, plain = files = [Did("atlas", name) for name in ("f0", "f1")]
    sheet = encode_sheet(make_sheet("atlas", (), [], ["f0", "f1"], {"bytes": [1, 1], "adler32": [bytes(4)] * 2}))
    for op in (
        sheet,
        encode_op([Assert(Attribute(with_value, "datatype"), "AOD")]),
        encode_op(list(map(Retract, files))),
        sheet,
    ):
        atlas.bridge.publish_ops([op], atlas.now_ms)
        cms.fetch(atlas)
        cms.work()
    assert {plain, with_value} <= cms.catalogue().keys()
    assert datatypes(cms) == {"f0": "AOD"}
    assert packed(cms) == 1
