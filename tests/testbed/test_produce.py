"""Tests that the producer makes exactly the releases that were ordered, with files that one can
open, however often it or its workers are killed.

The demonstration uses the producer, so it is played here too."""

from __future__ import annotations

import json
import subprocess
import sys
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil
import pytest

from nsync.producer.content import dimuon_masses
from nsync.producer.profiles import Release, release
from nsync.testbed import control, layout
from nsync.testbed.demo import story as demo
from nsync.testbed.instance import client_environment
from nsync.testbed.layout import Layout, RucioInstance
from nsync.testbed.site import lent_rse
from nsync.testbed.stock import RUCIO
from tests.support.testbed_commands import query
from tests.support.testbeds import rucio, run, running

pytestmark = [pytest.mark.servers, pytest.mark.timeout(600)]

REPLICA = "SELECT bytes, adler32, state FROM replicas WHERE name = :name"
CONTENT = "SELECT child_name FROM contents WHERE name = :name ORDER BY child_name"


@pytest.fixture(scope="module")
def bed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Layout]:
    planned = layout.plan(tmp_path_factory.mktemp("produced"), 2, storage="https").with_daemons()
    with running(planned.sharing({"atlas": (demo.SCOPE,)})) as made:
        yield made


def begin(bed: Layout, *options: object) -> subprocess.Popen[str]:
    fast = ["--files", 3, "--events", 50, "--rate", 1000]
    command = [sys.executable, "-m", "nsync", "produce", "--testbed", bed.directory, *fast, *options]
    return subprocess.Popen([*map(str, command)], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def produce(bed: Layout, *options: object) -> list[int]:
    """Returns how many files were added at each instance."""
    with begin(bed, "--json", *options) as producer:
        output, errors = producer.communicate(timeout=300)
    assert producer.returncode == 0, output + errors
    return [json.loads(line)["files"] for line in output.splitlines()[-len(bed.instances) :]]


def files_of(instance: RucioInstance, one: Release) -> list[Path]:
    """Returns the stored files of `one`, in the order of its names."""
    stored = {path.name: path for path in (instance.storage / lent_rse(instance)).rglob("*") if path.is_file()}
    return [stored[Path(name).name] for name in one.files]


def check_releases(bed: Layout, seed: int, count: int) -> None:
    """Checks that both instances have these releases, each whole, once, and with its bytes."""
    for instance in bed.instances:
        releases = [release(instance.name, instance.name, seed, number, 3) for number in range(1, count + 1)]
        for one in releases:
            state = query(instance, "SELECT state FROM dids_opendata WHERE name = :name", name=one.record)
            doi = query(instance, "SELECT doi FROM dids_opendata_doi WHERE name = :name", name=one.record)
            assert (state, doi) == ([("P",)], [(one.doi,)])
            chain = [name for name in (one.record, one.container, one.dataset) if name]
            for parent, child in zip(chain, chain[1:]):
                assert content(instance, parent) == [child]
            assert content(instance, one.dataset) == sorted(one.files)
            for name, path in zip(one.files, files_of(instance, one)):
                stored = path.read_bytes()
                expected = (len(stored), f"{zlib.adler32(stored):08x}", "A")
                assert query(instance, REPLICA, name=name) == [expected]
        left = [path for path in instance.storage.rglob("*") if ".upload" in path.name or path.name.startswith(".put")]
        assert left == [], "nothing half-written is left"


def content(instance: RucioInstance, name: str) -> list[object]:
    return [n for (n,) in query(instance, CONTENT, name=name)]


def kill(processes: Sequence[psutil.Process]) -> None:
    for process in processes:
        process.kill()
    psutil.wait_procs(processes, timeout=30)


@pytest.mark.quick
def test_the_demonstration_ends_well(bed: Layout) -> None:
    """It comes first, because it counts everything."""
    report = demo.run(bed, 2, print)
    assert [(r.instance, r.datasets, r.files, r.replicas, r.conflicts) for r in report.rows] == [
        ("atlas", 4, 8, 10, 0),
        ("cms", 3, 6, 8, 0),
    ]
    withdrawn, named = release("atlas", "atlas", 1, 1, 2), "SELECT name FROM dids WHERE name = :name"
    for name in (withdrawn.record, withdrawn.dataset, *withdrawn.files):
        assert [query(at, named, name=name) for at in bed.instances] == [[(name,)], []], "only its home keeps it"
    assert (report.downloaded_files, report.streamed_events) == (4, demo.EVENTS_A_FILE)
    mirrored = release("atlas", "atlas", 1, 2, 2)
    assert report.repaired_files == 2
    for at in bed.instances:
        for name, path in zip(mirrored.files, files_of(at, mirrored)):
            stored = path.read_bytes()
            assert query(at, REPLICA, name=name) == [(len(stored), f"{zlib.adler32(stored):08x}", "A")] * 2


@pytest.mark.long
def test_a_producer_that_is_killed_goes_on_where_it_was(bed: Layout) -> None:
    options = ("--count", 4, "--seed", 5)
    with begin(bed, *options) as producer:
        assert producer.stdout is not None
        assert "is public" in producer.stdout.readline()
        kill([*psutil.Process(producer.pid).children(recursive=True), psutil.Process(producer.pid)])
    added = produce(bed, *options)
    assert 0 < sum(added) < 24, f"some of the 24 files were there before: {added}"
    check_releases(bed, seed=5, count=4)
    assert produce(bed, *options) == [0, 0], "everything is there"
    masses = dimuon_masses(files_of(bed.instances[0], release("atlas", "atlas", 5, 1, 3))[0])
    assert len(masses) > 20
    assert 85 < sorted(masses)[len(masses) // 2] < 97


@pytest.mark.long
def test_a_dask_worker_that_is_killed_loses_nothing(bed: Layout) -> None:
    distributed = pytest.importorskip("distributed")
    with distributed.LocalCluster(n_workers=2, threads_per_worker=1, dashboard_address=None) as cluster:
        with begin(bed, "--count", 3, "--seed", 2, "--dask", cluster.scheduler_address) as producer:
            assert producer.stdout is not None
            assert "is public" in producer.stdout.readline()
            kill([psutil.Process(next(iter(cluster.workers.values())).pid)])
            output, errors = producer.communicate(timeout=300)
        assert producer.returncode == 0, output + errors
    check_releases(bed, seed=2, count=3)


@pytest.mark.long
def test_files_are_uploaded_one_by_one_on_request(bed: Layout) -> None:
    assert produce(bed, "--count", 1, "--seed", 3, "--via", "upload") == [3, 3]
    check_releases(bed, seed=3, count=1)


@pytest.mark.long
def test_files_are_out_of_reach_while_their_storage_is_down(bed: Layout, tmp_path: Path) -> None:
    atlas, one = bed.instances[0], release("atlas", "atlas", 5, 1, 3)
    download = ["download", "--dir", str(tmp_path), f"{one.scope}:{one.files[0]}"]
    control.kill(bed, "atlas", "storage")
    run(client_environment(atlas), RUCIO, *download)  # it may say only in its log that it failed
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []
    control.start(bed, "atlas", "storage")
    rucio(atlas, *download)
    assert [path.name for path in tmp_path.rglob("*.root*")] == [one.files[0]]


@pytest.mark.long
@pytest.mark.parametrize("profile", ["belle2", "dune", "ska"])
def test_rucio_accepts_the_names_of_other_experiments(bed: Layout, profile: str) -> None:
    assert produce(bed, "--count", 1, "--seed", 4, "--profile", profile, "--no-bytes") == [3, 3]


@pytest.mark.long
def test_the_producer_says_that_sqlite_takes_no_documents(bed: Layout) -> None:
    with begin(bed, "--count", 1, "--seed", 6, "--no-bytes") as producer:
        _, errors = producer.communicate(timeout=300)
    assert (producer.returncode, "The records of cms have no title" in errors) == (0, True), errors
