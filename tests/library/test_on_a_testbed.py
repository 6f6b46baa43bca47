"""Tests a program without Rucio as a member of a real federation, and the examples that need
one."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest

import nsync
from nsync.federation.admission import Admission
from nsync.producer import content
from nsync.testbed import layout
from nsync.testbed.instance import reader_environment, server_environment
from nsync.testbed.site import lent_rse
from tests.support.testbeds import NSYNC, open_directory, operate, rucio, run, running
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.servers,
    pytest.mark.postgres,
    pytest.mark.timeout(600),
    pytest.mark.usefixtures("collecting_sockets"),
    pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning"),
]
if sys.version_info >= (3, 10):  # `make test-oldest` runs these tests for each change
    pytestmark.append(pytest.mark.long)

EXAMPLES = Path(__file__).parents[2] / "examples"
PROGRAM = """
import json, pathlib, sys, zlib
sys.modules["rucio"] = sys.modules["requests"] = None  # as if they were not installed
from nsync import *

joining, storage, folder = json.loads(sys.argv[1]), sys.argv[2], pathlib.Path(sys.argv[3])
with Namespace.join(**joining) as namespace, namespace.gossip():
    said = [rse("DISK", storage), dataset("lab.open:muons"), container("lab.open:all")]
    for path in folder.iterdir():
        did, data = f"lab.open:{path.name}", path.read_bytes()
        said += [file(did, len(data), f"{zlib.adler32(data):x}"), attach("lab.open:muons", did)]
        said += [replica(did, "DISK", path.name), set_metadata(did, {"events": 300, "beam": {"GeV": 6.5e3}})]
    said += [file("lab.open:inner", 1, "1"), attach("lab.open:0.root", "lab.open:inner", archive=True)]
    said += [opendata("lab.open:muons", "PUBLIC", doi="10.5072/lab.1", meta={"title": "Muons"})]
    namespace.publish(said, attach("lab.open:all", "lab.open:muons"), opendata("lab.open:all", "PUBLIC"))
