"""Tests that a node counts as healthy while it writes, however busy it is, and not otherwise.
test_database_accidents.py has the real accidents."""

from __future__ import annotations

import json
import sys
from contextlib import closing

import pytest

from nsync.common.clocks import wall_ms
from nsync.store.peers import running_nodes
from nsync.store.peers.running_nodes import BUSY_MS_MAX, SILENT_MS_MAX, STALLED_MS, NodeRecord, this_process
from nsync.testbed.layout import free_ports
from tests.support.network.postgres_nodes import places
from tests.support.node_probes import URLS, health, said
from tests.support.nodes import LOOPBACK, Federation, nsync
from tests.support.waiting import wait_until

pytestmark = pytest.mark.postgres

HASTY_NODE = """
import pathlib, sys, time
from nsync.cli.main import main
from nsync.node import observing, working
from nsync.rucio_bridge.node import worker
from nsync.store.peers import running_nodes

observing.BEAT_S = observing.CHECK_S = working.FAILED_PAUSE_S = 0.3
running_nodes.STALLED_MS = 4000
busy = pathlib.Path(sys.argv.pop())

def compute_while_asked(point):
    while point == "work-before-commit" and busy.exists():
        busy.with_suffix(".seen").touch()
        sum(range(100_000))
        time.sleep(0.005)

worker.failpoint = compute_while_asked
main()
"""
"""Runs a node with shorter times. A changeset lasts for as long as a file exists."""

REFUSING = """
CREATE FUNCTION no_room() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN RAISE disk_full USING MESSAGE = 'no room'; END $$;
CREATE TRIGGER no_room BEFORE INSERT ON {table} FOR EACH ROW EXECUTE FUNCTION no_room();
CREATE TABLE recorded (number serial, problem text);
CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN INSERT INTO recorded (problem) VALUES (NEW.problem); RETURN NULL; END $$;
CREATE TRIGGER keep AFTER INSERT ON nsync_node FOR EACH ROW EXECUTE FUNCTION keep()
"""
"""Lets one table have no room, and keeps each record that the node writes."""

HANGING = """
CREATE TABLE hangs AS SELECT 1 AS yes;
CREATE FUNCTION hang() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN WHILE EXISTS (SELECT FROM hangs) LOOP PERFORM pg_sleep(0.1); END LOOP; RETURN NEW; END $$;
CREATE TRIGGER hang BEFORE INSERT ON nsync_node FOR EACH ROW EXECUTE FUNCTION hang()
"""
"""Lets the node's record wait while `hangs` has a row. A lock would end with an error."""


@pytest.fixture
def bed(template_database, tmp_path):
    with closing(Federation(template_database, tmp_path)) as made:
        yield made


@pytest.fixture
def cms(bed, postgres_server, rucio_on_postgres):
    with postgres_server.database(template=rucio_on_postgres) as url:
        (made,) = places(bed, url, "cms", ["cms"], 1)
        yield made
        bed.close()
        made.close()


def serve_hastily(site):
    site.options["metrics"] = f"{LOOPBACK}:{free_ports(1)[0]}"
    node = site.start("serve", str(site.home / "busy"), program=(sys.executable, "-c", HASTY_NODE))
    node.wait_for_ping()
    wait_until(lambda: health(site, "ready")[0] == 200, node.said)
    return node


def problems(site):
    return {problem["code"]: problem["text"] for problem in said(site, "status")["problems"]}


def metrics(site):
    with URLS.open(f"http://{site.options['metrics']}/metrics", timeout=10) as response:
        return response.read().decode()


@pytest.mark.long
@pytest.mark.parametrize("table", ["nsync_segment", "dids"])
def test_a_failure_lasts_until_the_same_kind_of_write_has_worked(bed, cms, table):
    atlas = bed.site("atlas", ["atlas"])
    atlas.add_scope("atlas")
    atlas.publish_dataset("atlas", "d1")
    with cms.engine.begin() as connection:
        connection.exec_driver_sql(REFUSING.format(table=table))
    node = serve_hastily(cms)
    atlas.serve()

    def since_first_failure():
        first = "SELECT min(number) FROM recorded WHERE problem <> ''"
        return [problem for (problem,) in cms.query(f"SELECT problem FROM recorded WHERE number >= ({first})")]

    wait_until(lambda: len(since_first_failure()) >= 10, node.said)
    assert all("no room" in problem for problem in since_first_failure())
    assert health(cms, "ready")[0] == 503
    assert "no room" in problems(cms)["rolled-back"]
    assert node.said().count("the database takes no writes: no room") == 1

    cms.edit(f"DROP TRIGGER no_room ON {table}")
    wait_until(lambda: "d1" in cms.names("atlas") and health(cms, "ready")[0] == 200, node.said)
    wait_until(lambda: "the database takes writes again" in node.said(), node.said)


