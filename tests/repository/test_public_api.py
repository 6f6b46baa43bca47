"""Tests of the names that the package `nsync` exports: all of them exist, are sorted, and import no
heavy library."""

from __future__ import annotations

import ast
import builtins
import re
import subprocess
import sys
import typing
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
    assert names == sorted(set(names))
    assert dir(nsync) == names
    assert [name for name in names if not hasattr(nsync, name)] == []
    module = ast.parse(Path(nsync.__file__).read_text(encoding="utf-8"))
    known = next(node for node in module.body if isinstance(node, ast.If))
    declared = {alias.name for node in known.body if isinstance(node, ast.ImportFrom) for alias in node.names}
    assert declared | {"__version__"} == set(names), "type checkers see exactly the exported names"


def test_every_type_in_a_public_signature_is_in_the_reference() -> None:
    page = (SOURCE.parents[1] / "docs/reference/api.md").read_text(encoding="utf-8")
    signatures = re.findall(r"```python\n(.*?)```", page, re.DOTALL) + re.findall(r"^\| `\w+` \| `(.*?)`", page, re.M)
    without_values = re.sub(r"'[^']*'|= [A-Z_]+\b", "", "\n".join(signatures))
    used = set(re.findall(r"\b_?[A-Z]\w+", without_values))
    described = set(re.findall(r"^### `(\w+)`", page, re.M))
    of_others = {"Path", "PathLike", "Row", "SSLContext", "Session", *dir(builtins), *dir(typing)}
    assert len(used) > 60
    assert used - described - of_others == set()


PROGRAM = """
import nsync, nsync.client
namespace: nsync.Namespace
said: list[nsync.Said] = [nsync.dataset("a:b"), nsync.remove("a:c"), nsync.opendata("a:b", "PUBLIC")]
namespace.publish(said)
nsync.SigningKey.load("lab.key").save("copy.key")
async def follow() -> None:
    async for change in namespace.changes():
        change.curser  # wrong
nsync.datset("a:b")  # wrong
nsync.daemon.runn()  # wrong
nsync.client.Raeder  # wrong
namespace.get("a:b").size  # wrong
namespace.publish(nsync.Assert(nsync.Attribute(nsync.Did("a", "b"), "doi"), "10.5072/b"))
"a:b" in namespace.withdrawn(["a:b"]) or namespace.explain("a:b").key == "a:b"
namespace["a:b"].opendata == "public"  # wrong
namespace["a:b"].did_type == "file"  # wrong
next(namespace.replicas("a:b")).state == "available"  # wrong
reader = nsync.client.Reader()
for hit in reader.search("muon"):
    namespace.get(hit), [file["path"] for file in reader.files(hit)]
    hit["titel"]  # wrong
    reader.record(hit)["state"] == "public"  # wrong
"""


@pytest.mark.long
@pytest.mark.system
def test_mypy_finds_the_mistakes_of_a_program(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "mypy", "--follow-imports=silent", str(tmp_path / "program.py")]
    found = subprocess.run(command, cwd=SOURCE.parents[1], capture_output=True, text=True, check=False).stdout
    wrong = [number for number, line in enumerate(PROGRAM.split("\n"), 1) if line.endswith("# wrong")]
    assert [int(number) for number in re.findall(r"program.py:(\d+): error", found)] == wrong, found


def test_every_module_says_what_it_is_for() -> None:
    silent = [
        _module(path)
        for path in sorted(SOURCE.rglob("*.py"))
        if path.stat().st_size and not ast.get_docstring(ast.parse(path.read_text(encoding="utf-8")))
    ]
    assert silent == []
