"""Tests that each test is in exactly one tier, and that a target runs each tier."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from tests.support.plugins.tiers import QUICK_PATHS, ROOT, TIERS, tier_of

WITH_ANY_MARKERS = f"""
import itertools, pytest
markers = [getattr(pytest.mark, tier) for tier in {TIERS}]
choices = [chosen for count in range(3) for chosen in itertools.permutations(markers, count)]
@pytest.mark.parametrize("case", [pytest.param(number, marks=marks) for number, marks in enumerate(choices)])
def test_marked(case): pass
"""


@pytest.mark.parametrize(
    ("path", "shows_a_rule", "markers", "tier"),
    [
        ("property/test_a.py", False, [], "quick"),
        ("a_new_folder/test_a.py", False, ["postgres"], "system"),
        ("integration/test_a.py", False, ["quick"], "quick"),
        ("unit/core/test_a.py", False, ["system"], "system"),
        ("bridge/test_a.py", False, ["quick", "system"], "quick"),
        ("integration/test_a.py", True, ["system"], "quick"),
        ("bridge/test_a.py", True, ["quick", "long"], "long"),
        ("unit/test_a.py", False, ["long", "installation"], "installation"),
        ("containers/test_a.py", False, ["long"], "containers"),
    ],
)
def test_path_rules_and_markers_decide_the_tier(path, shows_a_rule, markers, tier):
    assert tier_of(path, shows_a_rule, markers) == tier


def test_the_quick_paths_exist():
    assert [path for path in QUICK_PATHS if not (ROOT / "tests" / path).exists()] == []


def passed(directory, *options, **variables):
    """Runs pytest, and returns the tests that have passed."""
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-rp", "--import-mode=importlib", *options]
    done = subprocess.run(command, cwd=directory, env={**environment, **variables}, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return sorted(re.findall(r"^PASSED (\S+)", done.stdout, re.MULTILINE))


@pytest.mark.system
def test_the_tiers_together_run_each_test_once(tmp_path):
    for folder in ("property", "integration"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "test_some.py").write_text(WITH_ANY_MARKERS)
    plugin = ("-p", "tests.support.plugins.tiers")
    quick, system, long, installation, containers = (passed(tmp_path, *plugin, f"--tier={tier}") for tier in TIERS)
    assert sorted(quick + system + long + installation + containers) == passed(tmp_path)
    assert "property/test_some.py::test_marked[0]" in quick
    assert "integration/test_some.py::test_marked[0]" in system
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


def test_workflows_call_only_targets_and_these_name_files_that_exist():
    workflows = "".join(path.read_text() for path in ROOT.glob(".github/workflows/*.yml"))
    assert re.findall(r"run:.*\b(?:pytest|pipx?|python -m)\b.*", workflows) == []
    calls = " ".join(re.findall(r'(?:run:|&&|") make (.*)', workflows))
    targets = set(re.findall(r"(?<![\w.=/-])[a-z][a-z-]+(?![\w.-])", calls)) - {"schedule"}
    assert {"audit", "ci", "test-long", "test-readers"} <= targets
    commands = subprocess.run(["make", "--dry-run", *targets], cwd=ROOT, capture_output=True, text=True, check=True)
    assert [path for path in re.findall(r"\btests/[\w/.]+", commands.stdout) if not (ROOT / path).exists()] == []
