"""Prepares the start of a node: looks at its tables, and copies the federation's documents."""

from __future__ import annotations

import logging
from pathlib import Path

from nsync import files
from nsync.errors import ConfigError, some_of
from nsync.rucio_bridge.bridge import Bridge
from nsync.rucio_bridge.capture import triggers
from nsync.store import documents, migrations

LOG = logging.getLogger(__name__)


def check_installed(bridge: Bridge, triggered: bool) -> None:
    """Raises ConfigError unless the nsync tables exist at the revision that this nsync needs. Logs
    a warning if triggers are missing."""
    with bridge.engine.connect() as connection:
        migrations.require_current(connection)
        missing = triggers.missing(connection) if triggered else []
    if missing:
        LOG.warning(
            "changes of this Rucio are not captured, because triggers are missing (%s); run 'nsync bridge install'",
            some_of(missing),
        )


def copy_documents(bridge: Bridge, path: Path) -> None:
    """Copies the federation's documents to a file beside the key. A restored database may be older
    than the key and the documents."""
    with bridge.engine.connect() as connection:
        text = documents.known(connection).text()
    try:
        if not path.exists() or path.read_bytes() != text.encode():
            files.replace(path, text.encode())
    except (OSError, ConfigError) as error:
        LOG.info("no copy of the documents is kept beside the key: %s", error)
