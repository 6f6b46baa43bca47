"""Tests that public data outlive losses, with three instances and all of Rucio's daemons. The bytes
on the storages and Rucio's own client are the judges.

`make test` has the first story in the demonstration (tests/testbed/test_produce.py).
"""

from __future__ import annotations

import json
import shutil
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from nsync.testbed.instance import client_environment, reader_environment, server_environment
from nsync.testbed.layout import RucioInstance
from nsync.testbed.site import lent_rse
from tests.support.preservation.heirs import heir_of_atlas
from tests.support.preservation.world import Dataset, World, three_instances
from tests.support.testbeds import NSYNC, operate, rucio, run, succeed

pytestmark = [pytest.mark.long, pytest.mark.servers, pytest.mark.postgres, pytest.mark.timeout(900)]

MANY = 12
"""So many files take long enough that something can happen between the first and the last one."""

ALL_BAD = ("--max-bad", "100%")


@pytest.fixture(scope="module")
def shared_world() -> Iterator[World]:
    with three_instances("postgresql") as made:
        yield made


def verify(world: World, at: RucioInstance, *arguments: str) -> dict[str, tuple[str, bool]]:
    """Returns what was found for each bad file, and whether it was declared bad in Rucio."""
    code, said = world.ask(at, "verify", *arguments)
    assert (code == 0) == (not (said["bad"] or said["unchecked"] or said["stopped"])), (code, said)
    return {bad["name"]: (bad["finding"], bad["declared"]) for bad in said["bad"]}


def assert_sound(world: World, data: Dataset, *holders: RucioInstance) -> None:
    """Checks that exactly `holders` have the dataset: on their disks, for nsync and for Rucio."""
    world.wait_for_copies(data, *holders)
    world.rest()
    for at in world.instances:
        assert data.stored(at) == (data.files if at in holders else {})
        assert sorted(rucio(at, "did", "content", "list", data.did, "--short").split()) == [
            f"{data.scope}:{file}" for file in data.files
        ]
    for at in holders:
        assert rucio(at, "rule", "list", "--did", data.did).count(f"OK[{len(data.files)}/0/0]") == 1


def test_a_damaged_and_a_deleted_file_come_back_from_the_mirror(world: World, tmp_path: Path) -> None:
    atlas, cms, belle2 = world.instances
    data = world.mirrored(3, cms, size=3 << 20)
    damaged, deleted, _ = data.files
    where = operate(atlas, "testbed", "path", "--dir", str(world.bed.directory), "atlas", data.did)
    assert where.split() == [str(data.path(atlas, file)) for file in data.files]
    data.damage(atlas, damaged)
    data.delete(atlas, deleted)

    assert verify(world, atlas, data.did) == {damaged: ("damaged", True), deleted: ("missing", True)}
    assert_sound(world, data, atlas, cms)
    assert verify(world, atlas, data.did) == verify(world, cms, data.did, "--read") == {}
    world.wait(lambda: all(holder["checked"] for holder in world.copies(belle2, data)[data.did]["holders"]))
    world.kill(cms, "storage")
    assert world.download(belle2, data, tmp_path) == data.files


def test_a_whole_rse_is_lost_and_filled_again_from_two_mirrors(world: World) -> None:
    atlas, cms, belle2 = world.instances
    first, second, alone = world.mirrored(MANY, cms), world.mirrored(MANY, belle2), world.mirrored(2)
    world.rest()
    before = [world.rows(atlas, data) for data in (first, second, alone)]
    for folder in (atlas.storage / lent_rse(atlas)).iterdir():
        shutil.rmtree(folder)

    code, said = world.ask(atlas, "verify")
    assert code != 0
    assert said["stopped"], "so many bad files may be a wrong mount, and the operator is asked"
    assert [world.rows(atlas, data) for data in (first, second, alone)] == before

    found = verify(world, atlas, "--yes")
    for data in (first, second, alone):
        assert {file: found[file] for file in data.files} == dict.fromkeys(data.files, ("missing", data is not alone))
    assert_sound(world, first, atlas, cms)
    assert_sound(world, second, atlas, belle2)
    world.wait_for_copies(alone)
    assert world.rows(atlas, alone) == before[2]
    assert world.content(cms, alone) == set(alone.files)


