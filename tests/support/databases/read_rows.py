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
