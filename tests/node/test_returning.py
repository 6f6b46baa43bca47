"""Tests that a real node which was off, or is new, shows the present (R7.21)."""

from __future__ import annotations

import json

from nsync.core.namespace.keys import Did
from tests.support.bridge.taking_back import withdraw
from tests.support.nodes import Federation, ask, nsync
from tests.support.waiting import wait_until

REMEMBER_STATES = (
    "CREATE TABLE were_public (name TEXT)",
    *(
        f"CREATE TRIGGER remember_{event} AFTER {event} ON dids_opendata WHEN new.state = 'P'"
        " BEGIN INSERT INTO were_public VALUES (new.name); END"
        for event in ("INSERT", "UPDATE")
    ),
)


def new_sites(federation):
    """Returns atlas, whose first record is withdrawn at the end of its log, and an empty cms."""
    atlas, cms = federation.site("atlas"), federation.site("cms")
    atlas.add_scope("atlas")
    for number, name in enumerate(["mistake", *(f"good{number}" for number in range(4))]):
        atlas.publish_dataset("atlas", name, files=70 if number % 2 else 1)  # too large to be merged with others
        atlas.work()
    withdraw(atlas, Did("atlas", "mistake"))
    with cms.engine.begin() as connection:
        for sql in REMEMBER_STATES:
            connection.exec_driver_sql(sql)
    return atlas, cms


def test_a_node_that_returns_never_shows_what_was_withdrawn_meanwhile(template_database, tmp_path):
    federation = Federation(template_database, tmp_path)
    try:
        atlas, cms = new_sites(federation)
        atlas.serve(), cms.serve()
        wait_until(lambda: len(ask(cms.path, "SELECT name FROM were_public")) >= 4, lambda: "the good records")
        assert sorted(ask(cms.path, "SELECT name FROM were_public")) == [(f"good{number}",) for number in range(4)]
    finally:
        federation.close()


def test_status_tells_what_waits(template_database, tmp_path):
    federation = Federation(template_database, tmp_path)
    try:
        atlas, cms = new_sites(federation)
        cms.bridge.note_announced(atlas.bridge.peer_log.heads())
        cms.bridge.peer_log.receive(atlas.frames()[:-1], "atlas")
        cms.work()
        assert json.loads(nsync(cms, "status", "--json").stdout)["catching_up"]["waiting_records"] == 5
        assert "applied (100.0 %)" not in nsync(cms, "status").stdout, "also if no peer answers now"
        assert "5 records postponed until then" in nsync(cms, "status").stdout
    finally:
        federation.close()
