"""Tests that nsync gives its session to each function of Rucio that takes one.

Without it, Rucio opens a transaction on its own engine. That one does not see what nsync's has
written, can wait for its locks, and has no time-outs. Rucio is also making the argument mandatory.
"""

from __future__ import annotations

import ast
import inspect
import pkgutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Optional

import pytest

SOURCE = Path(__file__).parents[2] / "src" / "nsync"

EXEMPT = ("client/", "testbed/programs/")
"""The client has no database, and these programs do Rucio's own work in a testbed."""
RUCIO_DAEMON = "follower"
"""It is one of Rucio's daemons, and begins its transactions as they do."""
GETS_IT_LATER = {"partial(get_rse_attribute, use_cache=False)"}
"""Functions that Rucio itself calls, with the session that it got from nsync."""
ON_RUCIOS_ENGINE = ("db_session", "get_session", "get_maker", "read_session", "stream_session", "transactional_session")


def imported_names(tree: ast.AST) -> dict[str, str]:
    """Returns what each name stands for that is imported from Rucio, also within a function."""
    names = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom):
            names.update({alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names})
        elif isinstance(node, ast.Import):
            names.update({alias.asname: alias.name for alias in node.names if alias.asname}, rucio="rucio")
    return {name: path for name, path in names.items() if path.partition(".")[0] == "rucio"}


def resolved(node: ast.expr, names: dict[str, str]) -> Optional[Any]:
    first, dot, rest = ast.unparse(node).partition(".")
    if first not in names:
        return None
    try:
        return pkgutil.resolve_name(f"{names[first]}{dot}{rest}")
    except (AttributeError, ImportError, ValueError):  # of another release, or no plain name
        return None


def lacks_session(function: Any, arguments: list[ast.expr], keywords: list[ast.keyword]) -> bool:
    if not inspect.isfunction(function):
        return False
    if function.__name__ in ON_RUCIOS_ENGINE:
        return True
    parameters = list(inspect.signature(function).parameters)
    given = {keyword.arg: ast.unparse(keyword.value) for keyword in keywords}
    given.update(zip(parameters, map(ast.unparse, arguments)))
    reads_only_the_file = given.get("check_config_table") == "False"
    return "session" in parameters and given.get("session", "None") == "None" and not reads_only_the_file


def calls_without_session(source: str) -> Iterator[ast.Call]:
    tree = ast.parse(source)
    names = imported_names(tree)
    for call in ast.walk(tree):
        if names and isinstance(call, ast.Call):
            function, arguments = call.func, call.args
            if ast.unparse(function) in ("partial", "map"):
                function, *arguments = arguments
            if lacks_session(resolved(function, names), arguments, call.keywords):
                yield call


def test_each_call_of_rucio_passes_a_session() -> None:
    found = [
        f"{path.relative_to(SOURCE)}:{call.lineno}: {ast.unparse(call)}"
        for path in sorted(SOURCE.rglob("*.py"))
        if not path.relative_to(SOURCE).as_posix().startswith(EXEMPT)
        for call in calls_without_session(path.read_text(encoding="utf-8"))
        if ast.unparse(call) not in GETS_IT_LATER
        and not (path.parent.name == RUCIO_DAEMON and ast.unparse(call.func) == "db_session")
    ]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("from rucio.core.rse import get_rse_id\nget_rse_id('DISK')", True),
        ("from rucio.core.rse import get_rse_id\nget_rse_id('DISK', session=None)", True),
        ("from rucio.core.rse import get_rse_id\nget_rse_id('DISK', session=own)", False),
        ("def f():\n from rucio.core import rse as core\n return partial(core.get_rse_id, 'DISK')", True),
        ("import rucio.core.rse\nrucio.core.rse.get_rse_id('DISK')", True),
        ("from rucio.common.config import config_get\nconfig_get('a', 'b')", True),
        ("from rucio.common.config import config_get\nconfig_get('a', 'b', check_config_table=False)", False),
        ("from rucio.db.sqla.session import db_session\ndb_session(READ)", True),
    ],
)
def test_a_call_without_a_session_is_found(source: str, is_found: bool) -> None:
    assert bool(list(calls_without_session(source))) == is_found