def test_readers_get_every_file_from_the_mirror_while_the_home_is_down(world: World, tmp_path: Path) -> None:
    atlas, cms, belle2 = world.instances
    data = world.mirrored(4, cms)
    readers = {at: reader_environment(at, tmp_path / at.name) for at in world.instances}
    succeed(readers[atlas], *NSYNC, "query", data.did)  # this reader has learnt of the other members
    world.kill(atlas, "server", "storage", "node", "daemons")

    for at, reader in readers.items():
        succeed(reader, *NSYNC, "download", data.did, "--dir", str(into := tmp_path / at.name / "read"))
        assert {path.name: path.read_bytes() for path in into.rglob(f"{data.name}.f*")} == data.files
    stream = f"import fsspec, sys; print(fsspec.open('nsync://{data.scope}:' + sys.argv[1]).open().read().hex())"
    for file, content in data.files.items():
        assert succeed(readers[belle2], sys.executable, "-c", stream, file).strip() == content.hex()
    for at in (cms, belle2):
        assert world.download(at, data, tmp_path / f"stock-{at.name}") == data.files

    world.mirror(belle2, data.name, data.did)
    world.wait(lambda: data.is_whole(belle2))


def test_a_storage_that_is_down_is_no_damage_and_no_source(world: World) -> None:
    atlas, cms, _ = world.instances
    data = world.mirrored(2, cms)
    file, before = min(data.files), world.rows(atlas, data)
    data.damage(atlas, file)
    world.kill(cms, "storage")

    code, said = world.ask(cms, "verify", data.did)
    assert code != 0
    assert said["unchecked"]
    assert not said["bad"]
    assert verify(world, atlas, data.did) == {file: ("damaged", False)}
    assert world.rows(atlas, data) == before
    world.wait_for_copies(data, cms)

    world.start(cms, "storage")
    assert verify(world, atlas, data.did) == {file: ("damaged", True)}
    assert_sound(world, data, atlas, cms)


def test_if_both_copies_are_damaged_both_holders_are_told_and_nothing_is_deleted(world: World) -> None:
    atlas, cms, belle2 = world.instances
    data = world.mirrored(3, cms)
    twice, once, _ = data.files
    world.rest()
    for at, file in ((atlas, twice), (cms, twice), (atlas, once)):
        data.damage(at, file)
    before = [(data.read(at, twice), world.rows(at, data)) for at in world.instances]

    assert verify(world, atlas, data.did) == {twice: ("damaged", False), once: ("damaged", True)}
    for at in (atlas, cms):  # cms has not looked itself
        wait_for_status(world, at, data, is_named=True)
        assert world.type(at, "status").returncode == 4
    assert verify(world, cms, data.did) == {twice: ("damaged", False)}
    world.wait(lambda: once in data.right(atlas))  # so the daemons have had their turn
    world.wait_for_copies(data)
    world.rest()
    world.wait(lambda: [(data.read(at, twice), world.rows(at, data)) for at in world.instances] == before)
    assert all(world.content(at, data) == set(data.files) for at in (atlas, cms, belle2))

    data.path(cms, twice).write_bytes(data.files[twice])  # from a backup
    assert verify(world, cms, data.did) == {}
    assert verify(world, atlas, data.did) == {twice: ("damaged", True)}
    assert_sound(world, data, atlas, cms)
    for at in (atlas, cms):
        wait_for_status(world, at, data, is_named=False)


def wait_for_status(world: World, at: RucioInstance, data: Dataset, is_named: bool) -> None:
    def status() -> str:
        return world.type(at, "status").stdout

    world.wait(lambda: (data.did in status()) == is_named, status)


def test_a_mirror_that_is_removed_frees_its_disk_and_no_other(world: World) -> None:
    atlas, cms, belle2 = world.instances
    data = world.mirrored(3, cms, belle2)
    operate(belle2, "mirror", "remove", data.name, "--yes")
    world.wait(lambda: not data.stored(belle2))
    assert_sound(world, data, atlas, cms)

    data.delete(atlas, file := min(data.files))
    world.kill(atlas, "daemons")
    assert verify(world, atlas, data.did) == {file: ("missing", True)}
    world.wait_for_copies(data, cms)
    refused = world.type(cms, "mirror", "remove", data.name, "--second-copies", "--yes")
    assert refused.returncode != 0
    assert "--last-copies" in refused.stderr
    world.start(atlas, "daemons")
    assert_sound(world, data, atlas, cms)


def test_a_mirror_whose_grant_is_revoked_halfway_keeps_its_copy_and_is_told(world: World) -> None:
    atlas, cms, belle2 = world.instances
    data = world.mirrored(2, cms)
    world.kill(cms, "daemons")
    world.grow(data, MANY)
    with world.held_halfway(data, atlas, cms):
        world.revoke(atlas, data.scope, cms)
    world.wait_for_copies(data, atlas, cms, at=[cms])
    world.kill(atlas, "node")  # it does not grant again after a start either
    world.start(atlas, "node")
    world.wait_for_copies(data, atlas, at=[atlas, belle2])
    (problem,) = world.ask(cms, "mirror", "list", data.name)[1]["mirrors"][0]["problems"]
    assert problem["code"] == "no-grant"
    assert f"nsync grant add cms {data.scope} replica" in problem["fix"]

    data.delete(atlas, file := max(data.files))  # atlas has never heard of this copy at cms
    assert verify(world, atlas, data.did) == {file: ("missing", False)}
    assert data.stored(cms) == data.files

    operate(atlas, "grant", "add", "cms", data.scope, "replica")
    world.wait_for_copies(data, cms)
    assert verify(world, atlas, data.did) == {file: ("missing", True)}
    assert_sound(world, data, atlas, cms)


