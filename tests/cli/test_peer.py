"""Tests what an operator sees of peers while a node runs, with `nsync peer`, `nsync status` and the
health pages. Also tests that nothing is signed while the clock is wrong (R3.7)."""

from __future__ import annotations

import json
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from nsync import __version__
from nsync.core.log.heads import PeerStatusReport
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.peers.peer_table import PeerTable
from tests.support.idle_nodes import wait_until_idle
from tests.support.network.fake_peer import Behaviour, played
from tests.support.node_probes import health, said
from tests.support.nodes import Federation, Site, applied, ask, nsync
from tests.support.waiting import wait_until


@pytest.fixture
def bed(template_database: Path, tmp_path: Path) -> Iterator[Federation]:
    made = Federation(template_database, tmp_path)
    yield made
    made.close()


def peers(site: Site) -> dict[str, Any]:
    return {record["name"]: record for record in said(site, "peer", "list")}


def says(site: Site, text: str) -> None:
    """Waits until the sentence of `nsync status` begins with `text`."""
    wait_until(lambda: said(site, "status")["summary"].startswith(text), lambda: nsync(site, "status").stdout)


@pytest.mark.long
def test_the_table_of_peers_beside_a_running_node(bed: Federation) -> None:
    atlas, cms = bed.site("atlas", ["atlas"]), bed.site("cms")
    for site in (atlas, cms):
        site.options["gossip_interval"] = "1"
    atlas.add_scope("atlas")
    atlas.publish_dataset("atlas", "d1")
    before = nsync(atlas, "peer", "list")
    assert before.returncode == 5, before.stdout
    assert before.stdout.count("never") == 2, before.stdout
    first, second = atlas.serve(), cms.serve()
    wait_until_idle(atlas, cms)
    wait_until(
        lambda: peers(cms)["atlas"]["heads"] and peers(cms)["belle2"]["failures"],
        lambda: "cms has noted the state of its peers",
    )

    found = peers(cms)
    assert found["atlas"]["failures"] == 0
    assert found["atlas"]["reason"] == ""
    assert found["atlas"]["bytes_in"] > 500
    assert 0 <= found["atlas"]["round_trip_ms"] < 30_000
    assert abs(found["atlas"]["offset_ms"]) < 30_000
    assert abs(found["atlas"]["contact_ms"] - time.time() * 1000) < 60_000
    assert atlas.author.hex() in {head["author"] for head in found["atlas"]["heads"]}
    assert f":{bed.ports['belle2']}" in found["belle2"]["reason"]
    assert found["belle2"]["contact_ms"] is None
    assert (found["atlas"]["version"], found["belle2"]["version"]) == (__version__, None)

    shown = nsync(cms, "peer", "show", "belle2")
    assert shown.returncode == 5
    assert "nsync peer reset belle2" in shown.stdout
    assert "failures in a row: belle2 (" in shown.stdout
    assert nsync(cms, "peer", "show", "atlas").returncode == 0
    listed = nsync(cms, "peer", "list")
    assert listed.returncode == 5
    assert "nsync peer ping NAME" in listed.stdout
    stranger = nsync(cms, "peer", "show", "dune")
    assert stranger.returncode == 1
    assert "the charter names no peer 'dune'; it names atlas, belle2" in stranger.stderr

    answered = said(cms, "peer", "ping", "atlas")
    assert answered["error"] is None
    assert abs(answered["offset_ms"]) < 30_000
    silent = nsync(cms, "peer", "ping", "belle2")
    assert silent.returncode == 5
    assert "could not be reached" in silent.stderr
    assert len(silent.stderr.splitlines()) == 1

    with played(bed.site("belle2"), Behaviour(works=True)):
        nsync(cms, "peer", "reset", "belle2")
        complete = "running · 2 of 2 peers answer · 1 public dataset, complete everywhere"
        says(cms, f"{complete} · nothing to do (server and storage not checked)")
        wait_until(lambda: nsync(cms, "status").returncode == 0, lambda: nsync(cms, "status").stdout)
        first.stop()
        assert peers(atlas)["cms"]["failures"] == 0, "a node also notes what it knows when it stops"
        says(atlas, "the node is not running (last seen ")
        says(cms, "running · 1 of 2 peers answers, atlas has been silent for ")
    says(cms, "cut off from atlas and belle2 for ")
    second.kill()
    down = nsync(cms, "status")
    assert down.returncode == 4, down.stdout
    assert down.stdout.startswith("the node is not running (last seen "), down.stdout
    assert [(one["code"], one["command"]) for one in said(cms, "status")["problems"]] == [("node-down", "nsync serve")]


