"""Tests that a restored database shows readers nothing until its node has caught up (R7.30)."""

from __future__ import annotations

import asyncio
from contextlib import closing
from unittest.mock import AsyncMock, Mock, patch

import pytest
from rucio.db.sqla.constants import DIDType

from nsync.cli.output import AskingOnStderr
from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError, TransportError
from nsync.instance.jobs import JobThreads
from nsync.node import restores as node_restores
from nsync.preservation import unconfirmed
from nsync.rucio_bridge.outgoing.drain import Drain
from nsync.rucio_bridge.outgoing.publisher import Publisher
from nsync.store import restores
from nsync.store.peers.peer_record import PeerRecord
from tests.support.bridge import mirrors
from tests.support.bridge.backlogs import announce, lacking_frames, library_beside, receive
from tests.support.bridge.backups import examine, from_a_base_backup, from_a_dump, stamp, stamp_before_start
from tests.support.bridge.curating import settle_and_compare
from tests.support.bridge.foreign_links import suspend
from tests.support.bridge.kept_copies import found
from tests.support.bridge.releasing import InProcess
from tests.support.bridge.taking_back import change, publish, taking, withdraw
from tests.support.databases.instances import settle
from tests.support.usable_index import UsableIndex
from tests.support.web import doors
from tests.support.web.guest_server import ask, guest_token, serving

pytestmark = pytest.mark.postgres

MISTAKE, GOOD = Did("atlas.private", "mistake"), Did("atlas.private", "good")


@pytest.fixture
def members(prepared_postgresql, tmp_path):
    """Provides atlas and cms, whose database is stamped and lacks a suspension."""
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        for record in (MISTAKE, GOOD):
            atlas.publish_dataset(*record.names, files=1)
        settle_and_compare([atlas, cms])
        stamp(cms)
        atlas.add_files("atlas", ["first"])
        atlas.work()
        suspend(atlas, MISTAKE)
        atlas.work()
        yield atlas, cms


SILENT, ANSWERING = PeerRecord("atlas", heads=(), failures=1), PeerRecord("atlas", heads=())
RESTORED = PeerRecord("belle2", heads=(), vouches=False)


def look(at, *peers):
    """Runs the node's job once, when it knows this of its peers."""
    with closing(JobThreads()) as threads:
        asyncio.run(node_restores.job(at.bridge, Mock(records=lambda: peers), threads, AsyncMock()).once())
    at.work()


def all_codes(client):
    return doors.codes(client, MISTAKE) | {client.get(path).status_code for path in doors.LISTS}


@pytest.mark.parametrize("restore", [from_a_base_backup, from_a_dump])
def test_no_door_answers_before_the_node_has_caught_up(members, restore):
    atlas, cms = members
    restore(cms)
    with serving(cms) as client:
        assert all_codes(client) == {503}
        announce(cms, atlas)
        look(cms, ANSWERING)
        receive(cms, lacking_frames(cms, atlas)[:1])
        cms.work()
        assert all_codes(client) == {503}
        settle(members)
        assert (doors.codes(client, MISTAKE), doors.codes(client, GOOD)) == ({404}, {200})
        assert not examine(cms).is_suspected


def test_neither_a_restart_nor_a_partition_is_an_outage(members):
    _, cms = members
    with serving(cms) as client:
        stamp_before_start(cms, restores.RENEW_S + 120)
        assert doors.codes(client, GOOD) == {200}
        stamp_before_start(cms, 3600)
        look(cms, SILENT)
        assert doors.codes(client, GOOD) == {200}


