"""Tests that a restored database signs at once and gets back what it had published (R4.5).

The same holds for a copy of a machine that works beside the original. Nothing that anybody has seen
disappears, and local data stay (R5.7).
"""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from rucio.db.sqla.constants import OpenDataDIDState
from sqlalchemy import text

from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.rucio_access.tables import returned
from nsync.rucio_bridge.capture import audit, triggers
from nsync.rucio_bridge.diagnosis.drift.compare import LEFTOVER
from nsync.rucio_bridge.status import parked
from nsync.store import migrations
from nsync.store.logs.progress import branched_logs
from nsync.store.sql import lock_waits
from nsync.store.sql.transactions import writing
from tests.support.bridge.drift import diff
from tests.support.bridge.restoring import Machines, adopt, amended, machines
from tests.support.databases.instances import Instance, common_rows, everything, settle
from tests.support.databases.prepared import SHARED
from tests.support.fixed_keys import AUTHOR, CHARTER, KEYS, ROOTS, charter_document, known
from tests.support.plugins.repetitions import sampled
from tests.support.scenarios.user_actions import reaper, undertaker
from tests.support.simulator.federation import documents_of

__all__ = ["machines"]  # a fixture


CMS = AUTHOR["cms"]


def names(instances: Sequence[Instance], scope: str = "cms") -> list[set[str]]:
    """Returns for each instance the collections that its Rucio has in `scope`."""
    query = "SELECT name FROM dids WHERE scope = :scope AND did_type <> 'F'"
    return [{name for (name,) in instance.query(query, scope=scope)} for instance in instances]


OWN = (
    "SELECT r.scope, r.name, r.path, r.state, r.lock_cnt, r.tombstone FROM replicas r JOIN rses s ON s.id = r.rse_id"
    " WHERE s.rse = 'DISK'"
)
"""Selects the replicas at an instance's own RSE."""


def returning(instance: Instance) -> list[tuple[str, str, int]]:
    """Returns the replicas that came back and that no rule protects, as `nsync status` lists
    them."""
    with instance.engine.connect() as connection:
        return [tuple(one) for one in returned.listing(connection)]


def test_what_a_restored_instance_had_published_comes_back_and_nothing_vanishes(
    either: list[Instance], machines: Machines
) -> None:
    atlas, cms, belle2 = either
    cms.publish_dataset("cms", "x1")
    settle(either)
    backup = machines.back_up(cms)
    cms.publish_dataset("cms", "x2")
    settle(either)
    assert names(either) == [{"x1", "x2"}] * 3
    again = machines.start(backup, cms)
    before = set(again.query(OWN))
    again.publish_dataset("cms", "x3")
    again.work()  # it signs at once, before it hears from a peer
    federation = [atlas, again, belle2]
    settle(federation)
    for instance in federation:
        undertaker(instance)
        reaper(instance)
    settle(federation)
    assert names(federation) == [{"x1", "x2", "x3"}] * 3
    assert again.children("cms", "x2") == {"x2.f0", "x2.f1", "x2.f2"}
    assert common_rows(*federation)
    own = set(again.query(OWN))
    assert before < own
    assert len(own) == 9
    assert {row[4:] for row in own} == {(0, None)}, "the reaper deletes none of them"
    assert again.query("SELECT DISTINCT account FROM dids WHERE scope = 'cms'") == [("root",)], (
        "the rows belong to the account of the scope"
    )
    assert returning(again) == [("cms:x2", "DISK", 3)]
    assert returning(atlas) == []
    again.add_rule("cms", "x2")
    assert returning(again) == []
    for instance in federation:
        with instance.engine.connect() as connection:
            assert [(one.instance, one.branches) for one in branched_logs(connection, CHARTER)] == [("cms", 2)]
    there = [everything(instance) for instance in federation]
    settle(federation)
    assert [everything(instance) for instance in federation] == there, "another exchange writes nothing"


