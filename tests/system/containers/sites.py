"""Provides sites on Kubernetes, whose operators follow the manual of the chart.

A site has what the manual takes for granted: a namespace, a database with Rucio's tables, the
Secret of Rucio's chart, and a certificate. All sites share one cluster and its Ingress controller.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import yaml

from tests.support.waiting import wait_until
from tests.system.containers import cluster as clusters
from tests.system.containers import engine, images, kubelet
from tests.system.containers.cluster import Cluster, Namespace
from tests.system.containers.engine import docker, run
from tests.system.deploy import chart_manual

NAMES = ("ska", "dune")
"""The sites that the Ingress controller answers for."""
WAIT_S_MAX = 600

_PUBLISH = """
import sys
from rucio.common.types import InternalAccount, InternalScope
from rucio.core import did, opendata, scope
from rucio.db.sqla.constants import OpenDataDIDState
from rucio.db.sqla.session import get_session

root, own, name = InternalAccount("root"), InternalScope(sys.argv[1]), sys.argv[2]
with get_session()() as session, session.begin():
    if not scope.check_scope(own, session=session):
        scope.add_scope(own, root, session=session)
    did.add_did(own, name, "DATASET", root, session=session)
    did.set_status(own, name, open=False, session=session)
    opendata.add_opendata_did(scope=own, name=name, session=session)
    opendata.update_opendata_did(scope=own, name=name, state=OpenDataDIDState.PUBLIC, session=session)
