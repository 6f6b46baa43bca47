"""Lets PostgreSQL count the rows that statements read."""

from collections import Counter
from contextlib import contextmanager
from unittest.mock import patch

from sqlalchemy import event

from nsync.store.sql import transactions

READ = "SELECT sum(pg_stat_get_xact_tuples_returned(one)) FROM unnest(CAST(%s AS oid[])) one"
BLOCKS = READ.replace("tuples_returned", "blocks_fetched")
"""Counts blocks instead. Only they show a pass through a whole index that finds nothing."""
RELATIONS = """
    SELECT DISTINCT unnest(ARRAY[indrelid, indexrelid]) FROM pg_index WHERE indrelid::regclass::text = ANY(:tables)
    """
OF_RUCIO = ["dids", "did_meta", "contents", "archive_contents", "replicas", "collection_replicas", "rules", "locks"]


@contextmanager
def counting(instance, tables=OF_RUCIO, query=READ):
    """Yields how many rows of `tables` and their indexes each statement has read."""
    relations, found, last = [oid for (oid,) in instance.query(RELATIONS, tables=tables)], Counter(), {}

    def note(connection, _cursor=None, statement=None, *_):
        # A streamed result is read after its statement. So each is counted when the next begins.
        if connection not in last and "FROM" not in (statement or "").split(";")[0]:
            return  # a query would take the snapshot too early
        driver = connection.connection.dbapi_connection
        (read,) = driver.execute(query, [relations]).fetchone()
        if connection in last:
            earlier, before = last.pop(connection)
            found[" ".join(earlier.split())] += int(read - before)
        if statement is not None and not driver.autocommit:
            last[connection] = statement, read

    def end_reading(connection, end=transactions._end_keeping_prepared):
        note(connection)  # a reader ends before SQLAlchemy's event, and PostgreSQL then resets the counts
        end(connection)

    for name in ("before_cursor_execute", "commit", "rollback"):
        event.listen(instance.engine, name, note)
    try:
        with patch.object(transactions, "_end_keeping_prepared", end_reading):
            yield found
    finally:  # later tests use the same engine
        for name in ("before_cursor_execute", "commit", "rollback"):
            event.remove(instance.engine, name, note)


STATISTICS = {
    "none": ["DELETE FROM pg_statistic", "UPDATE pg_class SET reltuples = -1, relpages = 0 WHERE {ours}"],
    "right": ["ANALYZE"],
    # A vacuum notes this of a table that a rollback or a deletion has left empty.
    "pages, but no rows": [
        "DELETE FROM pg_statistic",
        "UPDATE pg_class SET reltuples = 0, relpages = pg_relation_size(oid) / 8192 WHERE {ours}",
    ],
}
_OURS = "relkind IN ('r', 'i') AND relnamespace = CAST(current_schema() AS regnamespace)"
_READ_BY_TABLE = """
    SELECT t.relname, max(seq_tup_read) + coalesce(sum(idx_tup_read), 0)
    FROM pg_stat_user_tables t LEFT JOIN pg_stat_user_indexes USING (relid)
    WHERE t.schemaname = current_schema() GROUP BY 1
    """


def set_statistics(instance, kind):
    """Gives all tables one kind of STATISTICS."""
    with instance.engine.begin() as connection:
        for statement in STATISTICS[kind]:
            connection.exec_driver_sql(statement.format(ours=_OURS))


def drop_key_to_replicas(instance):
    """To check Rucio's key from `sources`, PostgreSQL looks for each deleted replica. With "pages,
    but no rows" it reads all replicas of the RSE for that, whoever deletes one."""
    instance.edit('ALTER TABLE sources DROP CONSTRAINT "SOURCES_REPLICA_FK"')


class TableReads:
    """Counts the rows that all sessions of an instance read, in any thread and by any driver call.
    Make it before a connection leaves the pool for good, and ask it while no session is busy."""

    def __init__(self, instance):
        self._instance, self._sessions, self._before = instance, set(), Counter()
        event.listen(instance.engine, "checkout", self._note)

    def _note(self, session, *_):
        self._sessions.add(session)

    def close(self):
        event.remove(self._instance.engine, "checkout", self._note)

    def since_last(self):
        """Returns how many rows of each table were read since the last call."""
        for session in self._sessions:
            if not session.closed:
                session.pgconn.exec_(b"SELECT pg_stat_force_next_flush()")
        before = self._before
        self._before = Counter({table: int(rows) for table, rows in self._instance.query(_READ_BY_TABLE)})
        return self._before - before
