"""Tests that the daemon behaves like the daemons of Rucio: its options, dry runs, heartbeats, logs
and metrics."""

from __future__ import annotations

import json
import signal
import socket
import urllib.request
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from nsync.cli import serve as commands
from nsync.instance import options
from nsync.testbed.layout import free_ports
from tests.support.node_probes import RUCIO_NSYNC
from tests.support.nodes import LOOPBACK, Federation, Site, applied, ask, everything, nsync, reports
from tests.support.waiting import wait_until


@pytest.fixture
def bed(template_database: Path, tmp_path: Path) -> Iterator[Federation]:
    made = Federation(template_database, tmp_path)
    yield made
    made.close()


def heartbeats(site: Site) -> list[tuple[Any, ...]]:
    return ask(site.path, "SELECT pid, payload FROM heartbeats WHERE readable = 'rucio-nsync'")


def rehearsed(site: Site, *more: str) -> dict[str, Any]:
    process = site.start("--run-once", "--dry-run", "--json", *more, program=RUCIO_NSYNC)
    assert process.ended() == 0, process.said()
    found = reports(process)
    assert isinstance(found, dict)
    return found


def test_a_rehearsal_says_what_would_be_done_and_does_nothing(bed: Federation) -> None:
    atlas, cms = bed.site("atlas", ["atlas"]), bed.site("cms", ["cms"])
    atlas.add_scope("atlas")
    atlas.publish_dataset("atlas", "d1", doi="10.5072/ATLAS.1")
    before = everything(atlas.path)
    found = rehearsed(atlas)
    assert everything(atlas.path) == before, "a dry run writes nothing, not even a heartbeat, a peer or a charter"
    assert found["is_all"]
    assert found["applied"] == {}
    assert found["parked"] == []
    assert {kind: found["published"][kind] for kind in ("scope", "did", "attachment", "replica", "rse")} == {
        "scope": 1,
        "did": 4,
        "attachment": 3,
        "replica": 3,
        "rse": 1,
    }
    atlas.work()
    assert rehearsed(atlas)["published"] == {}, "what is published is not published again"

    cms.add_scope("atlas")
    cms.fetch(atlas)
    before = everything(cms.path)
    found = rehearsed(cms)
    assert everything(cms.path) == before
    assert applied(cms.path, atlas.author) == 0
    assert list(found["changesets"]) == ["atlas"]
    assert found["applied"]["did"] == 4
    reasons = dict(map(tuple, found["parked"]))
    assert "scope" in reasons["scope atlas"], found["parked"]
    assert len(reasons) > 10, found["parked"]
    cms.work()
    assert {str(fact): reason for fact, reason in cms.parked().items()} == reasons, "the real run parks the same"


def test_a_rehearsal_for_people(bed: Federation) -> None:
    atlas = bed.site("atlas", ["atlas"])
    atlas.add_scope("atlas")
    process = atlas.start("--dry-run")
    assert process.ended() == 0, process.said()
    assert process.printed().splitlines()[:3] == [
        "would publish: 1 scope",
        "would apply changesets: nothing",
        "would apply changes: nothing",
    ]
    assert process.said() == ""


def test_the_command_line_overrides_the_configuration(bed: Federation) -> None:
    """With `--bulk 3`, an audit of 8 rows makes several changesets. With `--sleep-time`, the node
    looks more often for changes that nobody has reported."""
    atlas = bed.site("atlas", ["atlas"])
    atlas.add_scope("atlas")
    atlas.options["bulk"] = "50000"
    with atlas.session() as session:
        for name in ("d1", "d2", "d3", "d4", "d5", "d6", "d7"):
            atlas.add_did("atlas", name)
        session.connection().exec_driver_sql("DELETE FROM nsync_outbox")
    once = atlas.start("--run-once", "--bulk", "3")
    assert once.ended() == 5, once.said()
    sizes = [n for (n,) in ask(atlas.path, "SELECT last - first + 1 FROM nsync_segment ORDER BY first")]
    assert len(sizes) >= 3, f"the parts of the audit: {sizes}"
    assert "the full audit has ended" in once.said()
    for wrong in (["--bulk", "0"], ["--bulk", "100001"], ["--sleep-time", "0"], ["--sleep-time", "86401"]):
        assert atlas.start(*wrong).ended() == 2
    atlas.options.update(audit_interval="2", sleep_time="3600")
    node = atlas.start("--sleep-time", "0.2")
    wait_until(lambda: node.said().count("the full audit has ended") >= 2, node.said)
    node.stop()
    assert (commands.SECONDS_MAX, commands.BULK_MAX) == (options.SECONDS_MAX, options.BULK_MAX)


def test_a_node_is_seen_in_rucios_heartbeats_until_it_stops(bed: Federation) -> None:
    atlas = bed.site("atlas")
    killed = atlas.serve()
    wait_until(lambda: heartbeats(atlas), killed.said)
    assert heartbeats(atlas) == [(killed.pid, f"atlas at {atlas.options['listen']}")]
    killed.kill()
    node = atlas.serve()
    wait_until(
        lambda: [pid for pid, _ in heartbeats(atlas)] == [node.pid],
        lambda: f"the heartbeat of the killed node is gone; there are {heartbeats(atlas)}",
    )
    node.stop(signal.SIGTERM)
    assert heartbeats(atlas) == []


