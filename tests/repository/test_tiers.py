"""Tests that each test is in exactly one tier, and that a target runs each tier."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from tests.support.plugins.tiers import ROOT, SYSTEM_FOLDERS, TIERS, tier_of

NAMED_BY_A_RULE = "test_who_was_granted_a_scope_writes_in_it_until_it_is_revoked"
WITH_ANY_MARKERS = f"""
import itertools, pytest
markers = [getattr(pytest.mark, tier) for tier in {TIERS}]
choices = [chosen for count in range(3) for chosen in itertools.permutations(markers, count)]
@pytest.mark.parametrize("case", [pytest.param(number, marks=marks) for number, marks in enumerate(choices)])
def test_marked(case): pass
"""


@pytest.mark.parametrize(
    ("folder", "function", "markers", "tier"),
    [
        ("property", "test_any", [], "quick"),
        ("a_new_folder", "test_any", ["postgres"], "quick"),
        ("integration", "test_any", [], "system"),
        ("integration", "test_any", ["quick"], "quick"),
        ("unit", "test_any", ["system"], "system"),
        ("bridge", "test_any", ["quick", "system"], "quick"),
        ("integration", NAMED_BY_A_RULE, ["system"], "quick"),
        ("bridge", NAMED_BY_A_RULE, ["quick", "long"], "long"),
        ("unit", "test_any", ["long", "installation"], "installation"),
        ("containers", "test_any", ["long"], "containers"),
    ],
)
def test_folder_name_and_markers_decide_the_tier(folder, function, markers, tier):
    assert tier_of(folder, function, markers) == tier


def test_the_system_folders_exist():
    assert [folder for folder in SYSTEM_FOLDERS if not (ROOT / "tests" / folder).is_dir()] == []


def passed(directory, *options, **variables):
    """Runs pytest, and returns the tests that have passed."""
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-rp", "--import-mode=importlib", *options]
    done = subprocess.run(command, cwd=directory, env={**environment, **variables}, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return sorted(re.findall(r"^PASSED (\S+)", done.stdout, re.MULTILINE))


@pytest.mark.system
def test_the_tiers_together_run_each_test_once(tmp_path):
    for folder in ("unit", "integration"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "test_some.py").write_text(WITH_ANY_MARKERS)
    plugin = ("-p", "tests.support.plugins.tiers")
    quick, system, long, installation, containers = (passed(tmp_path, *plugin, f"--tier={tier}") for tier in TIERS)
    assert sorted(quick + system + long + installation + containers) == passed(tmp_path)
    assert "unit/test_some.py::test_marked[0]" in quick and "integration/test_some.py::test_marked[0]" in system
    assert passed(tmp_path, *plugin, NSYNC_LONG="1") == sorted(quick + system + long)


@pytest.mark.parametrize(
    ("target", "words"),
    [
        ("test", "--tier=quick"),
        ("test-system", "--tier=system"),
        ("test-long", "NSYNC_LONG=1"),
        ("test-installation", "--tier=installation"),
        ("test-containers", "--tier=containers"),
    ],
)
def test_a_target_runs_each_tier(target, words):
    assert re.search(rf"^{target}:.*\n\t.*{words}", (ROOT / "Makefile").read_text(), re.MULTILINE)


def test_continuous_integration_requires_both_tiers_and_the_oldest_python():
    targets = re.findall(r"^make (\S+)", (ROOT / ".ci/run").read_text(), re.MULTILINE)
    assert {"test", "test-system", "test-oldest"} <= set(targets)
