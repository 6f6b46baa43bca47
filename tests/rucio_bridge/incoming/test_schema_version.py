"""Tests that nsync writes no row while Rucio's tables lack a column that it uses (R7.7).

Each transaction looks at the columns.
"""

from __future__ import annotations

import re
import sqlite3
import sys
from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import event, text

from nsync.core.namespace.keys import Did
from nsync.errors import ConfigError
from nsync.rucio_access.host import schema_version
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.rucio_bridge.node.dry_run import dry_run
from tests.support.bridge.drift import diff
from tests.support.databases.instances import Instance, cycle, everything, settle

WAITS: dict[str, Callable[[Bridge, int], Any]] = {
    "work": lambda bridge, now_ms: bridge.work(now_ms),
    "retry": lambda bridge, now_ms: bridge.retry_parked(now_ms),
}
"""What the node does by itself. It does nothing then, and its log says so."""
REFUSES: dict[str, Callable[[Bridge, int], Any]] = {
    "rebuild": lambda bridge, now_ms: bridge.rebuild(now_ms),
    "repair": lambda bridge, now_ms: bridge.repair_drift(None, now_ms),
    "accept --dry-run": lambda bridge, now_ms: bridge.preview_accept("atlas 1-1", now_ms),
    "run --dry-run": lambda bridge, now_ms: dry_run(bridge, ["cms"], {}, now_ms),
}
"""What an operator asks for. It fails then, with the reason."""

UNKNOWN = "Rucio's tables are not those of release"


def test_into_an_unknown_schema_nothing_is_written(
    either_pair: list[Instance], caplog: pytest.LogCaptureFixture
) -> None:
    """The schema changes while the bridge runs. At this time there is something to publish, to
    apply, to retry and to repair."""
    atlas, cms = either_pair
    atlas.publish_dataset("atlas", "open")
    settle([atlas, cms])
    cms.add_files("atlas", ["taken"], 7, "00000007")
    atlas.add_files("atlas", ["taken"])
    settle([atlas, cms])
    assert cms.parked().keys() >= {Did("atlas", "taken")}
    with cms.engine.begin() as connection:
        connection.execute(text("UPDATE dids SET project = 'other' WHERE name = 'open'"))
    cms.delete_replicas("atlas", ["taken"])
    atlas.add_did("atlas", "later")
    atlas.work()
    cms.fetch(atlas)
    assert diff(cms).drifts == {("atlas:open", "project")}
    before = everything(cms)
    _rename(cms, "is_open", "was_open")  # even suspensions need it
    for name, act in WAITS.items():
        act(cms.bridge, cms.now_ms)
        assert UNKNOWN in caplog.text, name
        assert "is_open" in caplog.text, name
        caplog.clear()
        cms.bridge.database.unknown_schema = None
    for name, act in REFUSES.items():
        with pytest.raises(ConfigError, match=UNKNOWN):
            act(cms.bridge, cms.now_ms)
            pytest.fail(name)
    _rename(cms, "was_open", "is_open")
    after = everything(cms)
    after["nsync_kept"] = [row for row in after["nsync_kept"] if schema_version._MISSED not in row]  # readers must wait
    assert after == before
    settle([atlas, cms])
    cms.bridge.retry_parked(cms.now_ms)
    assert cms.bridge.repair_drift(None, cms.now_ms).written == (Did("atlas", "open"),)
    assert cms.parked() == {}
    assert diff(cms).drifts == set()
    assert cms.rows()["dids"] == atlas.rows()["dids"]


def _rename(instance: Instance, column: str, name: str) -> None:
    with instance.engine.begin() as connection:
        connection.execute(text(f"ALTER TABLE dids RENAME COLUMN {column} TO {name}"))


def test_no_revision_is_asked_for(either_pair: list[Instance]) -> None:
    """The table alembic_version can be empty, as in databases that the image rucio-init has
    made."""
    atlas, cms = either_pair
    cms.edit("DELETE FROM alembic_version")
    atlas.publish_dataset("atlas", "open")
    settle([atlas, cms])
    assert "open" in cms.names("atlas")


def test_every_column_that_nsync_names_is_looked_for(federation: list[Instance]) -> None:
    """SQLite reports each column that a statement reads or sets. Columns that only Rucio's own
    functions use do not matter."""
    atlas, cms, _ = federation
    named: set[tuple[str, str]] = set()
    looked_for = schema_version.needed_columns()

    def note(action: int, table: str, column: str, *_: object) -> int:
        if (
            action in (sqlite3.SQLITE_READ, sqlite3.SQLITE_UPDATE)
            and table in looked_for
            and column not in ("", None, "ROWID")
            and _asked_by_nsync()
        ):
            named.add((table, column))
        return sqlite3.SQLITE_OK

    for one in federation:
        one.engine.dispose()
        event.listen(one.engine, "connect", lambda connection, _: connection.set_authorizer(note))
    for _ in cycle(atlas, "atlas", 1):
        settle(federation)
        cms.edit("UPDATE dids SET project = 'other' WHERE scope = 'atlas'")
        assert diff(cms).drifts
        cms.bridge.repair_drift(None, cms.now_ms)
    assert len(named) > 100
    assert {(table, column) for table, column in named if column not in looked_for[table]} == set()


def _asked_by_nsync() -> bool:
    """Tells whether nsync sends the present statement. Statements of a test or of Rucio's core do
    not count, even if nsync has called the core."""
    frame = sys._getframe(2)
    while not (found := _ASKS.search(frame.f_code.co_filename)) and frame.f_back is not None:
        frame = frame.f_back
    return found is not None and found[0].startswith("/nsync/")


_ASKS = re.compile("/nsync/rucio_(?:bridge|access)/|/rucio/(?:core|db)/|/tests/")
