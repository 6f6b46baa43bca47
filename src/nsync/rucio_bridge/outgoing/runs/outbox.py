"""Reads the packed files that the outbox names in bulk, each with its row, in the order of their
sheets."""

from __future__ import annotations

from array import array
from collections.abc import Collection, Iterator, Sequence
from typing import Any, NamedTuple, Optional

from more_itertools import sliced
from sqlalchemy import Connection, delete, text

from nsync.core.log.branches import LogPosition
from nsync.core.namespace import fields, runs
from nsync.rucio_access.host import later_columns
from nsync.rucio_access.tables import plain_files
from nsync.rucio_access.tables.lookup import external
from nsync.rucio_access.tables.rows import RSE_ID
from nsync.rucio_bridge.capture.captured_tables import DID, REPLICA
from nsync.rucio_bridge.capture.drained_names import DrainedNames
from nsync.store import schema
from nsync.store.sql import direct
from nsync.store.sql.bound_rows import KeyedSql, is_among
from nsync.store.sql.queries import CHUNK, FEW_ROWS
from nsync.store.sql.watch import BY_KEY

_ID, _NAME = 0, 1
"""The indexes of the outbox's id and of the file's name in a row of `OutboxReader._query`. They are
read for each file, and a row is faster by index than by name."""

PART_FILES = 1 << 14
"""How many rows of the outbox are read at once."""

JSON = "json"
OF_FILES = (*plain_files.FIELDS, JSON)
"""The columns that are read for a changed DID."""
OF_REPLICAS = (*fields.FILE_IDENTITY, "state", "path")
"""Those for a changed replica. The identity is that of its file."""


class OutboxGroup(NamedTuple):
    """Names the rows of the outbox about the DIDs of a scope, or about its replicas at one RSE."""

    local_scope: str
    rse_id: Optional[str]
    first: str
    last: str
    """The greatest name, by its bytes."""
    size: int


class CapturedFiles(NamedTuple):
    """Holds some packed files that the outbox names."""

    positions: dict[str, LogPosition]
    """The files in the order of their positions."""
    columns: dict[str, Sequence[Any]]
    """Each column of their rows in that order. Without a row, all values are None."""


