"""Opens the database of a `Namespace`: one of its own, that of a Rucio or a sidecar, or a snapshot.

Each function closes what it has opened if it fails. Otherwise the `LibraryDatabase` does so later.
"""

from __future__ import annotations

import re
from contextlib import ExitStack
from typing import Optional, Union

from sqlalchemy import URL, Engine
from sqlalchemy.exc import DBAPIError

from nsync.core.charter.charter import Charter
from nsync.errors import ConfigError
from nsync.library import guards
from nsync.library.database import LibraryDatabase
from nsync.signing import SigningKey, verify
from nsync.store import feed, migrations
from nsync.store.peer_log import PeerLog
from nsync.store.sql import transactions
from nsync.store.sql.stand_alone import open_store
from nsync.store.transaction import Transaction
from nsync.store.usable import RucioRows


def stand_alone(url: str, charter: Charter, key: Optional[SigningKey]) -> LibraryDatabase:
    """Opens a database without a Rucio, and creates or upgrades its tables."""
    if not isinstance(charter, Charter) or not isinstance(key, (SigningKey, type(None))):
        raise TypeError("open() needs a Charter, and to publish a SigningKey, such as SigningKey.load(path)")
    with ExitStack() as stack:
        engine = upgraded_engine(url, stack, signs=key is not None)
        database = LibraryDatabase(PeerLog(engine, charter, verify), key)
        database.upgrade()
        database.take_over(stack)
    return database


def of_rucio(engine: Engine, charter: Charter, instance: str, rows: RucioRows, live: bool) -> LibraryDatabase:
    """Opens the database of a Rucio. Unless it is `live`, it shows one snapshot."""
    with guards.public_errors(engine), ExitStack() as stack:
        moment = None if live else Transaction(stack.enter_context(transactions.reading(engine)), charter)
        log = PeerLog(engine, charter, verify)
        database = LibraryDatabase(log, moment=moment, rucio_instance=instance, rucio_rows=rows)
        _take_snapshot(database)
        database.take_over(stack)
    return database


def of_sidecar(url: str) -> LibraryDatabase:
    """Opens the database of a sidecar that allows to be followed."""
    with ExitStack() as stack:
        engine = open_store(re.sub("^postgres(ql)?:", "postgresql+psycopg:", url))
        stack.callback(engine.dispose)
        with guards.public_errors(engine), transactions.reading(engine) as connection:
            instance, charter = guards.followed_instance(connection)
        database = LibraryDatabase(PeerLog(engine, charter, verify), rucio_instance=instance)
        database.take_over(stack)
    return database


def snapshot_of(live: LibraryDatabase) -> LibraryDatabase:
    """Opens the same database again, to read it as it is now."""
    engine = live.log.engine
    with live.guard(writes=False), ExitStack() as stack:
        moment = live.transaction_on(stack.enter_context(transactions.reading(engine)))
        database = LibraryDatabase(
            PeerLog(engine, moment.charter, verify),
            moment=moment,
            rucio_instance=live.rucio_instance,
            rucio_rows=live.rucio_rows,
            reader_instance=live.instance,
        )
        _take_snapshot(database)
        database.take_over(stack)
    return database


def _take_snapshot(database: LibraryDatabase) -> None:
    """Reads once, since a transaction takes its snapshot only at its first read."""
    with database.reading() as tx:
        feed.newest(tx.connection)


def upgraded_engine(url: Union[str, URL], stack: ExitStack, signs: bool) -> Engine:
    """Opens a database without a Rucio until the end of `stack`, with current tables."""
    engine = open_store(url)
    stack.callback(engine.dispose)
    try:
        if signs:
            with engine.connect() as connection:
                guards.refuse_bridge(connection, in_any_schema=migrations.current(connection) is None)
        migrations.upgrade_stand_alone(engine)
    except DBAPIError as error:
        raise ConfigError(
            f"the nsync tables in {engine.url} cannot be made or upgraded: {error.orig}; nothing was changed."
            " Open the database once with the right to create tables"
        ) from error
    return engine
