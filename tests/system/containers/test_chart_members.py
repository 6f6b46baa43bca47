"""Follows the manual of the chart, for members of the federation of compose.

After each step the node's pod is replaced, and a new dataset must reach atlas.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

from tests.support.waiting import wait_until
from tests.system.containers import compose, images, sites
from tests.system.containers.compose import Federation
from tests.system.containers.engine import docker
from tests.system.containers.sites import PUBLIC_DIDS, WAIT_S_MAX, Site
from tests.system.deploy.programs import released_chart

pytestmark = pytest.mark.containers


@pytest.fixture(scope="module")
def site_of(federation: Federation, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Site]]:
    with sites.running(tmp_path_factory.mktemp("cluster"), compose.NETWORK) as running:
        yield running


def invitation(federation: Federation) -> str:
    return str(json.loads(federation.nsync("atlas", "invite", "--json"))["invitation"])


def approve(federation: Federation, name: str) -> None:
    """Lets the members vote, one after the other, until `name` is admitted."""
    for member in compose.MEMBERS:
        wait_until(lambda member=member: name in federation.nsync(member, "approve"), "the request", WAIT_S_MAX, 5)
        if "still needs" not in federation.nsync(member, "approve", name, "--yes"):
            return


def publishes(site: Site, federation: Federation, step: str) -> None:
    dataset = f"{site.name}-{step}"
    site.publish(dataset)
    wait_until(lambda: dataset in federation.execute("atlas-db", *PUBLIC_DIDS).split(), dataset, WAIT_S_MAX, 2)


def publishes_from_a_new_pod(site: Site, federation: Federation, step: str) -> None:
    site.replace_pod()
    publishes(site, federation, step)


def keys(site: Site, federation: Federation) -> list[dict[str, Any]]:
    """Returns the keys of an instance, as atlas knows them."""
    charter = json.loads(federation.nsync("atlas", "charter", "show", "--json"))
    instances = [instance for member in charter["organisations"] for instance in member["instances"]]
    return next(list(instance["keys"]) for instance in instances if instance["name"] == site.name)


def rotates(site: Site, federation: Federation) -> None:
    (old,) = keys(site, federation)
    site.follow("Rotating the key")
    publishes_from_a_new_pod(site, federation, "rotated")
    is_valid = {key["key"]: key["ends"] is None for key in keys(site, federation)}
    assert is_valid.pop(old["key"]) is False
    assert list(is_valid.values()) == [True]


def join_with_release_0_4(site: Site, federation: Federation) -> None:
    """Makes a member as the manual of 0.4.0 says. That chart has no Job, and needs root."""
    host, (repository, _, tag) = f"nsync.{site.name}.example.org", images.RELEASED_NODE.rpartition(":")
    site.write_rucio_cfg()
    container = (f"--volume={site.directory}:/home", "--env=RUCIO_CONFIG=/home/rucio.cfg", "--entrypoint=nsync")
    options = ("--yes", "--dir=/home", "--proxy", "--certificate=/home/tls.crt", f"--url=https://{host}")
    join = (images.RELEASED_NODE, "join", invitation(federation), *options, f"--scope={site.name}.")
    with ThreadPoolExecutor(1) as terminal:
        joining = terminal.submit(site.run_once, "--name=joining", *container, *join)
        try:
            approve(federation, site.name)
            joining.result(WAIT_S_MAX)
        finally:
            with suppress(AssertionError):  # it has ended
                docker("kill", "joining")
    site.namespace.enforce("baseline")
    site.edit({"image": {"repository": repository, "tag": tag}, "config": {"nsync": {"instance": site.name}}})
    site.shell("kubectl create secret generic nsync-keys --from-file=nsync.key")
    site.shell(f"kubectl create ingress by-hand --rule '{host}/*=nsync:peers,tls=nsync-tls'")
    site.shell(f"helm install nsync {released_chart(images.OLD_RELEASE)} --values my-values.yaml --wait")


def test_a_member_of_release_0_4_is_upgraded_and_rotates(site_of: dict[str, Site], federation: Federation) -> None:
    def revision() -> str:
        return docker("exec", dune.database, "psql", "--username=rucio", "--command=TABLE nsync_alembic_version")

    dune = site_of["dune"]
    dune.install_rucio()
    join_with_release_0_4(dune, federation)
    publishes_from_a_new_pod(dune, federation, "joined")

    before = revision()
    dune.namespace.enforce("restricted")
    dune.follow("Upgrading")
    assert revision() != before
    publishes_from_a_new_pod(dune, federation, "upgraded")

    rotates(dune, federation)


def test_a_member_joins_rotates_and_is_restored(site_of: dict[str, Site], federation: Federation) -> None:
    ska = site_of["ska"]
    ska.install_rucio()
    ska.follow("Keys")
    ska.follow("The instance")
    ska.pin_the_ingress()
    ska.words["INVITATION"] = invitation(federation)
    ska.follow("Joining")
    wait_until(lambda: "has asked to join" in ska.log("job=join"), "the request", WAIT_S_MAX, 3)
    ska.namespace.kubectl("delete", "pod", "--selector=job=join")  # as a machine is drained within some days
    approve(federation, "ska")
    ska.follow("After the approval")
    publishes_from_a_new_pod(ska, federation, "joined")

    assert "replica" in ska.in_pod("nsync", "grant", "list").stdout, "mirrors: all has reached the node"
    assert ska.in_pod("find", "/opt", "-name", "root.key").stdout == ""
    assert "cannot work here" not in ska.in_pod("nsync", "doctor").stdout
    backup = docker("exec", ska.database, "pg_dump", "--username=rucio", "--clean", "--create")

    rotates(ska, federation)

    ska.follow("Restoring")
    docker("exec", "--interactive", ska.database, "psql", "--username=rucio", "postgres", input=backup)
    assert "ska-rotated" not in docker("exec", ska.database, *PUBLIC_DIDS)
    ska.words["INVITATION"] = invitation(federation)
    ska.follow("After the database is restored")
    wait_until(lambda: "ska-rotated" in docker("exec", ska.database, *PUBLIC_DIDS), "the lost data", WAIT_S_MAX, 2)
    publishes_from_a_new_pod(ska, federation, "restored")