def until_whole(world: World, data: Dataset, at: RucioInstance) -> None:
    """Waits for the files. If their transfers have failed four times, the operator helps."""
    world.wait(lambda: data.is_whole(at) or world.boost(), lambda: world.rows(at, data))


@pytest.mark.parametrize("role", ["node", "daemons", "storage", "server"])
@pytest.mark.parametrize("name", ["atlas", "cms"])
def test_a_process_is_killed_while_files_are_mirrored_and_while_they_come_back(
    world: World, name: str, role: str
) -> None:
    atlas, cms, _ = world.instances
    data, victim = world.publish(atlas, MANY), world.bed.instance(name)
    world.kill(cms, "daemons")
    world.mirror(cms, data.name, data.did)
    for source, target in ((atlas, cms), (cms, atlas)):
        if target == atlas:
            for number, file in enumerate(data.files):
                (data.damage, data.delete)[number % 2](atlas, file)
            world.kill(atlas, "daemons")
            assert len(verify(world, atlas, data.did, *ALL_BAD)) == MANY
        with world.held_halfway(data, source, target):
            world.kill(victim, role)
        if role in ("node", "server"):  # transfers need neither
            until_whole(world, data, target)
        world.start(victim, role)
        until_whole(world, data, target)
        world.wait_for_copies(data, atlas, cms)
    assert_sound(world, data, atlas, cms)
    assert world.ask(cms, "mirror", "list", data.name)[0] == 0


def killed_at(point: str, at: RucioInstance, *arguments: str) -> None:
    done = run({**server_environment(at), "NSYNC_FAILPOINT": point}, *NSYNC, *arguments)
    assert done.returncode == -signal.SIGKILL, f"it has not come to {point}: {done.stdout}{done.stderr}"


@pytest.mark.parametrize("point", ["verify-page", "verify-found-right:2", "verify-declared:2"])
def test_verify_is_killed_and_the_next_one_repairs_all(world: World, point: str) -> None:
    atlas, cms, _ = world.instances
    data = world.mirrored(3, cms)
    data.damage(atlas, min(data.files))
    data.delete(atlas, max(data.files))
    killed_at(point, atlas, "verify", data.did)
    assert not data.is_whole(atlas)
    assert any(declared for _, declared in verify(world, atlas, data.did).values())
    assert_sound(world, data, atlas, cms)
    assert verify(world, atlas, data.did) == {}


@pytest.mark.parametrize("point", ["mirror-stored", "mirror-rules"])
def test_mirror_add_is_killed_and_the_node_makes_each_rule_once(world: World, point: str) -> None:
    atlas, cms, _ = world.instances
    scope = world.new_scope(atlas)
    datasets = [world.publish(atlas, 2, scope) for _ in range(2)]
    world.kill(cms, "node")
    killed_at(point, cms, "mirror", "add", "--scope", scope, "--rse", lent_rse(cms), "--name", point, "--yes")
    world.start(cms, "node")
    for data in datasets:
        assert_sound(world, data, atlas, cms)
    code, said = world.ask(cms, "mirror", "list", point)
    assert (code, [(one["datasets_done"], one["files_done"]) for one in said["mirrors"]]) == (0, [(2, 4)])