@pytest.mark.parametrize(
    "way_forward",
    [
        pytest.param(lambda at: look(at, SILENT, RESTORED, ANSWERING), id="a peer answers"),
        pytest.param(look, id="there are no peers"),
        pytest.param(lambda at: confirm(at, yes=True), id="the operator confirms"),
    ],
)
def test_a_dump_is_not_served_while_no_peer_answers(members, way_forward):
    _, cms = members
    from_a_dump(cms)
    with serving(cms) as client:
        look(cms, SILENT, RESTORED)
        with pytest.raises(ConfigError, match="add --yes"):
            confirm(cms, yes=False)
        assert all_codes(client) == {503}
        assert "'nsync did confirm'" in found(cms, members)["restored"]
        way_forward(cms)
        assert doors.codes(client, GOOD) == {200}


def confirm(at, yes):
    unconfirmed.confirm(at.bridge.database, AskingOnStderr(yes), outside=InProcess(at))


def test_neither_the_node_nor_the_operator_vouches_for_a_later_restore(members):
    _, cms = members
    from_a_base_backup(cms)
    cms.bridge.note_restore(examine(cms))
    from_a_dump(cms)
    cms.work()
    assert examine(cms).is_suspected

    class RestoredAgain(InProcess):
        def storages(self, *arguments):
            from_a_base_backup(cms)
            return super().storages(*arguments)

    with pytest.raises(ConfigError, match="readers still wait"):
        unconfirmed.confirm(cms.bridge.database, AskingOnStderr(True), outside=RestoredAgain(cms))


def test_a_running_node_asks_its_peers_again_and_does_not_wait_for_a_silent_one(members, monkeypatch):
    atlas, cms = members
    monkeypatch.setattr(node_restores, "MEET_S_MAX", 0.01)

    async def run(threads):
        gossip = Mock(records=lambda: [ANSWERING], all_met=asyncio.Event())
        gossip.meet_again.side_effect = lambda: announce(cms, atlas)
        job = node_restores.job(cms.bridge, gossip, threads, Mock())
        await job.step()
        gossip.meet_again.assert_not_called()
        from_a_dump(cms)
        for _ in range(3):
            await job.step()
            cms.work()
        gossip.meet_again.assert_called_once()

    with closing(JobThreads()) as threads:
        asyncio.run(run(threads))
    assert examine(cms).is_suspected, "it lacks what atlas has announced since"
    settle(members)
    assert not examine(cms).is_suspected


def test_guests_wait_too(members):
    _, cms = members
    with serving(cms) as client:
        token, path = guest_token("atlas", "cms"), f"/dids/{GOOD.scope}/{GOOD.name}"
        assert ask(client, token, "GET", path).status_code == 200
        from_a_dump(cms)
        assert ask(client, token, "GET", path).status_code == 503


def test_mirrors_wait(members):
    _, cms = members
    from_a_dump(cms)
    mirrors.add(cms, organisation="atlas")
    mirrors.run_node(cms)
    assert mirrors.ruled(cms) == []
    announce(cms, members[0])
    look(cms, ANSWERING)
    mirrors.run_node(cms, members)
    assert mirrors.ruled(cms) == ["good"]


def test_programs_are_told_only_what_is_taken_back_and_later_miss_nothing(members):
    atlas, cms = members
    namespace = library_beside(cms)
    index = UsableIndex(namespace, "dataset")
    assert index.follow() == {"good", "mistake"}
    from_a_dump(cms)
    assert namespace.is_catching_up()
    for asking in (lambda: namespace.usable([MISTAKE]), UsableIndex(namespace).follow):
        with pytest.raises(TransportError, match="restored"):
            asking()
    atlas.publish_dataset("atlas.private", "new", files=1)
    settle_and_compare(members)
    assert index.follow() == {"good"}
    look(cms, ANSWERING)
    assert index.follow() == {"good", "new"}


