"""Holds what the operator has configured about foreign storage.

The settings are stored in the database when a node starts. So each transaction that writes a
foreign RSE follows the same ones, also that of a command.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import NamedTuple, Optional

from sqlalchemy import Connection

from nsync.store.sql import named_values

DISTANCE = 100
"""The default distance from a foreign RSE. Sites use smaller numbers among their own RSEs, so
Rucio takes a local source if there is one."""

HEARD_WITHIN_S = 7 * 86_400
"""A week: longer than a usual downtime."""

_NAME = "storage settings"


class StorageSettings(NamedTuple):
    """Holds the options of `[nsync]` about foreign RSEs."""

    fts: Optional[str] = None
    """The value of their attribute `fts`. With None, nsync prepares no transfers."""
    distance: int = DISTANCE
    """Their distance to each local RSE."""
    allowed: Sequence[str] = ()
    """The URLs below which their protocols may lie, although that is storage of this site."""
    heard_within_s: int = HEARD_WITHIN_S
    """For how long after an instance was last heard from its replicas count."""


def stored(connection: Connection) -> StorageSettings:
    """Returns the settings that are in effect."""
    return StorageSettings(*json.loads(named_values.read(connection, _NAME) or b"[]"))


def allowed(connection: Connection) -> Optional[Sequence[str]]:
    """Returns `allowed` of the settings in effect; None until a node has stored its settings. That
    node then checks the RSEs that are here already."""
    return None if named_values.read(connection, _NAME) is None else stored(connection).allowed


def store(connection: Connection, settings: StorageSettings) -> None:
    """Stores `settings`, which then take effect."""
    if (value := json.dumps(settings).encode()) != named_values.read(connection, _NAME):
        named_values.write(connection, _NAME, value)