@pytest.mark.long
def test_a_reset_ends_a_back_off_and_a_restart_remembers_the_failures(bed: Federation) -> None:
    atlas, cms = bed.site("atlas"), bed.site("cms")
    atlas.options["gossip_interval"] = "1"
    node = atlas.serve()
    wait_until(lambda: peers(atlas)["cms"]["failures"], lambda: "atlas has noted that cms fails")
    node.stop()
    ask(atlas.path, "SELECT 1")
    since, failures = peers(atlas)["cms"]["since_ms"], peers(atlas)["cms"]["failures"]
    node = atlas.serve()
    wait_until(lambda: peers(atlas)["cms"]["failures"] > failures, lambda: "atlas has tried cms again")
    assert abs(peers(atlas)["cms"]["since_ms"] - since) < 1000

    with played(cms, Behaviour()):
        done = nsync(atlas, "peer", "reset", "cms")
        assert done.returncode == 0
        assert "the node tries cms again within 1 s" in done.stdout
        wait_until(lambda: "peer cms: tried now, at an operator's request" in node.said(), lambda: node.said())
        wait_until(lambda: not peers(atlas)["cms"]["failures"], lambda: "atlas has noted that cms works again")
    assert ask(atlas.path, "SELECT count(*) FROM nsync_peer WHERE reset_ms IS NOT NULL") == [(0,)]
    node.stop()


def test_nothing_is_signed_while_the_clock_is_ahead_of_the_peers(bed: Federation) -> None:
    atlas, cms, belle2 = bed.site("atlas", ["atlas"]), bed.site("cms"), bed.site("belle2")
    atlas.options["gossip_interval"] = "0.5"
    atlas.add_scope("atlas")
    behaviour = Behaviour(behind_ms=45_000)
    with played(cms, behaviour), played(belle2, behaviour):
        node = atlas.serve()
        wait_until(
            lambda: "nothing more is published here: the clock here is more than 30 s ahead" in node.said(), node.said
        )
        atlas.publish_dataset("atlas", "d1")
        atlas.close()
        status, answer = health(atlas, "ready")
        assert status == 503, answer
        assert list(answer["reasons"]) == ["clock"], answer
        assert health(atlas, "live") == (200, {"alive": True})
        assert applied(atlas.path, atlas.author) == 0
        wait_until(lambda: all(peer["offset_ms"] for peer in peers(atlas).values()), "atlas has noted both clocks")
        assert abs(peers(atlas)["cms"]["offset_ms"] + 45_000) < 5000
        rebuilt = nsync(atlas, "bridge", "rebuild")
        assert rebuilt.returncode == 1
        assert "nothing is rebuilt: the clock here is more than 30 s ahead" in rebuilt.stderr
        behaviour.behind_ms = 0
        wait_until(lambda: applied(atlas.path, atlas.author), node.said)
        assert "local changes are published again" in node.said()
        wait_until(
            lambda: health(atlas, "ready") == (200, {"ready": True, "reasons": {}}), lambda: str(health(atlas, "ready"))
        )
    node.stop()


def test_what_peers_wrote_is_shown_as_it_is(bed: Federation) -> None:
    """The library that draws the tables must not read it as markup."""
    atlas = bed.site("atlas", ["atlas"])
    atlas.add_scope("atlas")
    atlas.work()
    reason, now_ms = "[/b] http://[fe80::1]:8440 [red]:bomb:", int(time.time() * 1000)
    answered = {"contact_ms": now_ms - 90_000, "round_trip_ms": 12_345, "offset_ms": -45_000}
    down = PeerRecord("cms", **answered, bytes_in=1_000_000_000, bytes_out=1_000_000, failures=5, reason=reason)
    down = down._replace(version="0.9.0", compared=PeerStatusReport(bytes(16), 0, 0, 1, (("cms:d1", "parked"),)))
    PeerTable(atlas.engine).save([down])
    with atlas.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE nsync_branch SET refused = '[/i] [red]'")
    listed, status = nsync(atlas, "peer", "list"), nsync(atlas, "status")
    assert listed.returncode == 5, listed.stderr + status.stderr
    assert status.returncode in (0, 4), listed.stderr + status.stderr
    lines = listed.stdout.splitlines()
    assert f"  {reason}" in lines, listed.stdout
    (row,) = [line for line in lines if "12345 ms" in line]
    assert len(row) <= 80
    assert row.split()[0] == "cms"
    assert "45000 ms behind" in row
    assert "976.6 KiB" in row, "one line"
    assert row.split()[-1] == peers(atlas)["cms"]["version"] == "0.9.0"
    assert peers(atlas)["cms"]["compared"]["examples"] == [{"did": "cms:d1", "cause": "parked"}]
    assert "cms: its clock is 45000 ms behind: compare both with the correct time" in lines
    assert "[/i] [red]" in status.stdout


def test_readiness_tells_reasons_and_no_secrets(bed: Federation) -> None:
    atlas = bed.site("atlas")
    node = atlas.serve()
    wait_until(lambda: health(atlas, "ready")[0] == 200, node.said)
    ask_now(atlas.path, "ALTER TABLE dids RENAME COLUMN closed_at TO closed_on")
    wait_until(lambda: health(atlas, "ready")[0] == 503, node.said)
    assert list(health(atlas, "ready")[1]["reasons"]) == ["schema"]
    ask_now(atlas.path, "UPDATE nsync_alembic_version SET version_num = '0000'")
    wait_until(lambda: list(health(atlas, "ready")[1]["reasons"]) == ["database"], node.said)
    text = json.dumps(health(atlas, "ready"))
    assert "nsync bridge install" in text
    assert str(atlas.path) not in text
    assert "closed_at" not in text
    node.stop()


def ask_now(path: Path, sql: str) -> None:
    with closing(sqlite3.connect(path, timeout=30)) as connection, connection:
        connection.execute(sql)
