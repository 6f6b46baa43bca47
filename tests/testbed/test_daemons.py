"""Tests rules and losses on a testbed with all of Rucio's daemons. People use only the stock
client, and the tests look at the bytes in the storages."""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from nsync.testbed import control, layout, status
from nsync.testbed import instance as files
from nsync.testbed.layout import Layout, RucioInstance
from nsync.testbed.process import last_lines
from nsync.testbed.programs.rounds import ROUNDS
from nsync.testbed.site import lent_rse
from tests.support.testbed_commands import directory, family, nsync, query, up  # noqa: F401 (a fixture)
from tests.support.testbeds import rucio, running
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.servers, pytest.mark.timeout(600)]

SCOPE = "atlas.open"
REACTION_S_MAX = 60


@pytest.fixture(scope="module")
def bed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Layout]:
    """Provides a testbed on which nobody may mirror, so that a home knows only its own copies."""
    planned, sections = layout.plan(tmp_path_factory.mktemp("daemons"), 2, storage="https"), files._server_sections

    def without_mirrors(instance: Any) -> Any:
        return {**sections(instance), "nsync": {**sections(instance)["nsync"], "mirrors": "none"}}

    with patch.object(files, "_server_sections", without_mirrors), running(planned.with_daemons()) as made:
        rucio(made.instances[0], "scope", "add", SCOPE, "--account", "root")
        yield made
    for instance in made.instances:
        said = instance.log("daemons").read_text()
        assert "Traceback" not in said, said
        assert said.endswith("stopped\n"), said


class Copied:
    """Lets atlas publish a dataset of two files, and waits until a rule has copied it to cms."""

    def __init__(self, bed: Layout, place: Path, name: str, *rule_options: str) -> None:
        self.atlas, self.cms = atlas, cms = bed.instances
        self.name, self.did = name, f"{SCOPE}:{name}"
        self.files = {f"{name}.{n}": random.Random(f"{name}{n}").randbytes(size) for n, size in ((1, 3 << 20), (2, 9))}
        for file, content in self.files.items():
            (place / file).write_bytes(content)
        paths = [str(place / file) for file in self.files]
        rucio(atlas, "upload", "--rse", lent_rse(atlas), "--scope", SCOPE, *paths, self.did)  # it adds a rule too
        rucio(atlas, "did", "update", "--close", self.did)
        rucio(atlas, "opendata", "did", "add", self.did)
        rucio(atlas, "opendata", "did", "update", "--state", "public", self.did)
        self.wait(lambda: self.did in rucio(cms, "opendata", "did", "list"))
        self.rule = rucio(cms, "rule", "add", self.did, "--copies", "1", "--rses", lent_rse(cms), *rule_options).strip()
        self.wait(lambda: "OK[2/0/0]" in self.rules())

    def rules(self) -> str:
        return rucio(self.cms, "rule", "list", "--did", self.did)

    def paths(self, at: RucioInstance) -> dict[str, Path]:
        return {path.name: path for path in at.storage.rglob(f"{self.name}.*")}

    def stored(self, at: RucioInstance) -> dict[str, bytes]:
        return {name: path.read_bytes() for name, path in self.paths(at).items()}

    def declare_bad(self, at: RucioInstance, file: str) -> None:
        """Damages a file, and declares it bad by its address. Its DID would name all replicas."""
        path = self.paths(at)[file]
        path.write_bytes(b"rot")
        address = f"{at.urls['storage']}/{path.relative_to(at.storage)}"
        rucio(at, "replica", "state", "update", "bad", "--reason", "the disk failed", address)

    def wait(self, holds: Callable[[], Any]) -> None:
        def said() -> str:
            return "\n".join(
                last_lines(at.log(role), 20) for at in (self.atlas, self.cms) for role in ("daemons", "node")
            )

        wait_until(holds, said, REACTION_S_MAX)


def test_each_daemon_has_a_heartbeat_also_without_work(bed: Layout) -> None:
    beats = " ".join(name for (name,) in query(bed.instances[0], "SELECT readable FROM heartbeats"))
    assert [daemon for daemon in ROUNDS if daemon not in beats] == []


def test_a_rule_on_foreign_data_copies_the_bytes_and_they_outlive_a_loss_at_home(bed: Layout, tmp_path: Path) -> None:
    data = Copied(bed, tmp_path, "lost", "--locked", "true")
    assert data.stored(data.cms) == data.files

    data.declare_bad(data.atlas, "lost.1")  # cms has no grant, so atlas knows of no other copy
    data.wait(lambda: "lost.1" not in data.paths(data.atlas))  # the necromancer, and then the reaper
    data.wait(lambda: "lost.1" not in rucio(data.cms, "did", "content", "list", data.did))
    data.wait(lambda: not query(data.cms, "SELECT id FROM updated_dids"))  # the judge has seen it
    assert query(data.cms, "SELECT lock_cnt, tombstone FROM replicas WHERE name = 'lost.1'") == [(1, None)]
    assert data.stored(data.cms) == data.files


@pytest.mark.long
def test_a_damaged_copy_comes_again_from_its_home_and_goes_with_its_rule(bed: Layout, tmp_path: Path) -> None:
    data = Copied(bed, tmp_path, "damaged")
    data.declare_bad(data.cms, "damaged.1")
    data.wait(lambda: data.stored(data.cms) == data.files and "OK[2/0/0]" in data.rules())

    rucio(data.cms, "rule", "remove", data.rule, "--purge-replicas")
    rucio(data.cms, "rule", "update", data.rule, "--lifetime", "0")  # Rucio would wait for an hour
    data.wait(lambda: not data.paths(data.cms))
    assert data.stored(data.atlas) == data.files


@pytest.mark.long
def test_daemons_that_were_killed_are_shown_and_go_on_after_a_start(bed: Layout, tmp_path: Path) -> None:
    control.kill(layout.load(bed.directory), "cms", "daemons")
    _, cms = status.instance_statuses(layout.load(bed.directory))
    assert cms.services["daemons"].state == "died"
    assert not status.healthy(cms)
    control.start(layout.load(bed.directory), "cms", "daemons")
    data = Copied(bed, tmp_path, "later")
    assert data.stored(data.cms) == data.files


@pytest.mark.long
def test_daemons_run_at_later_starts_until_they_are_turned_off(directory: Path) -> None:  # noqa: F811
    def daemons() -> Any:
        done = nsync("testbed", "status", "--dir", directory, "--json")
        assert done.returncode == 0, done.stdout
        return json.loads(done.stdout)["instances"][0]["services"].get("daemons")

    seen = []
    for options in (("--instances", 1, "--daemons"), (), ("--no-daemons",)):
        assert up(directory, *options).returncode == 0
        seen.append(daemons())
        processes = family(layout.load(directory))
        control.down(layout.load(directory))
        assert not any(process.is_running() for process in processes)
    assert [one and (one["state"], one["url"]) for one in seen] == [("up", seen[0]["url"])] * 2 + [None]
    said = nsync("testbed", "logs", "--dir", directory, "atlas", "--daemons", "-n", 1000).stdout
    assert said.count("daemons: stopped") == 2
    assert "Traceback" not in said