def test_until_it_has_caught_up_a_home_publishes_only_what_takes_data_back(members):
    atlas, cms = members
    for name in ("suspended", "withdrawn"):
        cms.publish_dataset("cms.private", name, files=1)
    settle(members)
    from_a_dump(cms)

    cms.publish_dataset("cms.private", "new", files=1)
    suspend(cms, Did("cms.private", "suspended"))
    look(cms, SILENT)
    settle(members)
    public = "SELECT name FROM dids_opendata WHERE scope = 'cms.private' AND state = 'P'"
    assert atlas.query(public) == [("withdrawn",)]

    suspend(cms, Did("cms.private", "withdrawn"))
    withdraw(cms, Did("cms.private", "withdrawn"))
    with pytest.raises(ConfigError, match="restored"):
        taking(cms, Did("cms.private", "withdrawn")).undo()
    settle(members)
    assert atlas.names("cms.private") == {"suspended", "suspended.f0"}

    look(cms, ANSWERING)
    settle(members)
    assert atlas.query(public) == [("new",)]
    assert atlas.children("cms.private", "new") == {"new.f0"}


@pytest.mark.parametrize("links_max", [1000, 1], ids=["whole", "in parts"])
def test_what_users_detach_or_erase_does_not_wait(members, links_max):
    atlas, cms = members
    kept, erased, shelf = (Did("cms.private", name) for name in ("kept", "erased", "shelf"))
    cms.publish_dataset(*kept.names, files=2)
    cms.publish_dataset(*erased.names, files=3)
    cms.add_files("cms.private", ["part.f0", "part.f1", "new"])
    cms.add_did("cms.private", "part")
    cms.attach("cms.private", "part", [("cms.private", "part.f0"), ("cms.private", "part.f1")])
    cms.set_open("cms.private", "part", False)
    publish(cms, shelf, [kept, Did("cms.private", "part")], DIDType.CONTAINER)
    settle(members)
    from_a_dump(cms)
    cms.bridge.publisher.links_max = links_max

    change(cms, kept, attach=[Did("cms.private", "new")], detach=[Did("cms.private", "kept.f0")])
    change(cms, shelf, detach=[Did("cms.private", "part")])
    cms.delete_did(*erased.names)
    settle(members)
    assert atlas.names("cms.private") == {"shelf", "kept", "kept.f1"}

    look(cms, ANSWERING)
    settle_and_compare(members)
    assert atlas.children(*kept.names) == {"kept.f1", "new"}


def test_an_interrupted_withdrawal_goes_on_and_an_undo_waits(members):
    atlas, cms = members
    leaving, returning = Did("cms.private", "leaving"), Did("cms.private", "returning")
    for did in (leaving, returning):
        cms.publish_dataset(*did.names)
    settle(members)
    withdraw(cms, returning)
    cms.bridge.publisher.links_max = 1
    with patch.object(Publisher, "continue_withdrawal", side_effect=KeyboardInterrupt):
        for did, undo in ((returning, True), (leaving, False)):
            with pytest.raises(KeyboardInterrupt):
                withdraw(cms, did, undo)
    from_a_dump(cms)
    settle(members)
    assert atlas.names("cms.private") <= {"returning"}

    look(cms, ANSWERING)
    settle_and_compare(members)
    assert atlas.children(*returning.names) == {"returning.f0", "returning.f1", "returning.f2"}


def test_what_waits_is_compared_only_when_users_have_changed_something(members):
    _, cms = members
    from_a_dump(cms)
    cms.publish_dataset("cms.private", "new")
    with patch.object(Drain, "drain", autospec=True, side_effect=Drain.drain) as drain:
        for _ in range(3):
            cms.work()
    assert drain.call_count == 1


def test_a_suspension_goes_ahead_of_all_that_waits(members):
    atlas, cms = members
    cms.publish_dataset("cms.private", "suspended", files=1)
    settle(members)
    from_a_dump(cms)
    cms.publish_dataset("cms.private", "new")
    suspend(cms, Did("cms.private", "suspended"))
    with patch.object(Drain, "drain", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        cms.work()
    receive(atlas, lacking_frames(atlas, cms))
    atlas.work()
    assert atlas.query("SELECT name, state FROM dids_opendata WHERE scope = 'cms.private'") == [("suspended", "S")]
