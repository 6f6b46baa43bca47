"""Decides how often a test tries what could be tried for ever.

Usually it tries a sample. With the variable NSYNC_LONG it tries the full number. Both are the same
cases in each run. With NSYNC_RANDOM, Hypothesis draws the full number of new examples.

`times` gives a size within a test, which then runs in both tiers. `sampled` and `seeds` give the
parameters of a test, each of which runs in one tier. The marker `sample` does that by the ids of
the cases, for a test with several parameters.
"""

from __future__ import annotations

import ast
import os
from collections import defaultdict
from collections.abc import Collection, Generator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from hypothesis import is_hypothesis_test, settings
from hypothesis.internal.conjecture import providers

RANDOM = "NSYNC_RANDOM" in os.environ
LONG = RANDOM or "NSYNC_LONG" in os.environ
LONG_TEST_S_MAX = 1800
"""The limit of a test with full numbers that has none of its own. The usual one is for a sample."""


def times(sample: int, full: int) -> int:
    """Returns how often to try something: `sample` times, or `full` times in a long run."""
    return full if LONG else sample


def sampled(sample: Collection[object], full: Collection[object]) -> list[object]:
    """Returns `full` as the values of a parameter. Those outside `sample` are in the long tier."""
    if unknown := [value for value in sample if value not in full]:
        raise ValueError(f"the sample has values that are no cases: {unknown}")
    return [value if value in sample else pytest.param(value, marks=pytest.mark.long) for value in full]


def seeds(sample: int, full: int, first: int = 0) -> list[object]:
    """Returns `full` seeds as the values of a parameter. All but `sample` are in the long tier."""
    return sampled(range(first, first + sample), range(first, first + full))


def grows(test: pytest.Function) -> bool:
    """Tells whether a test does more with full numbers than as a sample."""
    names = {test.cls.__name__ if test.cls else test.originalname, *test.fixturenames}
    return is_hypothesis_test(test.obj) or bool(names & _users_of_times(test.path))


@cache
def _users_of_times(path: Path) -> set[str]:
    """Returns the functions, classes and constants of a file that use `times`, directly or through
    one another. Only files of tests may import it, so no other file needs to be read."""
    users_by_name = defaultdict(set)
    for statement in ast.parse(path.read_text(encoding="utf-8")).body:
        for name in _names_in(statement):
            users_by_name[name] |= _defined_by(statement)
    found, new = set(), users_by_name["times"]
    while new:
        found |= new
        new = {user for name in new for user in users_by_name[name]} - found
    return found


def _defined_by(statement: ast.stmt) -> set[str]:
    if isinstance(statement, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)):
        return {statement.name}
    targets = [node for node in ast.walk(statement) if isinstance(getattr(node, "ctx", None), ast.Store)]
    return {name for target in targets for name in _names_in(target)}


def _names_in(tree: ast.AST) -> set[str]:
    return {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}


settings.register_profile(
    "nsync",
    deadline=None,
    max_examples=times(10, 200),
    derandomize=not RANDOM,
    database=None,
    print_blob=True,
    report_multiple_bugs=False,
)
settings.load_profile("nsync")
if not RANDOM:
    # Hypothesis also draws the constants of all imported modules. The examples would then change
    # with any change of the source, and with the tests that the process has run before.
    providers._get_local_constants = providers.Constants


def pytest_report_header() -> str:
    if RANDOM:
        return "new random examples; add each one that fails as a fixed case"
    return "full numbers" if LONG else "a sample; 'make test-long' takes full numbers"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Prints what tests have recorded as `played`: how many of their random cases met what."""
    for report in terminalreporter.getreports("passed"):
        for name, text in report.user_properties:
            if name == "played":
                terminalreporter.line(text)


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, Any, Any]:
    """Puts a case into the long tier, unless the marker `sample` names the end of its id."""
    made = yield
    cases = [case for case in made if isinstance(case, pytest.Function)] if isinstance(made, list) else []
    if cases and (sample := cases[0].get_closest_marker("sample")):
        for name in sample.args:
            if not any(case.callspec.id.endswith(name) for case in cases):
                raise ValueError(f"{cases[0].originalname} has no case {name!r} for its sample")
        for case in cases:
            if not case.callspec.id.endswith(sample.args):
                case.add_marker(pytest.mark.long)
    return made


def pytest_itemcollected(item: pytest.Item) -> None:
    if LONG and not item.get_closest_marker("timeout"):
        item.add_marker(pytest.mark.timeout(LONG_TEST_S_MAX))
