"""Reads from the source what Python does not retain at run time."""

from __future__ import annotations

import ast
import inspect
from functools import cache
from importlib import import_module


@cache
def statements(module: str) -> list[ast.stmt]:
    return ast.parse(inspect.getsource(import_module(module))).body


def attribute_docstrings(body: list[ast.stmt]) -> dict[str, str]:
    """Returns the strings that follow assignments, by the assigned name."""
    found = {}
    for statement, following in zip(body, body[1:]):
        if not (isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)):
            continue
        if isinstance(statement, ast.Assign):
            found[ast.unparse(statement.targets[0])] = str(following.value.value)
        elif isinstance(statement, ast.AnnAssign):
            found[ast.unparse(statement.target)] = str(following.value.value)
    return found
