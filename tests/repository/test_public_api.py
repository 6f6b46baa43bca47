"""Tests of the names that the package `nsync` exports: all of them exist, are sorted, and import no
heavy library."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path

import pytest

import nsync

SOURCE = Path(nsync.__file__).parent
HEAVY = ("sqlalchemy", "aiohttp", "nacl", "rucio", "alembic", "click", "rich", "prometheus_client", "zstandard")
PURE = (
    "nsync.crdt",
    "nsync.core.namespace.ops",
    "nsync.core.charter.permissions",
    "nsync.core.log.admission",
    "nsync.core.catalogue.derive",
)


def _module(path: Path) -> str:
    return ".".join(("nsync", *path.relative_to(SOURCE).with_suffix("").parts)).replace(".__init__", "")


@pytest.mark.parametrize("module", ["nsync", *PURE])
def test_importing_it_loads_none_of_the_heavy_libraries(module: str) -> None:
    code = f"import sys, {module}; print([m for m in {HEAVY!r} if m in sys.modules])"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "[]\n"


def test_all_is_sorted_complete_and_there() -> None:
    """That no released name is lost is tested in tests/compatibility/test_surface.py."""
    names = list(nsync.__all__)
    assert names == sorted(set(names)) and dir(nsync) == names
    assert [name for name in names if not hasattr(nsync, name)] == []
    module = ast.parse(Path(nsync.__file__).read_text(encoding="utf-8"))
    (known,) = [node for node in module.body if isinstance(node, ast.If)]
    declared = {alias.name for node in known.body if isinstance(node, ast.ImportFrom) for alias in node.names}
    assert declared | {"__version__"} == set(names), "type checkers see exactly the exported names"


def test_every_module_says_what_it_is_for() -> None:
    silent = [
        _module(path)
        for path in sorted(SOURCE.rglob("*.py"))
        if path.stat().st_size and not ast.get_docstring(ast.parse(path.read_text(encoding="utf-8")))
    ]
    assert silent == []
