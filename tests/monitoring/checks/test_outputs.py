"""Tests how the results of the checks are prepared for their outputs."""

from __future__ import annotations

import pytest

from nsync.instance.state import Problem
from nsync.monitoring.checks import outputs
from nsync.monitoring.checks.table import CHECKS
from nsync.rucio_access.host import release


def test_each_text_of_a_problem_has_the_commands_of_the_installed_rucio(monkeypatch: pytest.MonkeyPatch) -> None:
    def problem_with(command: str) -> Problem:
        return Problem("parked", f"{command}. {command}", command, finding=command, advice=command)

    monkeypatch.setattr(release, "installed", lambda: "40.0.0")
    check = CHECKS["parked"]
    adapted = outputs._for_installed_rucio({check: [problem_with("rucio rse attribute set")]})
    assert adapted == {check: [problem_with("rucio rse attribute add")]}