def test_the_steps_of_the_manual_take_mirrored_data_back(world: World, tmp_path: Path) -> None:
    """Follows docs/operator/taking_back.md."""
    atlas, cms, _ = world.instances
    data = world.publish(atlas, 2)
    file, documents = f"{data.scope}:{min(data.files)}", "SELECT name FROM dids_opendata_meta WHERE scope = :scope"
    rucio(atlas, "opendata", "did", "update", data.did, "--meta", '{"contact": "somebody@example.org"}')
    world.mirror(cms, data.name, data.did)
    world.wait(lambda: data.is_whole(cms) and world.query(cms, documents, scope=data.scope))
    world.rest()

    def holders() -> dict[str, str]:
        (report,) = (
            found for found in world.ask(atlas, "did", "withdrawn")[1]["withdrawn"] if found["did"] == data.did
        )
        return {holder["instance"]: holder["holds"] for holder in report["holders"]}

    def rule_at(at: RucioInstance) -> str:
        ((rule,),) = world.query(at, "SELECT id FROM rules WHERE scope = :scope", scope=data.scope)
        return str(rule).replace("-", "")

    rule_of_mirror = rule_at(cms)
    derived = world.publish(cms, 1)
    rucio(cms, "did", "update", "--open", derived.did)
    rucio(atlas, "opendata", "did", "update", "--state", "suspended", data.did)
    assert "stays in the logs" in world.type(atlas, "did", "withdraw", data.did, "--reason", "no consent").stderr
    rucio(atlas, "rule", "update", rule_at(atlas), "--lifetime", "1")
    world.wait(lambda: holders() == {"cms": "bytes", "belle2": "nothing"}, holders)

    assert "reason: no consent" in operate(cms, "did", "withdrawn")
    assert world.query(cms, documents, scope=data.scope) == []
    assert data.is_whole(cms)
    download = (client_environment(cms), *NSYNC, "download", "--dir", str(tmp_path))
    rucio(cms, "did", "content", "add", "--to-did", derived.did, file)
    world.wait_for_logs([cms])
    for did in (file, derived.did, world.ask(cms, "did", "kept", data.did)[1]["kept"][0]["dataset"]):
        refused = run(*download, did)
        assert refused.returncode == 1
        assert "--allow-suspended" in refused.stderr
    assert "was withdrawn by its publisher" in run(*download, file).stderr
    assert "SUSPENDED" in succeed(*download, file, "--allow-suspended")

    rucio(cms, "did", "content", "remove", "--from-did", derived.did, file)
    rucio(cms, "did", "update", "--close", derived.did)
    operate(cms, "did", "release", "--last-copies", data.did)
    world.wait(lambda: not world.query(cms, "SELECT 1 FROM rules WHERE id = :id", id=rule_of_mirror))
    world.wait(lambda: holders() == {"cms": "nothing", "belle2": "nothing"}, holders, pause_s=5)
    world.wait(lambda: data.stored(cms) == data.stored(atlas) == {})


def test_an_organisation_that_leaves_is_not_counted_and_keeps_its_files(world: World, tmp_path: Path) -> None:
    """It comes last, because belle2 cannot come back."""
    atlas, cms, belle2 = world.instances
    data, own = world.mirrored(2, cms, belle2), world.publish(belle2, 2)
    world.mirror(cms, own.name, own.did)
    world.wait_for_copies(own, belle2, cms)

    operate(belle2, "leave", "--yes")
    world.wait_for_copies(data, atlas, cms, at=[atlas, cms])
    assert "is in effect" in operate(atlas, "approve", "belle2", "--yes")
    world.wait_for_copies(own, cms, at=[atlas, cms])
    assert data.stored(belle2) == data.files
    assert "its owner belle2 has left" in world.type(cms, "status").stdout

    world.kill(belle2, "server", "storage")
    data.damage(atlas, file := min(data.files))
    assert verify(world, atlas, data.did) == {file: ("damaged", True)}
    world.wait_for_copies(data, atlas, cms, at=[atlas, cms])
    assert world.download(atlas, own, tmp_path) == own.files


def test_what_died_with_its_home_is_one_loss_everywhere_until_a_curator_gives_it_a_tombstone() -> None:
    with three_instances("postgresql") as world:  # of its own, since atlas ends
        atlas, cms, belle2 = world.instances
        saved = world.publish(atlas, 2)
        world.mirror(cms, "all", "--scope", saved.scope)
        world.wait_for_copies(saved, atlas, cms)
        world.kill(atlas, "storage")
        lost = world.publish(atlas, 2, saved.scope)
        world.wait(lambda: len(world.query(cms, "SELECT id FROM rules")) == 2)
        world.kill(atlas, "node")

        with heir_of_atlas(world) as heir:

            def problems() -> list[list[str]]:
                environments = (heir.environment(), server_environment(cms), server_environment(belle2))
                said = (json.loads(run(environment, *NSYNC, "status", "--json").stdout) for environment in environments)
                # The loss is a problem at the heir, and a note at the others.
                return [
                    [one["text"] for one in status["problems"]]
                    + [one["text"] for one in status["notes"] if one["code"] == "incomplete"]
                    for status in said
                ]

            def is_one_loss(texts: list[str]) -> bool:
                return len(texts) == 1 and texts[0].startswith(f"{lost.did} (lost)") and "tombstone" in texts[0]

            world.wait(lambda: all(map(is_one_loss, problems())), problems)
            closing = ("--meta", json.dumps({"tombstone": "Lost with its storage"}), "--state", "suspended")
            rucio(cms, "opendata", "did", "update", lost.did, *closing)
            world.wait(lambda: not any(problems()), problems)
            world.wait(lambda: world.type(cms, "mirror", "list").returncode == 0)
            assert saved.is_whole(cms)
