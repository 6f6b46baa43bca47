"""Stands in for the scheduler and the kubelet: starts the pods of the API server as containers.

A real kubelet would change settings of the kernel. This one does only what the chart relies on:

| of a pod | here |
|---|---|
| init containers, `restartPolicy` | in order, and again after a failure |
| Secrets | read-only, behind links, with the owner and mode that `fsGroup` gives; never updated |
| security contexts | the user and groups, capabilities, and no new privileges |
| the readiness probe | asked until it answers; the other probes and `resources` are ignored |
| a Service | its pods have the name SERVICE.NAMESPACE in the network |
| deletion, `kubectl logs` | as usual |
"""

from __future__ import annotations

import base64
import os
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPSConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, Optional
from urllib.parse import urlsplit

from tests.system.containers import engine
from tests.system.containers.cluster import Cluster

NODE = "stand-in"
POLL_S = 1
RESTART_S = 10
"""The first pause of a kubelet after a container has failed."""


class Pod(threading.Thread):
    """Runs the containers of one pod, until they have succeeded or it is deleted."""

    def __init__(self, cluster: Cluster, network: str, stored: dict[str, Any]) -> None:
        super().__init__(name=f"{stored['metadata']['namespace']}-{stored['metadata']['name']}")
        self.deleted = threading.Event()
        self._cluster, self._network, self._spec = cluster, network, stored["spec"]
        self._metadata, self._security = stored["metadata"], stored["spec"]["securityContext"]
        self._namespace = f"/api/v1/namespaces/{self._metadata['namespace']}"
        self._path = f"{self._namespace}/pods/{self._metadata['name']}"
        self._directory = cluster.directory / "pods" / self._metadata["namespace"] / self._metadata["name"]

    def run(self) -> None:
        binding = {"metadata": {"name": self._metadata["name"]}, "target": {"name": NODE}}
        self._cluster.request("POST", f"{self._path}/binding", binding)
        self._directory.mkdir(parents=True)
        while not self._make_volumes() and not self.deleted.wait(POLL_S):
            pass
        for container in self._spec.get("initContainers", ()):
            self._run_until_success(container)
        (main,) = self._spec["containers"]
        has_succeeded = self._run_until_success(main, is_main=True)
        while self._spec["restartPolicy"] == "Always" and not self.deleted.wait(RESTART_S):
            self._run_until_success(main, is_main=True)
        self._report(phase="Succeeded" if has_succeeded else "Failed")
        self.deleted.wait()
        self._cluster.request("DELETE", self._path, {"gracePeriodSeconds": 0})

    def _report(self, is_ready: bool = False, **status: Any) -> None:
        conditions = [{"type": "Ready", "status": str(is_ready)}]
        self._cluster.request("PATCH", f"{self._path}/status", {"status": {**status, "conditions": conditions}})

    # ---- volumes

    def _make_volumes(self) -> bool:
        """Makes the volumes that are missing. Tells whether all Secrets exist."""
        for volume in self._spec["volumes"]:
            folder = self._directory / volume["name"]
            if folder.exists():
                continue
            if "secret" in volume:
                answer = self._cluster.request("GET", f"{self._namespace}/secrets/{volume['secret']['secretName']}")
                if not answer.ok:
                    return False
                self._write_secret(folder, answer.json()["data"], volume["secret"])
            else:
                assert "emptyDir" in volume or volume["name"].startswith("kube-api-access"), volume
                folder.mkdir()
                folder.chmod(0o777)
        return True

    def _write_secret(self, folder: Path, data: dict[str, str], source: dict[str, Any]) -> None:
        (folder / "..1").mkdir(parents=True)
        (folder / "..data").symlink_to("..1")
        for item in source.get("items") or [{"key": key, "path": key} for key in data]:
            file = folder / "..1" / item["path"]
            file.write_bytes(base64.b64decode(data[item["key"]]))
            file.chmod(source["defaultMode"] | (0o440 if "fsGroup" in self._security else 0))
            os.chown(file, 0, self._security.get("fsGroup", 0))
            (folder / item["path"]).symlink_to(f"..data/{item['path']}")

    def _mounts(self, container: dict[str, Any]) -> Iterator[str]:
        secrets = [volume["name"] for volume in self._spec["volumes"] if "secret" in volume]
        for mount in container["volumeMounts"]:
            source = (self._directory / mount["name"] / mount.get("subPath", "")).resolve()
            access = "ro" if mount.get("readOnly") or mount["name"] in secrets else "rw"
            yield f"--volume={source}:{mount['mountPath']}:{access}"

    # ---- containers

    def _run_until_success(self, container: dict[str, Any], is_main: bool = False) -> bool:
        while not self.deleted.is_set():
            if self._run(container, is_main) == 0:
                return True
            self.deleted.wait(RESTART_S)
        return False

    def _run(self, container: dict[str, Any], is_main: bool) -> int:
        """Runs a container to its end, and returns its exit code."""
        options = [*self._mounts(container), *self._rights(container), *self._names()]
        options += [f"--env={variable['name']}={self._value(variable)}" for variable in container.get("env", ())]
        program, *arguments = container.get("command", [None])
        if program is not None:
            options.append(f"--entrypoint={program}")
        command = [engine.name(), "run", "--rm", "--pull=never", f"--name={self.name}", f"--network={self._network}"]
        with (self._directory / f"{container['name']}.log").open("a") as log:
            process = subprocess.Popen([*command, *options, container["image"], *arguments], stdout=log, stderr=log)
        is_probed = is_main and "readinessProbe" in container
        if is_main:
            self._report(is_ready=not is_probed, phase="Running")
        address = None
        while not _ends(process, POLL_S):
            if self.deleted.is_set():
                grace_s = str(self._spec["terminationGracePeriodSeconds"])
                subprocess.run([engine.name(), "stop", "-t", grace_s, self.name], capture_output=True)
            elif is_probed and (address := address or address_of(self.name)) and _is_ready(container, address):
                self._report(is_ready=True, podIP=address, podIPs=[{"ip": address}])
                is_probed = False
        self._report(is_ready=False)
        return process.returncode

    def _value(self, variable: dict[str, Any]) -> str:
        if "value" in variable:
            return str(variable["value"])
        source = variable["valueFrom"]["secretKeyRef"]
        data = self._cluster.get(f"{self._namespace}/secrets/{source['name']}")["data"]
        return base64.b64decode(data[source["key"]]).decode()

    def _rights(self, container: dict[str, Any]) -> Iterator[str]:
        context = {**self._security, **container.get("securityContext", {})}
        yield f"--user={context.get('runAsUser', 0)}:{context.get('runAsGroup', 0)}"
        if "fsGroup" in context:
            yield f"--group-add={context['fsGroup']}"
        if context.get("allowPrivilegeEscalation") is False:
            yield "--security-opt=no-new-privileges"
        for capability in context.get("capabilities", {}).get("drop", ()):
            yield f"--cap-drop={capability}"

    def _names(self) -> Iterator[str]:
        for service in self._cluster.get(f"{self._namespace}/services")["items"]:
            if service["spec"]["selector"].items() <= self._metadata["labels"].items():
                yield f"--network-alias={service['metadata']['name']}.{self._metadata['namespace']}"


