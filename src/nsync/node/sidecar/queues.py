"""Empties the tables that Rucio fills for its daemons, and the histories that nobody reads here.

A sidecar has no rule, subscription or broker, so no daemon would have anything to do with these
rows. Only the changes of the RSEs' counters mean something. They are added up as the abacus does.
"""

from __future__ import annotations

import asyncio
import re
from functools import partial

from rucio.core.rse_counter import update_rse_counter
from rucio.db.sqla import models
from sqlalchemy import Engine, select
from sqlalchemy.orm import Session

from nsync.errors import ConfigError
from nsync.instance.jobs import ErrorPolicy, Job, JobThreads, Pause
from nsync.rucio_access.host import sidecar

EMPTY_EVERY_S = 10.0
"""How often the queues are emptied. It costs one short statement for each table."""
ROWS_MAX = 50_000
"""Limits the rows of one table that a transaction deletes, so that the node can stop soon."""

_COUNTERS = models.UpdatedRSECounter
_QUEUE = re.compile(r"(updated|deleted)_\w+|\w+_(history|hist_recent|events)|messages")
"""Matches the names that Rucio gives such tables, so also those of a later release."""

EMPTIED = sorted(
    table.name
    for table in models.BASE.metadata.tables.values()
    if _QUEUE.fullmatch(table.name) and table is not _COUNTERS.__table__
)


def job(engine: Engine, threads: JobThreads) -> Job:
    """Returns the job that keeps the queues empty."""
    pause = Pause(EMPTY_EVERY_S)

    async def step() -> Pause:
        while await threads.run(empty_some, engine):
            pass
        return pause

    on_error = ErrorPolicy("Rucio's queues cannot be emptied at present", pause)
    first_pause = partial(asyncio.sleep, EMPTY_EVERY_S)  # the node has emptied them at its start
    return Job(step, on_error, begins_after=first_pause, once=step, repeats_in_run_once=True)


def empty_some(engine: Engine) -> bool:
    """Empties the queues in one transaction, and tells whether rows may be left. Raises ConfigError
    if the database is not this sidecar's."""
    with Session(engine) as session, session.begin():
        connection = session.connection()
        if (own_id := sidecar.id_in(connection)) is None or own_id != sidecar.configured_id():
            raise ConfigError(
                "[nsync] sidecar is set, but [database] default is not the database of this sidecar; correct the URL,"
                " or remove the option if this is a Rucio with daemons"
            )
        if not connection.exec_driver_sql("SELECT pg_try_advisory_xact_lock(hashtext('nsync_sidecar'))").scalar():
            return False  # another node does it
        for rse_id in session.scalars(select(_COUNTERS.rse_id).distinct()).all():
            update_rse_counter(rse_id, session=session)
        delete = "DELETE FROM {0} WHERE ctid = ANY (ARRAY (SELECT ctid FROM {0} LIMIT {1}))"
        deleted = [connection.exec_driver_sql(delete.format(name, ROWS_MAX)).rowcount for name in EMPTIED]
        return ROWS_MAX in deleted
