"""Checks what Helm makes of the chart's values. tests/system/containers installs and starts it."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import click
import kubernetes_validate
import pytest
import yaml

from nsync.cli.main import cli
from tests.support.released import RELEASES
from tests.system.deploy import chart_manual
from tests.system.deploy.programs import CHART, EVERYTHING, output, released_chart, released_values, rendered

DEFAULTS = yaml.safe_load((CHART / "values.yaml").read_text())


@pytest.fixture(scope="module")
def everything() -> dict[str, Any]:
    return rendered(EVERYTHING)


def pods(manifests: dict[str, Any]) -> list[dict[str, Any]]:
    return [one["spec"]["template"] for one in manifests.values() if one["kind"] in ("Deployment", "Job")]


def containers(pod: dict[str, Any]) -> dict[str, dict[str, Any]]:
    return {one["name"]: one for one in (*pod["spec"].get("initContainers", ()), *pod["spec"]["containers"])}


def variables(container: dict[str, Any]) -> list[tuple[str, str]]:
    return [(one["name"], one["value"]) for one in container["env"]]


def mounted_secrets(pod: dict[str, Any]) -> dict[str, str]:
    """Returns the Secret at each path of the main container."""
    secrets = {one["name"]: one["secret"]["secretName"] for one in pod["spec"]["volumes"] if "secret" in one}
    mounts = containers(pod)["nsync"]["volumeMounts"]
    return {mount["mountPath"]: secrets[mount["name"]] for mount in mounts if mount["name"] in secrets}


def job(*args: str, **more: str) -> dict[str, Any]:
    return {"jobs": {"one": {"args": args, **more}}}


def test_all_manifests_are_valid(everything: dict[str, Any]) -> None:
    for manifest in everything.values():
        kubernetes_validate.validate(manifest, "1.30", strict=True)


def test_the_schema_has_the_values_of_the_chart() -> None:
    schema = json.loads((CHART / "values.schema.json").read_text())
    assert schema["properties"].keys() - {"global", "enabled"} == DEFAULTS.keys()


def test_each_pod_gets_what_is_passed_through(everything: dict[str, Any]) -> None:
    assert len(pods(everything)) == 4
    for pod in pods(everything):
        spec = pod["spec"]
        for name in ("nodeSelector", "tolerations", "affinity", "topologySpreadConstraints", "imagePullSecrets"):
            assert spec[name] == EVERYTHING[name]
        assert (spec["priorityClassName"], spec["serviceAccountName"]) == ("data", "nsync")
        assert spec["securityContext"] == {**DEFAULTS["podSecurityContext"], **EVERYTHING["podSecurityContext"]}
        assert pod["metadata"]["labels"]["team"] == "ddm"
        assert pod["metadata"]["annotations"]["example.org/pod"] == "c"
        assert EVERYTHING["volumes"][0] in spec["volumes"]
        for container in containers(pod).values():
            assert container["securityContext"] == {**DEFAULTS["securityContext"], **EVERYTHING["securityContext"]}
            assert EVERYTHING["volumeMounts"][0] in container["volumeMounts"]
        assert ("SSL_CERT_DIR", "/etc/grid-security/certificates") in variables(containers(pod)["nsync"])
    assert everything["Deployment"]["metadata"]["annotations"] == EVERYTHING["deploymentAnnotations"]
    assert everything["Ingress"]["metadata"]["annotations"] == EVERYTHING["ingress"]["annotations"]


def test_a_secret_can_be_mounted_file_by_file(everything: dict[str, Any]) -> None:
    node = everything["Deployment"]["spec"]["template"]
    names = [volume["name"] for volume in node["spec"]["volumes"]]
    assert len(set(names)) == len(names)
    mounted = mounted_secrets(node)
    assert mounted["/opt/policy/schema.py"] == mounted["/opt/policy/__init__.py"] == "policy.files"
    assert mounted["/opt/proxy"] == "ska-proxy"


def test_a_tag_of_digits_stays_as_it_is() -> None:
    (pod,) = pods(rendered({"image": {"tag": 20261229}}))
    assert all(container["image"].endswith(":20261229") for container in containers(pod).values())


def test_only_a_job_has_the_root_key(everything: dict[str, Any]) -> None:
    assert [name for name, manifest in everything.items() if "nsync-root" in json.dumps(manifest)] == ["Job"]
    pod = everything["Job"]["spec"]["template"]
    assert containers(pod)["nsync"]["command"][-3:] == ["--root", "/opt/nsync-root/root.key", "--yes"]
    assert mounted_secrets(pod)["/opt/nsync-root"] == "nsync-root"


def test_metrics_stay_inside_the_cluster(everything: dict[str, Any]) -> None:
    services = [manifest["spec"] for manifest in everything.values() if manifest["kind"] == "Service"]
    ports = {service.get("type"): [port["name"] for port in service["ports"]] for service in services}
    assert ports == {"LoadBalancer": ["peers", "readers"], None: ["metrics"]}


def test_the_node_alone_upgrades_the_tables_after_the_old_pods_have_ended(everything: dict[str, Any]) -> None:
    upgrading = [pod["metadata"]["labels"]["app"] for pod in pods(everything) if "upgrade-tables" in containers(pod)]
    assert upgrading == ["nsync"]
    assert everything["Deployment"]["spec"]["strategy"] == {"type": "Recreate"}
    assert "initContainers" not in pods(rendered({"upgradeTables": False}))[0]["spec"]


@pytest.mark.parametrize("are_current", [False, True])
def test_outdated_tables_wait_for_the_old_pods_of_other_programs(everything: dict[str, Any], are_current: bool) -> None:
    script = containers(everything["Deployment"]["spec"]["template"])["upgrade-tables"]["command"][-1]
    mocks = f'nsync() {{ echo "$1"; [ "$1" = bridge ] || {str(are_current).lower()}; }}; sleep() {{ echo "$1"; }}'
    *waits, last = subprocess.check_output(["sh", "-c", f"{mocks}; {script}"], text=True).split()
    assert (waits, last) == ([] if are_current else ["45"], "bridge")
    assert not any("terminationGracePeriodSeconds" in pod["spec"] for pod in pods(everything)), "30 s by default"


def test_the_answers_of_the_operator_reach_the_node() -> None:
    config = json.loads(rendered({"config": {"nsync": {"mirrors": "all"}}})["Secret"]["stringData"]["nsync.json"])
    assert config["nsync"]["mirrors"] == "all"


@pytest.mark.parametrize(
    ("values", "as_root"),
    [
        (
            {"policyPackages": {"enabled": True, "packages": [{"requirement": "git+https://example.org/policy"}]}},
            {"install-policy-packages"},
        ),
        ({"secretMounts": [{"secretFullName": "fix", "mountPath": "/patch/fix.patch"}]}, {"configure", "nsync"}),
        ({"secretMounts": [{"secretFullName": "fix", "mountPath": "/patches"}]}, set()),
    ],
)
def test_what_needs_root_in_rucios_image_keeps_it(values: dict[str, Any], as_root: set[str]) -> None:
    (pod,) = pods(rendered(values))
    assert {name for name, one in containers(pod).items() if one["securityContext"].get("runAsUser") == 0} == as_root


def test_arguments_for_the_node_reach_only_the_node() -> None:
    (pod,) = pods(rendered({"additionalEnvs": [{"name": "RUCIO_DAEMON_ARGS", "value": "-v"}]}))
    for container, args in (("nsync", "-v"), ("configure", "--help")):
        assert [value for name, value in variables(containers(pod)[container]) if name.endswith("_ARGS")] == [args]


@pytest.mark.parametrize(
    ("values", "said"),
    [
        ({"persistentVolumes": {"cas": {"name": "cas"}}}, "persistentVolumes"),
        ({"image": {"digest": "sha256:0"}}, "digest"),
        ({"ingress": {"hosts": ["nsync.example.org"]}}, "hosts"),
        ({"ingress": {"enabled": True}}, "ingress.host must be"),
        ({"ingress": {"readersHost": "data.example.org"}}, "needs a sidecar"),
        ({"service": {"port": 443}}, "port"),
        ({"verify": {"resources": {}}}, "resources"),
        ({"secretMounts": [{"secretFullName": "a", "mountPath": "/a", "subPaths": ["b"]}]}, "subPaths"),
        ({"secretMounts": [{"mountPath": "/a"}]}, "secretFullName"),
        ({"podLabels": {"app": "mine"}}, "app"),
        ({"config": {"nsync": {"mirrors": ["cms"]}}}, "mirrors"),
        ({"config": {"database": {"default": "postgresql+psycopg://rucio:a%40b@db/rucio"}}}, "default"),
        ({"jobs": {"one": {"args": "invite"}}}, "args"),
        (job("init", "--mirrors=all"), "set config.nsync.mirrors"),
        (job("join", "X", "--public"), "set config.nsync.public"),
        (job("join", "X", "--guests"), "set config.nsync.guests"),
        (job("init", "--readers", "https://data.example.org"), "config.nsync.readers_listen"),
        (job("init", "--serve"), "the chart starts the node"),
        (job("init", rootSecret="nsync-keys"), "must not have the root key"),
        (job("approve", "dune", rootSecret="nsync-root"), "add --proposal ID"),
    ],
)
def test_what_would_be_dropped_or_do_harm_is_refused(values: dict[str, Any], said: str) -> None:
    with pytest.raises(AssertionError, match=said):
        rendered(values)


@pytest.mark.parametrize("commit", RELEASES)
def test_the_values_of_a_release_mean_the_same(commit: str) -> None:
    values = released_values(commit)
    if "verify" in values:
        values["verify"]["enabled"], values["imports"] = True, {"atlas": "https://rucio.example.org"}
    before, now = rendered(values, released_chart(commit)), rendered(values)
    assert before.keys() == now.keys()
    assert before["Service"]["spec"].items() <= now["Service"]["spec"].items()
    for old, new in zip(pods(before), pods(now)):
        assert old["metadata"]["labels"] == new["metadata"]["labels"], "a selector cannot be changed"
        assert set(variables(containers(old)["nsync"])) <= set(variables(containers(new)["nsync"]))
        assert mounted_secrets(old)["/opt/nsync"] == mounted_secrets(new)["/opt/nsync"]
    old_config, new_config = (json.loads(*one["Secret"]["stringData"].values()) for one in (before, now))
    assert chart_manual.merged(new_config, old_config) == new_config


@pytest.mark.parametrize("commit", list(RELEASES)[-2:])  # just after a release, the newest equals the present chart
def test_the_chart_needs_no_default_that_the_last_release_lacks(tmp_path: Path, commit: str) -> None:
    """`helm upgrade --reuse-values` takes the defaults of the installed chart."""
    chart = shutil.copytree(CHART, tmp_path / "nsync")
    shutil.copy(released_chart(commit) / "values.yaml", chart)
    (pod,) = pods(rendered({}, chart))
    assert "upgrade-tables" in containers(pod)


def test_the_chart_can_be_a_subchart(tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts/nsync")
    dependency = {"name": "nsync", "version": ">=0.0.0-0", "condition": "nsync.enabled"}
    described = {"apiVersion": "v2", "name": "site", "version": "1.0.0", "dependencies": [dependency]}
    (tmp_path / "Chart.yaml").write_text(json.dumps(described))
    assert "kind: Deployment" in output("helm", "template", tmp_path, "--set=nsync.enabled=true,global.site=ska")


def test_the_manual_has_valid_values_and_commands() -> None:
    headings = ("The instance", "Joining", "Founding", "Inviting", "Approving", "Rotating the key", "Certificates")
    values: dict[str, Any] = {}
    for heading in (*headings, "After the database is restored", "The verifier"):
        for language, text in chart_manual.blocks(heading):
            if language == "yaml":
                values = chart_manual.merged(values, yaml.safe_load(text))
    jobs = [pod for pod in pods(rendered(values)) if "job" in pod["metadata"]["labels"]]
    assert len(jobs) == len(values["jobs"])
    for pod in jobs:
        command: click.Command = cli
        words = containers(pod)["nsync"]["command"][1:]
        while isinstance(command, click.Group):
            command = command.get_command(click.Context(command), words.pop(0))
        flags = {flag for parameter in command.params for flag in parameter.opts}
        assert {word for word in words if word.startswith("--")} <= flags
