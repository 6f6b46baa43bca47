"""Tests of the rules for readable source code that a program can check."""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import nsync

SOURCE = Path(nsync.__file__).parent
ROOT = Path(__file__).parents[2]
MODULES_MAX = 12


def _types(path: Path) -> Iterator[str]:
    """Yields the names of the classes and of the type aliases in a module."""
    for node in ast.parse(path.read_text(encoding="utf-8")).body:
        if isinstance(node, ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name):
            name = node.targets[0].id
            if name[0].isupper() and not name.isupper():
                yield name


def test_a_type_name_means_one_thing() -> None:
    where = defaultdict(list)
    for path in sorted(SOURCE.rglob("*.py")):
        for name in _types(path):
            where[name].append(str(path.relative_to(SOURCE)))
    assert {name: paths for name, paths in where.items() if len(paths) > 1} == {}


def test_a_folder_can_be_read_at_a_glance() -> None:
    folders = [SOURCE, *(path for path in SOURCE.rglob("*") if path.is_dir() and path.name != "__pycache__")]
    modules = {str(folder.relative_to(SOURCE)): {path.stem for path in folder.glob("*.py")} for folder in folders}
    assert {name: its for name, its in modules.items() if len(its - {"__init__", "__main__"}) > MODULES_MAX} == {}


def test_examples_import_only_the_package_nsync() -> None:
    for path in sorted((ROOT / "examples").glob("*.py")):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("nsync"):
                assert node.module == "nsync", f"{path.name} imports {node.module}"
