"""Opens the one snapshot of the database from which a report is read."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Optional

from nsync.instance import config
from nsync.instance.config import PublicSettings
from nsync.rucio_bridge.database import RucioDatabase, RucioTransaction
from nsync.rucio_bridge.host.engine import get_engine


@contextmanager
def snapshot(settings: Optional[PublicSettings] = None) -> Iterator[RucioTransaction]:
    """Opens a snapshot of the instance that rucio.cfg names. It needs no key, and delays no writer.
    Raises ConfigError."""
    settings = settings or config.read_public()
    with RucioDatabase(get_engine(), settings.charter, settings.me).reading() as tx:
        yield tx
