"""Tests that `status`, `doctor`, /health/ready and the metrics show one table of checks, and that
the manual lists it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import event

from nsync.common.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.instance.checks import LiveNode, Subject
from nsync.instance.config import PublicSettings
from nsync.monitoring.checks import outputs
from nsync.monitoring.checks.table import CHECKS, Cost
from nsync.rucio_bridge.capture import triggers
from nsync.store import comparisons
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.peers.peer_table import PeerTable
from nsync.testbed.layout import free_ports
from tests.support.fixed_keys import ROOTS
from tests.support.node_probes import URLS, health, said
from tests.support.nodes import LOOPBACK, Federation, Site, nsync
from tests.support.waiting import wait_until

RELEASED_NAMES = {
    *("database", "rucio_schema", "tables", "triggers", "configuration", "documents", "join requests", "keys"),
    *("clock", "rses", "public files", "address", "address, as peers see it", "users of other instances"),
    *("redirect", "segments"),
}
"""What `nsync doctor` of 0.2.0 calls its checks."""


@pytest.fixture
def atlas(template_database: Path, tmp_path: Path) -> Iterator[Site]:
    bed = Federation(template_database, tmp_path)
    made = bed.site("atlas", ["atlas"])
    made.add_scope("atlas")
    yield made
    bed.close()


def subject_of(site: Site, connection: Any, live: LiveNode | None = None) -> Subject:
    settings = PublicSettings(site.bridge.me, site.bridge.charter, (), {}, "OpenData=True", None, 5.0)
    return Subject(connection, wall_ms(), settings, live)


@pytest.mark.long
def test_doctor_shows_all_that_status_does_and_keeps_its_names(atlas: Site) -> None:
    triggers.remove_live(atlas.engine)
    PeerTable(atlas.engine).save([PeerRecord("cms", contact_ms=wall_ms(), offset_ms=-45_000)])
    ROOTS["atlas"].save(atlas.home / "root.key")
    assert nsync(atlas, "charter", "expel", "belle2", "--yes").returncode == 0
    atlas.options["sleeptime"] = "1"
    status, findings = said(atlas, "status"), said(atlas, "doctor")
    assert [one["code"] for one in status["problems"]] == [
        *("wrong-option", "node-down", "not-captured", "clock", "documents-wait")
    ]
    doctor = {one["check"]: one for one in findings}
    assert len(doctor) == len(findings)
    assert doctor.keys() >= RELEASED_NAMES
    for is_note, key in ((False, "problems"), (True, "notes")):
        for one in status[key]:
            finding = doctor[CHECKS[one["code"]].doctor or one["code"]]
            assert one["text"] in finding["problem"]
            assert finding["is_note"] is is_note
    assert "unknown options: sleeptime" in doctor["configuration"]["problem"]
    assert doctor["triggers"]["codes"] == ["not-captured"]
    assert doctor["address"]["problem"], "and it shows more"
    assert "note, unsigned: version 2 of the charter" in nsync(atlas, "status").stdout


def test_a_note_changes_neither_the_exit_code_nor_readiness(atlas: Site) -> None:
    ROOTS["atlas"].save(atlas.home / "root.key")
    assert nsync(atlas, "charter", "expel", "belle2", "--yes").returncode == 0
    atlas.work()
    PeerTable(atlas.engine).save(PeerRecord(name, contact_ms=wall_ms()) for name in ("cms", "belle2"))
    with atlas.engine.connect() as connection:
        subject = subject_of(atlas, connection, LiveNode("", None))
        summary = outputs.checked_report(subject).summary
        assert ([one.code for one in summary.notes], summary.exit_code) == (["unsigned"], 0)
        assert outputs.readiness(subject) == {}


def test_an_expulsion_is_not_shown_as_the_wish_of_the_member(atlas: Site) -> None:
    ROOTS["atlas"].save(atlas.home / "root.key")
    assert "can never come back" in nsync(atlas, "charter", "expel", "belle2", "--yes").stderr
    assert nsync(atlas, "approve").stdout.startswith("belle2 is to be EXPELLED, as atlas proposed")


@pytest.mark.parametrize(("waiting", "advice"), [(0, "ask the home"), (3, "wait until this node has caught up")])
def test_a_node_that_is_behind_does_not_blame_the_home(atlas: Site, monkeypatch, waiting, advice) -> None:
    verdict = comparisons.Verdict(comparisons.INCOMPLETE, comparisons.DIFFERS, "other files", "ask the home")
    groups = iter([([], 0), ([comparisons.SameFix(Did("cms", "d1"), verdict, 1)], 0)])  # problems, then notes
    monkeypatch.setattr(comparisons, "by_fix", lambda *_: next(groups))
    with atlas.engine.connect() as connection:
        subject = subject_of(atlas, connection, LiveNode("", None))
        tally = comparisons.Tally(incomplete=((comparisons.DIFFERS, 1),))
        subject.summary = subject.summary._replace(waiting=waiting, tally=tally)
        (problem,) = CHECKS["incomplete"].run(subject)
    assert f"To do: {advice}" in problem.text


def test_readiness_repeats_nothing_that_a_check_has_found(atlas: Site) -> None:
    with atlas.engine.connect() as connection:
        reasons = outputs.readiness(subject_of(atlas, connection, LiveNode("secret error", "secret offset")))
    assert list(reasons) == ["bridge", "clock"]
    assert "secret" not in json.dumps(reasons)


def test_the_checks_of_status_read_no_files(atlas: Site) -> None:
    atlas.publish_dataset("atlas", "d1")
    atlas.work()
    asked: list[str] = []
    with atlas.engine.connect() as connection:
        subject = subject_of(atlas, connection)
        assert subject.schema_problem is None  # this names all of Rucio's tables, and reads no row
        event.listen(connection, "before_cursor_execute", lambda *call: asked.append(call[2]))
        assert outputs.checked_report(subject).summary.datasets == 1
    tables = {name for sql in asked for name in re.findall(r"(?:FROM|JOIN) (?:\w+\.)?(\w+)", sql)}
    assert "nsync_peer" in tables
    assert tables.isdisjoint({"contents", "replicas", "nsync_did", "nsync_about"})


def test_the_metrics_count_what_status_lists(atlas: Site) -> None:
    triggers.remove_live(atlas.engine)
    address = atlas.options["metrics"] = f"{LOOPBACK}:{free_ports(1)[0]}"
    node = atlas.serve()

    def gauges() -> dict[str, str]:
        with URLS.open(f"http://{address}/metrics", timeout=10) as response:
            return dict(re.findall(r'nsync_(?:problems|notes)\{code="(.*)"\} (.*)', response.read().decode()))

    codes = {code for code, check in CHECKS.items() if check.cost <= Cost.QUICK}
    wait_until(lambda: gauges().keys() == codes, gauges)
    found = gauges()
    assert (found["not-captured"], found["node-down"], found["parked"]) == ("1.0", "0.0", "0.0")
    assert health(atlas, "ready")[0] == 200, "it can still serve its peers"
    node.stop()


def test_a_note_says_when_one_more_silent_member_would_end_the_majority(atlas: Site) -> None:
    def note(*silent, with_spare=()):
        PeerTable(atlas.engine).save(PeerRecord(name, failures=1, since_ms=wall_ms() - 3_600_000) for name in silent)
        members = tuple(
            replace(member, roots=member.roots | {bytes(32)}) if member.name in with_spare else member
            for member in atlas.bridge.charter.organisations
        )
        charter = replace(atlas.bridge.charter, organisations=members)
        settings = PublicSettings(atlas.bridge.me, charter, (), {}, "OpenData=True", None, 5.0)
        with atlas.engine.connect() as connection:
            summary = outputs.checked_report(Subject(connection, wall_ms(), settings, LiveNode("", None))).summary
        return "".join(note.text for note in summary.notes if note.code == "narrow-majority")

    assert note() == ""
    assert "losing a voter" in note("cms")
    assert "nsync charter roots" in note("cms")
    assert note("cms", with_spare=["cms"]) == note("cms", with_spare=["atlas", "belle2"]) == ""
    assert "too few answer" in note("cms", "belle2")
