"""Installs other releases of Rucio, each once, into folders below the virtual environment.

A process runs such a release if its folder is PYTHONPATH.
"""

from __future__ import annotations

import fcntl
import shutil
import subprocess
import sys
from pathlib import Path

FOLDER = Path(sys.prefix) / "rucios"


def installed(release: str, with_dependencies: bool = False) -> Path:
    """Returns the folder of a release. `with_dependencies`: it also has the newest packages that
    this release allows, which takes a minute more."""
    folder = FOLDER / f"{release}-{'whole' if with_dependencies else 'alone'}"
    FOLDER.mkdir(exist_ok=True)
    with (FOLDER / f"{folder.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            part = FOLDER / f"{folder.name}.part"
            shutil.rmtree(part, ignore_errors=True)
            pip = (sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--target", str(part))
            wanted = [f"rucio[postgresql]=={release}"] if with_dependencies else ["--no-deps", f"rucio=={release}"]
            done = subprocess.run([*pip, *wanted], capture_output=True, text=True)
            assert done.returncode == 0, f"Rucio {release} cannot be installed:\n{done.stdout}{done.stderr}"
            part.rename(folder)
    return folder
