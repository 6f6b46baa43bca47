"""Follows the manual of the chart for a whole federation: ska founds it, and a sidecar joins."""

from __future__ import annotations

import re
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.support.waiting import wait_until
from tests.system.containers import images, sites
from tests.system.containers.engine import docker
from tests.system.containers.sites import WAIT_S_MAX, Site
from tests.system.deploy.programs import CHART

pytestmark = pytest.mark.containers


NETWORK = "cluster"
WHEEL = "ska_policy-1.0-py3-none-any.whl"


@pytest.fixture
def site_of(tmp_path: Path) -> Iterator[dict[str, Site]]:
    docker("network", "create", NETWORK)
    try:
        with sites.running(tmp_path, NETWORK) as running:
            yield running
    finally:
        docker("network", "rm", NETWORK)


def add_policy_package(site: Site) -> None:
    """Makes the site need a package that only the pods install. A Secret stands for the index."""
    with zipfile.ZipFile(site.directory / WHEEL, "w") as wheel:
        wheel.writestr("ska_policy/__init__.py", "SUPPORTED_VERSION = '>=38'")
        wheel.writestr("ska_policy-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: ska-policy\nVersion: 1.0\n")
        wheel.writestr("ska_policy-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr("ska_policy-1.0.dist-info/RECORD", "")
    site.shell(f"kubectl create secret generic wheels --from-file={WHEEL}")
    site.edit(
        {
            "config": {"policy": {"package": "ska_policy"}},
            "policyPackages": {"enabled": True, "packages": [{"requirement": f"/opt/wheels/{WHEEL}"}]},
            "volumes": [*site.values["volumes"], {"name": "wheels", "secret": {"secretName": "wheels"}}],
            "volumeMounts": [*site.values["volumeMounts"], {"name": "wheels", "mountPath": "/opt/wheels"}],
        }
    )


def test_a_founder_admits_a_sidecar(site_of: dict[str, Site]) -> None:
    ska, dune = site_of["ska"], site_of["dune"]
    ska.install_rucio()
    ska.follow("Keys")
    ska.follow("The instance")
    ska.follow("Certificates", slice(1, 2))
    ska.words["https://nsync.ska.example.org"] = "https://nsync.ska:8440"
    add_policy_package(ska)
    ska.follow("Founding")
    dune.words["INVITATION"] = ska.follow("Inviting").split("'")[1]

    dune.start_database("nsync", "sidecar")
    dune.shell("kubectl create secret generic nsync-database --from-literal=password=secret")
    dune.words["SIDECAR_ID"] = dune.shell("openssl rand -hex 8").strip()
    dune.follow("Keys")
    dune.follow("The instance")
    dune.edit(yaml.safe_load((CHART / "values-sidecar.yaml").read_text()))
    dune.edit({"config": {"nsync": {"instance": "dune"}}})
    dune.pin_the_ingress()
    dune.follow("A sidecar")
    dune.follow("Joining", slice(1, 2))
    wait_until(lambda: "has asked to join" in dune.log("job=join"), "the request", WAIT_S_MAX, 3)

    (ska.words["PROPOSAL"],) = re.findall(r"--proposal (\w+)", ska.follow("Listing requests"))
    ska.edit({"verify": {"enabled": True}})
    ska.follow("Approving")
    dune.follow("After the approval")

    ska.publish("one")
    curl = (f"--volume={dune.directory}/tls.crt:/tls.crt:ro", "--entrypoint=curl", images.NODE, "--cacert", "/tls.crt")
    listing = "https://data.dune.example.org/nsync/public/records"
    wait_until(lambda: "ska.open" in dune.run_once(*curl, listing), "a reader finds the dataset", WAIT_S_MAX, 3)
    assert "Error" not in ska.log("app=nsync-verify")
