"""Does the small jobs that a node repeats twice a minute."""

from __future__ import annotations

import logging

from sqlalchemy import exists, or_, select

from nsync.clocks import wall_ms
from nsync.instance.config import Settings
from nsync.rucio_bridge.capture import partitions
from nsync.rucio_bridge.database import RucioDatabase
from nsync.rucio_bridge.tables import left_uploads
from nsync.store import schema, token_key
from nsync.store.sql import single_statements

LOG = logging.getLogger(__name__)


def run(database: RucioDatabase, settings: Settings) -> None:
    """Renews the key with which Rucio's servers sign tokens, twice a day. Requests an audit if a
    partition of one of Rucio's tables is gone."""
    with database.writing() as tx:
        token_key.renew(tx.connection, settings.me.author, settings.key.sign, wall_ms() // 1000)
        partitions.audit_if_gone(tx.connection)


def end_left_uploads(database: RucioDatabase) -> None:
    """Ends the uploads that were begun and never finished."""
    over = [exists().where(table.c.until_ms < wall_ms()) for table in (schema.upload, schema.upload_part)]
    with single_statements.connect(database.engine) as connection:
        if not connection.execute(select(or_(*over))).scalar():
            return
    with database.writing() as tx:
        if count := left_uploads.end(tx.session, wall_ms()):
            LOG.warning("%d files were never uploaded whole; Rucio's dark reaper deletes what is left", count)