"""


@pytest.fixture(scope="module")
def bed():
    with open_directory() as directory, running(layout.plan(directory, 2, "postgresql", "https")) as made:
        yield made


@contextmanager
def process(*arguments, **options):
    with subprocess.Popen([sys.executable, *map(str, arguments)], **options) as started:
        try:
            yield started
        finally:
            started.kill()


def approve(instance, name):
    wait_until(lambda: f"{name} wants to join" in operate(instance, "approve"), f"the request of {name}")
    operate(instance, "approve", name, "--yes")


def joining(bed, name):
    invitation = json.loads(operate(bed.instances[0], "invite", "--json"))["invitation"]
    url, directory = f"https://127.0.0.1:{layout.free_ports(1)[0]}", str(bed.directory / name)
    return {"directory": directory, "invitation": invitation, "name": name, "url": url, "scopes": [f"{name}."]}


@pytest.fixture(scope="module")
def lab(bed):
    """Lets the program join and publish, and then gossips on its database."""
    atlas, cms = bed.instances
    (folder := atlas.storage / "lab").mkdir()  # any web server would do
    for number in range(8):
        content._write_collisions(folder / f"{number}.root", np.random.default_rng(number), 300)
    arguments = joining(bed, "lab")
    with process(
        "-c", PROGRAM, json.dumps(arguments), f"https://127.0.0.1:{atlas.storage_port}/lab", folder
    ) as program:
        approve(atlas, "lab")
        approve(cms, "lab")
        assert program.wait() == 0
    wait_until(lambda: "lab.open:all" in rucio(cms, "opendata", "did", "list"), "the data at cms")
    with nsync.Namespace.join(**arguments) as namespace, namespace.gossip(interval=1):
        yield namespace


def test_rucio_downloads_what_a_program_has_published_and_status_settles(bed, lab, tmp_path):
    atlas, cms = bed.instances
    rucio(cms, "download", "lab.open:muons", "--dir", str(tmp_path), "--no-subdir")
    published = {path.name: path.read_bytes() for path in (atlas.storage / "lab").iterdir()}
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == published
    assert rucio(cms, "replica", "list", "file", "--pfns", "lab.open:1.root").split() == lab.urls("lab.open:1.root")

    def status():
        return run(server_environment(cms), *NSYNC, "status").stdout

    wait_until(lambda: "complete here, not compared at lab · nothing to do" in status(), status)


def test_a_program_learns_what_peers_have_parked_and_can_take_it_back(lab):
    did = f"lab.{'x' * 30}:d"
    lab.publish(nsync.dataset(did))
    wait_until(lambda: "is parked at cms" in str(lab.problems()), "the report")
    lab.publish(nsync.remove(did))
    wait_until(lambda: not lab.problems(), lambda: str(lab.problems()))


def test_a_doi_gives_a_plot(bed, lab, tmp_path):
    atlas, cms = bed.instances
    environment = {**reader_environment(cms, tmp_path), "SSL_CERT_FILE": str(atlas.home / "etc" / "tls.pem")}
    command = [sys.executable, EXAMPLES / "doi_to_plot.py", "10.5072/lab.1", tmp_path / "mass.png"]
    printed = subprocess.check_output(command, env=environment, text=True)
    assert re.search("the peak at 9[01] GeV\nCite: .*Muons", printed)
    assert (tmp_path / "mass.png").read_bytes().startswith(b"\x89PNG")


KILLED_AFTER = """
import os, pkgutil, runpy, sys
module, name, sys.argv = pkgutil.resolve_name(sys.argv[1]), sys.argv[2], sys.argv[3:]
original = getattr(module, name)
setattr(module, name, lambda *given, **named: (original(*given, **named), os.kill(os.getpid(), 9)))
runpy.run_path(sys.argv[0])
"""
"""Runs a program, and kills it when a function has returned for the first time."""


def test_the_daemon_makes_each_rule_once_although_it_is_killed(bed, lab, tmp_path):
    cms, environment = bed.instances[1], server_environment(bed.instances[1])
    daemon = (EXAMPLES / "rule_daemon.py", "lab.open:run*", lent_rse(cms), tmp_path / "cursor")

    def publish(*names):
        for did in (f"lab.open:{name}" for name in names):
            lab.publish(nsync.dataset(did), nsync.attach(did, "lab.open:1.root"), nsync.opendata(did, "PUBLIC"))

    def rules():
        return sorted(re.findall(r"lab\.open:(\w+)", rucio(cms, "rule", "list", "--account", "root")))

    def kill_after(module, function):
        with process("-c", KILLED_AFTER, module, function, *daemon, env=environment) as killed:
            assert killed.wait() == -9

    publish("other", "run1")
    wait_until(lambda: "run1" in rucio(cms, "opendata", "did", "list"), "the first record")
    kill_after("rucio.core.rule", "add_rule")  # before the commit
    assert rules() == []
    kill_after("pathlib:Path", "write_text")  # after the commit, and before the cursor is in its place
    assert rules() == ["run1"]
    assert not daemon[-1].exists()
    removal = "from rucio.core import rule; rule.delete_rule(next(rule.list_rules({'name': 'run1'}))['id'])"
    subprocess.run([sys.executable, "-c", removal], env=environment, check=True)

    run3, part = "lab.open:run3", "lab.open:part"
    publish("part", "run2")
    lab.publish(nsync.container(run3), nsync.attach(run3, part), nsync.opendata(run3, "PUBLIC"))
    lab.publish(nsync.opendata(part, "SUSPENDED"), nsync.set_metadata("lab.open:run1", "title", "corrected"))
    publish("run4")
    wait_until(lambda: "run4" in rucio(cms, "opendata", "did", "list"), "what comes while it is dead")
    rucio(cms, "rule", "add", "lab.open:run2", "--copies", "1", "--rses", lent_rse(cms))
    with process(*daemon, env=environment) as again:
        wait_until(daemon[-1].exists, "its first round", 300)
        assert rules() == ["run2", "run4"]
        lab.publish(nsync.opendata(part, "PUBLIC", republish=True))
        wait_until(lambda: rules() == ["run2", "run3", "run4"], "the container, once its part is public again")
        again.terminate()
        assert again.wait() == 0


def test_any_thread_reads_the_snapshot_beside_rucio(bed, lab):
    program = (
        "import concurrent.futures, nsync; namespace = nsync.Namespace.of_rucio();"
        " threads = concurrent.futures.ThreadPoolExecutor(4);"
        " print(set(threads.map(lambda _: len(list(namespace.replicas('lab.open:all'))), range(20))));"
        " threads.submit(namespace.close).result()"
    )
    assert (
        subprocess.check_output([sys.executable, "-c", program], env=server_environment(bed.instances[1])) == b"{8}\n"
    )


def test_a_program_votes_for_another_one_which_is_restored_and_rotates_its_key(bed, lab, tmp_path, monkeypatch):
    arguments, cursor = joining(bed, "dune"), lab.cursor()
    with pytest.raises(nsync.TransportError, match="nsync approve dune"):
        nsync.Namespace.join(**arguments, wait=0)
    approve(bed.instances[0], "dune")
    wait_until(lab.proposals, "the proposal")
    ((proposal, text),) = lab.proposals().items()
    assert text.startswith("dune wants to join, with the scopes dune.; DOI prefixes (none); root keys ")
    request = Admission.request

    def request_after_the_last_vote(admission, theirs, entry, url):
        lab.approve(proposal)  # two of three
        admission.wait(theirs, entry)
        request(admission, theirs, entry, url)

    with monkeypatch.context() as patch:
        patch.setattr(Admission, "request", request_after_the_last_vote)
        nsync.Namespace.join(**arguments).close()
    shutil.copytree(arguments["directory"], tmp_path / "backup")
    with nsync.Namespace.join(**arguments) as dune, dune.gossip():
        dune.publish(nsync.dataset("dune.open:d"))
        wait_until(lambda: "dune.open:d" in lab and "lab.open:all" in dune, "the exchange")
    assert "charter version 4" in [change.name for change in lab.changes(cursor)]

    with nsync.Namespace.join(**{**arguments, "directory": tmp_path / "backup"}) as restored:
        restored.publish(nsync.dataset("dune.open:e"))
        with restored.gossip() as gossip:
            wait_until(lambda: not any(report.error for report in gossip.sync()), "all peers")
        assert "rotate the key" in str(restored.problems())
        restored.rotate_key()
        with restored.gossip():
            restored.publish(nsync.dataset("dune.open:f"))
            wait_until(lambda: "dune.open:f" in lab, "what the new key has signed")
        assert not restored.problems()
        assert [did.name for did, _ in lab.dids("dune.open")] == ["d", "e", "f"]
    environment = server_environment(bed.instances[0])
    wait_until(
        lambda: "branched-log" not in run(environment, *NSYNC, "status", "--json").stdout, "the end of the alarm"
    )


def test_a_program_goes_back_from_a_wrong_stamp(bed, lab, monkeypatch):
    arguments, (atlas, cms) = joining(bed, "alice"), bed.instances
    with pytest.raises(nsync.TransportError, match="nsync approve alice"):
        nsync.Namespace.join(**arguments, wait=0)
    approve(atlas, "alice")
    approve(cms, "alice")
    if len(lab.log.charter.organisations) > 3:  # another test has added a member
        wait_until(lab.proposals, "the proposal")
        lab.approve(*lab.proposals())
    with nsync.Namespace.join(**arguments) as alice:
        with monkeypatch.context() as patch:
            patch.setattr("nsync.library.publishing.wall_ms", lambda: time.time_ns() // 10**6 + 30 * 86_400_000)
            with pytest.warns(nsync.NoEffectWarning, match="has the timestamp"):
                alice.publish(nsync.dataset("alice.open:d"), nsync.opendata("alice.open:d", "PUBLIC"))
        with pytest.warns(nsync.NoEffectWarning, match="rotate_key"):
            alice.publish(nsync.opendata("alice.open:d", "SUSPENDED"))
        with alice.gossip():
            wait_until(lambda: "of alice has the timestamp" in str(lab.problems()), "the problem at a peer")
        assert "alice.open:d" not in lab

        alice.rotate_key()
        assert not alice.problems()
        assert alice["alice.open:d"].opendata == "SUSPENDED"
        with alice.gossip():
            alice.publish(nsync.dataset("alice.open:e"))
            wait_until(lambda: "alice.open:e" in lab, "what the new key has signed")
            wait_until(lambda: not lab.progress().behind, lab.progress)
    assert lab["alice.open:d"].opendata == "SUSPENDED"
    assert not lab.problems()
