"""Tests that a copy which arrives while its file is withdrawn is published after the undo."""

from nsync.core.namespace.keys import Did
from tests.support.bridge.foreign_links import grant
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import settle
from tests.support.scenarios import daemons

RECORD = Did("atlas.private", "d")


def test_the_home_learns_of_the_copy(sqlite_pair):
    atlas, cms = sqlite_pair
    grant(atlas, "cms", RECORD.scope, ["replica"])
    atlas.publish_dataset(*RECORD.names, files=1)
    settle(sqlite_pair)
    cms.bridge.update_grants([], cms.now_ms)
    daemons.allow_transfers(cms)
    cms.add_rule(RECORD.scope, "d.f0")
    settle(sqlite_pair)
    withdraw(atlas, RECORD)
    settle(sqlite_pair)
    cms.edit("UPDATE replicas SET state = 'A' WHERE state <> 'A'")
    settle(sqlite_pair)
    withdraw(atlas, RECORD, undo=True)
    settle(sqlite_pair)
    assert atlas.query("SELECT count(*) FROM replicas WHERE name = 'd.f0'") == [(2,)]
