"""Tests a node as an operator sees it. It starts or says why it cannot, exchanges data, works
beside an unknown Rucio, and stops in order."""

from __future__ import annotations

import signal
import socket
import sqlite3
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Callable

import pytest

from nsync.core.namespace.ops import ACKNOWLEDGE
from nsync.signing import SigningKey
from nsync.store import migrations
from nsync.store.logs.append import WAITING_SEGMENTS_MAX
from nsync.store.sql.transactions import writing
from nsync.store.transaction import Transaction
from nsync.testbed.layout import free_ports
from tests.support.fixed_keys import KEYS
from tests.support.idle_nodes import wait_until_idle
from tests.support.node_probes import RUCIO_NSYNC, rename_column
from tests.support.nodes import LOOPBACK, Federation, Peer, Site, applied, ask, damage, reports, stored
from tests.support.waiting import wait_until


@pytest.fixture
def bed(template_database: Path, tmp_path: Path) -> Iterator[Federation]:
    made = Federation(template_database, tmp_path)
    yield made
    made.close()


def frames_of(site: Site) -> list[bytes]:
    """Publishes what the users of `site` wrote. Returns all segments that are stored there."""
    assert site.work() >= 1
    return site.frames()


# ---- exchange


def test_two_nodes_exchange_what_users_write_while_they_run(bed: Federation) -> None:
    atlas, cms = bed.site("atlas", ["atlas"]), bed.site("cms", ["cms"])
    nodes = [site.start() for site in (atlas, cms)]
    for node in nodes:
        node.wait_for_ping()
    for author, reader in ((atlas, cms), (cms, atlas)):
        author.add_scope(author.name)
        author.publish_dataset(author.name, "d1", doi=f"10.5072/{author.name.upper()}.1")
        began = time.monotonic()
        expected = "SELECT state FROM dids_opendata WHERE scope = ? AND state = 'P'"
        wait_until(lambda: ask(reader.path, expected, author.name), lambda: f"{author.name}'s dataset at {reader.name}")  # noqa: B023
        print(f"{author.name} to {reader.name}: {time.monotonic() - began:.2f} s")
    assert atlas.rows() == cms.rows()
    assert {row[1] for row in cms.rows()["dids"]} >= {"d1", "d1.f0", "d1.f1", "d1.f2"}
    for node in nodes:
        node.stop()


@pytest.mark.long
def test_run_once_exchanges_with_every_peer_and_says_who_is_down(bed: Federation) -> None:
    atlas, cms, belle2 = bed.site("atlas", ["atlas"]), bed.site("cms"), bed.site("belle2")
    atlas.add_scope("atlas")
    atlas.publish_dataset("atlas", "d1")
    atlas_node, belle2_node = atlas.start(), belle2.start()
    atlas_node.wait_for_ping()
    belle2_node.wait_for_ping()
    wait_until_idle(atlas, belle2)

    once = cms.start("--run-once", "--json", program=RUCIO_NSYNC)
    assert once.ended() == 0, once.said()
    assert {(r["peer"], r["error"]) for r in reports(once)} == {("atlas", ""), ("belle2", "")}
    assert sum(r["pulled"] for r in reports(once)) >= 1
    assert cms.rows() == atlas.rows()
    assert cms.rows()["dids_opendata"] == {("atlas", "d1", "P")}

    belle2_node.stop()
    once = cms.start("--run-once", "--json")
    assert once.ended() == 5, once.said()
    found = {r["peer"]: r for r in reports(once)}
    assert found["atlas"] == {"peer": "atlas", "pulled": 0, "pushed": 0, "error": ""}
    assert bed.charter.by_name("belle2").url in found["belle2"]["error"]
    assert once.said().splitlines()[-1].startswith("Error: belle2 ("), "the last line is for people"
    atlas_node.stop()


@pytest.mark.long
def test_run_once_takes_a_backlog_of_any_length(bed: Federation) -> None:
    """There are more than twice as many segments as may wait here. So it is not enough to exchange
    once before the work and once after it."""
    count = 2 * WAITING_SEGMENTS_MAX + 100
    atlas, cms = bed.site("atlas"), bed.site("cms")
    with writing(atlas.engine) as connection:
        log = Transaction(connection, bed.charter)
        for _ in range(count):
            log.publish([ACKNOWLEDGE], atlas.author, KEYS["atlas"].sign, atlas.now_ms)
    node = atlas.serve()
    once = cms.start("--run-once", "--json")
    assert once.ended(240) == 5, once.said()
    assert {r["peer"]: r["pulled"] for r in reports(once)} == {"atlas": count, "belle2": 0}
    assert applied(cms.path, atlas.author) == count
    node.stop()


