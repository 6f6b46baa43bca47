"""Names the images of the tests, and builds them: nsync's, on Rucio's images or on stand-ins.

A stand-in has the name of the image that it stands for, but only in the store of the tests. All
stand-ins share one base: Debian 12 from debootstrap, with Rucio and the wheels that nsync needs.
The base takes minutes, so it is kept in the cache, for all checkouts.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import re
import shutil
import ssl
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.system.containers import engine
from tests.system.containers.engine import docker, run

ROOT = Path(__file__).parents[3]
STAND_INS = Path(__file__).with_name("stand_ins")

(RUCIO_RELEASE,) = re.findall(r"^rucio==(\S+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
OLD_RELEASE = "04876da1"
"""The commit of nsync 0.4.0, from which a member is upgraded: the last whose chart needs root."""

# podman would put localhost/ before a short name, and Compose looks for docker.io/.
POSTGRES = "docker.io/library/postgres:16"
RUCIO_SERVER = f"docker.io/rucio/rucio-server:release-{RUCIO_RELEASE}"
RUCIO_DAEMONS = f"docker.io/rucio/rucio-daemons:release-{RUCIO_RELEASE}"
RUCIO_INIT = f"docker.io/rucio/rucio-init:release-{RUCIO_RELEASE}"
SERVER = f"docker.io/library/rucio-nsync-server:{RUCIO_RELEASE}"
NODE = f"docker.io/library/rucio-nsync:{RUCIO_RELEASE}"
TESTBED = f"docker.io/library/rucio-nsync-testbed:{RUCIO_RELEASE}"
RELEASED_NODE = f"docker.io/library/rucio-nsync:{OLD_RELEASE}"

_FOREIGN = {"postgres": POSTGRES, "server": RUCIO_SERVER, "daemons": RUCIO_DAEMONS, "init": RUCIO_INIT}
"""The images of others, by the target of their stand-in."""
_OWN = {"server": SERVER, "node": NODE, "testbed": TESTBED}


def pull_foreign() -> None:
    for image in _FOREIGN.values():
        print(f"pulling {image}", flush=True)
        docker("pull", image)


def build_stand_ins(cache: Path) -> None:
    base = _base(cache)
    for target, image in _FOREIGN.items():
        _build(image, STAND_INS / "Dockerfile", STAND_INS, "--target", target, "--build-arg", f"BASE={base}")


def build_own() -> None:
    for target, image in _OWN.items():
        _build_target(image, ROOT, target)
    build_node(OLD_RELEASE, RELEASED_NODE)


def build_node(commit: str, image: str) -> None:
    """Builds the image of the node from the files of `commit`, with its own Dockerfile."""
    with TemporaryDirectory() as directory:
        archive = Path(directory, "commit.tar")
        run("git", "archive", "--output", archive, commit, cwd=ROOT)
        run("tar", "--extract", "--file", archive, "--directory", directory)
        _build_target(image, Path(directory), "node")


def _build_target(image: str, checkout: Path, target: str) -> None:
    options = ("--target", target, "--build-arg", f"RELEASE={RUCIO_RELEASE}")
    _build(image, checkout / "deploy/compose/Dockerfile", checkout, *options)


def _build(image: str, dockerfile: Path, context: Path, *options: str) -> None:
    print(f"building {image}", flush=True)
    # Docker's format has the health checks and the shell that podman's own format drops.
    of_podman = ["--pull=never", "--format=docker"] if engine.name() == "podman" else []
    docker("build", *of_podman, "--network=host", "--file", dockerfile, "--tag", image, *options, context)


def _base(cache: Path) -> str:
    """Returns the name of the base. Loads it from the cache, or makes it."""
    recipe = (STAND_INS / "base.Dockerfile").read_bytes() + (ROOT / "constraints.txt").read_bytes()
    version = hashlib.sha256(recipe).hexdigest()[:12]
    image, saved = f"localhost/nsync-base:{version}", cache / f"base-{version}.tar"
    if engine.has_image(image):
        return image
    with (cache / "base.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another checkout may be making it
        if saved.exists():
            print(f"loading {saved}", flush=True)
            docker("load", "--input", saved)
        else:
            _make_base(image)
            unfinished = saved.with_suffix(".part")
            unfinished.unlink(missing_ok=True)
            docker("save", "--output", unfinished, image)
            unfinished.rename(saved)
    return image


def _make_base(image: str) -> None:
    debian = "localhost/nsync-debian:12"
    if not engine.has_image(debian):
        _bootstrap(debian)
    with TemporaryDirectory() as directory:
        context = Path(directory)
        for name in ("pyproject.toml", "constraints.txt", "README.md", "LICENSE"):
            shutil.copy(ROOT / name, context)
        shutil.copytree(ROOT / "src", context / "src")
        # pip in the image is to reach the index as pip on this machine does.
        shutil.copy(os.environ.get("PIP_CERT") or ssl.get_default_verify_paths().cafile, context / "authorities.pem")
        options = ("--build-arg", f"DEBIAN={debian}", "--build-arg", "PIP_INDEX_URL")
        _build(image, STAND_INS / "base.Dockerfile", context, *options)


def _bootstrap(image: str) -> None:
    print("making Debian 12 with debootstrap", flush=True)
    mirror = os.environ.get("DEBIAN_MIRROR", "").split()
    with TemporaryDirectory() as directory:
        root, archive = Path(directory, "root"), Path(directory, "root.tar")
        run("debootstrap", "--variant=minbase", "bookworm", root, *mirror)
        run("tar", "--create", "--file", archive, "--exclude=*.deb", "--directory", root, ".")
        docker("import", archive, image)
