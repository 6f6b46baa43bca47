"""Builds the images, and runs a command beside the engine: `python -m tests.system.containers
COMMAND`.

This process starts itself twice, each time in new namespaces:

| step | namespaces of its own | what it does |
|---|---|---|
| `build` | processes, mounts | builds the images, in the network of the machine |
| `run` | also the network | runs the command, which reaches only what it starts |

So no port, bridge or firewall rule appears on the machine, and no process outlives the command.

The stand-ins for Rucio's images (`stand_ins`) are Debian 12 from debootstrap, with Python 3.11,
PostgreSQL 15, Apache and Rucio's wheel. Their entry points are the project's own. Like Rucio's,
they merge a missing `rucio.cfg` from the defaults, `RUCIO_OVERRIDE_CONFIGS` and `RUCIO_CFG_…`, and
then become Apache or the daemon, or create the tables. The caller chooses the images, so that a run
on the real ones cannot pass on stand-ins.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.system.containers import engine, images
from tests.system.containers.engine import run

STEP_VARIABLE = "NSYNC_CONTAINERS_STEP"

SOURCES = ("stand-ins", "rucio")
"""The values of NSYNC_IMAGES. Nothing is guessed, so no job passes on the wrong images."""

_PROGRAMS = {
    "podman": {"podman": "podman netavark aardvark-dns", "runc": "runc"},
    "docker": {"docker": "docker.io", "dockerd": "docker.io"},
    "stand-ins": {"debootstrap": "debootstrap"},
    "rucio": {},
    "always": {"ip": "iproute2", "iptables": "iptables", "unshare": "util-linux", "git": "git"},
}
"""The programs that are needed, with Debian's packages."""

_REAPING = ("sh", "-c", '"$@"; exit $?', "sh")
"""Process 1 must wait for orphans, or podman takes them for running. A shell does."""


def main(command: list[str]) -> int:
    source = os.environ.get("NSYNC_IMAGES") or SOURCES[0]
    _check(source, command)
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "nsync-containers")
    checkout = hashlib.sha256(bytes(images.ROOT)).hexdigest()[:8]
    store = cache / f"{engine.name()}-{source}-{checkout}"
    step = os.environ.get(STEP_VARIABLE)
    if step == "build":
        _build(source, cache, store)
        return 0
    if step == "run":
        return _run(command, store)
    store.mkdir(parents=True, exist_ok=True)
    engine.configure(store)
    with (store / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"another run of this checkout uses {store}; wait until it has ended")
        return _start("build", command) or _start("run", command, "--net")


def _check(source: str, command: list[str]) -> None:
    if not command:
        sys.exit("name a command, as in: python -m tests.system.containers bash")
    if source not in SOURCES:
        sys.exit(f"NSYNC_IMAGES is {source!r}, and must be {' or '.join(SOURCES)}")
    if engine.name() not in ("podman", "docker"):
        sys.exit(f"{engine.ENGINE_VARIABLE} is {engine.name()!r}, and must be podman or docker")
    if os.geteuid() != 0:
        sys.exit('namespaces and an engine need root: sudo --preserve-env env "PATH=$PATH" make test-containers')
    needed = {**_PROGRAMS["always"], **_PROGRAMS[engine.name()], **_PROGRAMS[source]}
    if missing := sorted({package for program, package in needed.items() if not shutil.which(program)}):
        sys.exit(f"programs are missing: apt install {' '.join(missing)}")


def _start(step: str, command: list[str], *namespaces: str) -> int:
    unshare = ["unshare", "--pid", "--kill-child", "--mount-proc", *namespaces]
    again = [sys.executable, "-m", "tests.system.containers", *command]
    return subprocess.run([*unshare, *_REAPING, *again], env={**os.environ, STEP_VARIABLE: step}).returncode


def _build(source: str, cache: Path, store: Path) -> None:
    _mount_own_run()
    with engine.serving(store, with_networks=False):
        if source == "rucio":
            images.pull_foreign()
        else:
            images.build_stand_ins(cache)
        images.build_own()


def _run(command: list[str], store: Path) -> int:
    _mount_own_run()
    run("ip", "link", "set", "lo", "up")
    with engine.serving(store, with_networks=True), engine.checking_health():
        engine.remove_containers()  # those of a run that was killed
        try:
            return subprocess.run(command).returncode
        finally:
            engine.remove_containers()
            engine.docker("image", "prune", "--force")


def _mount_own_run() -> None:
    """Hides the sockets and the state of the machine's engine, and keeps its name servers."""
    resolver = Path("/etc/resolv.conf").resolve()
    name_servers = resolver.read_text()
    run("mount", "--types", "tmpfs", "tmpfs", "/run")
    if not resolver.exists():
        resolver.parent.mkdir(parents=True)
        resolver.write_text(name_servers)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