@pytest.mark.long
def test_a_clone_at_work_beside_the_original(either: list[Instance], machines: Machines) -> None:
    atlas, cms, belle2 = either
    cms.publish_dataset("cms", "d0")
    cms.add_did("cms", "open")
    settle(either)
    clone = machines.start(machines.back_up(cms), cms)
    both, federation = (cms, clone), [atlas, cms, belle2, clone]
    for round_ in range(3):
        for index, machine in enumerate(both):
            machine.publish_dataset("cms", f"d{round_}.{index}", files=1)
            machine.add_files("cms", [f"f{round_}.{index}"])
            machine.attach("cms", "open", [("cms", f"f{round_}.{index}")])
            machine.work()
        settle(federation)
    made = {f"d{round_}.{index}" for round_ in range(3) for index in range(2)}
    assert names(federation) == [{"d0", "open"} | made] * 4
    for machine in both:
        machine.set_open("cms", "open", False)
        machine.work()
    settle(federation)
    assert [len(instance.children("cms", "open")) for instance in federation] == [6] * 4, (
        "both machines have closed the dataset, and no file is hidden"
    )
    assert common_rows(*federation)
    with atlas.engine.connect() as connection:
        assert [one.branches for one in branched_logs(connection, CHARTER)] == [2], (
            "there are two branches, however long both machines work"
        )


def test_what_arrives_deletes_nothing_that_was_made_here(either: list[Instance], machines: Machines) -> None:
    """Users of a clone delete data that the users of the original still work with. The original
    keeps them."""
    atlas, cms, belle2 = either
    cms.add_files("cms", ["f1", "f2", "a.zip"])
    for name in ("d1", "d2"):
        cms.add_did("cms", name)
        cms.attach("cms", name, [("cms", "f1"), ("cms", "f2")])
    cms.attach("cms", "a.zip", [("cms", "f1")])
    settle(either)
    clone = machines.start(machines.back_up(cms), cms)
    clone.detach("cms", "d1", [("cms", "f1")])
    clone.delete_did("cms", "d2")
    with clone.session() as session:
        session.execute(text("DELETE FROM archive_contents"))
    clone.work()
    settle([atlas, belle2, clone])
    settle([atlas, cms, belle2, clone])
    assert names([atlas, clone, cms]) == [{"d1"}, {"d1"}, {"d1", "d2"}]
    assert (atlas.children("cms", "d1"), cms.children("cms", "d1")) == ({"f2"}, {"f1", "f2"})
    assert cms.children("cms", "d2") == {"f1", "f2"}
    archived = "SELECT name, child_name FROM archive_contents"
    assert (atlas.query(archived), cms.query(archived)) == ([], [("a.zip", "f1")])
    assert any("stays here, unshared, since it was made here" in reason for reason in cms.parked().values())
    kept = [one for one in diff(cms).differences if one.standing == LEFTOVER]
    assert {str(one.fact) for one in kept} == {
        "cms:d2",
        "cms:f1 in cms:d1",
        "cms:f1 in cms:d2",
        "cms:f2 in cms:d2",
        "cms:f1 in archive cms:a.zip",
    }
    assert all("stays here" in one.resolve for one in kept)
    cms.add_did("cms", "d3")
    with writing(cms.engine) as connection:
        audit.request(connection, "the test wants it")
    settle([atlas, cms])
    assert names([atlas]) == [{"d1", "d3"}], "what only stays here is not published again"
    with cms.sessions() as session:
        (batch,) = {one.batch for one in parked.leftovers(session)}
    assert cms.bridge.publish_again(batch) == 5
    settle([atlas, cms])
    assert names([atlas, cms]) == [{"d1", "d2", "d3"}] * 2
    assert atlas.children("cms", "d2") == {"f1", "f2"}
    assert atlas.query(archived) == [("a.zip", "f1")]
    assert cms.parked() == {}


def test_nsync_that_is_installed_anew_takes_nothing_back(either: list[Instance]) -> None:
    """Users delete a dataset while nsync is not installed. The new nsync does not know that, so the
    dataset comes back from the peers."""
    cms = either[1]
    for name in ("x1", "x2"):
        cms.publish_dataset("cms", name)
    settle(either)
    triggers.remove_live(cms.engine)
    migrations.drop(cms.engine)
    cms.delete_did("cms", "x2")
    migrations.upgrade(cms.engine)
    triggers.install_live(cms.engine)
    cms.bridge.share(SHARED["cms"])
    cms.work()
    settle(either)
    assert names(either) == [{"x1", "x2"}] * 3
    assert common_rows(*either)


