"""Lists what a released commit offers, in the file that test_surface.py checks.

    python -m tests.compatibility.make COMMIT

It copies this folder into the files of that commit, and runs `test_write` there. So each line comes
from the released code.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import nsync

HERE = Path(__file__).parent
SURFACE = HERE / "surface.txt"


def entry_points(root: Path) -> list[str]:
    """Returns the programs and the SQL dialect that the package installs."""
    text = (root / "pyproject.toml").read_text(encoding="utf-8")
    return [f"entry point {name}" for name in re.findall(r'(?m)^"?([\w.-]+)"? = "nsync\.[\w.]+:\w+"', text)]


def pinned(name: str) -> list[str]:
    """Returns the lines of one section."""
    return SURFACE.read_text(encoding="utf-8").partition(f"\n## {name}\n")[2].partition("\n## ")[0].splitlines()


def section(name: str, lines: Iterable[str]) -> str:
    """Returns a part of the file. A key that has a line about its type needs no other."""
    found = set(lines)
    typed = {line.rpartition(" is ")[0] for line in found if line.startswith("json ")}
    return "\n".join([f"\n## {name}", *sorted(found - typed), ""])


def test_write(template_database: Path, postgres_server: Any, rucio_on_postgres: str, tmp_path: Path) -> None:
    from tests.compatibility import curating, declared, observed, rest  # `main` has not configured Rucio

    root = HERE.parents[1]
    assert Path(nsync.__file__).is_relative_to(root), "the nsync of the commit is imported"
    commit = os.environ["NSYNC_COMMIT"]
    (directory := tmp_path / "curators").mkdir()
    with postgres_server.database(template=rucio_on_postgres) as url:
        curators = curating.curators(template_database, url, directory)
    parts = (
        f"# What nsync {nsync.__version__} has made public (docs/compatibility.md). Do not edit it.\n",
        f"# Written by: python -m tests.compatibility.make {commit}\n",
        section("python", declared.python_lines(root)),
        section("commands", [*declared.program_lines(), *entry_points(root)]),
        section("rest", rest.rest_lines(root)),
        section("operators", observed.operators(template_database, tmp_path)),
        section("users", observed.users(tmp_path)),
        section("curators", curators),
        section("demo", observed.demo(tmp_path, os.environ)),
    )
    Path(os.environ["NSYNC_SURFACE"]).write_text("".join(parts), encoding="utf-8")


def main(commit: str) -> int:
    from tests import conftest  # first, because it configures Rucio
    from tests.support import released

    root = released.source(commit)
    shutil.copytree(HERE, root / "tests" / HERE.name, dirs_exist_ok=True)
    environment = {**released.environment_of(commit), "NSYNC_COMMIT": commit, "NSYNC_SURFACE": str(SURFACE)}
    command = [sys.executable, "-m", "pytest", "--tb=short", "--timeout=900", f"tests/{HERE.name}/make.py"]
    code = subprocess.run(command, cwd=root, env=environment).returncode
    conftest.pytest_sessionfinish()
    return code


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