class OutboxReader:
    """Reads the outbox up to one row, within one transaction."""

    def __init__(self, connection: Connection, until: int, drained: DrainedNames) -> None:
        self._connection, self._until, self._drained = connection, until, drained
        self._is_postgresql = connection.dialect.name == "postgresql"
        self._part: Sequence[Any] = ()
        """The rows of the part that `files` has yielded last."""
        self._done = array("q")
        """The ids of the rows of the present group that nobody needs to read again."""

    def groups(self) -> list[OutboxGroup]:
        """Returns the groups that have enough rows for a run."""
        name = 'b COLLATE "C"' if self._is_postgresql else "b"
        query = f"{_GROUPS.format(name=name)} {BY_KEY}"
        rows = direct.tuples(self._connection, query, {"until": self._until, "least": runs.STATEMENTS_MIN})
        return [OutboxGroup(*row) for row in rows]

    def files(self, group: OutboxGroup, rse_id: Optional[str] = None) -> Iterator[CapturedFiles]:
        """Yields the packed files of a group in parts, with their replicas at `rse_id` if the group
        is about replicas. Then deletes the rows about those that were marked as `done`.

        DIDs of which more is shared than sheets and runs can say are left out (`plain_files`).
        """
        values = {**group._asdict(), "scope": external(group.local_scope), "until": self._until, "at": rse_id or ""}
        column_names = OF_FILES if group.rse_id is None else OF_REPLICAS
        is_small = group.size <= FEW_ROWS  # to plan it and to open a cursor takes longer than to run it
        suffix = f" {BY_KEY}" if is_small else ""
        query = direct.prepared(self._query(group) + suffix)
        last_name = None
        with self._connection.execute(query, values, execution_options={"stream_results": not is_small}) as result:
            for part in result.partitions(PART_FILES):
                self._part = part
                # A file can be named twice. If a part ends in between, the drain reads it again.
                rows = {row[_NAME]: row for row in part if row[_NAME] != last_name}
                if rows:
                    _, names, branches, seqs, *columns = zip(*rows.values())
                    last_name = names[-1]
                    positions = dict(zip(names, map(LogPosition, branches, seqs)))
                    yield CapturedFiles(positions, dict(zip(column_names, columns)))
        self._delete(group, values)

    def done(self, group: OutboxGroup, names: Collection[str]) -> None:
        """Notes that all is said about these files of the last part. They move from the outbox to
        the drained names."""
        self._drained.add_run(external(group.local_scope), names, of_replicas=group.rse_id is not None)
        self._done.extend([row[_ID] for row in self._part if row[_NAME] in names])

    def _delete(self, group: OutboxGroup, values: dict[str, Any]) -> None:
        """Deletes the rows that are done: by one condition if that is the whole group, or by id."""
        done, self._done = self._done, array("q")
        if len(done) == group.size:
            self._connection.execute(text(f"DELETE FROM nsync_outbox AS o WHERE {_in(group)}"), values)
            return
        size = PART_FILES if self._is_postgresql else CHUNK
        for ids in sliced(done, size):
            named = is_among(self._connection, schema.outbox.c.id, ids.tolist())
            self._connection.execute(delete(schema.outbox).where(named))

    def _query(self, group: OutboxGroup) -> str:
        """Returns the query for the packed files of a group, in the order of the logs. A row has
        the id in the outbox, the name, branch and seq, and then OF_FILES or OF_REPLICAS."""
        join = KeyedSql.of(self._connection).join
        source = ["nsync_outbox o", join("nsync_did", "k", "k.scope = :scope AND k.name = o.b")]
        conditions = [_in(group), _ANY_KNOWN, "k.branch IS NOT NULL"]
        if group.rse_id is None:
            source.append(join("dids", "d", _of_file("d")))
            source.append(join("did_meta", "m", _of_file("m"), is_outer=True))
            json_keys = later_columns.keys_sql("d", "m.meta") if self._is_postgresql else "m.meta"
            columns = [*plain_files.selected_columns("d"), f"CAST({json_keys} AS text)"]
            conditions.append(plain_files.fits_a_run("d", is_its_row=_of_file("x")))
        else:
            # Outer joins, since a replica may be gone. One of another size than its file gets no
            # identity, and so it counts as gone too.
            source.append(join("replicas", "c", f"{_of_file('c')} AND {RSE_ID} = :at", is_outer=True))
            source.append(join("dids", "d", "d.scope = c.scope AND d.name = c.name AND d.bytes = c.bytes", True))
            columns = [*(f"d.{name}" for name in fields.FILE_IDENTITY), "c.state", "c.path"]
        return (
            f"SELECT o.id, o.b, k.branch, k.seq, {', '.join(columns)} FROM {' '.join(source)}"
            f" WHERE {' AND '.join(conditions)} ORDER BY k.branch, k.seq"
        )


def _in(group: OutboxGroup) -> str:
    kind = f"o.kind = '{DID}'" if group.rse_id is None else f"o.kind = '{REPLICA}' AND o.c = :rse_id"
    return f"{kind} AND o.a = :local_scope AND o.id <= :until"


def _of_file(alias: str) -> str:
    return f"{alias}.scope = :local_scope AND {alias}.name = o.b"


_GROUPS = f"""
    SELECT a, c, min({{name}}), max({{name}}), count(*) FROM nsync_outbox
    WHERE kind IN ('{DID}', '{REPLICA}') AND id <= :until GROUP BY a, c HAVING count(*) >= :least ORDER BY a, c
    """
_ANY_KNOWN = """(
    SELECT count(n.branch) > 0 OR count(*) = 1000 FROM (
        SELECT n.branch FROM nsync_did n WHERE n.scope = :scope AND n.name BETWEEN :first AND :last
        ORDER BY n.name LIMIT 1000
    ) n
    )"""
"""A condition that is tested once. Between the names of most new files lie only a few known
DIDs, and no packed file."""
