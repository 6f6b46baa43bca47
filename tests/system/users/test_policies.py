"""Tests which data of other experiments a Rucio can show, if it allows only the names of its own
experiment; and that the reasons say what an operator can do."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from nsync.producer import profiles
from nsync.testbed import control, layout, stock
from nsync.testbed.instance import client_environment, server_environment
from nsync.testbed.layout import Layout, RucioInstance
from nsync.testbed.site import lent_rse
from nsync.testbed.stock import rucio
from tests.support.testbed_commands import nsync
from tests.support.testbeds import NSYNC, operate, run
from tests.support.waiting import COMMAND_PAUSE_S, wait_until
from tests.support.web.guest_commands import log_in

pytestmark = [pytest.mark.servers, pytest.mark.long, pytest.mark.timeout(900)]

ARRIVAL_S = 120
DATA = {
    "atlas": ("mc20_13TeV", "mc20_13TeV.361107.Zmumu.deriv.DAOD_PHYSLITE.e3601", "DAOD_PHYSLITE.1._000001.pool.root.1"),
    "cms": ("cms", "/DoubleMuon/Run2016G-v1/NANOAOD#1", "/store/data/Run2016G/f1.root"),
    "belle2": ("belle2.mc", "/belle/MC/prod1/mdst", "/belle/MC/prod1/mdst/f1.root"),
}
"""For each instance the scope, the dataset and the file that it shares."""
LONG = "/store/" + "/".join(["long" * 30] * 4) + "/last.root"
"""A name with the 500 characters that only CMS allows."""

REGISTER = """
import sys
from rucio.client import Client
scope, dataset, name, rse = sys.argv[1:]
client = Client()
if scope not in client.list_scopes():
    client.add_scope(client.account, scope)