def test_nsync_that_is_installed_anew_undoes_no_suspension(either: list[Instance]) -> None:
    cms = either[1]
    cms.bridge.share([])  # in a shared scope, the first audit would publish the suspension
    for name in ("x1", "x2"):
        cms.publish_dataset("cms", name)
    settle(either)
    triggers.remove_live(cms.engine)
    migrations.drop(cms.engine)
    cms.set_open_data("cms", "x2", state=OpenDataDIDState.SUSPENDED)
    migrations.upgrade(cms.engine)
    triggers.install_live(cms.engine)
    cms.bridge.share([])
    cms.work()
    settle(either)
    for at in either:
        assert at.query("SELECT name FROM dids_opendata WHERE scope = 'cms' AND state = 'P'") == [("x1",)]
    assert common_rows(*either)


@pytest.mark.long
def test_a_stolen_key_is_revoked_and_nothing_of_the_thief_is_valid(either: list[Instance], machines: Machines) -> None:
    atlas, cms, belle2 = either
    adopt(either, charter_document())
    cms.publish_dataset("cms", "x1")
    settle(either)
    thief = machines.start(machines.back_up(cms), cms)
    thief.add_did("cms", "junk")
    thief.delete_did("cms", "x1")
    thief.work()
    (junk,) = [head for head in thief.bridge.peer_log.heads() if head.author == CMS]
    cms.publish_dataset("cms", "x2")
    cms.work()
    settle([atlas, thief])
    assert names([atlas]) == [{"junk"}]
    settle(either)
    ends = [head for head in atlas.bridge.peer_log.heads() if head.author == CMS and head != junk]
    cms.publish_dataset("cms", "x3")  # signed after the ends were chosen, so it will be void
    cms.work()
    settle(either)
    adopt(either, amended(*ends))
    settle(either)
    assert names([atlas, belle2]) == [{"x1", "x2"}] * 2
    assert cms.children("cms", "x3") == {"x3.f0", "x3.f1", "x3.f2"}, (
        "x3 is void, and stays in the Rucio where users made it"
    )
    cms.publish_dataset("cms", "x4")
    settle(either)
    assert names([atlas, belle2]) == [{"x1", "x2", "x4"}] * 2
    assert atlas.children("cms", "x1") == {"x1.f0", "x1.f1", "x1.f2"}


@pytest.mark.postgres
@pytest.mark.parametrize("is_locked", sampled([True], [True, False]))
def test_the_record_of_a_thief_is_suspended_at_once_in_the_rucio_of_the_key(
    pair: list[Instance], machines: Machines, monkeypatch: pytest.MonkeyPatch, is_locked: bool
) -> None:
    atlas, cms = pair
    monkeypatch.setattr(lock_waits, "LONG_WAIT_S", 0.1)
    adopt(pair, charter_document())
    cms.publish_dataset("cms", "x1", files=1)
    settle(pair)
    ends = [head for head in cms.bridge.peer_log.heads() if head.author == CMS]
    thief = machines.start(machines.back_up(cms), cms)
    thief.publish_dataset("cms", "junk", files=1)
    settle([thief, atlas])
    cms.publish_dataset("cms", "x2", files=1)  # void too, but its users have published it
    settle(pair)
    public = "SELECT name FROM dids_opendata WHERE state = 'P' ORDER BY name"
    assert cms.query(public) == [("junk",), ("x1",), ("x2",)]

    with cms.engine.connect() as user:
        if is_locked:
            user.execute(text("SELECT FROM dids WHERE name = 'junk.f0' FOR UPDATE"))
        adopt(pair, amended(*ends))
        assert any("other transactions" in reason for reason in cms.parked().values()) == is_locked
        assert cms.query(public) == [("x1",), ("x2",)]
    cms.bridge.retry_parked(cms.now_ms)
    with writing(cms.engine) as connection:
        audit.request(connection, "the test wants it")
    settle(pair)
    assert cms.query(public) == [("x1",), ("x2",)]
    assert "signed elsewhere" in cms.parked()[Did("cms", "junk")]
    assert names([atlas]) == [{"x1"}]

    with cms.sessions() as session:
        (batch,) = {one.batch for one in parked.leftovers(session)}
    cms.bridge.publish_again(batch)
    settle(pair)
    assert names([atlas]) == [{"x1", "x2"}]
    assert atlas.query("SELECT name FROM dids WHERE name LIKE 'junk%'") == []