# ---- stopping


SIGNALLED = "the signal was sent amid a changeset"
NODE_THAT_GETS_A_SIGNAL = """
import logging, os, time
from sqlalchemy import Engine, event
from nsync.cli.main import main

@event.listens_for(Engine, "before_cursor_execute")
def signal_amid_the_rows(connection, cursor, statement, *_):
    if "INTO contents " in statement:
        os.kill(os.getpid(), {number})
        logging.getLogger("nsync").info("{signalled}")
        time.sleep(1)  # a node that did not wait for its transaction would end now

main()
"""
BEFORE_TIME_OUT_S = 10.0
"""It is shorter than the time for which a node waits for the answer of a peer."""


@pytest.mark.parametrize("number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.long)])
def test_a_signal_amid_work_stops_it_in_order(number: signal.Signals, bed: Federation) -> None:
    """The node ends its transaction, does not wait for a peer that is silent, and leaves the
    database unlocked."""
    atlas, cms = bed.site("atlas", ["atlas"]), bed.site("cms")
    atlas.add_scope("atlas")
    atlas.publish_dataset("atlas", "d1")
    assert cms.bridge.peer_log.receive(frames_of(atlas), "atlas").refusals == ()
    program = NODE_THAT_GETS_A_SIGNAL.format(number=number.value, signalled=SIGNALLED)
    with socket.create_server((LOOPBACK, bed.ports["belle2"])):
        node = cms.start(program=(sys.executable, "-c", program, "serve"))
        wait_until(lambda: SIGNALLED in node.said(), node.said)
        assert node.ended(BEFORE_TIME_OUT_S) == 0, node.said()
    assert not is_locked(cms.path)
    assert damage(cms.path) == []
    assert ask(cms.path, "SELECT count(*) FROM replicas") == [(3,)]
    assert cms.rows() == atlas.rows()
    assert "stopped" in node.said(), node.said()
    assert "Traceback" not in node.said(), node.said()


def is_locked(path: Path) -> bool:
    """Tells whether somebody is writing to the database now."""
    with closing(sqlite3.connect(path, timeout=0, isolation_level=None)) as connection:
        try:
            connection.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError:
            return True
        connection.execute("ROLLBACK")
        return False


# ---- errors at the start, each in one line


def anothers_key(cms: Site) -> None:
    SigningKey(bytes(32)).save(cms.home / "other.key")
    cms.options["key"] = str(cms.home / "other.key")


def no_tables(cms: Site) -> None:
    cms.close()
    with closing(sqlite3.connect(cms.path)) as connection, connection:
        for (trigger,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'trigger'").fetchall():
            connection.execute(f"DROP TRIGGER {trigger}")
    migrations.drop(cms.engine)


def no_port(cms: Site) -> None:
    cms.options["listen"] = LOOPBACK


@pytest.mark.parametrize(
    ("spoil", "said"),
    [
        (anothers_key, f"which no manifest names for cms; they name {KEYS['cms'].public.hex()[:12]}…"),
        (no_tables, "run 'nsync bridge install'"),
        (no_port, "it should be ADDRESS:PORT"),
    ],
    ids=lambda value: value.__name__ if callable(value) else "",
)
def test_a_node_that_cannot_start_says_why_in_one_line(
    spoil: Callable[[Site], None], said: str, bed: Federation
) -> None:
    cms = bed.site("cms", ["cms"])
    spoil(cms)
    node = cms.start()
    assert node.ended() == 1
    (line,) = [line for line in node.said().splitlines() if line]
    assert line.startswith("Error: ")
    assert said in line


def test_a_node_whose_port_is_taken_says_so(bed: Federation) -> None:
    cms = bed.site("cms")
    with closing(socket.socket()) as taken:
        taken.bind((LOOPBACK, bed.ports["cms"]))
        taken.listen()
        node = cms.start()
        assert node.ended() == 1
    assert node.said().splitlines()[-1].startswith("Error: "), node.said()
    assert str(bed.ports["cms"]) in node.said(), node.said()
    assert "Traceback" not in node.said()


# ---- an unknown Rucio

STEP_BEGINS = "a step of the bridge begins"
NODE_THAT_LOGS_STEPS = f"""
import logging
from nsync.cli.main import main
from nsync.rucio_bridge.node.bridge import Bridge

work = Bridge.work

def logged_work(*arguments, **options):
    logging.getLogger("nsync").info("{STEP_BEGINS}")
    return work(*arguments, **options)

Bridge.work = logged_work
main()
"""


def test_beside_an_unknown_rucio_schema_it_gossips_and_writes_no_rows(bed: Federation) -> None:
    atlas, cms = bed.site("atlas", ["atlas"]), bed.site("cms", ["cms"])
    atlas.add_scope("atlas")
    atlas.publish_dataset("atlas", "d1", doi="10.5072/ATLAS.1")
    frames = frames_of(atlas)
    cms.add_scope("cms")
    cms.publish_dataset("cms", "d1")
    rename_column(cms, "is_open", "was_open")  # even suspensions need it
    what_users_changed = "SELECT count(*) FROM nsync_outbox WHERE kind <> 'rse'"
    waiting = ask(cms.path, what_users_changed)

    node = cms.start(program=(sys.executable, "-c", NODE_THAT_LOGS_STEPS, "serve"))
    node.wait_for_ping()
    peer = Peer(bed, "atlas", "cms")
    assert peer.push(frames).stored == len(frames)
    wait_until(lambda: "Rucio's tables are not those of release" in node.said(), node.said)
    # The second step that begins from now on shows that a whole one has seen what was pushed.
    steps = node.said().count(STEP_BEGINS)
    wait_until(lambda: node.said().count(STEP_BEGINS) >= steps + 2, node.said)
    assert stored(cms.path) == peer.acknowledged
    assert applied(cms.path, atlas.author) == 0
    assert ask(cms.path, "SELECT count(*) FROM dids WHERE scope = 'atlas'") == [(0,)]
    assert ask(cms.path, what_users_changed) == waiting, "the node publishes nothing that it could misread"
    assert node.said().count("Rucio's tables are not") == 1, "the node logs this once"

    rename_column(cms, "was_open", "is_open")
    wait_until(lambda: applied(cms.path, atlas.author), node.said)
    wait_until(lambda: applied(cms.path, cms.author), node.said)
    assert ask(cms.path, "SELECT state FROM dids_opendata WHERE scope = 'atlas'") == [("P",)]
    node.stop()


def test_run_once_applies_what_waits_though_it_publishes_much(bed: Federation) -> None:
    atlas, cms = bed.site("atlas", ["atlas"]), bed.site("cms", ["cms"])
    atlas.add_scope("atlas")
    atlas.publish_dataset("atlas", "d1")
    cms.add_scope("cms")
    cms.publish_dataset("cms", "d1", files=200)
    assert cms.bridge.peer_log.receive(frames_of(atlas), "atlas").refusals == ()

    once = cms.start("--run-once")
    assert once.ended() == 5, once.said()
    assert applied(cms.path, cms.author) > 200
    assert ask(cms.path, "SELECT count(*) FROM nsync_outbox") == [(0,)]
    assert applied(cms.path, atlas.author) > 0, once.said()


# ---- metrics


def test_metrics_tell_what_the_node_did(bed: Federation) -> None:
    atlas = bed.site("atlas", ["atlas"])
    (port,) = free_ports(1)
    atlas.options["metrics"] = f"127.0.0.1:{port}"
    atlas.add_scope("atlas")
    atlas.publish_dataset("atlas", "d1")
    node = atlas.start()
    node.wait_for_ping()

    def metrics() -> dict[str, float]:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10) as answer:
            lines = answer.read().decode().splitlines()
        return {line.rsplit(" ", 1)[0]: float(line.rsplit(" ", 1)[1]) for line in lines if line.startswith("nsync_")}

    wait_until(lambda: metrics()["nsync_published_ops_total"] >= 4, lambda: str(metrics()))
    wait_until(lambda: metrics().get('nsync_applied_changesets_total{author="atlas"}', 0) >= 1, metrics)
    assert metrics()["nsync_write_lock_seconds_sum"] > 0
    wait_until(lambda: metrics().get('nsync_peer_failures{peer="cms"}', 0) >= 1, lambda: str(metrics()))
    node.stop()
