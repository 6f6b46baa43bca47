"""Makes virtual environments with packages from a package index, and runs their programs."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[3]


def clean() -> dict[str, str]:
    """Returns the environment without variables that lead another interpreter to the packages of
    this one, to the files of this Rucio, or to the long run."""
    ours = ("PYTHON", "PYTEST_ADDOPTS", "VIRTUAL_ENV", "RUCIO", "NSYNC_LONG")
    return {name: value for name, value in os.environ.items() if not name.startswith(ours)}


def run(*command: object, cwd: Path = ROOT, timeout: int = 560) -> str:
    done = subprocess.run([*map(str, command)], cwd=cwd, env=clean(), capture_output=True, text=True, timeout=timeout)
    assert done.returncode == 0, f"{' '.join(map(str, command))}\n{done.stdout[-6000:]}\n{done.stderr[-3000:]}"
    return done.stdout


def fresh(python: str, directory: Path, *packages: str) -> Path:
    """Makes a virtual environment with `packages`. Returns its interpreter."""
    run(python, "-m", "venv", directory)
    inside = directory / "bin" / "python"
    run(inside, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-compile", *packages)
    return inside