@pytest.fixture
def theft(either, machines):
    """Provides atlas, cms, a thief with the key of cms, and the documents that revoke his work."""
    atlas, cms, _ = either
    adopt(either, charter_document())
    cms.publish_dataset("cms", "x1", files=1)
    settle(either)
    ends = [head for head in cms.bridge.peer_log.heads() if head.author == CMS]
    return atlas, cms, machines.start(machines.back_up(cms), cms), amended(*ends)


def test_the_revocation_of_its_key_overwrites_no_change_that_cannot_be_signed(theft):
    atlas, cms, thief, revocation = theft
    thief.add_did("cms", "junk")
    thief.edit("UPDATE dids SET project = 'thief' WHERE name = 'x1'")
    settle([thief, atlas])
    settle([atlas, cms])
    project = "SELECT project FROM dids WHERE name = 'x1'"
    assert cms.query(project) == [("thief",)]

    cms.edit("UPDATE dids SET project = 'ours' WHERE name = 'x1'")
    cms.bridge.adopt(revocation, cms.now_ms)
    assert cms.query(project) == [("ours",)]
    cms.bridge.retry_parked(cms.now_ms)
    assert cms.query(project) == [("ours",)]

    adopt([atlas, cms], revocation)
    settle([atlas, cms])
    cms.bridge.retry_parked(cms.now_ms)
    assert atlas.query(project) == cms.query(project) == [("ours",)]
    assert names([atlas]) == [{"x1"}]


@pytest.mark.parametrize("is_parked", [False, True])
def test_a_record_that_a_thief_has_erased_is_public_again_while_other_changes_wait(theft, is_parked):
    atlas, cms, thief, revocation = theft
    thief.delete_did("cms", "x1")
    thief.add_did("cms", "junk")
    settle([thief, atlas])
    settle([atlas, cms])
    public = "SELECT name FROM dids_opendata WHERE state = 'P' ORDER BY name"
    assert cms.query(public) == []

    cms.publish_dataset("cms", "x2", files=1)
    if is_parked:
        cms.edit("UPDATE dids SET project = 'ours' WHERE name = 'junk'")
    cms.bridge.adopt(revocation, cms.now_ms)
    assert (Did("cms", "x1") in cms.parked()) == is_parked
    adopt([atlas, cms], revocation)
    settle([atlas, cms])
    cms.bridge.retry_parked(cms.now_ms)
    settle([atlas, cms])
    assert atlas.query(public) == cms.query(public) == [("x1",), ("x2",)]


def test_documents_only_grow(federation: list[Instance]) -> None:
    """Older documents take nothing away, and documents of another federation are refused."""
    _, cms, _ = federation
    adopt(federation, charter_document())
    cms.bridge.adopt(amended(closes=False), cms.now_ms)
    cms.bridge.adopt(charter_document(), cms.now_ms)
    assert len(cms.bridge.charter.by_name("cms").keys) == 2
    with pytest.raises(ConfigError, match="is of another federation"):
        cms.bridge.adopt(known(documents_of("another", ROOTS, KEYS)).text(), cms.now_ms)


def test_a_new_key_voids_nothing(either: list[Instance]) -> None:
    """cms signs with its old key while the manifest with the new key spreads. Nobody revokes the
    old key."""
    atlas, cms, _ = either
    adopt(either, charter_document())
    cms.publish_dataset("cms", "x1")
    settle(either)
    atlas.bridge.adopt(amended(closes=False), atlas.now_ms)
    cms.publish_dataset("cms", "x2")
    cms.work()
    adopt([cms], amended(closes=False))
    cms.publish_dataset("cms", "x3")
    settle([atlas, cms])
    assert names([atlas]) == [{"x1", "x2", "x3"}]
    assert cms.children("cms", "x2") == {"x2.f0", "x2.f1", "x2.f2"}


def test_what_a_grantee_made_with_an_earlier_key_it_can_remove(federation: list[Instance]) -> None:
    cms = federation[1]
    adopt(federation, charter_document())
    cms.add_did("atlas.shared", "g1")
    settle(federation)
    adopt(federation, amended(*(head for head in cms.bridge.peer_log.heads() if head.author == CMS)))
    settle(federation)
    assert names(federation, "atlas.shared") == [{"g1"}] * 3
    cms.delete_did("atlas.shared", "g1")
    settle(federation)
    assert names(federation, "atlas.shared") == [set()] * 3
