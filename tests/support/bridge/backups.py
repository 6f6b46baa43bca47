"""Gives a stamped database the signs of a restore (R7.30)."""

from __future__ import annotations

from contextlib import contextmanager

from sqlalchemy import text

from nsync.store import restores
from nsync.store.sql import named_values


def stamp(at):
    """Stamps the database, as a node does that has caught up."""
    with at.engine.begin() as connection:
        restores.stamp(connection)


def examine(at):
    return restores.examine_now(at.engine)


def stamp_before_start(at, seconds, by_this_server=False):
    """Dates the stamp back. If this server has written it, the clock was set back in between."""
    with at.engine.begin() as connection:
        table, _ = named_values.read(connection, restores._NAME).split()
        started_s = connection.scalar(text("SELECT extract(epoch FROM pg_postmaster_start_time())"))
        named_values.write(connection, restores._NAME, b"%s %d" % (table, started_s - seconds))
        if not by_this_server:
            cluster, timeline, _ = named_values.read(connection, restores._SERVER_NAME).split()
            named_values.write(connection, restores._SERVER_NAME, b"%s %s 0" % (cluster, timeline))


def from_a_base_backup(at):
    stamp_before_start(at, 3600)


def from_a_dump(at):
    with at.engine.begin() as connection:
        connection.execute(text("ALTER TABLE nsync_kept RENAME TO old"))
        connection.execute(text("CREATE TABLE nsync_kept (LIKE old INCLUDING ALL)"))
        connection.execute(text("INSERT INTO nsync_kept SELECT * FROM old"))


@contextmanager
def suspected(at):
    """Lets the database be suspected within the block."""
    stamp(at)
    from_a_base_backup(at)
    try:
        yield
    finally:
        with at.engine.begin() as connection:
            restores.remove_stamp(connection)
