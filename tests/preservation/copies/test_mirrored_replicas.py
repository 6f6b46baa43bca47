"""Tests what a mirror states under a grant of only `replica`."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from rucio.db.sqla.constants import ReplicaState

from nsync.common.clocks import wall_ms
from nsync.core.catalogue.entries import ReplicaEntry
from nsync.core.namespace.keys import Attribute, Replica, Rse, fact_of
from nsync.core.namespace.ops import Grant, decode_op, encode_grant
from nsync.store import withheld
from tests.support.bridge.drift import diff
from tests.support.bridge.mirroring import revoke_by_hand, run_nodes, shared_scopes, update_grants
from tests.support.databases import polled
from tests.support.databases.instances import Instance, settle
from tests.support.databases.prepared import SHARED

FILES = [f"d.f{number}" for number in range(4)]
AVAILABLE = dict.fromkeys(FILES, "AVAILABLE")


def seen(at: Instance) -> dict[str, str]:
    """Returns the states of the replicas of cms that the catalogue shows in the scope atlas."""
    return {
        fact.did.name: entry.state
        for fact, entry in at.catalogue().items()
        if isinstance(fact, Replica) and isinstance(entry, ReplicaEntry)
        if (fact.did.scope, fact.rse.instance) == ("atlas", "cms")
    }


def listed(at: Instance) -> dict[str, str]:
    """Returns what is withheld, by the names of the DIDs."""
    with at.engine.connect() as connection:
        return {str(one.did): one.reason for one in withheld.listing(connection)}


def stated(at: Instance, after: int) -> list[object]:
    """Returns the facts about which the instance has signed anything since it had `after` ops."""
    query = "SELECT raw FROM nsync_op o JOIN nsync_branch b ON b.id = o.branch WHERE b.author = :author ORDER BY seq"
    ops = at.query(query, author=at.bridge.me.author)[after:]
    return [fact_of(one.key) if isinstance(one.key, Attribute) else one.key for (raw,) in ops for one in decode_op(raw)]


def set_state(at: Instance, scope: str, name: str, state: ReplicaState) -> None:
    own = "rse_id = (SELECT id FROM rses WHERE rse = 'DISK')"
    at.edit(f"UPDATE replicas SET state = '{state.value}' WHERE scope = :s AND name = :n AND {own}", s=scope, n=name)


def run(instances: Sequence[Instance], is_polled: bool) -> None:
    """Runs the nodes. Without triggers, an audit finds what has left no new stamp."""
    if is_polled:
        instances[1].now_ms = max(instances[1].now_ms, wall_ms())
        polled.ask_for_audit(instances[1])
    run_nodes(instances)


@pytest.mark.parametrize(
    ("is_polled", "scope"),
    [
        pytest.param(False, "atlas", marks=pytest.mark.long),
        pytest.param(True, "atlas", marks=pytest.mark.long),
        (False, "far"),
    ],
)
def test_replicas_travel_and_nothing_else(either_pair: list[Instance], is_polled: bool, scope: str) -> None:
    atlas, cms = nodes = either_pair
    before = len(stated(cms, 0))
    cms.bridge.map_scopes({} if scope == "atlas" else {"atlas": scope})
    atlas.publish_dataset("atlas", "d", files=4)
    settle(nodes)
    if is_polled:
        polled.poll(cms, overlap_s=86_400)  # the clocks of the tests run fast
        atlas.now_ms = cms.now_ms = wall_ms()
    cms.add_files(scope, [*FILES[:3], "own.file"])
    cms.add_did(scope, "own.dataset")
    cms.attach(scope, "own.dataset", [(scope, "own.file"), (scope, FILES[0])])
    if scope != "atlas":
        cms.add_files("atlas", FILES)  # a private scope with the same names
    run(nodes, is_polled)
    assert seen(atlas) == {}

    atlas.bridge.grants.option = ("cms",)
    run_nodes(nodes)
    assert seen(atlas) == dict.fromkeys(FILES[:3], "AVAILABLE"), "they are older than the grant"
    cms.add_files(scope, FILES[3:])
    run_nodes(nodes)
    assert seen(atlas) == AVAILABLE
    assert not [one for one in diff(cms).differences if isinstance(one.fact, Replica)]

    cms.edit("UPDATE dids SET project = 'mine' WHERE scope = :scope AND name = 'd.f0'", scope=scope)
    set_state(cms, scope, FILES[0], ReplicaState.BAD)
    cms.delete_replicas(scope, FILES[1:2])
    run(nodes, is_polled)
    assert seen(atlas) == {FILES[0]: "BAD", FILES[2]: "AVAILABLE", FILES[3]: "AVAILABLE"}
    set_state(cms, scope, FILES[0], ReplicaState.AVAILABLE)
    cms.add_files(scope, FILES[1:2])
    run(nodes, is_polled)
    assert seen(atlas) == AVAILABLE
    assert shared_scopes(cms) == set(SHARED["cms"])
    assert listed(cms) == {}
    assert {type(fact) for fact in stated(cms, before)} <= {Replica, Rse}
    assert atlas.names("atlas") == {"d", *FILES}

    # One deletion crosses the revocation on its way, and the other changes come after it.
    cms.delete_replicas(scope, FILES[:1])
    run([cms, cms], is_polled)
    atlas.bridge.grants.option = ()
    update_grants(atlas)
    run_nodes(nodes)
    cms.delete_replicas(scope, FILES[1:2])
    set_state(cms, scope, FILES[2], ReplicaState.BAD)
    run(nodes, is_polled)
    assert seen(atlas) == AVAILABLE
    reasons = listed(cms)
    assert sorted(reasons) == [f"atlas:{name}" for name in FILES[:3]]
    assert "is gone here, and others still see it as AVAILABLE, since atlas has revoked" in reasons["atlas:d.f0"]
    assert "is BAD here" in reasons["atlas:d.f2"]

    atlas.bridge.grants.option = ("all",)
    run_nodes(nodes)
    assert seen(atlas) == seen(cms) == {FILES[2]: "BAD", FILES[3]: "AVAILABLE"}
    assert listed(cms) == {}


def test_each_further_grant_is_followed_also_between_two_steps(sqlite_pair: list[Instance]) -> None:
    atlas, cms = nodes = sqlite_pair
    atlas.publish_dataset("atlas", "d", files=4)
    atlas.bridge.publish_ops([encode_grant(Grant("cms", "atlas", FILES[0], ("replica",), None))], atlas.now_ms)
    run_nodes(nodes)
    cms.add_files("atlas", FILES[:2])
    run_nodes(nodes)
    assert seen(atlas).keys() == {FILES[0]}, "the grant has a prefix"
    atlas.bridge.grants.option = ("all",)
    run_nodes(nodes)
    assert seen(atlas).keys() == set(FILES[:2])
    cms.add_files("atlas", FILES[2:])
    cms.work()
    for option in ((), ("all",)):
        atlas.bridge.grants.option = option
        update_grants(atlas)
    settle(nodes)
    assert seen(atlas).keys() == set(FILES[:2]), "atlas had not seen the others when it revoked"
    run_nodes(nodes)
    assert seen(atlas) == AVAILABLE
    revoke_by_hand(atlas, "cms", "atlas")
    run_nodes(nodes)
    assert seen(atlas) == AVAILABLE
    assert listed(cms) == {}, "what is still true is no problem"


def test_a_scope_that_was_there_before_keeps_its_secrets(sqlite_pair: list[Instance]) -> None:
    """cms has a file that is the shared one, one with its name and another checksum, and others."""
    atlas, cms = nodes = sqlite_pair
    scope = "atlas.private"
    cms.add_scope(scope)
    cms.add_files(scope, ["same.f0", "secret"])
    cms.add_files(scope, ["other.f0"], adler32="00000002")
    for name in ("same", "other"):
        atlas.publish_dataset(scope, name, files=1)
        atlas.work()
    atlas.bridge.grants.option = ("all",)
    before = len(stated(cms, 0))
    run_nodes(nodes)
    assert stated(cms, before) == []
    assert listed(cms) == {}

    cms.edit("UPDATE scopes SET account = 'nsync-atlas' WHERE scope = :scope", scope=scope)
    assert cms.bridge.retry_parked(cms.now_ms).unparked
    run_nodes(nodes)
    assert [fact.did.name for fact in stated(cms, before) if isinstance(fact, Replica)] == ["same.f0"]
    assert scope not in shared_scopes(cms)
    assert "secret" not in atlas.names(scope)
    assert listed(cms) == {}
