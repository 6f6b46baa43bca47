"""Tests a site that takes part through a sidecar: a Rucio with several VOs on MariaDB, whose
operator runs the commands of the manual. The other member is a testbed with a node."""

from __future__ import annotations

import json
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from nsync.testbed import layout, site
from nsync.testbed.instance import client_environment, server_environment
from tests.support import testbeds
from tests.support.follower.member import WAIT_S, Federation
from tests.support.follower.plain_rucio import VO
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.postgres, pytest.mark.servers, pytest.mark.timeout(1200)]

FOLLOW = str(Path(sys.executable).with_name("rucio-nsync-follow"))
CONVEYOR = ("conveyor-submitter", "conveyor-poller", "conveyor-finisher")


@pytest.fixture
def members(postgres_server, mariadb_server):
    with ExitStack() as stack:
        sidecar, rucio = (
            stack.enter_context(postgres_server.database()),
            stack.enter_context(mariadb_server.database("ska")),
        )
        directory = stack.enter_context(testbeds.open_directory())
        planned = layout.plan(directory / "bed", 1, "postgresql", "https").with_daemons()
        (atlas,) = stack.enter_context(testbeds.running(planned)).instances
        yield Federation(stack, directory, atlas, sidecar, rucio)


def test_a_site_with_a_sidecar_and_a_follower_is_a_full_member(members):
    atlas, ska = members.atlas, members.ska
    members.add_disk()
    members.publish_at_ska("sky", b"radio waves")
    members.join()
    assert members.imported() == {"ska.open:sky": "created"}
    follower = members.start("follower", [FOLLOW, "--sleep-time", "2"], ska.environment)

    (source := members.directory / "run1.root").write_bytes(b"collisions")
    testbeds.rucio(atlas, "scope", "add", "--account", "root", "atlas.run")
    testbeds.rucio(
        atlas, "upload", "--rse", site.lent_rse(atlas), "--scope", "atlas.run", "atlas.run:run1", str(source)
    )
    testbeds.rucio(atlas, "did", "update", "--close", "atlas.run:run1")
    testbeds.rucio(atlas, "opendata", "did", "add", "atlas.run:run1")
    testbeds.rucio(atlas, "opendata", "did", "update", "--state", "public", "atlas.run:run1")

    def public_at_ska():
        return {did["name"] for did in ska.client("list_opendata_dids", state="PUBLIC")["dids"]}

    wait_until(lambda: "run1" in public_at_ska(), "the dataset of atlas is PUBLIC at ska", WAIT_S)
    assert members.downloaded(members.user, "atlas.run:run1") == [b"collisions"]

    (rule,) = ska.client("add_replication_rule", [{"scope": "atlas.run", "name": "run1"}], 1, "DISK")

    def is_copied():
        ska.ask("daemons", *CONVEYOR)
        return ska.client("get_replication_rule", rule)["state"] == "OK"

    wait_until(is_copied, "the rule is OK", WAIT_S)
    assert [path.read_bytes() for path in (atlas.storage / "SKA").rglob("run1.root")] == [b"collisions"]
    assert members.downloaded(client_environment(atlas, "alice"), "ska.open:sky") == [b"radio waves"]

    # Nothing goes round in a circle, although --prefix could make any scope one of ska's.
    assert members.imported() == {}
    assert [name for name in testbeds.rucio(atlas, "rse", "list").split() if "SKA" in name] == ["SKA_DISK"]
    assert "ska.atlas" not in testbeds.rucio(atlas, "scope", "list")
    assert sorted(rse["rse"] for rse in ska.client("list_rses") if "SKA" in rse["rse"]) == []
    assert "ska.open" not in str(ska.client("list_scopes"))

    assert f"nsync-follow --vo {VO}" in ska.ask("heartbeats")
    follower.stop()
    assert f"nsync-follow --vo {VO}" not in ska.ask("heartbeats")
    done = testbeds.run(ska.environment, FOLLOW, "--run-once", "--json")
    assert (done.returncode, json.loads(done.stdout)["misfits"]) == (0, [])

    # The sidecar has no copy of withdrawn data, but it cannot speak for the Rucio that has one.
    testbeds.operate(atlas, "did", "withdraw", "atlas.run:run1")

    def misfits():
        return json.loads(testbeds.run(ska.environment, FOLLOW, "--run-once", "--json").stdout)["misfits"]

    assert [misfit["code"] for misfit in wait_until(misfits, "a misfit at ska", WAIT_S)] == ["withdrawn"]
    assert public_at_ska() == {"sky"}
    report = json.loads(testbeds.run(server_environment(atlas), "nsync", "did", "withdrawn", "--json").stdout)
    assert [holder["holds"] for holder in report["withdrawn"][0]["holders"]] == ["cannot tell"]
