"""Runs the programs that read the files in deploy/."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import yaml

from tests.support import released
from tests.support.plugins import left_out

ROOT = Path(__file__).parents[3]
CHART = ROOT / "deploy/helm/nsync"
EVERYTHING = yaml.safe_load(Path(__file__).with_name("all_values.yml").read_text())
"""Values that turn on each part of the chart."""
PACKAGES = {
    "actionlint": ("actionlint", "conda-forge"),
    "docker-compose": ("docker-compose", "conda-forge"),
    "helm": ("kubernetes-helm", "conda-forge"),
    "promtool": ("prometheus", "apt"),
    "systemd-analyze": ("systemd", "apt"),
}


def run(*command: object, **options: Any) -> str:
    """Runs a command, and returns what it prints. Fails with what it says."""
    done = subprocess.run([*map(str, command)], capture_output=True, text=True, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def output(program: str, *arguments: object, **options: Any) -> str:
    """Does the same with one of PACKAGES. Without it, the test is left out."""
    return run(left_out.program(program, *PACKAGES[program]), *arguments, **options)


def rendered(values: dict[str, Any], chart: Path = CHART) -> dict[str, Any]:
    """Returns the manifests that the chart makes of `values`, by their kind. A second one of a
    kind has its name."""
    text = output("helm", "template", "ska", chart, "--values", "-", input=json.dumps(values))
    found: dict[str, Any] = {}
    for one in yaml.safe_load_all(text):
        found[one["metadata"]["name"] if one["kind"] in found else one["kind"]] = one
    return found


def released_chart(commit: str) -> Path:
    return released.source(commit) / CHART.relative_to(ROOT)


def released_values(commit: str) -> dict[str, Any]:
    """Returns a copy of the values.yaml of a release, as an operator has made it."""
    values: dict[str, Any] = yaml.safe_load((released_chart(commit) / "values.yaml").read_text())
    return values