file = {"scope": scope, "name": name, "type": "FILE", "bytes": 1, "adler32": "00000001"}
client.add_dataset(scope, dataset, files=[file], rse=rse)
"""


@pytest.fixture(scope="module")
def bed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Layout]:
    directory = tmp_path_factory.mktemp("policies")
    shares = [f"--share={name}={scope}" for name, (scope, _, _) in DATA.items()]
    options = ["--detach", "--policy", "experiments", "--db", "sqlite", "--storage", "files", *shares]
    done = nsync("testbed", "up", "--dir", directory, *options)
    assert done.returncode == 0, done.stdout + done.stderr
    made = layout.load(directory)
    for instance in made.instances:
        command = [sys.executable, "-c", REGISTER, *DATA[instance.name], lent_rse(instance)]
        subprocess.run(command, env=client_environment(instance, "prod"), check=True, timeout=120)
    cms = made.instance("cms")
    command = [sys.executable, "-c", REGISTER, "cms", DATA["cms"][1] + "long", LONG, lent_rse(cms)]
    subprocess.run(command, env=client_environment(cms, "root"), check=True, timeout=120)
    yield made
    control.down(layout.load(directory))


def causes(instance: RucioInstance) -> dict[str, str]:
    """Returns the parked facts that do not only wait for others, with their reasons."""
    command = [sys.executable, "-m", "nsync", "conflict", "list", "--json"]
    done = subprocess.run(command, env=server_environment(instance), capture_output=True, text=True, timeout=120)
    return {one["fact"]: one["reason"] for one in json.loads(done.stdout)["parked"] if one["is_cause"]}


def await_causes(instance: RucioInstance, expected: set[str]) -> dict[str, str]:
    wait_until(lambda: causes(instance).keys() == expected, lambda: causes(instance), ARRIVAL_S, COMMAND_PAUSE_S)
    return causes(instance)


def await_datasets(instance: RucioInstance) -> None:
    def listed() -> set[str]:
        lists = [rucio(instance, "did", "list", f"{scope}:*", "--short") for scope, _, _ in DATA.values()]
        return set("\n".join(lists).split())

    wanted = {f"{scope}:{dataset}" for scope, dataset, _ in DATA.values()}
    wait_until(lambda: wanted <= listed(), listed, ARRIVAL_S, COMMAND_PAUSE_S)


def test_atlas_shows_everything_but_names_that_are_too_long(bed: Layout) -> None:
    await_datasets(bed.instance("atlas"))
    (reason,) = await_causes(bed.instance("atlas"), {f"cms:{LONG}"}).values()
    assert "has 500 characters; this Rucio's schema holds 250" in reason


def test_belle2_needs_other_names_for_foreign_rses(bed: Layout) -> None:
    belle2 = bed.instance("belle2")
    rses = {name: lent_rse(bed.instance(name)) for name in ("atlas", "cms")}
    reasons = await_causes(belle2, {f"cms:{LONG}", *(f"RSE {rse} of {name}" for name, rse in rses.items())})
    for name, rse in rses.items():
        assert f"nsync_origin = {name} and nsync_rse = {rse}" in reasons[f"RSE {rse} of {name}"]
        here = f"{name.upper()}-SE"
        rucio(belle2, "rse", "add", here)
        rucio(belle2, "rse", "attribute", "set", here, "--key", "nsync_origin", "--value", name)
        rucio(belle2, "rse", "attribute", "set", here, "--key", "nsync_rse", "--value", rse)
    await_causes(belle2, {f"cms:{LONG}"})
    await_datasets(belle2)


def test_cms_refuses_foreign_names_and_is_told_which_rule_does(bed: Layout) -> None:
    cms = bed.instance("cms")
    expected = {f"RSE {lent_rse(bed.instance(name))} of {name}" for name in ("atlas", "belle2")}
    for name in ("atlas", "belle2"):
        scope, dataset, file = DATA[name]
        expected |= {f"{scope}:{dataset}", f"{scope}:{file}"}
    reasons = await_causes(cms, expected)
    scope, dataset, _ = DATA["atlas"]
    assert "R_NAME of its policy package" in reasons[f"{scope}:{dataset}"]


def test_the_producer_fills_each_instance_with_the_names_of_its_experiment(bed: Layout) -> None:
    """The servers behave as Apache does with NoDecode, so a name with slashes can be PUBLIC."""
    command = ("produce", "--testbed", bed.directory, "--count", 1, "--files", 2, "--rate", 100)
    done, again = nsync(*command), nsync(*command)
    assert done.returncode == again.returncode == 0, done.stdout + done.stderr + again.stderr
    assert done.stdout.count("added 2 files") == again.stdout.count("added 0 files") == 3
    atlas = client_environment(bed.instance("atlas"), "alice")
    for name in ("cms", "belle2"):
        release = profiles.release(name, name, 1, 1, 2, is_flat=False)
        assert release.record.startswith("/")
        assert f"{release.did} is public" in done.stdout
        query = (*NSYNC, "query", release.did, "--show", "files", "--instance", f"atlas,{name}", "--json")
        wait_until(
            lambda query=query: run(atlas, *query).stdout.count('"atlas"') >= 3, release.did, ARRIVAL_S, COMMAND_PAUSE_S
        )
        found = run(atlas, *query)
        said = {one["name"]: one["instances"] for one in json.loads(found.stdout)["dids"]}
        assert said == {file: ["atlas", name] for file in release.files}, found.stderr


def test_the_policy_of_atlas_does_not_concern_its_guests(bed: Layout, tmp_path: Path) -> None:
    """alice of belle2 writes at atlas by a grant and a quota. ATLAS's own rules refuse her."""
    atlas, rse = bed.instance("atlas"), lent_rse(bed.instance("atlas"))
    environment = log_in(bed.instance("belle2"), atlas, tmp_path)
    path, scope = tmp_path / "hers.txt", DATA["atlas"][0]
    path.write_text("hers")
    upload = (stock.RUCIO, "upload", "--rse", rse, "--scope", scope, str(path))
    assert "nsync grant add belle2" in run(environment, *upload).stderr
    operate(atlas, "grant", "add", "belle2", scope, "write")
    rucio(atlas, "account", "limit", "set", "guest-belle2", "--rse", rse, "--bytes", "1000000")
    assert run(environment, *upload).returncode == 0
    assert "hers.txt" in rucio(atlas, "did", "list", f"{scope}:*", "--filter", "type=file", "--short")
