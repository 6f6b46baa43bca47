"""Tests that a grant of `remove` works for the users of a grantee, and never for its daemons
(R3.4)."""

import pytest
from rucio.db.sqla.constants import DIDType

from nsync.core.namespace.keys import Attachment, Did, Replica, Rse
from nsync.core.namespace.ops import Assert, Grant, encode_grant
from nsync.rucio_bridge.diagnosis.drift.compare import DRIFT
from tests.support.bridge.curating import causes, columns_of, delete_meta, keys_of, set_meta
from tests.support.bridge.drift import diff
from tests.support.bridge.kept_copies import kept, mirror
from tests.support.bridge.taking_back import publish
from tests.support.databases.instances import settle
from tests.support.scenarios import daemons

pytestmark = [pytest.mark.postgres]

SCOPE = "atlas.shared"
CONTAINER, DATASET, FILE = (Did(SCOPE, name) for name in ("c", "d", "f1"))


def fill(instances, prefix=""):
    atlas, cms = instances[:2]
    atlas.bridge.publish_ops([encode_grant(Grant("cms", SCOPE, prefix, ("remove",), None))], atlas.now_ms)
    atlas.add_files(SCOPE, ["f1", "f2"])
    atlas.add_did(SCOPE, "d")
    atlas.attach(SCOPE, "d", [(SCOPE, "f1"), (SCOPE, "f2")])
    atlas.add_did(SCOPE, "c", DIDType.CONTAINER)
    atlas.attach(SCOPE, "c", [(SCOPE, "d")])
    settle([atlas, cms])
    return atlas, cms


@pytest.fixture
def pair(prepared_postgresql, tmp_path):
    with prepared_postgresql.copied(tmp_path) as instances:
        atlas, cms = fill(instances)
        for did in (DATASET, FILE):
            set_meta(atlas, did, {"project": "data15", "contact": "somebody"})
        settle([atlas, cms])
        yield atlas, cms


def test_users_detach_what_the_home_has_attached(either_pair):
    atlas, cms = fill(either_pair)
    for parent, child, rest in (("d", "f1", {"f2"}), ("c", "d", set())):
        cms.detach(SCOPE, parent, [(SCOPE, child)])
        cms.set_open(SCOPE, parent, False)
        settle([atlas, cms])
        assert atlas.children(SCOPE, parent) == rest
    assert not diff(cms).counts[DRIFT]


def test_a_rule_of_the_home_keeps_the_file_that_a_grantee_detaches(pair):
    atlas, cms = pair
    atlas.add_rule(SCOPE, "d")
    cms.detach(SCOPE, "d", [(SCOPE, "f1")])
    settle(pair)
    daemons.judge_evaluator(atlas)
    assert atlas.children(SCOPE, "d") == {"f2"}
    assert str(FILE) in kept(atlas)
    assert atlas.query("SELECT lock_cnt FROM replicas WHERE name = 'f1'") == [(1,)]


def test_the_prefix_of_the_grant_limits_it(sqlite_pair):
    atlas, cms = fill(sqlite_pair, prefix="c")
    cms.detach(SCOPE, "d", [(SCOPE, "f1")])
    settle([atlas, cms])
    assert atlas.children(SCOPE, "d") == {"f1", "f2"}
    assert diff(cms).counts[DRIFT]


def test_users_clear_the_metadata_of_the_home(pair):
    atlas, cms = pair
    for did in (DATASET, FILE):
        delete_meta(cms, did, "contact")
        set_meta(cms, did, {"project": None})
        settle(pair)
        assert keys_of(atlas, did) == {}
        assert columns_of(atlas, did)["project"] is None


def hold_the_last_replica(atlas, cms):
    mirror(cms, DATASET, locked=False)
    settle([atlas, cms])
    atlas.delete_replicas(SCOPE, ["f1"])
    settle([atlas, cms])


def reap(atlas, cms):
    hold_the_last_replica(atlas, cms)
    cms.edit("DELETE FROM locks", "UPDATE replicas SET lock_cnt = 0, tombstone = '1970-01-01' WHERE name = 'f1'")
    assert [file.name for file in daemons.reaper(cms)] == ["f1"]


def reap_what_both_have_stated(atlas, cms):
    cms.publish(Assert(FILE, cms.catalogue()[FILE].identity), Assert(Attachment(DATASET, FILE), True))
    reap(atlas, cms)


def reap_and_upload_again(atlas, cms):
    reap(atlas, cms)
    cms.add_files(SCOPE, ["f1"])


def lose(atlas, cms):
    hold_the_last_replica(atlas, cms)
    daemons.declare_bad(cms, SCOPE, "f1")
    daemons.necromancer(cms)


def expire(did, rounds, then_keep=False):
    def act(atlas, cms):
        set_meta(cms, did, {"lifetime": -86_400})
        for _ in range(rounds):
            daemons.undertaker(cms)
        if then_keep:
            set_meta(cms, did, {"lifetime": None})

    return act


DAEMONS = {
    "reaper": reap,
    "reaper, of a file that both have stated": reap_what_both_have_stated,
    "reaper, and a new upload": reap_and_upload_again,
    "necromancer": lose,
    "undertaker, which detaches a file": expire(FILE, 1),
    "undertaker, which ends the lifetime of a file": expire(FILE, 2),
    "undertaker, which erases a dataset": expire(DATASET, 2),
    "undertaker, which is stopped after one round": expire(DATASET, 1, then_keep=True),
}


def without_replicas(instance):
    return {fact: entry for fact, entry in instance.catalogue().items() if not isinstance(fact, (Replica, Rse))}


@pytest.mark.parametrize("daemon", DAEMONS)
def test_daemons_remove_nothing_of_the_home(pair, daemon):
    atlas, cms = pair
    before = without_replicas(atlas)
    DAEMONS[daemon](atlas, cms)
    assert "f1" not in cms.children(SCOPE, "d")
    settle(pair)
    assert without_replicas(atlas) == before
    assert {standing for standing, count in diff(cms).counts.items() if count} == {DRIFT}


def test_a_grantee_reopens_open_data_changes_them_and_closes_them_again(sqlite_pair):
    pair = atlas, cms = fill(sqlite_pair)
    atlas.bridge.publish_ops([encode_grant(Grant("cms", SCOPE, "", ("attach", "close"), None))], atlas.now_ms)
    record = Did(SCOPE, "record")
    publish(atlas, record, [FILE])
    settle(pair)
    cms.set_open(*record.names, True)
    cms.attach(*record.names, [(SCOPE, "f2")])
    cms.detach(*record.names, [FILE.names])
    settle(pair)
    cms.set_open(*record.names, False)
    settle(pair)
    assert atlas.children(*record.names) == {"f2"}
    assert not atlas.query("SELECT rule FROM nsync_conflict")
    assert causes(pair, record) == ["", ""]
