"""Reads and writes the file of results. It says of each family where and at which commit it ran."""

from __future__ import annotations

import json
import os
import platform
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple, Optional

from benchmarks.results import Row

FILE = "benchmarks/recorded.json"
CODE = ("src", "benchmarks", "tests/support", "pyproject.toml", "constraints.txt", f":!{FILE}")
"""Names for git all that a figure depends on. A commit of results or pages does not end a run."""


class UnknownCode(Exception):
    """Says that no commit names the code that is measured."""


class Run(NamedTuple):
    """Holds what the families of one run have in common."""

    commit: str
    machine: str
    entries: int


class Result(NamedTuple):
    """Holds the rows of a family. `load` is the machine's at the start, if that is known."""

    run: Run
    load: Optional[float]
    rows: Sequence[Row]


def read(root: Path) -> dict[str, Result]:
    """Returns the results of the families that were measured."""
    found = json.loads((root / FILE).read_text(encoding="utf-8"))
    return {family: _result(**one) for family, one in found.items()}


def _result(load: Optional[float], rows: dict[str, Any], **run: Any) -> Result:
    return Result(Run(**run), load, [Row(name, **row) for name, row in rows.items()])


def save(root: Path, family: str, result: Result) -> None:
    """Replaces the result of one family."""
    found = {
        name: {**one.run._asdict(), "load": one.load, "rows": {row.name: _stored(row) for row in one.rows}}
        for name, one in {**read(root), family: result}.items()
    }
    (root / FILE).write_text(json.dumps(found, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")


def _stored(row: Row) -> dict[str, Any]:
    figures = {name: _short(value) for name, value in row.figures.items()}
    return {"value": _short(row.value), "what": row.what, **({"figures": figures} if figures else {})}


def _short(value: float) -> float:
    return value if isinstance(value, int) else float(f"{value:.5g}")


def this_run(root: Path, entries: int) -> Run:
    """Describes a run of the code in `root`, by the last commit that changed it. Raises
    UnknownCode."""
    if changed := _git(root, "status", "--porcelain"):
        raise UnknownCode(f"a recorded figure names its commit, so commit these changes first:\n{changed}")
    memory_gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / (1 << 30)
    machine = f"{_processor()}, {os.cpu_count()} CPUs, {memory_gib:.0f} GiB, Python {platform.python_version()}"
    return Run(_git(root, "log", "-1", "--format=%H")[:8], machine, entries)


def _git(root: Path, *arguments: str) -> str:
    done = subprocess.run(["git", *arguments, "--", *CODE], cwd=root, capture_output=True, text=True, check=False)
    if done.returncode:
        raise UnknownCode(f"a recorded figure names its commit, but git says: {done.stderr.strip()}")
    return done.stdout.rstrip()


def _processor() -> str:
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    return next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), platform.machine())
