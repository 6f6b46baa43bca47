"""Tests that an heir carries on an organisation whose only instance has died (R5.1, ADR 44)."""

from __future__ import annotations

import json
from contextlib import closing
from dataclasses import replace

import pytest

from nsync.testbed import federation, layout
from nsync.testbed.instance import reader_environment, server_environment
from tests.support.nodes import Process
from tests.support.preservation.heirs import heir_of_atlas
from tests.support.preservation.world import World
from tests.support.testbeds import NSYNC, open_directory, operate, rucio, run, running, succeed

pytestmark = [pytest.mark.servers, pytest.mark.postgres, pytest.mark.timeout(1200)]

DOI = "10.5072/ATLAS.OLD1"
ROLES = ("node", "daemons", "server", "storage")


@pytest.fixture
def world():
    """Yields three members, and a fourth instance that is alone in a federation of its own."""
    with open_directory() as directory:
        planned = layout.plan(directory / "testbed", 4, "postgresql", "https").with_daemons()
        *members, outsider = planned.instances
        planned = replace(planned, instances=(*members, replace(outsider, joined=True)))
        with running(planned) as bed, closing(World(bed)) as made:
            made.kill(bed.instances[3], "node", "daemons")
            yield made


def curate(at, data, *options):
    rucio(at, "opendata", "did", "update", data.did, *options)


def titles(world, data):
    sql = "SELECT meta ->> 'title' FROM dids_opendata_meta WHERE name = :name"
    return {title for at in world.instances for (title,) in world.query(at, sql, name=data.name)}


def wait_until_complete(world, data):
    def lines():
        listings = (world.type(at, "did", "list", "--scope", data.scope).stdout for at in world.instances)
        return [line for listing in listings for line in listing.splitlines() if line.startswith(f"{data.did} ")]

    world.wait(lambda: [line.split()[-1] for line in lines()] == ["complete"] * len(world.instances), lines)


def problems(heir):
    status = run(heir.environment(), *NSYNC, "status")
    return status.stdout if status.returncode else ""


def admit(world, newcomer):
    invitation = world.ask(world.cms, "invite")[1]["invitation"]
    command = ["nsync", "join", invitation, *federation.describe(newcomer)]
    joining = Process(command, newcomer.log("join"), server_environment(newcomer), "")
    try:
        for voter in (world.cms, world.belle2):
            world.wait(lambda voter=voter: newcomer.name in operate(voter, "approve"), joining.said)
            operate(voter, "approve", newcomer.name, "--yes")
        assert joining.ended() == 0, joining.said()
    finally:
        joining.kill()
    world.start(newcomer, "node", "daemons")
    world.instances += (newcomer,)


def redact(world, heir, data, word):
    """Lets the heir remove a value that the dead instance has signed."""

    def holders():
        logs = {at.name: world.query(at, "SELECT raw FROM nsync_op") for at in world.instances}
        return [name for name, ops in logs.items() if any(word in bytes(raw) for (raw,) in ops)]

    assert len(holders()) == len(world.instances)
    heir.says("did", "redact", data.did, "--root", str(heir.home / "atlas.key"), "--yes")
    for voter in world.instances[:2]:
        world.wait(lambda voter=voter: "REDACT" in operate(voter, "approve"))
        operate(voter, "approve", "atlas", "--yes")
    world.wait(lambda: not holders(), holders)


@pytest.mark.long
@pytest.mark.parametrize("with_kills", [False, True])
def test_data_outlive_their_home(world, with_kills, tmp_path):
    atlas, cms, belle2, newcomer = world.bed.instances
    data = world.mirrored(2, cms)
    mistake = world.publish(atlas, 1, data.scope)
    world.back_up(atlas)
    curate(atlas, data, "--doi", DOI, "--meta", json.dumps({"title": "Colisions"}))
    world.wait_for_logs(world.instances)
    world.kill(atlas, *ROLES)
    world.instances = (cms, belle2)

    with heir_of_atlas(world, with_kills) as heir:
        world.wait(lambda: atlas.urls["storage"] not in rucio(belle2, "replica", "list", "file", data.did, "--pfns"))
        admit(world, newcomer)
        world.wait_for_content(data)
        world.mirror(newcomer, "old", data.did)
        world.wait_for_copies(data, cms, newcomer)

        data.damage(cms, min(data.files))
        world.ask(cms, "verify", data.did, "--read", "--max-bad", "100%")
        world.wait(lambda: data.is_whole(cms), world.busy)

        curate(cms, data, "--meta", json.dumps({"title": "Collisions"}))
        world.wait(lambda: titles(world, data) == {"Collisions"})
        redact(world, heir, data, b"Colisions")
        for state in ("suspended", "public"):
            curate(cms, data, "--state", state)
            world.wait_for_content(data, is_public=state == "public")
        heir.says("did", "withdraw", mistake.did)
        world.wait_for_content(mistake, is_public=False)
        heir.says("did", "withdraw", "--undo", mistake.did)
        world.wait_for_content(mistake)
        heir.says("did", "withdraw", mistake.did)
        world.wait_for_content(mistake, is_public=False)
        wait_until_complete(world, data)

        world.restore(atlas)
        curate(atlas, data, "--state", "suspended")
        world.wait(
            lambda: "atlas is retired" in world.type(atlas, "status").stdout,
            atlas.log("node").read_text,
        )
        assert world.type(atlas, "key", "rotate", "--stolen", "--yes").returncode == 1
        world.wait_for_logs(world.instances)
        assert titles(world, data) == {"Collisions"}
        assert not world.content(belle2, mistake)

        reader = reader_environment(belle2, tmp_path)
        succeed(reader, *NSYNC, "download", DOI, "--dir", str(tmp_path / "got"))
        assert {name: next((tmp_path / "got").rglob(name)).read_bytes() for name in data.files} == data.files
        assert "Collisions" in succeed(reader, *NSYNC, "cite", DOI)
        heir.says("diff")
        assert "[unreadable-files]" not in run(heir.environment(), *NSYNC, "doctor").stdout
        world.wait(lambda: not problems(heir), lambda: problems(heir))
