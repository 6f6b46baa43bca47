"""Does what users do at one instance, with the stock `rucio` command: suspend and download."""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Optional

from nsync.errors import NsyncError
from nsync.producer.profiles import Release
from nsync.testbed import fork_server
from nsync.testbed.instance import client_environment, reader_environment, server_environment
from nsync.testbed.layout import RucioInstance
from nsync.testbed.site import lent_rse

COMMAND_TIMEOUT_S = 120

RUCIO = shutil.which("rucio", path=Path(sys.executable).parent) or "rucio"
"""The stock command of the same environment. In an image it is not beside Python, but on the
PATH."""


class CommandFailed(NsyncError):
    """A stock command failed. The text holds its output."""


def rucio(instance: RucioInstance, *arguments: str) -> str:
    """Runs `rucio ARGUMENTS` for `instance`, and returns its output. Raises CommandFailed."""
    return _run(instance, client_environment(instance), RUCIO, *arguments)


def nsync(instance: RucioInstance, account: Optional[str], *arguments: str) -> str:
    """Runs `nsync ARGUMENTS` as a user of `instance`, or as its operator if `account` is None.

    Returns its output. Raises CommandFailed.
    """
    return _run(instance, _environment(instance, account), sys.executable, "-m", "nsync", *arguments)


def shown(instance: RucioInstance, *arguments: str, account: Optional[str] = None, code: int = 0) -> str:
    """Runs `nsync ARGUMENTS` as `nsync` does, and returns all that a terminal shows. Raises
    CommandFailed unless its exit code is `code`."""
    command = (sys.executable, "-m", "nsync", *arguments)
    return _run(instance, _environment(instance, account), *command, code=code, stderr=subprocess.STDOUT)


def _environment(instance: RucioInstance, account: Optional[str]) -> dict[str, str]:
    if account is None:
        return server_environment(instance)
    return {**client_environment(instance, account), "XDG_CONFIG_HOME": str(instance.home)}  # for `nsync login`


def reader(instance: RucioInstance, home: Path, *arguments: str) -> str:
    """Runs `python ARGUMENTS` as somebody who has no account, only the directory `home` and the
    address of `instance`. Returns its output. Raises CommandFailed."""
    return _run(instance, reader_environment(instance, home), sys.executable, *arguments)


def _run(
    instance: RucioInstance, environment: dict[str, str], *command: str, code: int = 0, stderr: int = subprocess.PIPE
) -> str:
    """Runs a command, and returns its output. Raises CommandFailed unless it exits with `code`."""
    if instance.in_containers or "RUCIO_CONFIG" not in environment:  # a reader must work without any
        done = subprocess.run(
            command, env=environment, stdout=subprocess.PIPE, stderr=stderr, text=True, timeout=COMMAND_TIMEOUT_S
        )
    else:
        done = fork_server.run(command, environment, stderr, COMMAND_TIMEOUT_S)
    if done.returncode != code:
        what = " ".join(command).replace(f"{sys.executable} -m ", "").replace(RUCIO, "rucio")
        output = done.stdout + (done.stderr or "")
        raise CommandFailed(f"{instance.name}: '{what}' ended with code {done.returncode}:\n{output}")
    return done.stdout


def suspend(instance: RucioInstance, release: Release) -> None:
    """Suspends a public release."""
    rucio(instance, "opendata", "did", "update", "--state", "suspended", release.did)


def download(instance: RucioInstance, release: Release) -> None:
    """Downloads `release` at `instance`."""
    rucio(instance, "download", "--dir", str(instance.home / "downloaded"), release.did)


def downloaded(instance: RucioInstance, release: Release) -> list[Path]:
    """Returns the files of `release` that were downloaded at `instance`."""
    return sorted((instance.home / "downloaded" / release.record).iterdir())


def on_disk(instance: RucioInstance, release: Release) -> list[Path]:
    """Returns the files of `release` that are in the storage of `instance`."""
    names = {Path(name).name for name in release.files}
    return [path for path in (instance.storage / lent_rse(instance)).rglob("*") if path.name in names]


def stored(instance: RucioInstance, release: Release) -> dict[str, str]:
    """Returns the SHA-256 of the files of `release` in the storage of `instance`, by name."""
    by_name: dict[str, str] = {}
    for path in on_disk(instance, release):
        with suppress(FileNotFoundError):  # a transfer deletes its destination first
            by_name.update(digests([path]))
    return by_name


def digests(paths: Iterable[Path]) -> dict[str, str]:
    """Returns the SHA-256 of files by name."""
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in paths}