@pytest.mark.long
def test_logs_are_as_rucios_configuration_says(bed: Federation) -> None:
    atlas = bed.site("atlas")
    atlas.common = {
        "logjson": "true",
        "logformat": " ".join(
            f"%%({field})s" for field in ("asctime", "name", "levelname", "process", "processName", "message")
        ),
        "loglevel": "INFO",
    }
    node = atlas.serve()
    node.stop()
    lines = [json.loads(line) for line in node.said().splitlines()]
    listens = next(line for line in lines if "listens on" in line["message"])
    assert listens["log"] == {"level": "INFO", "logger": "nsync.node.node"}
    assert listens["process"] == {"pid": node.pid, "name": "rucio-nsync"}
    assert listens["@timestamp"].endswith("Z")
    atlas.common = {"loglevel": "ERROR"}
    node = atlas.serve()
    node.stop()
    assert node.said() == ""
    atlas.common = {"loglevel": "LOUD"}
    wrong = atlas.start()
    assert wrong.ended() == 1
    assert "[common] loglevel = LOUD" in wrong.said()
    atlas.common = {"logformat": "%(asctime)s"}
    wrong = atlas.start()
    assert wrong.ended() == 1
    assert wrong.said().startswith("Error: [common] logformat")
    assert "Traceback" not in wrong.said()


# ---- metrics


@pytest.mark.long
def test_what_the_bridge_does_is_counted_as_rucio_counts(bed: Federation) -> None:
    """The numbers are sent to statsd and shown at Rucio's own port. Each one is counted once."""
    atlas = bed.site("atlas", ["atlas"])
    atlas.add_scope("atlas")
    atlas.publish_dataset("atlas", "d1")
    (port,) = free_ports(1)
    with closing(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as statsd:
        statsd.bind((LOOPBACK, 0))
        statsd.settimeout(0.1)
        carbon = {"carbon_server": LOOPBACK, "carbon_port": str(statsd.getsockname()[1]), "user_scope": "here"}
        atlas.monitor = {**carbon, "enable_metrics": "true", "metrics_port": str(port)}
        node = atlas.serve()
        wait_until(lambda: applied(atlas.path, atlas.author), node.said)
        wait_until(lambda: "nsync_published_ops_total " in metrics_at(port), lambda: metrics_at(port))
        for command in (["serve", "--dry-run"], ["bridge", "rebuild"]):
            done = nsync(atlas, *command)
            assert done.returncode == 0, done.stderr
        second = atlas.start()
        assert second.ended() == 1
        assert second.said().startswith("Error: [monitor] metrics_port: Address already in use")
        node.stop()
        sent = b"".join(received(statsd)).decode()
    ops = ask(atlas.path, "SELECT count(*) FROM nsync_op")[0][0]
    counted = [line for line in sent.split("here.") if line.startswith("nsync.published_ops:")]
    assert sum(int(line.split(":")[1].split("|")[0]) for line in counted) == ops
    assert "nsync.applied_changesets.atlas:1|c" in sent
    assert "nsync.write_lock_seconds:" in sent
    assert "|ms" in sent


def test_a_reload_with_which_the_node_cannot_start_leaves_it_running(bed: Federation) -> None:
    atlas = bed.site("atlas", ["atlas"])
    atlas.add_scope("atlas")
    atlas.publish_dataset("atlas", "d1")
    first, second = free_ports(2)
    atlas.options["metrics"] = f"{LOOPBACK}:{first}"
    node, working = atlas.serve(), dict(atlas.options)

    def reload(**changed: str) -> None:
        starts = node.said().count("listens on")
        atlas.options = {**working, **changed}
        atlas.environment()
        node.send(signal.SIGHUP)
        wait_until(lambda: node.said().count("listens on") > starts or not node.running(), node.said)
        assert node.running(), node.said()

    def refusals() -> list[str]:
        problems = json.loads(nsync(atlas, "status", "--json").stdout)["problems"]
        return [problem["text"] for problem in problems if problem["code"] == "wrong-option"]

    with socket.create_server((LOOPBACK, 0)) as taken:
        address = f"{LOOPBACK}:{taken.getsockname()[1]}"
        for option in ("listen", "metrics"):
            reload(**{option: address})
            assert f"{option} = {address}" in refusals()[0]
            assert "nsync_" in metrics_at(first)

    reload(metrics=f"{LOOPBACK}:{second}")
    wait_until(lambda: not refusals(), refusals)
    assert "nsync_" in metrics_at(second)
    with pytest.raises(OSError, match="refused"):
        metrics_at(first)


def metrics_at(port: int) -> str:
    with urllib.request.urlopen(f"http://{LOOPBACK}:{port}/metrics", timeout=10) as answer:
        return str(answer.read().decode())


def received(socket_: socket.socket) -> Iterator[bytes]:
    with suppress(TimeoutError):
        while True:
            yield socket_.recv(65536)