@pytest.mark.long
def test_a_write_that_hangs_without_an_error_is_reported(cms):
    node = serve_hastily(cms)
    with cms.engine.begin() as connection:
        connection.exec_driver_sql(HANGING)
    wait_until(lambda: "does not answer: no write has ended" in node.said(), node.said)
    wait_until(lambda: "database" in health(cms, "ready")[1]["reasons"], node.said)
    wait_until(lambda: 'nsync_problems{code="stalled"} 1' in metrics(cms), node.said)
    with cms.engine.begin() as connection:
        connection.exec_driver_sql("DELETE FROM hangs")
    wait_until(lambda: health(cms, "ready")[0] == 200 and "answers again" in node.said(), node.said)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["postgresql", pytest.param("sqlite", marks=pytest.mark.long)])
def test_a_node_that_is_busy_with_one_changeset_is_ready(bed, request, kind):
    site = request.getfixturevalue("cms") if kind == "postgresql" else bed.site("cms", ["cms"])
    site.add_scope("cms")
    node = serve_hastily(site)
    site.add_did("cms", "d1")
    (busy := site.home / "busy").touch()

    def is_busy():
        if not busy.with_suffix(".seen").exists():
            site.edit("INSERT INTO nsync_outbox (kind, a, b) VALUES ('did', 'cms', 'd1')")
        return busy.with_suffix(".seen").exists()

    wait_until(is_busy, node.said, pause_s=1)
    until_ms = wall_ms() + 7000  # longer than the record may be old, and than the probe waits

    def stays_ready():
        assert health(site, "ready") == (200, {"ready": True, "reasons": {}})
        return wall_ms() > until_ms

    wait_until(stays_ready, node.said, pause_s=0.5)
    assert not problems(site).keys() & {"stalled", "rolled-back", "node-down"}
    assert 'nsync_problems{code="stalled"} 0' in metrics(site)
    assert "\tERROR\t" not in node.said()


@pytest.mark.parametrize(
    ("process", "silent_ms", "code", "begins"),
    [
        (this_process(), STALLED_MS, "stalled", "the node cannot work: it runs, but has written nothing"),
        (this_process(), 2 * BUSY_MS_MAX, "stalled", "the node cannot work: it runs, but has written nothing"),
        ("9a0f pid:[1] 1 300", SILENT_MS_MAX, "node-down", "the node is not running, or cannot write to the database"),
    ],
    ids=["here", "here for long", "elsewhere"],
)
def test_status_finds_a_node_that_has_stopped_writing(cms, process, silent_ms, code, begins):
    running_nodes.write(cms.engine, NodeRecord(process, wall_ms() - silent_ms))
    done = nsync(cms, "status", "--json")
    status = json.loads(done.stdout)
    assert done.returncode == 4
    assert status["summary"].startswith(begins)
    assert [problem["code"] for problem in status["problems"]] == [code]
    with cms.engine.connect() as connection:
        assert not running_nodes.any_works(connection, wall_ms())


def test_only_a_role_that_may_write_takes_a_read_only_session_for_a_fault(cms):
    with cms.engine.connect() as connection:  # it is rolled back, and the role with it
        connection.exec_driver_sql("CREATE ROLE watching IN ROLE pg_read_all_data")
        assert running_nodes.why_read_only(connection) is None
        connection.exec_driver_sql("SET LOCAL transaction_read_only = on")
        assert running_nodes.why_read_only(connection) == "default_transaction_read_only is on"
        connection.exec_driver_sql("SET LOCAL ROLE watching")
        assert running_nodes.why_read_only(connection) is None
