"""Tests with real nodes that a restored instance gets back everything that it had published before
(R4.5), and waits for a peer that knows more (R7.30)."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from nsync.core.namespace.keys import Did
from nsync.transport.http.client import PeerClient, open_session
from nsync.transport.peer_state import Meter
from tests.support.accidents.database import DatabaseService
from tests.support.bridge.backups import examine, from_a_dump, stamp
from tests.support.bridge.foreign_links import suspend
from tests.support.databases import rucio_postgres
from tests.support.fixed_keys import KEYS, NAMES
from tests.support.network.postgres_nodes import places
from tests.support.nodes import Federation, Process, Site, ask, nsync
from tests.support.waiting import wait_until


@pytest.fixture
def bed(template_database: Path, tmp_path: Path) -> Iterator[Federation]:
    made = Federation(template_database, tmp_path)
    yield made
    made.close()


def public(site: Site) -> set[str]:
    """Returns the public datasets of cms that Rucio shows at `site` with all their files."""
    whole = "SELECT o.name FROM dids_opendata o WHERE o.scope = 'cms' AND o.state = 'P' AND "
    files = "(SELECT count(*) FROM contents c WHERE c.scope = o.scope AND c.name = o.name) = 3"
    return {str(name) for (name,) in ask(site.path, whole + files)}


def status(site: Site) -> dict[str, list[dict[str, object]]]:
    found: dict[str, list[dict[str, object]]] = json.loads(nsync(site, "status", "--json").stdout)
    return found


@pytest.mark.long
def test_what_a_restored_instance_had_published_comes_back_from_peers_that_return_one_by_one(bed: Federation) -> None:
    atlas, cms, belle2 = (bed.site(name, [name]) for name in NAMES)
    nodes: dict[str, Process] = {}

    def start(*sites: Site) -> None:
        for site in sites:
            site.options["gossip_interval"] = "0.5"
            nodes[site.name] = site.serve()

    def all_said() -> str:
        return "\n".join(f"{name}:\n{node.said()}" for name, node in nodes.items())

    cms.add_scope("cms")
    cms.publish_dataset("cms", "x1")
    start(atlas, cms, belle2)
    wait_until(lambda: public(atlas) == public(belle2) == {"x1"}, all_said)
    nodes["cms"].stop()
    cms.checkpoint()
    cms.close()
    shutil.copyfile(cms.path, bed.directory / "backup.db")
    start(cms)
    cms.publish_dataset("cms", "x2")
    wait_until(lambda: public(atlas) == public(belle2) == {"x1", "x2"}, all_said)

    for node in nodes.values():
        node.stop()
    cms.close()
    for rest in cms.path.parent.glob(f"{cms.path.name}-*"):
        rest.unlink()
    shutil.copyfile(bed.directory / "backup.db", cms.path)
    start(cms)
    cms.publish_dataset("cms", "x3")
    wait_until(lambda: ask(cms.path, "SELECT count(*) FROM nsync_outbox") == [(0,)], all_said)
    assert public(cms) == {"x1", "x3"}, "cms goes on at once, without its peers"

    start(belle2)
    every = {"x1", "x2", "x3"}
    wait_until(lambda: public(cms) == public(belle2) == every, all_said)
    start(atlas)
    wait_until(lambda: public(atlas) == every, all_said)
    back = "SELECT count(*) FROM replicas WHERE scope = 'cms' AND name LIKE 'x2.%' AND tombstone IS NULL"
    assert ask(cms.path, back) == [(3,)], "its own replicas are back, and nothing will delete them"
    for site in (atlas, cms, belle2):
        (branched,) = status(site)["branched"]
        assert (branched["instance"], branched["branches"]) == ("cms", 2)
    assert status(cms)["returned"], "the status must list the files that came back without a rule"
    for node in nodes.values():
        node.stop()


@pytest.mark.long
@pytest.mark.postgres
def test_run_once_fails_while_new_data_wait_after_a_restore(bed, postgres_server, rucio_on_postgres):
    with postgres_server.database(template=rucio_on_postgres) as url:
        (cms,) = places(bed, url, "cms", ["cms"], 1)
        cms.add_scope("cms")
        stamp(cms)
        from_a_dump(cms)
        cms.publish_dataset("cms", "new")
        once = cms.start("--run-once")
        assert once.ended() == 1, once.said()
        assert "may have been restored" in once.said().splitlines()[-1]

        atlas = bed.site("atlas")
        atlas.serve()
        once = cms.start("--run-once")
        assert once.ended() == 5, once.said()  # belle2 is down
        wait_until(lambda: ask(atlas.path, "SELECT name FROM dids_opendata") == [("new",)], once.said)


@pytest.mark.postgres
def test_a_node_tells_its_peers_at_once_that_it_may_be_restored(bed, postgres_server, rucio_on_postgres):
    async def vouches():
        meter, atlas, cms = Meter(), bed.charter.by_name("atlas"), bed.charter.by_name("cms")
        async with open_session() as http:
            await PeerClient(http, bed.charter, atlas, cms, KEYS["atlas"], meter).hello(bytes(16))
        return meter.hello.vouches

    with postgres_server.database(template=rucio_on_postgres) as url:
        (cms,) = places(bed, url, "cms", ["cms"], 1)
        stamp(cms)
        node = cms.serve()
        assert asyncio.run(vouches())
        from_a_dump(cms)
        assert not asyncio.run(vouches())
        wait_until(lambda: "'nsync did confirm'" in node.said(), node.said)
        stamp(cms)
        assert asyncio.run(vouches())
        node.stop()
        cms.close()


@pytest.mark.long
@pytest.mark.postgres
def test_a_running_node_opens_a_late_standby_only_with_what_a_peer_knows_now(bed, tmp_path):
    with closing(DatabaseService("cms")) as service:
        rucio_postgres.build(service.primary.url("cms"), tmp_path)
        (cms,) = places(bed, service.relay.url("cms"), "cms", ["cms"], 1)
        atlas = bed.site("atlas", ["atlas"])
        cms.options["gossip_interval"] = "3600"  # it asks only because of the failover
        atlas.add_scope("atlas")
        for name in ("first", "second"):
            atlas.publish_dataset("atlas", name)
        peer, node = atlas.serve(), cms.serve()

        def states():
            return [state for (state,) in cms.query("SELECT state FROM dids_opendata ORDER BY name")]

        wait_until(lambda: states() == ["P", "P"], node.said)
        with service.lost_in_a_failover():
            suspend(atlas, Did("atlas", "first"))
            wait_until(lambda: states() == ["S", "P"], node.said)
        cms.close()
        wait_until(lambda: not examine(cms).is_suspected, node.said)
        assert states() == ["S", "P"]

        with service.lost_in_a_failover():
            suspend(atlas, Did("atlas", "second"))
            wait_until(lambda: states() == ["S", "S"], node.said)
            peer.stop()
        cms.close()
        wait_until(lambda: "no peer answers" in node.said(), node.said)
        assert (examine(cms).is_suspected, states()) == (True, ["S", "P"])
        atlas.serve()
        wait_until(lambda: not examine(cms).is_suspected, node.said)
        assert states() == ["S", "S"]
        node.stop()
        cms.close()


@pytest.mark.long
@pytest.mark.postgres
def test_restored_members_wait_until_one_of_them_is_confirmed(bed, postgres_server, rucio_on_postgres):
    with ExitStack() as stack:
        sites = []
        for name in ("cms", "belle2"):
            url = stack.enter_context(postgres_server.database(template=rucio_on_postgres))
            (site,) = places(bed, url, name, [], 1)
            stack.callback(site.close)
            stamp(site)
            from_a_dump(site)
            sites.append(site)
        cms, belle2 = sites
        nodes = [cms.serve(), belle2.serve()]
        wait_until(lambda: "only restored ones" in nodes[1].said(), nodes[1].said)
        assert (examine(cms).is_suspected, examine(belle2).is_suspected) == (True, True)

        confirmed = nsync(belle2, "did", "confirm", "--yes")
        assert (confirmed.returncode, examine(belle2).is_suspected) == (0, False), confirmed.stderr
        wait_until(lambda: not examine(cms).is_suspected, nodes[0].said)
        for node in nodes:
            node.stop()
