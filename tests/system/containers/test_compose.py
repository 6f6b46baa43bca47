"""Runs the federation of deploy/compose as deploy/README.md says. The tests share one federation,
in their order."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

import psutil
import pytest
import rucio

from tests.support.waiting import COMMAND_PAUSE_S, wait_until
from tests.system.containers import images
from tests.system.containers.compose import MEMBERS, Federation
from tests.system.containers.engine import docker

pytestmark = pytest.mark.containers


PORTS = {"atlas": 8081, "cms": 8082, "belle2": 8083}
ROLES = ("", "-db", "-daemons", "-storage", "-nsync")
DEMO = ("nsync", "demo", "--dir", "testbed")
FILES = 2


def get(member: str, path: str) -> Any:
    """Asks the server of `member` at its published port."""
    with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{PORTS[member]}{path}", timeout=60) as answer:
        return json.load(answer)


def public_records() -> list[str]:
    return [record["name"] for record in get("belle2", "/nsync/public/records")["records"]]


def status(federation: Federation) -> dict[str, Any]:
    """Returns the state of all services. The command fails unless each one answers."""
    found = json.loads(federation.execute("testbed", "nsync", "testbed", "status", "--json"))
    return {instance["name"]: instance for instance in found["instances"]}


def test_all_is_ready_when_the_command_returns(federation: Federation) -> None:
    for member in MEMBERS:
        assert get(member, "/ping") == {"version": images.RUCIO_RELEASE}
    running = federation.compose("ps", "--services", "--status", "running").split()
    assert sorted(running) == sorted(["testbed", *(member + role for member in MEMBERS for role in ROLES)])
    assert tuple(status(federation)) == MEMBERS
    assert "2 of 2 peers answer" in federation.nsync("cms", "status")


def test_ports_are_published_on_loopback_only(federation: Federation) -> None:
    containers = json.loads(docker("inspect", *federation.compose("ps", "--quiet").split()))
    published = set()
    for container in containers:
        for bindings in (container["NetworkSettings"]["Ports"] or {}).values():
            published.update((binding["HostIp"], int(binding["HostPort"])) for binding in bindings or ())
    assert published == {("127.0.0.1", port) for port in PORTS.values()}
    listening = {one.laddr for one in psutil.net_connections("tcp") if one.status == psutil.CONN_LISTEN}
    assert {address for address in listening if address.port in PORTS.values()} == published


def test_the_story_is_played_once(federation: Federation) -> None:
    report = json.loads(federation.execute("testbed", *DEMO, "--files", FILES, "--json"))
    assert (report["downloaded_files"], report["repaired_files"]) == (len(MEMBERS) * FILES, 2)
    home, *others = [(row["datasets"], row["files"], row["replicas"]) for row in report["rows"]]
    assert set(others) == {(home[0] - 1, home[1] - FILES, home[2] - FILES)}, "only its home keeps what was withdrawn"
    with pytest.raises(AssertionError, match="docker compose down --volumes"):
        federation.execute("testbed", *DEMO)


def test_what_only_compose_can_do_is_left_to_it(federation: Federation) -> None:
    with pytest.raises(AssertionError, match="run: docker compose kill cms-nsync"):
        federation.execute("testbed", "nsync", "testbed", "kill", "cms", "node")


def test_a_change_in_a_checkout_of_rucio_shows_after_a_restart(federation: Federation, tmp_path: Path) -> None:
    """The checkout has neither nsync's endpoint nor permissions for Apache's user."""
    package = tmp_path / "lib/rucio"
    shutil.copytree(rucio.__path__[0], package, ignore=shutil.ignore_patterns("nsync.py", "__pycache__"))
    package.chmod(0o700)
    records = public_records()
    developer = Federation({"COMPOSE_FILE": "compose.yml:checkout.yml", "RUCIO_CHECKOUT": str(tmp_path)})
    developer.up()
    changed = f"{images.RUCIO_RELEASE}+changed"
    with (package / "vcsversion.py").open("a") as file:
        file.write(f"VERSION = {changed!r}\n")
    assert get("atlas", "/ping") == {"version": images.RUCIO_RELEASE}

    developer.compose("restart")
    developer.up()
    assert [get(member, "/ping")["version"] for member in MEMBERS] == [changed] * len(MEMBERS)
    for service in ("cms-nsync", "cms-daemons", "testbed"):
        assert changed in developer.execute(service, "python3", "-c", "from rucio.vcsversion import *; print(VERSION)")
    assert public_records() == records, "the data have stayed"

    def has_peers() -> bool:
        return "2 of 2 peers answer" in developer.execute("cms-nsync", "sh", "-c", "nsync status || true")

    wait_until(has_peers, "the nodes to find each other again", 300, COMMAND_PAUSE_S)
