"""Tests that each test is in exactly one tier, and that a target runs each tier."""

from __future__ import annotations

import ast
import json
import os
import re
import subprocess
import sys

import pytest

from tests.support.plugins.tiers import PARTS, ROOT, TIERS, part_of, tier_of

WITH_ANY_MARKERS = f"""
import itertools, pytest
markers = [getattr(pytest.mark, tier) for tier in {TIERS}]
choices = [chosen for count in range(3) for chosen in itertools.permutations(markers, count)]
@pytest.mark.parametrize("case", [pytest.param(number, marks=marks) for number, marks in enumerate(choices)])
def test_marked(case): pass
"""
WITH_SAMPLES = """
import pytest
from hypothesis import given, strategies
from tests.support.plugins.repetitions import seeds, times
FILES = times(1, 2)
def helper(): return FILES
@pytest.fixture
def filled(): return helper()
def test_fixed(): pass
def test_direct(): times(1, 2)
def test_by_helper(): helper()
def test_by_fixture(filled): pass
@given(strategies.none())
def test_drawn(value): pass
@pytest.mark.parametrize("seed", seeds(1, 2))
def test_seeded(seed): pass
"""
WITH_BUSY_CHILDREN = """
import pytest, subprocess, sys
BUSY = [sys.executable, "-c", "import time\\nwhile time.process_time() < 0.3: pass\\nprint(flush=True); input()"]
@pytest.fixture(scope="module")
def server():
    child = subprocess.Popen(BUSY, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    yield child.stdout.readline()
    child.communicate(b"end")
def test_command(server): subprocess.run(BUSY, input=b"end")
"""
PLUGIN = ("-p", "tests.support.plugins.tiers")


@pytest.mark.parametrize(
    ("shows_a_rule", "markers", "tier"),
    [
        (False, [], "system"),
        (False, ["postgres"], "system"),
        (False, ["quick"], "quick"),
        (False, ["system", "quick"], "system"),
        (False, ["quick", "system"], "quick"),
        (True, ["system"], "quick"),
        (True, ["quick", "long"], "long"),
        (False, ["long", "installation"], "installation"),
        (False, ["long", "containers"], "containers"),
    ],
)
def test_rules_and_markers_decide_the_tier(shows_a_rule, markers, tier):
    assert tier_of(shows_a_rule, markers) == tier


@pytest.mark.parametrize(
    ("folder", "tier"), [("property", "quick"), ("conformance", "quick"), ("system/containers", "containers")]
)
def test_no_file_of_these_folders_lacks_its_marker(folder, tier):
    files = (ROOT / "tests" / folder).glob("test_*.py")
    assert [path.name for path in files if f"mark.{tier}" not in path.read_text()] == []


def test_the_paths_of_the_parts_exist():
    paths = [path.partition("::")[0] for part in PARTS.values() for path in part]
    assert [path for path in paths if not (ROOT / "tests" / path).exists()] == []


@pytest.mark.parametrize(
    ("path", "part"),
    [("web/test_a.py", "users"), ("web/test_public.py", "visibility"), ("a_new_folder/test_a.py", "sites")],
)
def test_each_file_is_in_the_part_with_the_longest_path(path, part):
    assert part_of(path) == part


def test_the_manual_names_each_part_and_a_part_for_each_package():
    section = (ROOT / "docs/developer/testing.md").read_text().split("\n## The long run")[1].split("\n## ")[0]
    rows = re.findall(r"^\| `(\w+)` \|.*\|(.*)\|$", section, re.MULTILINE)
    assert [part for part, _ in rows] == list(PARTS)
    named = {package for _, packages in rows for package in re.findall(r"`(\w+)`", packages)}
    assert named == {path.parent.name for path in ROOT.glob("src/nsync/*/__init__.py")}


def test_the_nightly_workflow_runs_each_part():
    assert f"part: [{', '.join(PARTS)}]" in (ROOT / ".github/workflows/tests.yml").read_text()


