"""Tests that received data leave Rucio's judge only the work that a rule can need (R7.4)."""

import pytest
from rucio.core import rule as core_rule
from rucio.db.sqla.constants import DIDType

from nsync.common.failpoints import watched
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.outgoing import new_files
from tests.support.bridge.curating import key
from tests.support.databases.instances import ROOT, settle
from tests.support.scenarios import daemons

pytestmark = pytest.mark.parametrize("as_sheets", [True, False], ids=["sheets", "single facts"])


@pytest.fixture
def members(either_pair, monkeypatch, as_sheets):
    if not as_sheets:
        monkeypatch.setattr(new_files, "FILES_MIN", 1000)
        monkeypatch.setattr(new_files, "COUNTED_FILES_MIN", 1000)
    return either_pair


def fill(atlas, dataset, *names):
    atlas.add_files("atlas", names)
    atlas.attach("atlas", dataset, [("atlas", name) for name in names])


def add_tree(atlas):
    """Adds a container with a dataset of three files."""
    atlas.add_did("atlas", "d")
    fill(atlas, "d", "f0", "f1", "f2")
    atlas.add_did("atlas", "c", DIDType.CONTAINER)
    atlas.attach("atlas", "c", [("atlas", "d")])


def add_rule(cms, name):
    with cms.session() as session:
        did = key(Did("atlas", name))
        core_rule.add_rule([did], ROOT, 1, "DISK", "DATASET", None, None, False, None, session=session)


def work_for_the_judge(cms):
    """Returns the queued collections, and those with flagged attachments."""
    queries = ("SELECT name FROM updated_dids", "SELECT name FROM contents WHERE rule_evaluation")
    return [{name for (name,) in cms.query(query)} for query in queries]


def locked(cms):
    return {name for (name,) in cms.query("SELECT name FROM locks")}


def test_new_collections_leave_nothing_and_a_later_rule_has_all_their_files(members):
    atlas, cms = members
    add_tree(atlas)
    settle(members)
    assert work_for_the_judge(cms) == [set(), set()]
    add_rule(cms, "c")
    assert locked(cms) == {"f0", "f1", "f2"}


def test_a_rule_above_reaches_all_that_lies_in_new_collections(members):
    atlas, cms = members
    atlas.add_did("atlas", "top", DIDType.CONTAINER)
    settle(members)
    add_rule(cms, "top")
    add_tree(atlas)
    atlas.attach("atlas", "top", [("atlas", "c")])
    settle(members)
    assert work_for_the_judge(cms) == [{"top"}, {"top"}]
    daemons.judge_evaluator(cms)
    assert locked(cms) == {"f0", "f1", "f2"}
    assert cms.query("SELECT name FROM dataset_locks") == [("d",)]


@pytest.mark.long
def test_an_older_collection_without_a_rule_is_queued(members):
    """`add_rule` does not lock the DID, so a rule that is made meanwhile has not seen the files."""
    atlas, cms = members
    add_tree(atlas)
    settle(members)
    fill(atlas, "d", "f3", "f4")
    atlas.work()
    cms.fetch(atlas)

    def meanwhile(point):
        if point == "work-before-commit" and cms.engine.dialect.name == "postgresql" and not locked(cms):
            add_rule(cms, "c")

    with watched(meanwhile):
        cms.work()
    assert work_for_the_judge(cms) == [{"d"}, {"d"}]
    if cms.engine.dialect.name == "postgresql":  # on SQLite nobody writes meanwhile
        assert locked(cms) == {"f0", "f1", "f2"}
        daemons.judge_evaluator(cms)
        assert locked(cms) == {"f0", "f1", "f2", "f3", "f4"}
