"""Installs the chart on a real API server, whose controllers make the pods. No pod is started."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from packaging.version import Version

from tests.support.released import RELEASES
from tests.support.waiting import wait_until
from tests.system.containers import cluster as clusters
from tests.system.containers.cluster import Cluster, Namespace
from tests.system.deploy.programs import CHART, EVERYTHING, released_chart, released_values

pytestmark = pytest.mark.containers


JOIN = {"args": ["join", "an invitation", "--url", "https://nsync.ska.example.org"], "rootSecret": "nsync-root"}
APPLYING = ["--server-side=true", "--server-side=false"]
"""Helm 4 lets the server merge a change. Helm 3 merges it itself, and its releases stay so."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with clusters.running(tmp_path_factory.mktemp("cluster")) as running:
        yield running


@pytest.fixture
def namespace(cluster: Cluster) -> Namespace:
    return Namespace(cluster, f"test-{len(cluster.get('/api/v1/namespaces')['items'])}")


def install(namespace: Namespace, values: dict[str, Any], *options: str, chart: Path = CHART) -> None:
    namespace.helm("upgrade", "--install", "nsync", chart, "--values", "-", *options, input=json.dumps(values))


def apps_with_pods(namespace: Namespace) -> set[str]:
    return {pod["metadata"]["labels"]["app"] for pod in namespace.objects("pods")}


def jobs(namespace: Namespace) -> dict[str, str]:
    """Returns the uid of each Job, by its name in the values."""
    return {job["metadata"]["labels"]["job"]: job["metadata"]["uid"] for job in namespace.objects("jobs")}


def let_succeed(namespace: Namespace, job: str) -> None:
    (pod,) = wait_until(lambda: namespace.objects("pods", f"job={job}"), "the pod of the Job")
    status = json.dumps({"status": {"phase": "Succeeded"}})
    namespace.kubectl("patch", "pod", pod["metadata"]["name"], "--subresource=status", "--patch", status)
    namespace.kubectl("wait", "--for=condition=complete", "job", f"--selector=job={job}")


def test_every_pod_passes_pod_security_restricted(namespace: Namespace) -> None:
    namespace.kubectl("create", "serviceaccount", EVERYTHING["serviceAccountName"])
    namespace.kubectl("create", "priorityclass", EVERYTHING["priorityClassName"])
    install(namespace, EVERYTHING)
    wanted = {"nsync", "nsync-verify", "nsync-import-atlas", "nsync-job"}
    wait_until(lambda: apps_with_pods(namespace) == wanted, lambda: namespace.kubectl("get", "events"))


def test_the_server_does_refuse_a_pod_of_root(namespace: Namespace) -> None:
    install(namespace, {"podSecurityContext": None})
    wait_until(lambda: 'violates PodSecurity "restricted' in namespace.kubectl("get", "events"), "the refusal")
    assert not apps_with_pods(namespace)


@pytest.mark.parametrize("applying", APPLYING)
@pytest.mark.parametrize("commit", RELEASES)
def test_a_released_chart_is_upgraded_with_its_values(namespace: Namespace, commit: str, applying: str) -> None:
    def strategy() -> Any:
        return namespace.objects("deployments", "app=nsync")[0]["spec"]["strategy"]

    install(namespace, released_values(commit), applying, chart=released_chart(commit))
    install(namespace, released_values(commit), applying)
    if Version(RELEASES[commit]) <= Version("0.4.0"):  # these left the strategy to the API server
        assert strategy()["rollingUpdate"] == {"maxSurge": 0, "maxUnavailable": "100%"}
    else:
        assert strategy() == {"type": "Recreate"}
    wait_until(lambda: "nsync" in apps_with_pods(namespace), lambda: namespace.kubectl("get", "events"))
    install(namespace, released_values(commit), applying)
    assert strategy() == {"type": "Recreate"}


@pytest.mark.parametrize("applying", APPLYING)
def test_a_job_follows_the_values_until_it_has_succeeded(namespace: Namespace, applying: str) -> None:
    install(namespace, {"jobs": {"join": JOIN}}, applying)
    waiting = jobs(namespace)
    install(namespace, {"jobs": {"join": JOIN}, "replicaCount": 2}, applying)
    assert jobs(namespace) == waiting, "a join that waits is not disturbed"

    install(namespace, {"jobs": {"join": JOIN}, "image": {"tag": "corrected"}}, applying)
    corrected = jobs(namespace)
    assert corrected != waiting
    assert len(namespace.objects("jobs")) == 1

    wait_until(lambda: len(namespace.objects("pods", "job=join")) == 1, "the pod of the first Job goes")
    let_succeed(namespace, "join")
    newer = {"image": {"tag": "newer"}, "config": {"nsync": {"mirrors": "all"}}, "podLabels": {"team": "ddm"}}
    for _ in range(2):
        install(namespace, {"jobs": {"join": JOIN}, **newer}, applying)
        assert jobs(namespace) == corrected, "it does not run again"

    install(namespace, {"jobs": {"join": {"args": ["join", "another invitation"]}}, **newer}, applying)
    assert jobs(namespace) != corrected
    namespace.helm("rollback", "nsync")
    assert namespace.objects("jobs")[0]["spec"]["template"]["spec"]["containers"][0]["command"][2] == "an invitation"
    install(namespace, newer, applying)
    assert not jobs(namespace)


def test_a_join_outlasts_a_helm_that_stops_waiting(namespace: Namespace) -> None:
    """Flux waits for five minutes by default, and may then try again."""
    seen = []
    for _ in range(2):
        with pytest.raises(AssertionError, match="deadline exceeded"):
            install(namespace, {"jobs": {"join": JOIN}}, "--wait", "--wait-for-jobs", "--timeout=3s")
        seen.append(jobs(namespace))
    install(namespace, {"jobs": {"join": JOIN}})
    assert seen[0] == seen[1] == jobs(namespace) != {}
    assert json.loads(namespace.helm("status", "nsync", "--output=json"))["info"]["status"] == "deployed"