"""

PUBLIC_DIDS = ("psql", "--username=rucio", "--no-align", "--command=SELECT name FROM dids_opendata WHERE state = 'P'")


class Site:
    """Holds one organisation. `words` replaces the manual's words by those of this site."""

    def __init__(self, name: str, cluster: Cluster, network: str, cleanup: ExitStack) -> None:
        self.name, self.network, self.database = name, network, f"{network}-{name}-database"
        self.namespace = Namespace(cluster, name)
        self.values: dict[str, Any] = {}
        repository, _, tag = images.NODE.rpartition(":")
        self.words = {"ska": name, "REGISTRY/rucio-nsync": repository, "TAG": json.dumps(tag)}
        self._cleanup = cleanup

        self.directory = cluster.directory / name
        self.directory.mkdir()
        (self.directory / "deploy").symlink_to(images.ROOT / "deploy")
        self._make_certificate()

    # ---- what exists before nsync

    def _make_certificate(self) -> None:
        hosts = f"subjectAltName=DNS:nsync.{self.name}.example.org,DNS:data.{self.name}.example.org"
        files = ("-keyout", self.directory / "tls.key", "-out", self.directory / "tls.crt")
        run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=test", "-addext", hosts, *files)
        self.shell("kubectl create secret tls nsync-tls --cert tls.crt --key tls.key")

    def start_database(self, role: str = "rucio", name: str = "rucio") -> None:
        variables = [f"--env=POSTGRES_{one}" for one in (f"USER={role}", f"DB={name}", "PASSWORD=secret")]
        names = (f"--name={self.database}", f"--network-alias=db.{self.name}.example.org")
        docker("run", "--detach", *names, f"--network={self.network}", *variables, images.POSTGRES)
        self._cleanup.callback(remove, self.database)
        is_ready = [engine.name(), "exec", self.database, "pg_isready", "--quiet", "--host=127.0.0.1"]
        wait_until(lambda: subprocess.run(is_ready).returncode == 0, "the database", WAIT_S_MAX, 1)

    def install_rucio(self) -> None:
        self.start_database()
        self.run_once(images.RUCIO_INIT)
        server = {"database": {"default": self._url}, "opendata": {"rse_expression": "OpenData=True"}}
        content = f"--from-literal=common.json={json.dumps(server)}"
        self.namespace.kubectl("create", "secret", "generic", "rucio-server.config.common", content)

    @property
    def _url(self) -> str:
        return f"postgresql+psycopg://rucio:secret@db.{self.name}.example.org/rucio"

    def run_once(self, *arguments: object) -> str:
        """Runs a container that has the site's database."""
        database = f"--env=RUCIO_CFG_DATABASE_DEFAULT={self._url}"
        return docker("run", "--rm", f"--network={self.network}", database, *arguments)

    def write_rucio_cfg(self) -> Path:
        path = self.directory / "rucio.cfg"
        path.write_text(f"[database]\ndefault = {self._url}\n[policy]\npermission = generic\nschema = generic\n")
        return path

    def publish(self, dataset: str) -> None:
        """Makes a PUBLIC dataset with Rucio's own functions, in an image without nsync."""
        config = f"--volume={self.write_rucio_cfg()}:/opt/rucio/etc/rucio.cfg:ro"
        self.run_once(
            config, "--entrypoint=python3", images.RUCIO_DAEMONS, "-c", _PUBLISH, f"{self.name}.open", dataset
        )

    # ---- what the operator does

    def shell(self, command: str) -> str:
        own = {"KUBECONFIG": str(self.namespace.kubeconfig), "KUBECACHEDIR": str(self.directory / "cache")}
        environment = {name: value for name, value in os.environ.items() if not name.startswith("RUCIO_")}
        return run("sh", "-c", command, cwd=self.directory, env={**environment, **own})

    def edit(self, change: dict[str, Any]) -> None:
        self.values = chart_manual.merged(self.values, change)
        (self.directory / "my-values.yaml").write_text(yaml.safe_dump(self.values))

    def follow(self, heading: str, block: slice = slice(None)) -> str:
        """Does the steps under a heading of the manual. Returns what the last command prints."""
        began_s, commands, edits, printed = time.monotonic(), 0, 0, ""
        for language, text in chart_manual.blocks(heading)[block]:
            for word, own in self.words.items():
                text = text.replace(word, own)
            if language == "yaml":
                self.edit(yaml.safe_load(text))
                edits += 1
                continue
            for command in text.splitlines():
                printed = self.shell(command)
                commands += 1
        took_s = time.monotonic() - began_s
        print(f"{self.name}: {heading}: {commands} commands, {edits} changes of the values, {took_s:.0f} s", flush=True)
        return printed

    def pin_the_ingress(self) -> None:
        """Does what the manual says for a certificate that no trusted CA has signed."""
        self.follow("Certificates", slice(1))
        self.words["--url,"] = "--certificate, /opt/ingress/tls.crt, --url,"

    def replace_pod(self) -> None:
        self.namespace.kubectl("delete", "pod", "--selector=app=nsync")

        def is_ready() -> bool:
            conditions = (pod["status"].get("conditions", ()) for pod in self.namespace.objects("pods", "app=nsync"))
            return any((one["type"], one["status"]) == ("Ready", "True") for found in conditions for one in found)

        wait_until(is_ready, "the new pod", WAIT_S_MAX, 2)

    def log(self, selector: str) -> str:
        return self.namespace.kubectl("logs", f"--selector={selector}", "--container=nsync", "--tail=-1")

    def in_pod(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Runs a command in the node's container, to look at it. The operator never needs that."""
        (pod,) = self.namespace.objects("pods", "app=nsync")
        container = f"{self.name}-{pod['metadata']['name']}"
        return subprocess.run([engine.name(), "exec", container, *command], capture_output=True, text=True)


def remove(container: str) -> None:
    docker("kill", container)
    docker("rm", "--force", "--volumes", container)


@contextmanager
def _ingress_controller(cluster: Cluster, network: str) -> Iterator[None]:
    """Runs Traefik as a container, which has the host names of all sites."""
    traefik = shutil.which("traefik")
    assert traefik is not None, "traefik is missing; remove .venv/cluster, so that make installs it again"
    (described,) = json.loads(docker("network", "inspect", network))
    subnet = described["subnets"][0] if engine.name() == "podman" else described["IPAM"]["Config"][0]
    kubeconfig = cluster.kubeconfig("default", subnet.get("gateway") or subnet["Gateway"])
    docker(
        *("run", "--detach", f"--name={network}-ingress", f"--network={network}", "--entrypoint=/traefik"),
        *(f"--network-alias={host}.{name}.example.org" for name in NAMES for host in ("nsync", "data")),
        *(f"--volume={traefik}:/traefik:ro", f"--volume={kubeconfig}:/kubeconfig:ro"),
        *("--env=KUBECONFIG=/kubeconfig", images.RUCIO_DAEMONS),
        *("--entrypoints.websecure.address=:443", "--entrypoints.websecure.http.tls", "--providers.kubernetesingress"),
        *("--global.checknewversion=false", "--global.sendanonymoususage=false"),
    )
    try:
        yield
    finally:
        remove(f"{network}-ingress")


@contextmanager
def running(directory: Path, network: str) -> Iterator[dict[str, Site]]:
    """Yields the sites of a new cluster, whose pods are in `network`."""
    with clusters.running(directory) as cluster, _ingress_controller(cluster, network), ExitStack() as databases:
        sites = {name: Site(name, cluster, network, databases) for name in NAMES}
        with kubelet.running(cluster, network):
            yield sites
