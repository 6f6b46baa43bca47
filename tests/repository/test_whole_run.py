"""Tests that no test is left out unnoticed, in small runs of pytest."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
MISSING = """
from tests.support.plugins import left_out
from tests.support.programs import postgres
def test_runs(): pass
def test_chart(): left_out.program("no-helm", "kubernetes-helm", "conda-forge")
def test_proxy(): left_out.program("no-nginx", "nginx-light")
def test_database():
    with postgres.serve(): pass
"""


def run(directory: Path, tests: str, conftest: str = "", ci: str = ""):
    (directory / "test_some.py").write_text(tests)
    (directory / "conftest.py").write_text(conftest)
    variables = {"CI": ci, "NSYNC_PG_BIN": "/nowhere", "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    variables["PYTEST_ADDOPTS"] = ""  # options of the outer run may need its plugins
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.support.plugins.whole_run"]
    return subprocess.run(command, cwd=directory, env={**os.environ, **variables}, capture_output=True, text=True)


def test_the_last_line_says_how_to_get_what_is_missing(tmp_path):
    done = run(tmp_path, MISSING)
    assert done.returncode == 0
    assert done.stdout.splitlines()[-1] == (
        "3 tests were left out: get their programs with 'apt install nginx-light postgresql' and"
        " 'micromamba install -c conda-forge kubernetes-helm'"
    )


def test_in_ci_nothing_is_left_out(tmp_path):
    done = run(tmp_path, MISSING, ci="1")
    assert done.returncode == 1
    assert "3 failed, 1 passed" in done.stdout


def test_tests_with_one_id_are_refused(tmp_path):
    twice = """
import pytest
def pytest_pycollect_makeitem(collector, name):
    return [pytest.Function.from_parent(collector, name=name) for _ in "ab"] if name == "test_one" else None
"""
    done = run(tmp_path, "def test_one(): pass", twice)
    assert done.returncode
    assert "several tests have the id test_some.py::test_one" in done.stderr


def test_a_run_fails_if_a_test_did_not_run(tmp_path):
    drops = "def pytest_runtest_protocol(item): return item.name == 'test_two' or None"
    done = run(tmp_path, "def test_one(): pass\ndef test_two(): pass", drops)
    assert done.returncode == 1
    assert "only 1 of the 2 collected tests have run" in done.stdout
