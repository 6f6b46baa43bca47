"""Starts a node as the chart's pod would, without a container: with its mounts below a directory,
its variables, and the rucio.cfg that Rucio's own tool makes of them."""

from __future__ import annotations

import configparser
import json
import os
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import kubernetes_validate
import pytest
import yaml

from nsync.testbed.layout import free_ports
from tests.support.nodes import Federation, Process
from tests.support.sidecars import Sidecar
from tests.support.stores.database import set_back_to_0012
from tests.support.waiting import wait_until
from tests.system.deploy.programs import ROOT, rendered, run
from tests.system.sites.servers import listens

POLICY = """\
SUPPORTED_VERSION = ">=38"
def get_algorithms():
    return {"lfn2pfn": {"ska_flat": lambda scope, name, *_, **__: f"flat/{name}"}}
"""


def status_of(url: str) -> int:
    try:
        with build_opener(ProxyHandler({})).open(url, timeout=10) as answer:
            return int(answer.status)
    except HTTPError as error:
        with error:
            return error.code


def start_pod(manifests: dict[str, Any], secrets: dict[str, dict[str, str]], root: Path, url: str) -> Process:
    secrets = {**secrets, manifests["Secret"]["metadata"]["name"]: manifests["Secret"]["stringData"]}
    pod = manifests["Deployment"]["spec"]["template"]["spec"]
    (container,), volumes = pod["containers"], {one["name"]: one for one in pod["volumes"]}
    for mount in (one for one in container["volumeMounts"] if "subPath" in one):
        path = Path(f"{root}{mount['mountPath']}")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(secrets[volumes[mount["name"]]["secret"]["secretName"]][mount["subPath"]])
    own = {one["name"]: f"{root}{one['value']}" if one["value"][0] == "/" else one["value"] for one in container["env"]}
    merge = Path(sys.prefix, "rucio/tools/merge_rucio_configs.py")
    run(sys.executable, merge, "-s", own["RUCIO_OVERRIDE_CONFIGS"], "-d", root / "rucio.cfg")
    environment = {"PATH": os.environ["PATH"], **own, "RUCIO_CONFIG": str(root / "rucio.cfg")}
    return Process([f"rucio-{own['RUCIO_DAEMON']}"], root / "node.log", environment, url, starts_warm=False)


def upgrade_tables(manifests: dict[str, Any], root: Path) -> str:
    """Runs the init container that upgrades the tables, with the rucio.cfg of `start_pod`."""
    last = manifests["Deployment"]["spec"]["template"]["spec"]["initContainers"][-1]
    own = {"RUCIO_CONFIG": str(root / "rucio.cfg"), "PYTHONPATH": str(root / "opt/policy_packages")}
    return run(*last["command"], env={"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", **own})


