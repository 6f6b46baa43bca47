"""Runs the control plane of Kubernetes: etcd, the API server, and the controllers that make pods.

It validates what Helm sends, and enforces Pod Security. tests.system.containers.kubelet starts the
pods.
"""

from __future__ import annotations

import json
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Optional

import requests

from nsync.testbed.layout import free_ports
from tests.support.waiting import wait_until
from tests.system.containers.engine import run

CONTROLLERS = "deployment,replicaset,job,garbagecollector,serviceaccount,endpointslice"
START_S_MAX = 300


class Cluster:
    """Talks to the API server as its administrator. Its files are in `directory`."""

    def __init__(self, directory: Path, port: int) -> None:
        self.directory, self.port, self.token = directory, port, secrets.token_hex(16)
        self.certificate, self.key = directory / "apiserver.crt", directory / "apiserver.key"

    def request(self, method: str, path: str, body: Optional[dict[str, Any]] = None) -> requests.Response:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        with requests.Session() as session:
            session.trust_env = False
            url = f"https://127.0.0.1:{self.port}{path}"
            return session.request(method, url, json=body, headers=headers, verify=str(self.certificate), timeout=60)

    def get(self, path: str) -> Any:
        answer = self.request("GET", path)
        answer.raise_for_status()
        return answer.json()

    def kubeconfig(self, namespace: str, host: str = "127.0.0.1") -> Path:
        """Writes the file with which a client reaches the server at `host`, and returns it."""
        server = {"server": f"https://{host}:{self.port}", "insecure-skip-tls-verify": True}
        content = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "admin", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin", "namespace": namespace}}],
            "current-context": "test",
        }
        path = self.directory / f"{namespace}-{host}.kubeconfig"
        path.touch(0o600)
        path.write_text(json.dumps(content))
        return path


class Namespace:
    """Holds a new namespace that enforces a level of Pod Security."""

    def __init__(self, cluster: Cluster, name: str, level: str = "restricted") -> None:
        self.name, self.kubeconfig = name, cluster.kubeconfig(name)
        self.kubectl("create", "namespace", name)
        self.enforce(level)
        account = f"/api/v1/namespaces/{name}/serviceaccounts/default"
        wait_until(lambda: cluster.request("GET", account).ok, "pods need this service account", START_S_MAX, 0.5)

    def enforce(self, level: str) -> None:
        self.kubectl("label", "--overwrite", "namespace", self.name, f"pod-security.kubernetes.io/enforce={level}")

    def kubectl(self, *arguments: object, **options: Any) -> str:
        cache = self.kubeconfig.with_name("cache")
        return run("kubectl", "--kubeconfig", self.kubeconfig, "--cache-dir", cache, *arguments, **options)

    def helm(self, *arguments: object, **options: Any) -> str:
        return run("helm", "--kubeconfig", self.kubeconfig, *arguments, **options)

    def objects(self, kind: str, selector: str = "") -> list[dict[str, Any]]:
        return list(json.loads(self.kubectl("get", kind, "--selector", selector, "--output", "json"))["items"])


@contextmanager
def running(directory: Path) -> Iterator[Cluster]:
    """Yields a new cluster without nodes."""
    etcd_port, etcd_peer_port, port = free_ports(3)
    cluster, etcd = Cluster(directory, port), f"http://127.0.0.1:{etcd_port}"
    signing_key, tokens = directory / "accounts.key", directory / "tokens.csv"
    run("openssl", "genrsa", "-out", signing_key, 2048)
    tokens.write_text(f"{cluster.token},admin,admin,system:masters\n")

    def is_ready() -> bool:
        try:
            return cluster.request("GET", "/readyz").ok
        except OSError:  # it has not yet made its certificate, or does not listen
            return False

    with ExitStack() as programs:

        def start(program: str, *options: str) -> None:
            log = programs.enter_context((directory / f"{program}.log").open("w"))
            process = programs.enter_context(subprocess.Popen([program, *options], stdout=log, stderr=log))
            programs.callback(process.kill)

        start(
            "etcd",
            f"--data-dir={directory}/etcd",
            f"--listen-client-urls={etcd}",
            f"--advertise-client-urls={etcd}",
            f"--listen-peer-urls=http://127.0.0.1:{etcd_peer_port}",
        )
        # The Ingress controller is a container, so this listens on all of the tests' own network.
        start(
            "kube-apiserver",
            f"--etcd-servers={etcd}",
            f"--secure-port={port}",
            f"--cert-dir={directory}",
            f"--token-auth-file={tokens}",
            "--authorization-mode=RBAC",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=192.0.2.0/24",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={signing_key}",
            f"--service-account-signing-key-file={signing_key}",
        )
        wait_until(is_ready, lambda: (directory / "kube-apiserver.log").read_text()[-3000:], START_S_MAX, 0.5)
        start(
            "kube-controller-manager",
            f"--kubeconfig={cluster.kubeconfig('default')}",
            f"--controllers={CONTROLLERS}",
            "--leader-elect=false",
            "--secure-port=0",
        )
        yield cluster
