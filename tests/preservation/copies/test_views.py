"""Tests what people see of copies, at the home on PostgreSQL and at a member on SQLite that has
another name for a scope. The oracle is a random world that knows without nsync what is public."""

from __future__ import annotations

import pytest

from nsync.common.clocks import wall_ms
from nsync.errors import ConfigError
from nsync.preservation.copies import selection
from nsync.preservation.copies.report import CopyFilter, CopyList
from nsync.preservation.copies.selection import NamedData
from nsync.rucio_bridge.copies import holders
from tests.support.bridge.held_copies import play_node, settings_of
from tests.support.databases.instances import Instance
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.web.guest_server import serving
from tests.support.web.public_world import FAR, OPEN, World

pytestmark = [pytest.mark.postgres, pytest.mark.long]


@pytest.fixture(scope="module", params=range(2))
def members(request, template_database, postgres_server, rucio_on_postgres, tmp_path_factory):
    world, cms = World(request.param), Instance(template_database, tmp_path_factory.mktemp("cms"), "cms", durable=False)
    with postgres_server.database(template=rucio_on_postgres) as url:
        atlas = PostgresInstance(url, "atlas")
        world.build(atlas, cms)
        yield world, {"atlas": atlas, "cms": cms}
        atlas.close()
    cms.close()


@pytest.fixture(scope="module")
def world(members):
    return members[0]


@pytest.fixture(params=["atlas", "cms"])
def tx(request, members):
    with members[1][request.param].bridge.database.reading() as made:
        yield made


def of_type(world, did_type, dids):
    return sorted(did for did in dids if world.dids[did].did_type == did_type)


def test_each_did_names_its_public_data_or_is_refused(world, tx):
    datasets = of_type(world, "DATASET", world.public)
    for did, one in world.dids.items():
        if did not in world.public:
            with pytest.raises(ConfigError, match=r"not shared|no DID|SUSPENDED|not PUBLIC"):
                selection.resolve(tx, [str(did)])
        elif one.did_type == "FILE":
            holders = [NamedData(holder, "D", did) for holder in datasets if did in world.content(holder)]
            assert selection.resolve(tx, [str(did)]) == holders != []
        else:
            assert selection.resolve(tx, [str(did)]) == [NamedData(did, one.did_type[0])]


def test_a_record_is_found_by_each_of_its_names(world, tx):
    for did in world.records:
        one = world.dids[did]
        names = [one.doi, f"https://doi.org/{one.doi.lower()}", str(one.number), f"nsync://{did}"]
        names += [f"{FAR}:{did.name}"] * (did.scope == OPEN and tx.me.name == "cms")
        assert selection.resolve(tx, names) == [NamedData(did, one.did_type[0])]


def test_a_pattern_names_the_public_collections_that_match(world, tx):
    collections = sorted(did for did in world.public if did.scope == OPEN and world.dids[did].did_type != "FILE")
    for start in {"", *(did.name[:2] for did in collections)}:
        found = [one.did for one in selection.resolve(tx, [f"{OPEN}:{start}*"])]
        assert found == [did for did in collections if did.name.startswith(start)]


def test_a_container_names_the_public_datasets_at_any_depth(world, tx):
    for did in of_type(world, "CONTAINER", world.public):
        found = selection.datasets(tx, selection.resolve(tx, [str(did)]))
        assert [one.did for one in found] == of_type(world, "DATASET", world.below(did))


@pytest.mark.parametrize("name", ["atlas", "cms"])
@pytest.mark.parametrize("runs", [True, False], ids=["stored", "counted now"])
def test_readers_get_the_holders_that_the_list_has(members, name, runs):
    world, at = members[0], members[1][name]
    play_node(at, runs)
    with at.bridge.database.reading() as tx:
        listed = {
            one.dataset.did: one.dataset for one in CopyList(tx, settings_of(at), CopyFilter(), wall_ms()).datasets()
        }
    assert list(listed) == of_type(world, "DATASET", world.public)
    assert {did: one.files for did, one in listed.items()} == {did: len(world.files(did)) for did in listed}
    with serving(at) as client:
        for did in world.records:
            held = holders.together(listed[one] for one in of_type(world, "DATASET", world.below(did)))
            record = client.get("/nsync/public/record", query_string={"scope": did.scope, "name": did.name}).json
            assert record["holders"] == [one.as_json() for one in held.holders]
            assert [one["organisation"] for one in record["holders"] if one["whole"]] == ["atlas"] * bool(held.files)