def passed(directory, *options, **variables):
    """Runs pytest, and returns the tests that have passed."""
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-rp", "--import-mode=importlib", *options]
    done = subprocess.run(command, cwd=directory, env={**environment, **variables}, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return sorted(re.findall(r"^PASSED (\S+)", done.stdout, re.MULTILINE))


@pytest.mark.system
def test_the_tiers_together_run_each_test_once(tmp_path):
    for folder in ("property", "node"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "test_some.py").write_text(WITH_ANY_MARKERS)
    quick, system, long, installation, containers = (passed(tmp_path, *PLUGIN, f"--tier={tier}") for tier in TIERS)
    assert sorted(quick + system + long + installation + containers) == passed(tmp_path)
    assert "property/test_some.py::test_marked[0]" in system
    assert "node/test_some.py::test_marked[1]" in quick
    assert passed(tmp_path, *PLUGIN, NSYNC_LONG="1") == long
    assert passed(tmp_path, *PLUGIN, "--part=core", NSYNC_LONG="1") == [test for test in long if "property/" in test]


def test_the_long_run_has_the_tests_that_do_more_and_repeats_no_other(tmp_path):
    (tmp_path / "test_some.py").write_text(WITH_SAMPLES)
    usual = {test.partition("::test_")[2] for test in passed(tmp_path, *PLUGIN)}
    long = {test.partition("::test_")[2] for test in passed(tmp_path, *PLUGIN, NSYNC_LONG="1")}
    assert usual & long == {"direct", "by_helper", "by_fixture", "drawn"}
    assert usual - long == {"fixed", "seeded[0]"}
    assert long - usual == {"seeded[1]"}


def test_sizes_are_chosen_only_where_the_long_run_looks_for_them():
    """A size that a helper chose would never run in full, since its tests seem not to grow."""
    for path in ROOT.glob("tests/**/*.py"):
        source = path.read_text(encoding="utf-8")
        if "repetitions" not in source or path.parent.name == "plugins":
            continue
        allowed = {"sampled", "seeds", "times"} if path.match("test_*.py") else {"sampled", "seeds"}
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, (ast.Import, ast.ImportFrom)) and "repetitions" in ast.unparse(node):
                assert {ast.unparse(name) for name in node.names} <= allowed, path


def test_the_cost_of_a_test_includes_its_running_and_its_ended_children(tmp_path):
    (tmp_path / "test_some.py").write_text(WITH_BUSY_CHILDREN)
    passed(tmp_path, "-p", "tests.support.plugins.costs", "--costs=costs.json")
    cost = json.loads((tmp_path / "costs.json").read_text())
    assert cost["test"] == "test_some.py::test_command"
    assert cost["cpu_s"] > 0.25
    assert cost["fixtures_cpu_s"]["server"] > 0.25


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
    targets = re.findall(r"^timed make (\S+)", (ROOT / ".ci/run").read_text(), re.MULTILINE)
    assert {"test", "test-system", "test-oldest"} <= set(targets)


def test_workflows_call_only_targets_and_these_name_files_that_exist():
    workflows = "".join(path.read_text() for path in ROOT.glob(".github/workflows/*.yml"))
    assert re.findall(r"run:.*\b(?:pytest|pipx?|python -m)\b.*", workflows) == []
    calls = " ".join(re.findall(r'(?:run:|&&|") make (.*)', workflows)).replace("${{ matrix.part }}", "core")
    targets = set(re.findall(r"(?<![\w.=/-])[a-z][a-z-]+(?![\w.-])", calls)) - {"schedule"}
    assert {"audit", "ci", "test-long-core", "test-readers"} <= targets
    commands = subprocess.run(["make", "--dry-run", *targets], cwd=ROOT, capture_output=True, text=True, check=True)
    assert [path for path in re.findall(r"\btests/[\w/.]+", commands.stdout) if not (ROOT / path).exists()] == []