@pytest.mark.long
def test_the_node_has_the_servers_policy_and_stays_reachable(template_database: Path, tmp_path: Path) -> None:
    bed = Federation(template_database, tmp_path)
    atlas, root = bed.site("atlas"), tmp_path / "pod"
    atlas.add_scope("atlas.open")
    atlas.publish_dataset("atlas.open", "one")
    server = {
        "common": {"loglevel": "DEBUG"},
        "database": {"default": atlas.database_url},
        "policy": {"package": "ska_policy", "lfn2pfn_algorithm_default": "ska_flat"},
        "opendata": {"rse_expression": "OpenData"},
    }
    own = {name: atlas.options[name] for name in ("instance", "key", "listen")}
    manifests = rendered(
        {
            "config": {"nsync": {**own, "metrics": f"127.0.0.1:{free_ports(1)[0]}"}},
            "policyPackages": {"enabled": True, "packages": [{"requirement": "ska-policy"}]},
        }
    )
    (container,) = manifests["Deployment"]["spec"]["template"]["spec"]["containers"]
    package = root / "opt/policy_packages/ska_policy/__init__.py"  # test_images.py runs the container that installs it
    package.parent.mkdir(parents=True)
    package.write_text(POLICY)
    node = start_pod(manifests, {"rucio-server.config.common": {"common.json": json.dumps(server)}}, root, atlas.url)
    bed.processes.append(node)
    try:
        node.wait_for_ping()
        merged = configparser.ConfigParser()
        merged.read(root / "rucio.cfg")
        assert (merged["common"]["loglevel"], merged["opendata"]["rse_expression"]) == ("INFO", "OpenData")
        wait_until(lambda: atlas.query("SELECT 1 FROM nsync_did WHERE name = 'one'"), node.said)
        environment = {"RUCIO_CONFIG": str(root / "rucio.cfg"), "PYTHONPATH": str(package.parents[1])}
        said = run(sys.executable, "-m", "nsync", "log", "atlas.open:one.f0", env=environment)
        assert "flat/one.f0" in said, "the path is that of the server's algorithm"
        node.stop()

        with atlas.engine.begin() as connection:
            connection.exec_driver_sql("ALTER TABLE dids RENAME COLUMN campaign TO unknown")
        assert "nsync is installed" not in upgrade_tables(manifests, root), "it fails, and lets the node start"
        node = start_pod(
            manifests, {"rucio-server.config.common": {"common.json": json.dumps(server)}}, root, atlas.url
        )
        bed.processes.append(node)
        node.wait_for_ping()
        assert status_of(f"{atlas.url}/health/ready") == 503
        for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
            assert status_of(atlas.url + container[probe]["httpGet"]["path"]) == 200
        node.stop()

        set_back_to_0012(atlas.engine)
        with pytest.raises(AssertionError, match="Error"):  # so the kubelet tries it again
            upgrade_tables(manifests, root)
    finally:
        bed.close()


def test_the_chart_refuses_a_node_without_the_servers_policy() -> None:
    with pytest.raises(AssertionError, match="set serverConfigSecret, or copy it"):
        rendered({"serverConfigSecret": ""})
    manifests = rendered({"serverConfigSecret": "", "config": {"policy": {"schema": "generic"}}})
    assert "server-config" not in json.dumps(manifests)


def sidecar_values() -> dict[str, Any]:
    return yaml.safe_load((ROOT / "deploy/helm/nsync/values-sidecar.yaml").read_text())


@pytest.mark.long
@pytest.mark.postgres
def test_a_sidecar_answers_readers_at_the_port_of_its_service(postgres_server: Any, tmp_path: Path) -> None:
    with postgres_server.database() as url, closing(Sidecar(tmp_path, "ska", url)) as sidecar, ExitStack() as cleanup:
        sidecar.says("init", *sidecar.described, "--proxy", "--readers", sidecar.readers)
        written = configparser.RawConfigParser()
        written.read(sidecar.config)
        values = sidecar_values()
        config = values["config"]
        for section in ("policy", "opendata", "cache", "core"):
            assert config[section] == dict(written[section])
        config["database"]["default"] = written["database"]["default"]
        for name in ("instance", "sidecar", "key", "listen", "public", "readers_listen"):
            config["nsync"][name] = written["nsync"][name]
        config["nsync"]["metrics"] = f"127.0.0.1:{free_ports(1)[0]}"
        manifests = rendered(values)
        for manifest in manifests.values():
            kubernetes_validate.validate(manifest, "1.30", strict=True)

        node = start_pod(manifests, {}, tmp_path / "pod", f"http://127.0.0.1:{sidecar.port}")
        cleanup.callback(node.kill)
        node.wait_for_ping()
        ports = {port["name"]: port["port"] for port in manifests["Service"]["spec"]["ports"]}
        wait_until(lambda: listens(ports["readers"]), node.said)
        wait_until(lambda: status_of(f"http://127.0.0.1:{ports['readers']}/nsync/public/records") == 200, node.said)


def test_the_chart_refuses_a_sidecar_that_is_half_configured() -> None:
    with pytest.raises(AssertionError, match="fill them in as values-sidecar"):
        rendered(sidecar_values())
    with pytest.raises(AssertionError, match="begin with values-sidecar"):
        rendered({"config": {"nsync": {"sidecar": "0a1b"}}})