def _ends(process: subprocess.Popen[bytes], seconds: float) -> bool:
    try:
        process.wait(seconds)
    except subprocess.TimeoutExpired:
        return False
    return True


def address_of(container: str) -> Optional[str]:
    """Returns the IP address of a container; None until it runs."""
    template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
    done = subprocess.run([engine.name(), "inspect", "--format", template, container], capture_output=True, text=True)
    return done.stdout.strip() or None


def _is_ready(container: dict[str, Any], address: str) -> bool:
    probe = container["readinessProbe"]["httpGet"]
    (port,) = [port["containerPort"] for port in container["ports"] if port["name"] == probe["port"]]
    connection = HTTPConnection(address, port, timeout=10)
    if probe["scheme"] == "HTTPS":  # a kubelet checks no certificate
        connection = HTTPSConnection(address, port, timeout=10, context=ssl._create_unverified_context())
    try:
        connection.request("GET", probe["path"])
        return connection.getresponse().status == 200
    except OSError:
        return False
    finally:
        connection.close()


@contextmanager
def _serving_logs(cluster: Cluster) -> Iterator[None]:
    """Registers the node, at which the API server asks for /containerLogs/NAMESPACE/POD/NAME."""

    class Logs(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            log = cluster.directory / "pods" / f"{urlsplit(self.path).path.removeprefix('/containerLogs/')}.log"
            text = log.read_bytes() if log.exists() else b""
            self.send_response(200)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text)

        def log_request(self, *_: object) -> None:
            pass

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cluster.certificate, cluster.key)
    with HTTPServer(("127.0.0.1", 0), Logs) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        status = {
            "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": server.server_port}},
        }
        cluster.request("POST", "/api/v1/nodes", {"metadata": {"name": NODE}, "status": status}).raise_for_status()
        threading.Thread(target=server.serve_forever).start()
        try:
            yield
        finally:
            server.shutdown()


@contextmanager
def running(cluster: Cluster, network: str) -> Iterator[None]:
    """Runs the pods of all namespaces in `network`. Prints their logs at the end."""
    pods: dict[str, Pod] = {}
    stopping = threading.Event()

    def follow() -> None:
        while not stopping.wait(POLL_S):
            stored = {pod["metadata"]["uid"]: pod for pod in cluster.get("/api/v1/pods")["items"]}
            for uid in stored.keys() - pods.keys():
                pods[uid] = Pod(cluster, network, stored[uid])
                pods[uid].start()
            for uid, pod in pods.items():
                if uid not in stored or "deletionTimestamp" in stored[uid]["metadata"]:
                    pod.deleted.set()

    follower = threading.Thread(target=follow)
    with _serving_logs(cluster):
        follower.start()
        try:
            yield
        finally:
            stopping.set()
            follower.join()
            for pod in pods.values():
                pod.deleted.set()
            for pod in pods.values():
                pod.join()
            for log in sorted(cluster.directory.glob("pods/*/*/*.log"), key=os.path.getmtime):
                if log.stem != "configure":  # pytest shows them if a test fails
                    print(f"---- {log}", *log.read_text().splitlines()[-15:], sep="\n")
