"""Tests that each transaction which gives way to Rucio is repeated (ADR 49)."""

import ast
import re
from pathlib import Path

SOURCE = Path(__file__).parents[2] / "src" / "nsync"
BEGINS = re.compile(r"(?:database|bridge)\.(?:writing(?:_known)?_rucio|writing|importing|previewing)\(")
NOT_BESIDE_RUCIO = ("library", "namespace.py")
"""Their `database` is that of the library, which writes no row of Rucio."""

REPEATED_BY_THE_CALLER = {
    "importing/writer/importer.py": {"_try"},
    "preservation/verify/repair.py": {"_decide"},
    "rucio_bridge/outgoing/grants/upkeep.py": {"step"},
    "rucio_bridge/withdrawal/withdrawing.py": {"first_part", "next_part"},
    "rucio_bridge/outgoing/publisher.py": {"without_overwriting"},
    "rucio_bridge/node/worker.py": {"_report_failures"},  # after the next try of the changeset
}
REPEATED_AS_A_JOB = "node"
"""A job of the node runs again after any error."""


def test_each_function_that_begins_to_write_is_retried() -> None:
    found: dict[str, set[str]] = {}
    for path in SOURCE.rglob("*.py"):
        name, text = path.relative_to(SOURCE), path.read_text(encoding="utf-8")
        if name.parts[0] in (*NOT_BESIDE_RUCIO, REPEATED_AS_A_JOB) or not BEGINS.search(text):
            continue
        functions = [node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.FunctionDef)]
        for begin in BEGINS.finditer(text):
            line = text.count("\n", 0, begin.start()) + 1
            *_, innermost = (one for one in functions if one.lineno <= line <= (one.end_lineno or 0))
            if "retried" not in map(ast.unparse, innermost.decorator_list):
                found.setdefault(name.as_posix(), set()).add(innermost.name)
    assert found == REPEATED_BY_THE_CALLER, "add @retried: the transaction fails if a lock is not free within a moment"
