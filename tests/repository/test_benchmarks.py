"""Tests that the page of the benchmarks shows what was recorded, and nothing else."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from benchmarks import results
from benchmarks.__main__ import FAMILIES, main


def test_the_tables_of_the_page_are_those_of_the_recorded_runs() -> None:
    assert results.DOCUMENT.read_text(encoding="utf-8") == results.page()


def test_each_recorded_row_and_each_goal_is_still_measured() -> None:
    for family, run in json.loads(results.ROWS.read_text(encoding="utf-8")).items():
        assert tuple(run["rows"]) == tuple(FAMILIES[family][0])
    assert set(results.GOALS) <= {name for names, _ in FAMILIES.values() for name in names}


def test_a_run_changes_the_figures_only_if_it_is_recorded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("ROWS", "DOCUMENT"):
        monkeypatch.setattr(results, name, Path(shutil.copy(getattr(results, name), tmp_path)))
    before = results.ROWS.read_bytes(), results.DOCUMENT.read_bytes()

    assert main(["--entries", "50", "rebuild"]) == 0
    assert (results.ROWS.read_bytes(), results.DOCUMENT.read_bytes()) == before

    assert main(["--entries", "50", "--record", "rebuild"]) == 0
    page = results.DOCUMENT.read_text(encoding="utf-8")
    assert "derived anew from 50 ops" in page
    assert "| `--entries 50 rebuild` |" in page
    assert json.loads(results.ROWS.read_bytes())["push"] == json.loads(before[0])["push"]
