"""Marks the locks that a command would end (`rucio_access.tables.replica_marks`).

The marks of one release share an id, which is stored in the column `run`. They have a lease, which
the command renews. So if the command is killed, the copies soon count again. Once the rules have
ended, the marks stay until Rucio's judge has removed the locks.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterable, Iterator
from typing import Optional

from sqlalchemy import Connection, bindparam, delete, select, text

from nsync.common.clocks import wall_ms
from nsync.core.namespace.holds import ENDING
from nsync.errors import ConfigError
from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from nsync.preservation.mirrors.tables import RULES
from nsync.rucio_access.database import RucioDatabase
from nsync.rucio_access.tables import replica_marks
from nsync.rucio_access.tables.replica_marks import MarkedReplica, is_about, plain_id
from nsync.rucio_access.tables.rse_names import ORIGIN
from nsync.rucio_bridge import capture
from nsync.rucio_bridge.incoming.keeping import LockChoice
from nsync.store import schema
from nsync.store.sql import named_values, single_statements
from nsync.store.sql.bound_rows import has_row
from nsync.store.sql.queries import chunks, using_indexes
from nsync.store.sql.transactions import retried

LEASE_MS = 10 * 60_000
"""How long the marks of a command last after its last sign of life."""
RENEW_S = 60.0
ENDED_LEASE_MS = 7 * 86_400_000
"""How long they last after its end. If a lock is still there then, somebody has saved its rule."""
PAGE_FILES = 500
RULES_AT_ONCE = 20
"""The locks of how many rules are marked in one transaction."""
TIDY_S, TIDY_REST_TIMES = 10.0, 20
"""How often the node looks for marks that are over, and how many times as long it then rests."""

_LEASE = "letting go "
"""The stored prefix of the named value that says until when the marks of a release last."""
_IS_ITS_LOCK = f"{is_about('{mark}', 'l')} AND {{mark}}.rule_id = {plain_id('l.rule_id')}"

IS_LASTING_LOCK = f"""
    CAST(l.state AS VARCHAR(1)) = 'O'
    AND {has_row("rules", "o", "o.id = l.rule_id AND (o.expires_at IS NULL OR o.locked)")}
    AND NOT {has_row("nsync_replica_mark", "m", _IS_ITS_LOCK.format(mark="m"))}
    """
"""The condition for a lock `l` whose rule has no lifetime, and that no command would end."""
_LOSES_PROTECTION = "NOT " + has_row("locks", "l", f"{is_about('t', 'l')} AND {IS_LASTING_LOCK}")
_MARK_LOCKS = f"""
    INSERT INTO nsync_replica_mark (run, scope, name, rse_id, rule_id)
    SELECT :run, k.scope, k.name, {plain_id("k.rse_id")}, {plain_id("k.rule_id")} FROM locks k
    WHERE k.rule_id = :rule AND CAST(k.state AS VARCHAR(1)) = 'O' AND {{where}}
    AND NOT {has_row("rse_attr_map", "a", f"a.rse_id = k.rse_id AND a.key = '{ORIGIN}'")}
    ON CONFLICT DO NOTHING
    """
"""Marks those locks of a rule whose files have arrived at an own RSE."""
_IS_OVER = f"""
    CASE WHEN t.run = '' THEN NOT {replica_marks.is_available_sql("t")}
    ELSE NOT {has_row("locks", "l", _IS_ITS_LOCK.format(mark="t"))} END
    """
"""The condition for a mark `t` whose lock is gone. The mark of an unconfirmed replica belongs to no
release, and is over when the replica is not available any more."""


class ReleaseMarks:
    """The marks of one release of copies."""

    def __init__(self, database: RucioDatabase) -> None:
        self._database = database
        self._id = secrets.token_hex(8)
        self._renewed_s: Optional[float] = None

    def add(self, choices: Iterable[LockChoice]) -> int:
        """Marks locks, and renews the lease. Returns how many of them had no mark."""
        self.renew()
        added = 0
        for some in chunks(list(choices), RULES_AT_ONCE):
            added += self._add(some)
            self.keep_alive()
        return added

    @retried
    def _add(self, choices: Iterable[LockChoice]) -> int:
        with self._database.writing() as tx:
            return self.add_within(tx.connection, choices)

    def add_within(self, connection: Connection, choices: Iterable[LockChoice]) -> int:
        """Marks locks in a transaction. Returns how many of them had no mark."""
        added = 0
        with using_indexes(connection):
            for choice in choices:
                query = text(_MARK_LOCKS.format(where=choice.where)).bindparams(
                    bindparam("rule", type_=RULES.c.id.type)
                )
                added += connection.execute(query, {"run": self._id, "rule": choice.rule_id, **choice.values}).rowcount
        return added

    def pages(self) -> Iterator[list[MarkedReplica]]:
        """Yields the marked replicas that no other lasting rule locks."""
        after = None
        while True:
            self.keep_alive()
            with self._database.reading() as tx, using_indexes(tx.connection):
                page = replica_marks.page(tx.connection, self._id, after, PAGE_FILES, _LOSES_PROTECTION)
            if not page:
                return
            yield page
            after = page[-1]

    @retried
    def announce(self) -> None:
        """Lets the node sign that these replicas are not held."""
        with self._database.writing() as tx, using_indexes(tx.connection):
            replica_marks.set_hold_state(tx.connection, ENDING, f"t.run = :run AND {_LOSES_PROTECTION}", run=self._id)
            capture.request_publication(tx.connection)

    def keep_alive(self) -> None:
        """Renews the lease if it is time."""
        if self._renewed_s is None or time.monotonic() - self._renewed_s > RENEW_S:
            self.renew()

    @retried
    def renew(self, lease_ms: int = LEASE_MS) -> None:
        """Renews the lease. Raises ConfigError if the node has removed the marks."""
        with self._database.writing() as tx:
            if self._renewed_s is not None and named_values.read(tx.connection, _LEASE + self._id) is None:
                raise ConfigError("nothing has changed: this command was stalled for too long; run it again")
            named_values.write(tx.connection, _LEASE + self._id, b"%d" % (wall_ms() + lease_ms))
        self._renewed_s = time.monotonic()

    @retried
    def cancel(self) -> None:
        """Removes the marks, so that the copies count again."""
        with self._database.writing() as tx:
            _forget(tx.connection, self._id)
            capture.request_publication(tx.connection)


def _forget(connection: Connection, release_id: str) -> None:
    """Removes the marks and the lease of a release."""
    replica_marks.remove(connection, "t.run = :run", run=release_id)
    connection.execute(delete(schema.named_value).where(schema.named_value.c.name == _LEASE + release_id))


# ---- the node's part


@retried
def tidy(database: RucioDatabase, now_ms: int) -> None:
    """Removes the marks whose replica, lock or lease has ended."""
    # There is seldom anything to remove, so two cheaper looks come before the write lock.
    with single_statements.connect(database.engine) as connection:
        if connection.execute(select(schema.replica_mark.c.run).limit(1)).first() is None:
            return
    with database.quick_read() as tx, using_indexes(tx.connection):
        if not database.is_known(tx):
            return
        is_over = tx.connection.scalar(text(f"SELECT 1 FROM nsync_replica_mark t WHERE {_IS_OVER} LIMIT 1"))
        if not is_over and not _expired_releases(tx.connection, now_ms):
            return
    with database.writing() as tx, using_indexes(tx.connection):
        for release_id in _expired_releases(tx.connection, now_ms):
            _forget(tx.connection, release_id)
        replica_marks.remove(tx.connection, _IS_OVER)


def _expired_releases(connection: Connection, now_ms: int) -> list[str]:
    leases = connection.execute(select(schema.named_value).where(schema.named_value.c.name.startswith(_LEASE)))
    return [name.removeprefix(_LEASE) for name, until_ms in leases if int(until_ms) < now_ms]


def job(database: RucioDatabase, threads: JobThreads) -> Job:
    """Returns the node's job that calls `tidy` again and again."""

    async def step() -> Pause:
        began_s = time.monotonic()
        await threads.run(tidy, database, wall_ms())
        return Pause(max(TIDY_S, TIDY_REST_TIMES * (time.monotonic() - began_s)))

    return Job(step, ErrorPolicy("old marks of replicas were not removed", Pause(TIDY_S)), once=step)
