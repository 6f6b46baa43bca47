"""Installs other releases of Rucio, each once, into folders below the virtual environment.

A process runs such a release if its folder is PYTHONPATH.
"""

from __future__ import annotations

import fcntl
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.programs import venvs

FOLDER = Path(sys.prefix) / "rucios"


def installed(release: str, with_dependencies: bool = False) -> Path:
    """Returns the folder of a release. `with_dependencies`: it also has the newest packages that
    this release allows, which takes a minute more."""
    wanted = [f"rucio[postgresql]=={release}"] if with_dependencies else ["--no-deps", f"rucio=={release}"]
    name = f"{release}-{'whole' if with_dependencies else 'alone'}"
    return made_once(name, lambda part: _pip("install", "--no-compile", "--target", str(part), *wanted))


def newest() -> str:
    """Returns the newest release in the package index, which may be a release candidate."""
    report = _pip("install", "--dry-run", "--pre", "--no-deps", "--ignore-installed", "--report", "-", "rucio")
    (found,) = json.loads(report)["install"]
    return str(found["metadata"]["version"])


def own_python(release: str) -> Path:
    """Returns the interpreter of a virtual environment that has a release and gunicorn, and no
    nsync. Its programs must be started with `-m`, since it was moved."""

    def make(part: Path) -> None:
        venvs.run(sys.executable, "-m", "venv", "--without-pip", part)
        _pip("--python", str(part), "install", "--no-compile", f"rucio[postgresql]=={release}", "gunicorn")

    return made_once(f"{release}-venv", make) / "bin" / "python"


def made_once(name: str, make: Callable[[Path], object]) -> Path:
    """Returns a folder that all processes of the tests share. The first one calls `make`."""
    FOLDER.mkdir(exist_ok=True)
    with (FOLDER / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (FOLDER / name).exists():
            part = FOLDER / f"{name}.part"
            shutil.rmtree(part, ignore_errors=True)
            make(part)
            part.rename(FOLDER / name)
    return FOLDER / name


def _pip(*arguments: str) -> str:
    done = subprocess.run([sys.executable, "-m", "pip", "--quiet", *arguments], capture_output=True, text=True)
    if missing := re.search(r"No matching distribution found for (rucio==\S+)", done.stderr):
        pytest.skip(f"the package index has no {missing[1]} for this Python")
    assert done.returncode == 0, f"pip {' '.join(arguments)} has failed:\n{done.stdout}{done.stderr}"
    return done.stdout
