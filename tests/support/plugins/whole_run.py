"""Lets no test be left out unnoticed: a plugin of pytest.

The last line of a run says how many tests were skipped, and how to get the programs that they need
(tests.support.plugins.left_out). In continuous integration (the variable CI) each skip is a
failure. A run also fails if fewer tests ran than were collected, or if two have one id.
"""

from __future__ import annotations

import os
import re
from collections import Counter, defaultdict
from collections.abc import Generator, Sequence
from typing import Any, Union

import pytest

from nsync.testbed.programs.postgresql import NoServer

_NEEDS = re.compile(r"needs (?P<what>.+) \((?P<index>apt|conda-forge): (?P<package>.+)\)")
_INSTALL = {"apt": "apt install", "conda-forge": "micromamba install -c conda-forge"}

Report = Union[pytest.TestReport, pytest.CollectReport]


def last_line(reasons: Sequence[str]) -> str:
    """Says in one line what was left out for these reasons, and how to get it."""
    packages, others = defaultdict(set), set()
    for reason in reasons:
        if found := _NEEDS.fullmatch(reason):
            packages[found["index"]].update(found["package"].split())
        else:
            others.add(" ".join(reason.split()))
    commands = [f"'{_INSTALL[index]} {' '.join(sorted(names))}'" for index, names in sorted(packages.items())]
    ways = [f"get their programs with {' and '.join(commands)}"] if commands else []
    return f"{len(reasons)} tests were left out: {'; '.join([*ways, *sorted(others)])}"


# ---- the hooks of pytest


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(_Count())


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Refuses tests that have the same id. xdist would run only one of them."""
    if same := [name for name, count in Counter(item.nodeid for item in items).items() if count > 1]:
        raise pytest.UsageError(f"several tests have the id {same[0]}")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Generator[None, Any, Report]:
    report = yield
    if (
        call.excinfo is not None
        and call.excinfo.errisinstance(NoServer)
        and "install PostgreSQL" in str(call.excinfo.value)
    ):
        report.outcome, report.longrepr = "skipped", (str(item.path), 0, "needs PostgreSQL (apt: postgresql)")
    return _failed_in_ci(report)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, Any, Report]:
    return _failed_in_ci((yield))


def _failed_in_ci(report: Report) -> Report:
    if os.environ.get("CI") and _is_left_out(report):
        report.outcome, report.longrepr = "failed", f"in CI no test is left out, and this one was: {_reason(report)}"
    return report


def _is_left_out(report: Report) -> bool:
    return report.skipped and not hasattr(report, "wasxfail")


def _reason(report: Any) -> str:
    return str(report.longrepr[2]).removeprefix("Skipped: ")


class _Count:
    """Counts what has run, in the process that distributes the tests."""

    def __init__(self) -> None:
        self.ran = 0
        self.reasons: dict[str, str] = {}
        self.lines: list[str] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.ran += report.when == "setup"
        self.pytest_collectreport(report)

    def pytest_collectreport(self, report: Report) -> None:
        if _is_left_out(report):
            self.reasons[report.nodeid] = _reason(report)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self.reasons:
            self.lines.append(last_line(list(self.reasons.values())))
        if session.exitstatus == 0 and not session.config.option.collectonly and self.ran < session.testscollected:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED
            self.lines.append(f"FAILED: only {self.ran} of the {session.testscollected} collected tests have run")

    def pytest_unconfigure(self) -> None:
        for line in self.lines:
            print(line)
