"""Checks the files in deploy/ and .github/ with the programs that will read them. None is
started."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import sys
from pathlib import Path
from typing import Any, Callable

import click
import kubernetes_validate
import pytest
import yaml
from prometheus_client import REGISTRY

import nsync
from nsync.cli.main import cli
from nsync.common import metrics
from nsync.errors import ConfigError
from nsync.federation.instance_files import files_of
from nsync.follower import daemon, state
from nsync.instance import systemd
from nsync.instance.option_table import OPTIONS
from nsync.monitoring.checks.table import CHECKS, Cost
from nsync.rucio_access.host import database_metrics
from nsync.testbed import containers
from nsync.testbed.layout import CONTAINERS, LOOPBACK
from tests.support.plugins import left_out
from tests.system.deploy.programs import ROOT, output, rendered, run

FILES = [path for path in (ROOT / "deploy").rglob("*") if path.is_file()]


def services_of(deploy: Path, *overrides: str) -> dict[str, Any]:
    """Returns the services as Compose reads them."""
    files = [f"--file={deploy / 'compose' / name}" for name in ("compose.yml", *overrides)]
    text = output("docker-compose", *files, "config", "--format", "json", env={**os.environ, "RUCIO_CHECKOUT": "/src"})
    return json.loads(text)["services"]


def check_compose(deploy: Path) -> None:
    output("docker-compose", "--file", deploy / "compose/compose.yml", "config", "--quiet")


def check_checkout(deploy: Path) -> None:
    """Each service that runs Rucio gets the checkout, and keeps its entry point."""
    plain, mounted = services_of(deploy), services_of(deploy, "checkout.yml")
    (of_server,) = re.findall(r"^ENTRYPOINT (.*)", (deploy / "compose/Dockerfile").read_text(), re.M)
    for name in (name for name in plain if not name.endswith(("-db", "-storage"))):
        of_image = ["/start-daemon.sh"] if name.endswith("-nsync") else json.loads(of_server)
        wrapped = plain[name]["entrypoint"] or of_image
        assert mounted[name]["entrypoint"] == ["sh", "/nsync/with-checkout.sh", *wrapped]
        assert {volume["target"] for volume in mounted[name]["volumes"]} == {"/testbed", "/rucio-checkout"}


def check_chart(deploy: Path) -> None:
    chart = deploy / "helm/nsync"
    output("helm", "lint", "--strict", chart)
    policy = {"enabled": True, "packages": [{"requirement": "a>=1"}]}
    for kind, manifest in rendered(
        {"monitoring": {"serviceMonitorEnabled": True}, "policyPackages": policy, "verify": {"enabled": True}}, chart
    ).items():
        if kind != "ServiceMonitor":  # no part of Kubernetes itself
            kubernetes_validate.validate(manifest, "1.30", strict=True)


def check_alerts(deploy: Path) -> None:
    cases = deploy.parent / "tests/system/deploy/alert_cases.yml"
    cases.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(Path(__file__).with_name(cases.name), cases)
    output("promtool", "test", "rules", cases)


def check_workflow(deploy: Path) -> None:
    output("actionlint", *(deploy / "workflows").iterdir())


def check_unit(deploy: Path) -> None:
    said = run(
        "sh", "-c", '"$0" verify "$1" 2>&1', left_out.program("systemd-analyze", "systemd"), deploy / systemd.NAME
    )
    assert systemd.NAME not in said, "it ends with 0 also if it ignores a line"


@pytest.mark.parametrize(
    ("check", "file", "right", "wrong"),
    [
        (check_compose, "compose/compose.yml", "service_healthy", "healthy"),
        (check_checkout, "compose/checkout.yml", "  cms-daemons: *program\n", ""),
        (check_chart, "helm/nsync/templates/deployment.yaml", "containerPort", "containerport"),
        (check_alerts, "monitoring/alerts.yml", "absent(", "count("),
        (check_workflow, "workflows/tests.yml", "matrix.python }}", "matrix.pythn }}"),
        (check_unit, "nsync.service", "AmbientCapabilities=", "AmbientCapability="),
    ],
)
def test_a_file_is_right_and_a_mistake_would_be_found(
    check: Callable[[Path], None], file: str, right: str, wrong: str, tmp_path: Path
) -> None:
    deploy = tmp_path / "100% of it" / "deploy"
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


def test_compose_builds_each_image_once_and_servers_have_nsync() -> None:
    services = services_of(ROOT / "deploy")
    built = {one["build"]["target"]: one["image"] for one in services.values() if "build" in one}
    assert sum("build" in one for one in services.values()) == len(set(built.values())) == 3
    assert sorted(built) == sorted(
        re.findall(r"^FROM .* AS (\w+)", (ROOT / "deploy/compose/Dockerfile").read_text(), re.M)
    )
    for name in ("atlas", "cms", "belle2"):
        assert (services[name]["image"], services[f"{name}-nsync"]["image"]) == (built["server"], built["node"])
    assert {one["pull_policy"] for one in services.values() if one["image"] in built.values()} == {"never"}


def test_compose_has_the_services_that_the_testbed_expects_and_publishes_only_on_loopback() -> None:
    services = services_of(ROOT / "deploy")
    instances = containers.plan(Path("/testbed")).instances
    assert services.keys() == {instance.host(role) for instance in instances for role in CONTAINERS}
    assert all("healthcheck" in service for service in services.values()), "'up --wait' waits for these"
    assert [port["host_ip"] for service in services.values() for port in service.get("ports", ())] == [LOOPBACK] * 3


def test_the_service_is_a_file_of_its_own_also_where_a_link_was(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    units, linked, systemctl = tmp_path / "system", tmp_path / systemd.NAME, tmp_path / "systemctl"
    units.mkdir()
    linked.write_text("of 0.2.0")
    (units / systemd.NAME).symlink_to(linked)
    monkeypatch.setenv("PATH", str(tmp_path))  # so that no systemd is asked
    with pytest.raises(ConfigError, match="the service is not started"):
        systemd.install("new", units)
    systemctl.write_text(f'#!/bin/sh\necho "$@" >> {tmp_path}/asked\n')
    systemctl.chmod(0o700)
    systemd.install("new", units)
    assert ((units / systemd.NAME).read_text(), linked.read_text()) == ("new", "of 0.2.0")
    assert not (units / systemd.NAME).lstat().st_mode & 0o022
    asked = (tmp_path / "asked").read_text().splitlines()
    assert [f"systemctl {one}" for one in asked] == systemd.commands(linked).split(" && ")[1:]


# ---- what the files name exists in nsync


def named(pattern: str) -> set[str]:
    """Returns what `pattern` finds in all files. There must be something."""
    found = {name for path in FILES for name in re.findall(pattern, path.read_text(encoding="utf-8"))}
    assert found
    return found


def test_metrics_exist() -> None:
    suffixes = {"counter": ["_total"], "histogram": ["_bucket", "_count", "_sum"], "gauge": [""]}
    assert metrics.LIMIT_HITS
    assert database_metrics.PARKED_FACTS, "all metrics are registered by these two modules"
    families = [one for one in REGISTRY.collect() if one.name.startswith("nsync_")]
    assert named(r"\bnsync_[a-z_]+") <= {f"{one.name}{suffix}" for one in families for suffix in suffixes[one.type]}


def test_an_alert_has_each_check_of_readiness_and_each_outage() -> None:
    codes = [set(one.split("|")) for one in named(r'code[=!]~"(.*?)"')]
    assert {one.code for one in CHECKS.values() if one.cost == Cost.PROBE and not one.is_note} in codes
    assert {one.code for one in CHECKS.values() if one.is_outage and one.cost == Cost.QUICK} - {"node-down"} in codes
    assert set().union(*codes) <= CHECKS.keys() | {code.value for code in state.Code}


def test_the_follower_can_run_among_the_daemons_of_rucio():
    folder = Path(__file__).parents[3] / "deploy/follower"
    deployment, config = yaml.safe_load_all((folder / "deployment.yaml").read_text())
    for resource in (deployment, config):
        kubernetes_validate.validate(resource, "1.30", strict=True)
    assert json.loads(config["data"]["follow.json"])[daemon.SECTION].keys() <= set(daemon.OPTIONS)
    variables = {
        one["name"]: one.get("value") for one in deployment["spec"]["template"]["spec"]["containers"][0]["env"]
    }
    assert "--status" in run(Path(sys.executable).with_name(f"rucio-{variables['RUCIO_DAEMON']}"), "--help")


def node_containers(made):
    """Leaves out the migration, which waits longer if there are other pods."""
    return made["Deployment"]["spec"]["template"]["spec"]["containers"]


def test_the_chart_can_run_verify_beside_the_node() -> None:
    made = rendered({"verify": {"enabled": True, "replicas": 3}})
    assert made["ska-verify"]["spec"]["replicas"] == 3
    assert node_containers(made) == node_containers(rendered({}))
    assert "ska-verify" not in rendered({})
    pod = made["ska-verify"]["spec"]["template"]
    assert not made["Service"]["spec"]["selector"].items() <= pod["metadata"]["labels"].items()
    variables = {one["name"]: one["value"] for one in pod["spec"]["containers"][0]["env"]}
    program = Path(sys.executable).with_name(f"rucio-{variables['RUCIO_DAEMON']}")
    assert "--max-bad" in run(program, *variables["RUCIO_DAEMON_ARGS"].split(), "--help")


def test_the_chart_can_follow_a_source_beside_the_node() -> None:
    made = rendered({"imports": {"atlas": "https://rucio.example.org"}})
    assert node_containers(made) == node_containers(rendered({}))
    kubernetes_validate.validate(made["ska-import-atlas"], "1.30", strict=True)
    pod = made["ska-import-atlas"]["spec"]["template"]
    assert not made["Service"]["spec"]["selector"].items() <= pod["metadata"]["labels"].items()
    variables = {one["name"]: one["value"] for one in pod["spec"]["containers"][0]["env"]}
    program = Path(sys.executable).with_name(f"rucio-{variables['RUCIO_DAEMON']}")
    assert "--max-removals" in run(program, *variables["RUCIO_DAEMON_ARGS"].split(), "--help")


def test_systemd_reads_the_unit_of_verify(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BEARER_TOKEN", "a secret")
    monkeypatch.setenv("X509_USER_PROXY", "/run/proxy")
    (key := tmp_path / "nsync.key").touch()
    text = systemd.verify_unit_text(tmp_path / "rucio.cfg", key, ["--max-bad=5%", "a:$b"])
    (tmp_path / systemd.NAME).write_text(text)
    check_unit(tmp_path)
    assert 'verify "--max-bad=5%%" "a:$$b"' in text
    assert "/run/proxy" in text
    assert "secret" not in text


def test_the_chart_installs_this_release() -> None:
    chart = yaml.safe_load((ROOT / "deploy/helm/nsync/Chart.yaml").read_text())
    assert chart["appVersion"] == nsync.__version__


def test_options_exist() -> None:
    chart = yaml.safe_load((ROOT / "deploy/helm/nsync/values.yaml").read_text(encoding="utf-8"))
    assert {name.lower() for name in named(r"RUCIO_CFG_NSYNC_(\w+)")} | chart["config"][
        "nsync"
    ].keys() <= OPTIONS.keys()


def test_commands_exist() -> None:
    for line in named(r"'nsync ([^']+)'"):
        command, arguments = cli, shlex.split(line)
        while isinstance(command, click.Group) and arguments:
            context = click.Context(command)
            command = command.get_command(context, arguments.pop(0))
            assert command is not None, line
        if arguments:
            command.make_context(line, arguments)
