"""Tests that parked rows hold up nothing else, and that deleted data are not published again (R5.7,
R7.6)."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.core.namespace.keys import Did, Rse
from nsync.instance.state import PeerSummary
from nsync.monitoring.checks.waiting import parked_at_peers
from nsync.node.comparing import status_report_of
from nsync.rucio_bridge.incoming.materialise import Materialise
from nsync.rucio_bridge.status import parked
from nsync.store.parked_codes import Reason, ReasonCode
from nsync.store.peers import peer_table
from nsync.store.peers.peer_record import PeerRecord
from nsync.transport.protocol.headers import decode_status_report, encode_status_report
from tests.support.bridge.backlogs import library_beside
from tests.support.bridge.storage import FORGET_REPAIRS, restart
from tests.support.databases.instances import Instance, settle

SHARED = "atlas.shared"


def test_a_parked_changeset_does_not_hold_up_others_at_the_same_rse(instances: list[Instance]) -> None:
    """The first changeset brings the RSE and a file that does not fit, so both are parked. A later
    dataset at this RSE has nothing to do with the file."""
    atlas, cms, _ = instances
    cms.bridge.share([])
    atlas.add_scope(SHARED)
    cms.add_scope(SHARED)
    cms.add_files(SHARED, ["clash"], 7, "00000007")
    atlas.add_files(SHARED, ["clash"], 1, "00000001")
    settle([atlas, cms])
    assert Rse("atlas", "DISK") in cms.parked()
    atlas.add_scope("atlas")
    atlas.publish_dataset("atlas", "other")
    settle([atlas, cms])
    assert cms.query("SELECT count(*) FROM replicas WHERE scope = 'atlas'") == [(3,)]
    assert Rse("atlas", "DISK") not in cms.parked()
    assert Did(SHARED, "clash") in cms.parked()


def test_a_row_that_the_namespace_no_longer_has_is_never_captured_again(instances: list[Instance]) -> None:
    """A local rule of cms keeps a dataset that its home has deleted. cms may write in the scope,
    and still does not publish the dataset again (R5.7)."""
    atlas, cms, _ = instances
    remove_what_cms_holds(instances)
    assert cms.query("SELECT name FROM dids WHERE name = 'd1'") == [("d1",)]
    assert "local rules hold it" in cms.parked()[Did(SHARED, "d1")]
    cms.set_open(SHARED, "d1", False)  # the triggers report this change
    settle(instances)
    assert atlas.query("SELECT name FROM dids WHERE name = 'd1'") == []
    assert Did(SHARED, "d1") not in atlas.catalogue()


def test_what_left_goes_once_nothing_holds_it(instances: list[Instance]) -> None:
    """When the local rule is gone, the dataset that its home has deleted is deleted here too."""
    cms = instances[1]
    remove_what_cms_holds(instances)
    with cms.engine.begin() as connection:
        connection.exec_driver_sql("DELETE FROM rules")
    cms.bridge.retry_parked(cms.now_ms)
    assert cms.query("SELECT name FROM dids WHERE name = 'd1'") == []
    assert cms.parked() == {}


def test_what_an_old_node_parked_after_the_upgrade_of_the_tables_is_tried_again(instances: list[Instance]) -> None:
    cms = instances[1]
    remove_what_cms_holds(instances)
    before = cms.query("SELECT batch, changeset, author FROM nsync_parked")
    cms.edit("UPDATE nsync_parked SET changeset = '', author = ''", FORGET_REPAIRS)  # 0.4.0 lacks these columns
    restart(cms)
    assert cms.query("SELECT batch, changeset, author FROM nsync_parked") == before
    cms.edit("DELETE FROM rules")
    cms.bridge.retry_parked(cms.now_ms)
    assert cms.parked() == {}


def test_a_retry_tells_what_it_published_before(instances: list[Instance]) -> None:
    """A retry also publishes what users did before. Its result says so, so that the node can tell
    its peers."""
    cms = instances[1]
    remove_what_cms_holds(instances)
    cms.add_did(SHARED, "d2")
    worked = cms.bridge.retry_parked(cms.now_ms)
    assert worked.published == 1
    assert not worked.idle
    assert Did(SHARED, "d2") in cms.catalogue()


def test_what_is_parked_at_its_home_and_deleted_there_is_gone_everywhere(instances: list[Instance]) -> None:
    """The row was there before its new DOI did not fit."""
    park_at_atlas(instances, maker=instances[0])
    delete_at_atlas(instances)


def test_what_a_grantee_made_is_gone_too_when_it_is_parked_at_its_home_and_deleted_there(
    instances: list[Instance],
) -> None:
    park_at_atlas(instances, maker=instances[1])
    delete_at_atlas(instances)


def test_who_makes_room_for_what_is_parked_removes_nothing(instances: list[Instance]) -> None:
    """cms deletes its own file, so that the file of atlas with the same name fits. Nobody takes
    that for a deletion of the file of atlas."""
    instances = atlas, cms = instances[:2]
    atlas.add_scope(SHARED)
    settle(instances)
    cms.add_files(SHARED, ["clash"], 7, "00000007")
    atlas.add_files(SHARED, ["clash"], 1, "00000001")
    settle(instances)
    assert "exists here as" in cms.parked()[Did(SHARED, "clash")]
    assert Did(SHARED, "clash") in atlas.conflicts()
    cms.delete_replicas(SHARED, ["clash"])
    settle(instances)
    cms.bridge.retry_parked(cms.now_ms)
    assert cms.parked() == {}
    assert [instance.query("SELECT bytes FROM dids WHERE name = 'clash'") for instance in instances] == [[(1,)]] * 2


def park_at_atlas(instances: list[Instance], maker: Instance) -> None:
    """Parks a dataset of `maker` at atlas: it gets a DOI that another DID has there."""
    atlas, cms, _ = instances
    atlas.add_scope(SHARED)
    settle(instances)
    maker.add_did(SHARED, "d1")
    settle(instances)
    atlas.add_scope("atlas.private")
    atlas.add_did("atlas.private", "bearer")
    for owner, did in ((atlas, ("atlas.private", "bearer")), (cms, (SHARED, "d1"))):
        owner.add_open_data(*did)
        owner.set_open_data(*did, doi="10.5072/ATLAS.1")
    cms.set_open(SHARED, "d1", False)
    cms.set_open_data(SHARED, "d1", state=OpenDataDIDState.PUBLIC)
    settle(instances)
    assert "belongs to atlas.private:bearer here" in atlas.parked()[Did(SHARED, "d1")]


def delete_at_atlas(instances: list[Instance]) -> None:
    """Deletes the parked dataset at atlas. Then no instance may have it."""
    atlas = instances[0]
    atlas.delete_did(SHARED, "d1")
    settle(instances)
    assert [Did(SHARED, "d1") in instance.catalogue() for instance in instances] == [False] * 3
    assert atlas.parked() == {}


def remove_what_cms_holds(instances: list[Instance]) -> None:
    """Deletes a dataset at atlas that a rule of cms needs."""
    atlas, cms, _ = instances
    atlas.add_scope(SHARED)
    atlas.add_did(SHARED, "d1")
    settle(instances)
    cms.add_rule(SHARED, "d1")
    atlas.delete_did(SHARED, "d1")
    settle(instances)


def test_who_retracts_what_never_fitted_here_removes_nothing(instances: list[Instance]) -> None:
    """cms has a dataset with the name of a container of atlas. When atlas deletes the container,
    the dataset stays, though nothing at cms needs it."""
    atlas, cms, _ = instances
    cms.bridge.share([])
    atlas.add_scope(SHARED)
    settle(instances)
    cms.add_did(SHARED, "d1")
    cms.add_did(SHARED, "d2")
    atlas.add_did(SHARED, "d1", DIDType.CONTAINER)
    settle(instances)
    assert "exists here as a private dataset" in cms.parked()[Did(SHARED, "d1")]
    atlas.delete_did(SHARED, "d1")
    settle(instances)
    cms.bridge.retry_parked(cms.now_ms)
    assert cms.parked() == {}
    assert cms.query("SELECT name, did_type FROM dids WHERE scope = :scope", scope=SHARED) == [("d1", "D"), ("d2", "D")]


def test_a_foreign_replica_that_a_user_declared_bad_can_go_and_come_back(instances: list[Instance]) -> None:
    atlas, cms, _ = instances
    atlas.add_scope("atlas")
    atlas.add_files("atlas", ["f1"])
    atlas.add_did("atlas", "d1")
    atlas.attach("atlas", "d1", [("atlas", "f1")])
    settle(instances)
    with cms.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE replicas SET state = 'B'")
    with atlas.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE replicas SET state = 'U'")
    settle(instances)
    assert cms.query("SELECT * FROM replicas") == []
    with atlas.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE replicas SET state = 'A'")
    settle(instances)
    assert cms.query("SELECT state FROM replicas") == [("A",)]
    assert cms.parked() == {}


def test_a_changeset_that_fails_here_stops_nobody_elses(
    instances: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    atlas, cms, belle2 = instances
    for instance in (atlas, cms):
        instance.add_scope(instance.name)
        instance.add_did(instance.name, "d1")
        instance.work()
        belle2.fetch(instance)
    run = Materialise.run

    def fails_for_atlas(self: Materialise, batch: parked.Batch, now_ms: int) -> bool:
        assert not self.is_net
        assert batch.author != "atlas", "a bug"  # a net result has both
        return run(self, batch, now_ms)

    monkeypatch.setattr(Materialise, "run", fails_for_atlas)
    belle2.work()
    assert belle2.names("cms") == {"d1"}
    assert belle2.names("atlas") == set()
    monkeypatch.undo()
    belle2.bridge.retry_parked(belle2.now_ms)
    assert belle2.names("atlas") == {"d1"}


@pytest.mark.parametrize(
    ("code", "told", "who"),
    [
        (ReasonCode.BAD_VALUE, "in any words", ""),
        (ReasonCode.LOCAL, "atlas:d1 does not fit into that Rucio", "cms"),
    ],
)
def test_the_author_learns_by_the_code_who_must_act(cms, code, told, who):
    did = Did("atlas", "d1")
    with cms.sessions() as session:
        parked.park_each(session, parked.Batch("atlas 1-2", author="atlas"), {did: Reason(code, "in any words")}, 1)
        word = decode_status_report(encode_status_report(status_report_of(session.connection(), cms.bridge.charter)))
    report, sent_code = word.parked_of("atlas")
    peers = [PeerSummary("cms", parked=report, parked_code=sent_code)]
    (fault,) = parked_at_peers(SimpleNamespace(summary=SimpleNamespace(runs=True, peers=peers)))
    assert fault.text.startswith(f"cms cannot write atlas 1-2: {told}.")
    assert fault.who == who


def test_a_program_learns_how_many_of_its_changesets_are_parked(federation):
    atlas, cms, _ = federation
    reason = Reason(ReasonCode.BAD_VALUE, "why")
    with cms.sessions() as session:
        for number, author in enumerate(["belle2", "atlas", "atlas", "atlas"]):
            reasons = {Did(author, f"{name}{number}"): reason for name in "ab"}
            parked.park_each(session, parked.Batch(f"{author} {number}-{number}", author=author), reasons, number)
        sent = encode_status_report(
            status_report_of(session.connection(), cms.bridge.charter).for_caller(atlas.bridge.me)
        )
    report, table = decode_status_report(sent), peer_table.PeerTable(atlas.engine)
    table.save([PeerRecord("cms", compared=report)])
    assert library_beside(atlas).problems() == ["changeset atlas 3-3 is parked at cms, and so are 2 more: why"]
