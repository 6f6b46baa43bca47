"""Runs a container engine that belongs to the tests alone: podman or Docker, with its own store.

The engine of the machine is never asked, so its images, networks and containers stay as they are.
`python -m tests.system.containers` sets the variables by which `docker` and `compose` find this
engine.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.waiting import wait_until

ENGINE_VARIABLE = "NSYNC_ENGINE"

SOCKET = Path("/run/engine.sock")
"""The engine's socket. The tests have a /run of their own."""

HEALTH_CHECK_S = 2

_PODMAN = """\
[containers]
default_ulimits = []  # the defaults are above what a sandbox may set
log_driver = "k8s-file"
[network]
network_backend = "netavark"
network_config_dir = "{store}/networks"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"  # the default is shared with every other podman of the machine
runtime = "runc"  # crun refuses a machine that has both versions of cgroups
"""
_PODMAN_STORAGE = """\
[storage]
driver = "overlay"
graphroot = "{store}/images"
runroot = "/run/containers/storage"
"""


def run(*command: object, **options: Any) -> str:
    """Runs a command, and returns what it prints. Fails with what it says."""
    done = subprocess.run([*map(str, command)], capture_output=True, text=True, **options)
    assert done.returncode == 0, f"{' '.join(map(str, command))}: {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout


def name() -> str:
    """Returns "podman" or "docker"."""
    return os.environ.get(ENGINE_VARIABLE) or ("podman" if shutil.which("podman") else "docker")


def docker(*arguments: object, **options: Any) -> str:
    """Runs a command of the engine. Use only what podman and Docker have in common."""
    return run(name(), *arguments, **options)


def compose_command() -> list[str]:
    return ["docker-compose"] if shutil.which("docker-compose") else ["docker", "compose"]


def has_image(image: str) -> bool:
    return subprocess.run([name(), "image", "inspect", image], capture_output=True).returncode == 0


def configure(store: Path) -> None:
    """Makes this process and its children use the engine whose files are in `store`."""
    os.environ["DOCKER_HOST"] = f"unix://{SOCKET}"
    for inherited in ("DOCKER_CONTEXT", "CONTAINER_HOST", "CONTAINER_CONNECTION"):
        os.environ.pop(inherited, None)
    files = {
        "CONTAINERS_CONF": _PODMAN.format(store=store),
        "CONTAINERS_STORAGE_CONF": _PODMAN_STORAGE.format(store=store),
        "CONTAINERS_REGISTRIES_CONF": 'unqualified-search-registries = ["docker.io"]\n',
    }
    for variable, text in files.items():
        path = store / variable.lower()
        path.write_text(text)
        os.environ[variable] = str(path)


@contextmanager
def serving(store: Path, with_networks: bool) -> Iterator[None]:
    """Runs the engine. Without `with_networks` it makes no bridge and no firewall rule, so it can
    build in the network of the machine."""
    log = store / "engine.log"
    SOCKET.unlink(missing_ok=True)
    with log.open("w") as output:
        service = subprocess.Popen(_service(store, with_networks), stdout=output, stderr=output)
    try:
        wait_until(lambda: SOCKET.exists() and _answers(), log.read_text, 60)
        yield
    finally:
        service.terminate()
        service.wait()


def _service(store: Path, with_networks: bool) -> list[str]:
    if name() == "podman":
        return ["podman", "system", "service", "--time=0", f"unix://{SOCKET}"]
    settings = {"data-root": str(store / "images"), "hosts": [f"unix://{SOCKET}"]}
    no_networks = {"bridge": "none", "iptables": False, "ip6tables": False, "ip-forward": False}
    (store / "daemon.json").write_text(json.dumps(settings if with_networks else {**settings, **no_networks}))
    return ["dockerd", "--config-file", str(store / "daemon.json")]


def _answers() -> bool:
    return subprocess.run([name(), "ps"], capture_output=True).returncode == 0


def remove_containers() -> None:
    """Removes all containers, with their volumes and networks. The images stay."""
    if containers := docker("ps", "--all", "--quiet").split():
        at_once = ["--time=0"] if name() == "podman" else []
        docker("rm", "--force", *at_once, *containers)
    if volumes := docker("volume", "ls", "--quiet").split():
        docker("volume", "rm", *volumes)
    docker("network", "prune", "--force")


@contextmanager
def checking_health() -> Iterator[None]:
    """Runs the health checks of containers that are starting. podman leaves that to systemd, which
    the tests do not have."""
    stopping = threading.Event()

    def check() -> None:
        starting = ["podman", "ps", "--quiet", "--filter", "health=starting"]
        while name() == "podman" and not stopping.wait(HEALTH_CHECK_S):
            for container in subprocess.run(starting, capture_output=True, text=True).stdout.split():
                subprocess.run(["podman", "healthcheck", "run", container], capture_output=True)

    thread = threading.Thread(target=check)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()
