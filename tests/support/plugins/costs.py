"""Measures the processor time of each test, with all its child processes: a plugin of pytest.

With `--costs=FILE`, the file gets one line of JSON for each test, and the run ends with a list of
the tests above the budget. No test fails for its cost. The set-up of a fixture that several tests
share is counted apart. A process that has left its parent, as a detached testbed, is not counted.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

BUDGET_CPU_S = 4
"""What a test of the system tier may cost (docs/developer/testing.md)."""


def used_cpu_s() -> float:
    """Returns the processor time of this process and of its descendants, running or ended."""
    import psutil  # the tests of the core run without it

    total_s, this = 0.0, psutil.Process()
    for process in [this, *this.children(recursive=True)]:
        with suppress(psutil.NoSuchProcess):
            used = process.cpu_times()
            total_s += used.user + used.system + used.children_user + used.children_system
    return total_s


# ---- the hooks of pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--costs", type=Path, metavar="FILE", help="write the processor time of each test to this file")


def pytest_configure(config: pytest.Config) -> None:
    if path := config.getoption("costs"):
        if not hasattr(config, "workerinput"):
            path.write_text("")
        config.pluginmanager.register(_Meter(path.resolve()))


class _Meter:
    """Appends the costs to the file, in each process that runs tests."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.counted_s = 0.0
        self.fixtures_s: Counter[str] = Counter()

    def pytest_collection_finish(self) -> None:
        self.counted_s = used_cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[Any]) -> Generator[None, Any, Any]:
        if fixturedef.scope == "function":
            return (yield)
        # A fixture may request another, whose time must not count twice.
        before_s = used_cpu_s() - sum(self.fixtures_s.values())
        try:
            return (yield)
        finally:
            self.fixtures_s[fixturedef.argname] += used_cpu_s() - sum(self.fixtures_s.values()) - before_s

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, Any, Any]:
        self.fixtures_s.clear()
        before_s, began_s = self.counted_s, time.monotonic()
        result = yield
        self.counted_s = used_cpu_s()
        cost = {
            "test": item.nodeid,
            "cpu_s": round(self.counted_s - before_s - sum(self.fixtures_s.values()), 2),
            "fixtures_cpu_s": {name: round(cpu_s, 2) for name, cpu_s in self.fixtures_s.items()},
            "elapsed_s": round(time.monotonic() - began_s, 2),
        }
        with self.path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(cost) + "\n")
        return result

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        costs_s: Counter[str] = Counter()
        for line in self.path.read_text(encoding="utf-8").splitlines():
            cost = json.loads(line)
            costs_s[cost["test"]] = cost["cpu_s"]
            costs_s[f"{cost['test'].partition('::')[0]} (shared fixtures)"] += sum(cost["fixtures_cpu_s"].values())
        terminalreporter.section(f"{sum(costs_s.values()):.0f} CPU s in all; above {BUDGET_CPU_S} CPU s")
        for name, cpu_s in costs_s.most_common():
            if cpu_s > BUDGET_CPU_S:
                terminalreporter.line(f"{cpu_s:6.1f} {name}")
