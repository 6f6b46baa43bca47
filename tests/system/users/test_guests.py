"""Tests that a user of one instance can work at another one. She needs only the stock command
`rucio` and `nsync login`.

Atlas runs on SQLite, and cms on PostgreSQL. The tests run twice: alice has her account at cms and
works at atlas, and the other way round.
"""

from __future__ import annotations

import json
import random
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest
import requests
from sqlalchemy import create_engine, text

from nsync.testbed import control, layout, stock
from nsync.testbed.instance import client_environment, server_environment
from nsync.testbed.layout import Layout, RucioInstance
from nsync.testbed.site import PASSWORD, lent_rse, rse_names
from tests.support.plugins.repetitions import times
from tests.support.programs.postgres import Server
from tests.support.testbed_commands import nsync
from tests.support.testbeds import NSYNC, operate, rucio, run, running, succeed
from tests.support.waiting import COMMAND_PAUSE_S, WAIT_S_MAX, wait_until
from tests.support.web.guest_commands import DOMAINS, add_guest_rse, log_in
from tests.support.web.recording_storage import NO_COPY, OFF, ON, webdav

pytestmark = [pytest.mark.servers, pytest.mark.postgres, pytest.mark.timeout(600)]


class Guest(NamedTuple):
    """Describes alice, who has an account at `home` and works at `host`."""

    home: RucioInstance
    host: RucioInstance
    environment: dict[str, str]
    directory: Path

    @property
    def scope(self) -> str:
        """Returns the shared scope of the host, in which alice works."""
        return f"{self.host.name}.common"

    def does(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return run(self.environment, stock.RUCIO, *arguments)

    def says(self, *arguments: str) -> str:
        return succeed(self.environment, stock.RUCIO, *arguments)

    def file(self, name: str) -> str:
        path = self.directory / name
        path.write_text(f"{name} of alice at {self.home.name}\n" * 100)
        return str(path)


@pytest.fixture(scope="module", params=[pytest.param("atlas", marks=pytest.mark.long), "cms"])
def visited(request: pytest.FixtureRequest) -> str:
    """Provides the name of the host. Each gets a new testbed, since the last test ends a server."""
    return str(request.param)


@pytest.fixture(scope="module")
def bed(visited: str, tmp_path_factory: pytest.TempPathFactory, postgres_server: Server) -> Iterator[Layout]:
    directory = tmp_path_factory.mktemp("guests")
    shares = {name: (f"{name}.common",) for name in ("atlas", "cms")}
    planned = layout.plan(directory, 2, storage="https").sharing(shares)
    atlas, cms = planned.instances
    with (
        postgres_server.database() as url,
        running(replace(planned, instances=(atlas, replace(cms, database=url)))) as made,
    ):
        for instance in made.instances:
            fill(instance)
        yield made


def fill(instance: RucioInstance) -> None:
    """Makes a shared and a private dataset, each with a file."""
    for kind in ("common", "private"):
        scope, path = f"{instance.name}.{kind}", instance.home / f"{kind}.txt"
        path.write_text(f"{kind} data of {instance.name}")
        rucio(instance, "scope", "add", scope, "--account", "root")
        rucio(instance, "did", "add", "--type", "dataset", f"{scope}:data")
        rucio(instance, "upload", "--rse", lent_rse(instance), "--scope", scope, f"{scope}:data", str(path))


@pytest.fixture(scope="module")
def alice(visited: str, bed: Layout, tmp_path_factory: pytest.TempPathFactory) -> Guest:
    host = bed.instance(visited)
    (home,) = (one for one in bed.instances if one != host)
    directory = tmp_path_factory.mktemp("alice")
    await_arrival(home, f"{host.name}.common:data")
    guest = Guest(home, host, log_in(home, host, directory), directory)
    guest.says("whoami")  # her first visit makes the account
    return guest


def add_user_disk(at: RucioInstance) -> str:
    """Adds a shared RSE with a quota for alice.

    Its name ends with USERDISK, so Rucio's generic permissions let all users write there.
    """
    name, place = "ALICE_USERDISK", at.home / "userdisk"
    place.mkdir()
    rucio(at, "rse", "add", name)
    door = ("--hostname", "localhost", "--scheme", "file", "--port", "0", "--impl", "rucio.rse.protocols.posix.Default")
    rucio(at, "rse", "protocol", "add", name, *door, "--prefix", f"{place}/", "--domain-json", json.dumps(DOMAINS))
    rucio(at, "rse", "attribute", "set", name, "--key", "OpenData", "--value", "True")
    rucio(at, "account", "limit", "set", "alice", "--rse", name, "--bytes", "1000000")
    return name


def await_arrival(at: RucioInstance, did: str) -> None:
    show = (stock.RUCIO, "did", "show", did)
    wait_until(
        lambda: run(client_environment(at), *show).returncode == 0, f"{did} at {at.name}", pause_s=COMMAND_PAUSE_S
    )


def test_she_reads_what_is_shared_and_nothing_else(alice: Guest) -> None:
    assert f"guest-{alice.home.name}" in alice.says("whoami")
    assert alice.says("did", "list", f"{alice.scope}:*", "--short").split() == [f"{alice.scope}:data"]
    assert "common.txt" in alice.says("replica", "list", "file", f"{alice.scope}:data")
    assert alice.says("rse", "list").split().count(rse_names(alice.host.name)[1]) == 0, "a private RSE"
    alice.says("download", "--dir", str(alice.directory), f"{alice.scope}:data")
    assert (alice.directory / "data" / "common.txt").read_text() == f"common data of {alice.host.name}"
    private, absent = (alice.does("did", "show", f"{alice.host.name}.private:{name}") for name in ("data", "none"))
    said = [done.stderr.partition("ERROR")[2] for done in (private, absent)]
    assert "not found" in said[0]
    assert said[0].replace("data", "none") == said[1]


def test_she_writes_where_her_instance_has_a_grant(alice: Guest) -> None:
    target, rse = f"{alice.scope}:data", lent_rse(alice.host)
    upload = ("upload", "--rse", rse, "--scope", alice.scope, target)
    refused = alice.does(*upload, alice.file("early.txt"))
    assert f"nsync grant add {alice.home.name} {alice.scope} write" in refused.stderr
    grant = operate(alice.host, "grant", "add", alice.home.name, alice.scope, "write").split()[1].rstrip(":")
    refused = alice.does(*upload, alice.file("early.txt"))
    assert f"guest-{alice.home.name} has no quota at {rse}" in refused.stderr
    rucio(alice.host, "account", "limit", "set", f"guest-{alice.home.name}", "--rse", rse, "--bytes", "1000000")
    alice.says(*upload, alice.file("hers.txt"))
    alice.says(*upload[:-1], alice.file("single.txt"))
    assert f"{alice.scope}:single.txt" in alice.says("rule", "list", "--account", f"guest-{alice.home.name}")
    operate(alice.host, "grant", "revoke", grant)
    assert "Access to the requested resource denied" in alice.does(*upload, alice.file("late.txt")).stderr
    listed = rucio(alice.host, "did", "content", "list", target)
    assert "hers.txt" in listed
    assert "early.txt" not in listed
    assert "late.txt" not in listed
    rucio(alice.host, "download", "--dir", str(alice.directory / "host"), f"{alice.scope}:hers.txt")
    (here,) = (alice.directory / "host").rglob("hers.txt")
    assert here.read_text() == Path(alice.file("hers.txt")).read_text()


def test_a_refused_upload_names_its_cause_and_the_way_out(alice: Guest) -> None:
    def refusal(environment: dict[str, str], rse: str) -> str:
        done = run(environment, *NSYNC, "upload", "--rse", rse, f"{alice.scope}:data", alice.file("refused.txt"))
        assert done.returncode == 1, done.stderr
        assert "temporary" not in done.stderr, done.stderr
        return done.stderr

    home, host = alice.home, alice.host
    grant = operate(host, "grant", "add", home.name, alice.scope, "write").split()[1].rstrip(":")
    own, theirs = client_environment(home, "alice"), lent_rse(host)
    at_home = partial(refusal, own, lent_rse(home))  # it asks for the grant until that has arrived
    wait_until(lambda: f"to store files at {lent_rse(home)}; ask the operator" in at_home(), at_home)
    assert f"Did you mean {lent_rse(home)!r}?" in refusal(own, lent_rse(home)[:-1])
    for_ever = refusal(client_environment(home, "prod"), f"{host.name.upper()}_{theirs}")
    assert "can never be written" in for_ever
    assert f"--instance {host.name} --rse {theirs}" in for_ever
    assert "can never be written" in refusal(alice.environment, f"{home.name.upper()}_{lent_rse(home)}")
    assert f"Did you mean {theirs!r}?" in refusal(alice.environment, theirs[:-1])
    private = rse_names(host.name)[1]
    absent = f"{private[:-1]}2"
    said = [refusal(alice.environment, name).replace(name, "NAME") for name in (private, absent)]
    unsuggested = {text.replace(f" Did you mean {theirs!r}?", "") for text in said}
    assert len(unsuggested) == 1, "she does not learn that it exists"
    operate(host, "grant", "revoke", grant)


def test_storage_gets_no_token_from_her_stock_client(alice: Guest, tmp_path: Path) -> None:
    """The RSE has a secret attribute, and a protocol for the LAN that would come first. So her
    client asks the server for the path."""
    rse, host = "WATCHED", alice.host
    operate(host, "grant", "add", alice.home.name, alice.scope, "write")
    with webdav(tmp_path / "storage") as storage:
        outer = storage.protocol(rse, extended_attributes={"password": "SECRET"})
        inner = storage.protocol("INNER", hostname="localhost", domains={"lan": ON, "wan": {**OFF, **NO_COPY}})
        add_guest_rse(host, rse, f"guest-{alice.home.name}", [inner, outer])
        program = f"from rucio.client import Client; print(Client().get_rse({rse!r}))"
        shown = succeed(alice.environment, sys.executable, "-c", program)
        assert f"/{rse}/" in shown
        assert "SECRET" not in shown
        assert "INNER" not in shown
        alice.says("upload", "--rse", rse, "--scope", alice.scope, alice.file("watched.txt"))
        alice.says("download", "--dir", str(tmp_path), f"{alice.scope}:watched.txt")
    assert (tmp_path / alice.scope / "watched.txt").read_text() == Path(alice.file("watched.txt")).read_text()
    assert {"PUT", "GET"} <= {method for method, _, _ in storage.requests}
    assert storage.tokens("") == {""}


def test_her_files_are_there_together_whenever_she_is_interrupted(alice: Guest, bed: Layout) -> None:
    """At her own instance too, although the node of the other one is killed meanwhile."""
    target, rse, count = f"{alice.scope}:data", lent_rse(alice.host), times(4, 12)
    operate(alice.host, "grant", "add", alice.home.name, alice.scope, "write")
    rucio(alice.host, "account", "limit", "set", f"guest-{alice.home.name}", "--rse", rse, "--bytes", "1000000")
    environment = {**client_environment(alice.home, "alice"), "XDG_CONFIG_HOME": str(alice.directory)}
    where = ("--rse", rse, "--instance", alice.host.name, target)
    command = (*NSYNC, "upload", *where, *(alice.file(f"part{n}.txt") for n in range(count)))
    for place in ("upload-part", "upload-stored", "upload-registered"):
        done = run({**environment, "NSYNC_FAILPOINT": place}, *command)
        assert done.returncode == -9, done.stderr
        listed = rucio(alice.host, "did", "content", "list", target).count(":part")
        assert listed == (count if place == "upload-registered" else 0), place
        if place == "upload-stored":
            (left,) = (alice.host.storage / rse / alice.scope).rglob("part3.txt")
            left.write_text("the rest of another upload")
            control.kill(bed, alice.host.name, "node")
    assert rucio(alice.home, "did", "content", "list", target).count(":part") == 0
    control.start(bed, alice.host.name, "node")
    await_arrival(alice.home, f"{alice.scope}:part0.txt")
    assert rucio(alice.home, "did", "content", "list", target).count(":part") == count
    done = run(environment, *command)
    assert done.returncode == 0, done.stderr
    assert done.stderr == "", done.stderr
    assert rucio(alice.host, "did", "content", "list", target).count(":part") == count
    rucio(alice.host, "download", "--dir", str(alice.directory / "parts"), f"{alice.scope}:part3.txt")
    assert [path.read_text() for path in (alice.directory / "parts").rglob("part3.txt")] == [
        Path(alice.file("part3.txt")).read_text()
    ]


@pytest.mark.long
def test_at_home_she_adds_to_a_dataset_of_another_instance(alice: Guest) -> None:
    """The file is stored at her own instance. The other instance must have granted the scope, and
    her account needs the attribute `nsync`."""
    home, target = client_environment(alice.home, "alice"), f"{alice.scope}:data"
    where = ("--rse", add_user_disk(alice.home), "--register-after-upload", "--scope", alice.scope)
    upload = (stock.RUCIO, "upload", *where, target, alice.file("own.txt"))
    operate(alice.host, "grant", "add", alice.home.name, alice.scope, "write")
    test = (*NSYNC, "grant", "test", alice.home.name, target, "create")
    wait_until(lambda: run(server_environment(alice.home), *test).returncode == 0, "the grant", pause_s=COMMAND_PAUSE_S)
    assert "denied" in run(home, *upload).stderr
    rucio(alice.home, "account", "attribute", "set", "alice", "--key", "nsync", "--value", "True")
    done = run(home, *upload)
    assert done.returncode == 0, done.stderr
    await_arrival(alice.host, f"{alice.scope}:own.txt")
    rucio(alice.host, "download", "--dir", str(alice.directory / "own"), f"{alice.scope}:own.txt")
    assert len(list((alice.directory / "own").rglob("own.txt"))) == 1
    rse = lent_rse(alice.host)
    rucio(alice.host, "account", "limit", "set", f"guest-{alice.home.name}", "--rse", rse, "--bytes", "1000000")
    alice.says("rule", "add", f"{alice.scope}:own.txt", "--copies", "1", "--rses", rse)
    assert queued(alice.host) == [("own.txt", rse)], "the conveyor copies the file; she needs no access to storage"


def queued(at: RucioInstance) -> list[tuple[str, str]]:
    """Returns the files that Rucio's conveyor will copy, each with its destination."""
    engine = create_engine(at.database_url)
    with engine.connect() as connection:
        found = connection.execute(text("SELECT q.name, r.rse FROM requests q JOIN rses r ON r.id = q.dest_rse_id"))
        rows = [(row.name, row.rse) for row in found]
    engine.dispose()
    return rows


def test_a_damaged_replica_is_not_the_last_word(alice: Guest) -> None:
    """Her own instance has a replica too, which is tried first."""
    did, rse = f"{alice.scope}:common.txt", lent_rse(alice.home)
    original = alice.host.home / "common.txt"
    where = ("--rse", rse, f"{alice.scope}:data")
    done = run(client_environment(alice.home), *NSYNC, "upload", *where, str(original))
    assert done.returncode == 0, done.stderr
    command = (*NSYNC, "download", did, "--dir", str(alice.directory / "again"))
    home = client_environment(alice.home, "alice")
    listed = json.loads(run(home, *command, "--dry-run", "--json").stdout)
    assert [(one["did"], one["rses"][0], len(one["rses"])) for one in listed] == [(did, rse, 2)]
    (damaged,) = (alice.home.storage / rse / alice.scope).rglob("common.txt")
    damaged.write_text("damaged")
    done = run(home, *command)
    assert done.returncode == 0, done.stderr
    assert "Checksum validation failed" in done.stderr, done.stderr
    (fetched,) = (alice.directory / "again").rglob("common.txt")
    assert fetched.read_text() == original.read_text()
    fetched.write_text("changed later")
    assert run(home, *command, "--verify").returncode == 1


def test_a_ban_ends_her_next_command_and_nobody_elses(alice: Guest) -> None:
    name = f"alice@{alice.home.name}"
    assert name in operate(alice.host, "guest", "list", "--json")
    operate(alice.host, "guest", "ban", name)
    assert "Cannot authenticate" in alice.does("whoami").stderr
    operate(alice.host, "guest", "unban", name)
    alice.says("whoami")
    rucio(alice.host, "account", "update", "--ban", f"guest-{alice.home.name}")
    assert "Cannot authenticate" in alice.does("whoami").stderr
    assert "root" in rucio(alice.host, "whoami")
    rucio(alice.host, "account", "update", "--unban", f"guest-{alice.home.name}")


def test_nobody_else_can_read_what_login_has_written(alice: Guest) -> None:
    assert {path.stat().st_mode & 0o777 for path in (alice.directory / "nsync").iterdir()} == {0o600}


def test_two_shells_of_one_unix_user_keep_their_accounts(alice: Guest, tmp_path: Path) -> None:
    shells = {}
    for account in ("alice", "prod"):
        own = {**client_environment(alice.home, account), "XDG_CONFIG_HOME": str(tmp_path / "100%")}
        shells[account] = {**own, **json.loads(succeed(own, *NSYNC, "login", alice.host.name, "--json"))}
    for account, there in shells.items():
        assert json.loads(succeed(there, *NSYNC, "login", "--json"))["RUCIO_ACCOUNT"] == account
    succeed(shells["alice"], stock.RUCIO, "whoami")
    assert "prod@" not in operate(alice.host, "guest", "list", "--json")


def test_two_busy_instances_answer_each_other(alice: Guest) -> None:
    """Each has four threads, and six users who ask all instances again and again."""

    def problems(at: RucioInstance) -> list[str]:
        login = {"X-Rucio-Account": "alice", "X-Rucio-Username": "alice", "X-Rucio-Password": PASSWORD}
        with requests.Session() as http:
            http.trust_env = False
            token = http.get(f"{at.server_url}/auth/userpass", headers=login).headers["X-Rucio-Auth-Token"]
            http.headers["X-Rucio-Auth-Token"], found = token, []
            together.wait()
            while len(found) < 2:
                answer = http.get(f"{at.server_url}/nsync/dids?name=none&instance=all")
                if answer.status_code == 503:
                    time.sleep(int(answer.headers["Retry-After"]) * random.random())
                else:
                    found.append(answer.headers["Nsync-Instances"])
        return [one for one in found if "problem" in one]

    together = threading.Barrier(12, timeout=WAIT_S_MAX)
    with ThreadPoolExecutor(12) as pool:
        assert list(pool.map(problems, [alice.home, alice.host] * 6)) == [[]] * 12


@pytest.mark.long
def test_her_stock_client_moves_many_files_within_the_limits(alice: Guest, tmp_path: Path) -> None:
    """The upload needs some 400 requests, which is far above her burst. The download has as many
    threads as guests may use at once: with more, Rucio's client can give up a file."""
    files, dataset = [alice.file(f"many.{number}") for number in range(60)], f"{alice.scope}:many"
    rse = lent_rse(alice.host)
    operate(alice.host, "grant", "add", alice.home.name, alice.scope, "write")
    rucio(alice.host, "account", "limit", "set", f"guest-{alice.home.name}", "--rse", rse, "--bytes", "1000000")
    alice.says("upload", "--rse", rse, "--scope", alice.scope, dataset, *files)
    alice.says("download", dataset, "--dir", str(tmp_path), "--ndownloader", "2")
    assert len(list(tmp_path.rglob("many.*"))) == len(files)


def test_one_question_reaches_every_instance(alice: Guest) -> None:
    shared, private = f"{alice.scope}:data", f"{alice.host.name}.private:data"
    here, there = (set(query(alice, "data", *at)) for at in ((), ("--instance", alice.host.name)))
    assert shared in here & there
    assert private not in here | there
    operate(alice.host, "grant", "add", alice.home.name, f"{alice.host.name}.private", "read")
    assert query(alice, "data", "--instance", "all") == {
        f"{alice.home.name}.common:data": ["atlas", "cms"],
        private: [alice.host.name],
        shared: ["atlas", "cms"],
    }
    assert f"{alice.scope}:common.txt" in query(alice, shared, "--show", "files", "--instance", alice.host.name)


def test_an_instance_that_is_down_is_named(alice: Guest, bed: Layout) -> None:
    """It comes last, because the server of the other instance ends here."""
    assert nsync("testbed", "kill", "--dir", bed.directory, alice.host.name, "server").returncode == 0
    command = (*NSYNC, "query", "data", "--instance", "all")

    def failed_query():
        done = run(client_environment(alice.home, "alice"), *command)
        return done if done.returncode != 0 else None

    done = wait_until(failed_query, "the workers of the server have ended")
    assert done.returncode == 5
    assert f"{alice.host.name} did not answer: " in done.stderr
    assert f"{alice.scope}:data" in done.stdout


def query(alice: Guest, *arguments: str) -> dict[str, list[str]]:
    """Returns the DIDs that `nsync query` finds, each with the instances that say so."""
    command = (*NSYNC, "query", *arguments, "--json")
    done = run(client_environment(alice.home, "alice"), *command)
    assert done.returncode == 0, done.stdout + done.stderr
    return {
        f"{one['scope']}:{one['name']}": sorted(one.get("instances", ())) for one in json.loads(done.stdout)["dids"]
    }
