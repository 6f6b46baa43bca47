"""Checks the files in deploy/ and .github/ with the programs that will read them. None is started.

Each program is used where it is installed. docker-compose, helm and promtool come from conda-forge
or Debian, and hadolint from PyPI (.ci/run).
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Callable

import click
import pytest
from prometheus_client import REGISTRY

import nsync
from nsync import metrics
from nsync.cli.main import cli
from nsync.node.setup import files_of
from nsync.rucio_bridge.host import database_metrics

yaml = pytest.importorskip("yaml")

ROOT = Path(__file__).parents[2]
FILES = [path for path in (ROOT / "deploy").rglob("*") if path.is_file()]
RUCIO_DEV = """\
name: dev
services:
  activemq: {image: a, container_name: dev-activemq-1}
  elasticsearch: {image: a, container_name: dev-elasticsearch-1}
  graphite: {image: a, container_name: dev-graphite-1}
  influxdb: {image: a, container_name: dev-influxdb-1}
  rucio: {image: a, container_name: dev-rucio-1}
  ruciodb: {image: a, container_name: dev-ruciodb-1}
  web1: {image: a, container_name: dev-web1-1}
networks:
  default: {name: dev-network}
"""
"""What has a fixed name in Rucio's etc/docker/dev/docker-compose.yml, and starts by default."""


def output(program: str, *arguments: object) -> str:
    """Runs a program, and returns what it prints. Fails with what it says."""
    found = shutil.which(program, path=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    if found is None:
        pytest.skip(f"{program} is not installed here")
    done = subprocess.run([found, *map(str, arguments)], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def check_compose(deploy: Path) -> None:
    output("docker-compose", "--file", deploy / "compose/compose.yml", "config", "--quiet")


def check_rucio_dev(deploy: Path) -> None:
    base = deploy / "base.yml"
    base.write_text(RUCIO_DEV)
    override = deploy / "rucio-dev/many.yml"
    both = output("docker-compose", "-p", "cms", "--file", base, "--file", override, "config")
    assert "dev-" not in both


def check_image(deploy: Path) -> None:
    output("hadolint", deploy / "compose/Dockerfile")


def check_chart(deploy: Path) -> None:
    schemas = pytest.importorskip("kubernetes_validate")
    chart = deploy / "helm/nsync"
    output("helm", "lint", "--strict", chart)
    rendered = output("helm", "template", "ska", chart, "--set", "monitoring.serviceMonitorEnabled=true")
    for manifest in yaml.safe_load_all(rendered):
        if manifest["kind"] != "ServiceMonitor":  # no part of Kubernetes itself
            schemas.validate(manifest, "1.30", strict=True)


def check_alerts(deploy: Path) -> None:
    output("promtool", "check", "rules", deploy / "monitoring/alerts.yml")


def check_workflow(deploy: Path) -> None:
    output("actionlint", deploy / "workflows/tests.yml")


def check_unit(deploy: Path) -> None:
    output("systemd-analyze", "verify", deploy / "nsync.service")


@pytest.mark.parametrize(
    ("check", "file", "right", "wrong"),
    [
        (check_compose, "compose/compose.yml", "service_healthy", "healthy"),
        (check_rucio_dev, "rucio-dev/many.yml", "!reset null", "null"),
        (check_image, "compose/Dockerfile", "--no-cache-dir", ""),
        (check_chart, "helm/nsync/templates/deployment.yaml", "containerPort", "containerport"),
        (check_alerts, "monitoring/alerts.yml", "== 0", "= 0"),
        (check_workflow, "workflows/tests.yml", "matrix.python }}", "matrix.pythn }}"),
        (check_unit, "nsync.service", "ExecStart=", "ExecStart=no/"),
    ],
)
def test_a_file_is_right_and_a_mistake_would_be_found(
    check: Callable[[Path], None], file: str, right: str, wrong: str, tmp_path: Path
) -> None:
    deploy = tmp_path / "deploy"
    shutil.copytree(ROOT / "deploy", deploy)
    shutil.copytree(ROOT / ".github/workflows", deploy / "workflows")
    files = files_of(deploy / "rucio.cfg", deploy / "nsync.key")  # 'nsync init' makes the unit of systemd
    files.make_key()
    files.write_unit()
    check(deploy)
    text = (deploy / file).read_text()
    assert right in text
    (deploy / file).write_text(text.replace(right, wrong))
    with pytest.raises(Exception):  # noqa: B017 - each program has its own
        check(deploy)


# ---- what the files name exists in nsync


def named(pattern: str) -> set[str]:
    """Returns what `pattern` finds in all files. There must be something."""
    found = {name for path in FILES for name in re.findall(pattern, path.read_text(encoding="utf-8"))}
    assert found
    return found


def test_metrics_exist() -> None:
    suffixes = {"counter": ["_total"], "histogram": ["_bucket", "_count", "_sum"], "gauge": [""]}
    assert metrics.LIMIT_HITS and database_metrics.PARKED_FACTS, "all metrics are registered by these two modules"
    families = [one for one in REGISTRY.collect() if one.name.startswith("nsync_")]
    assert named(r"\bnsync_[a-z_]+") <= {f"{one.name}{suffix}" for one in families for suffix in suffixes[one.type]}


def test_the_chart_installs_this_release() -> None:
    chart = yaml.safe_load((ROOT / "deploy/helm/nsync/Chart.yaml").read_text())
    assert chart["appVersion"] == nsync.__version__


def test_options_exist() -> None:
    text = (ROOT / "docs/operator/configuration.md").read_text(encoding="utf-8")
    table = re.findall(r"^\| (`.*?`) \|", text, re.MULTILINE)
    options = {name for cell in table for name in re.findall(r"`(\w+)`", cell)}
    chart = yaml.safe_load((ROOT / "deploy/helm/nsync/values.yaml").read_text(encoding="utf-8"))
    assert {name.lower() for name in named(r"RUCIO_CFG_NSYNC_(\w+)")} | chart["config"]["nsync"].keys() <= options


def test_commands_exist() -> None:
    in_script = r"\bas (?:atlas|cms|belle2) ([^|&)\n]+)"
    quoted = named(r"'nsync ([^']+)'") | named(in_script)
    for line in quoted:
        command, arguments = cli, shlex.split(line)
        while isinstance(command, click.Group) and arguments:
            context = click.Context(command)
            command = command.get_command(context, arguments.pop(0))
            assert command is not None, line
        if arguments:
            command.make_context(line, arguments)
