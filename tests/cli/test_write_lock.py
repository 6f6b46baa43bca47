"""Tests that reports, checks and imports run as real commands without the write lock (R7.3)."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from contextlib import closing

import psutil
import pytest
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.store.sql import transactions
from nsync.store.sql.transactions import writing
from tests.support.network.postgres_nodes import PostgresSite, places
from tests.support.nodes import Federation, nsync
from tests.support.plugins.repetitions import times
from tests.support.waiting import wait_until

pytestmark = pytest.mark.postgres

SCOPE = "atlas.open"
IMPORT = f"import records RECORDS --scope {SCOPE}"
WITHOUT_THE_LOCK = (
    "status",
    "doctor",
    "diff",
    "copies",
    "peer list",
    "charter show",
    "grant list",
    "guest list",
    "mirror list",
    "conflict list",
    "did list",
    "did kept",
    "did withheld",
    "did withdrawn",
    f"did status {SCOPE}:d",
    f"log {SCOPE}:d",
    f"explain {SCOPE}:d",
    "bridge install --dry-run",
    "bridge remove --dry-run",
    f"{IMPORT} --dry-run",
    IMPORT,
)


@pytest.fixture(scope="module")
def sites(template_database, postgres_server, rucio_on_postgres, tmp_path_factory) -> Iterator[list[PostgresSite]]:
    federation = Federation(template_database, tmp_path_factory.mktemp("lock"), ("atlas", "cms"))
    with (
        postgres_server.database(template=rucio_on_postgres) as one,
        postgres_server.database(template=rucio_on_postgres) as other,
    ):
        made = [places(federation, url, name, (), 1)[0] for url, name in ((one, "atlas"), (other, "cms"))]
        made[1].move_disk()
        made[0].add_scope(SCOPE)
        made[0].publish_dataset(SCOPE, "d")
        made[0].work()
        yield made
        federation.close()
        for site in made:
            site.close()


def arguments(at: PostgresSite, command: str, number: int) -> list[str]:
    """Returns the words of a command. RECORDS is a record with a file at a storage that is new."""
    file = {"uri": f"root://eos{number}.example.org//eos/f{number}", "size": 1, "checksum": "adler32:00000001"}
    (path := at.home / "records.json").write_text(json.dumps({"recid": str(number), "title": "A", "files": [file]}))
    return [str(path) if word == "RECORDS" else word for word in command.split()]


@pytest.mark.parametrize("command", WITHOUT_THE_LOCK)
def test_it_runs_while_another_holds_the_write_lock(sites: list[PostgresSite], command: str, monkeypatch) -> None:
    """So it never takes the lock, wherever it waits for a person, a pipe or the network."""
    monkeypatch.setattr(transactions, "IDLE_TRANSACTION_S_MAX", 3600)
    with writing(sites[0].engine):
        done = nsync(sites[0], *arguments(sites[0], command, 1))
    is_unhealthy = command in ("status", "doctor", "diff", "copies", "peer list") and done.stdout  # no node runs
    assert done.returncode == 0 or is_unhealthy, done
    assert "lock timeout" not in done.stdout + done.stderr, done


@pytest.mark.long
def test_on_sqlite_the_reports_need_no_write_lock_either(template_database, tmp_path) -> None:
    with closing(Federation(template_database, tmp_path)) as federation:
        atlas = federation.site("atlas")
        atlas.add_scope(SCOPE)
        atlas.publish_dataset(SCOPE, "d")
        atlas.work()
        reports = [command for command in WITHOUT_THE_LOCK if IMPORT not in command]
        with writing(atlas.engine):
            for command in reports[:: times(4, 1)]:
                done = nsync(atlas, *command.split())
                assert "database is locked" not in done.stdout + done.stderr, command


def test_a_node_starts_and_publishes_a_suspension_beside_a_stopped_dry_run(sites: list[PostgresSite]) -> None:
    atlas, cms = sites
    words = arguments(atlas, f"{IMPORT} --dry-run", 2)
    dry_run = atlas.start(*words, failpoint="import-written:1:stop", program=("nsync",))
    wait_until(lambda: psutil.Process(dry_run.pid).status() == psutil.STATUS_STOPPED, dry_run.said)
    nodes = [site.serve() for site in sites]
    atlas.set_open_data(SCOPE, "d", state=OpenDataDIDState.SUSPENDED)
    wait_until(lambda: cms.query("SELECT state FROM dids_opendata WHERE name = 'd'") == [("S",)], nodes[0].said)
    dry_run.send(signal.SIGCONT)
    assert dry_run.ended() == 0
