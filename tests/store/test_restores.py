"""Tests by which signs a database is suspected, on real servers (R7.30)."""

from __future__ import annotations

import time
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
from sqlalchemy import text

from nsync.store import restores
from nsync.store.sql import named_values
from nsync.store.sql.stand_alone import create_tables, open_store
from tests.support.bridge.backups import examine, from_a_dump, stamp, stamp_before_start
from tests.support.programs import postgres
from tests.support.waiting import wait_until

pytestmark = pytest.mark.postgres


def opened(stack, url):
    """Returns a new database with a stamp."""
    database = SimpleNamespace(engine=open_store(url))
    stack.callback(database.engine.dispose)
    create_tables(database.engine)
    assert verdict(database) == "stamp it"
    stamp(database)
    assert verdict(database) == "fine"
    return database


def verdict(database):
    finding = examine(database)
    if finding.is_suspected:
        return "certain" if finding.is_certain else "suspected"
    return "stamp it" if finding.needs_stamp else "fine"


def test_an_ordinary_role_tells_a_restart_from_a_promotion_and_from_another_cluster(postgres_server):
    with postgres.serve() as server, postgres_server.database() as other_url, ExitStack() as stack:
        server.execute("CREATE ROLE rucio LOGIN")
        server.execute("GRANT CREATE ON SCHEMA public TO rucio")
        database = opened(stack, server.url().replace("//postgres@", "//rucio@"))
        started_s = time.time()

        other = opened(stack, other_url)
        with database.engine.connect() as source, other.engine.begin() as copy:  # the table keeps its number
            named_values.write(copy, restores._SERVER_NAME, named_values.read(source, restores._SERVER_NAME))
        assert verdict(other) == "certain"

        wait_until(lambda: time.time() > started_s + 1, "another second for the next start")
        server.crash()
        assert verdict(database) == "stamp it"
        stamp(database)

        Path(server.plan.data, "standby.signal").touch()
        server.crash()
        assert not examine(database).is_suspected
        server.execute("SELECT pg_promote()")
        assert verdict(database) == "certain"
        stamp(database)
        assert verdict(database) == "fine"

        stamp_before_start(database, 3600, by_this_server=True)
        Path(server.plan.data, "standby.signal").touch()
        server.crash()
        assert verdict(database) == "suspected", "this standby is late"


def test_the_time_counts_only_for_the_stamp_of_another_start(postgres_server):
    with postgres_server.database() as url, ExitStack() as stack:
        database = opened(stack, url)
        for seconds, by_this_server, expected in (
            (7200, True, "stamp it"),
            (-86400, True, "stamp it"),
            (240, False, "stamp it"),
            (360, False, "suspected"),
            (-86400, False, "suspected"),
        ):
            stamp(database)
            stamp_before_start(database, seconds, by_this_server)
            assert verdict(database) == expected, (seconds, by_this_server)


def test_an_upgrade_is_no_restore(postgres_server):
    """Release 0.9.0 has stamped only the table and the time."""
    with postgres_server.database() as url, ExitStack() as stack:
        database = opened(stack, url)
        with database.engine.begin() as connection:
            connection.execute(text("DELETE FROM nsync_kept WHERE name <> 'stamp against restores'"))
        for seconds, expected in ((-86400, "stamp it"), (240, "stamp it"), (360, "suspected")):
            stamp_before_start(database, seconds, by_this_server=True)
            assert verdict(database) == expected, seconds
        from_a_dump(database)
        assert verdict(database) == "certain"
