"""Stores the misread options for which new data wait (R7.24). So `nsync status` knows them on any
host, and the node knows after the correction that it has to audit."""

from __future__ import annotations

import json
from collections.abc import Mapping

from sqlalchemy import Connection

from nsync.store.sql import named_values

WAITING = (
    "correct rucio.cfg, and reload or start the node. A node that has started with this mistake publishes no new DIDs,"
    " values or replicas; a node that was already running goes on publishing, with its previous settings"
)

_NAME = "misread options"


def stored(connection: Connection) -> dict[str, str]:
    """Returns the options, each with its problem."""
    return dict(json.loads(named_values.read(connection, _NAME) or b"{}"))


def store(connection: Connection, misread: Mapping[str, str]) -> bool:
    """Stores these options. Tells whether they are others than before."""
    if misread == stored(connection):
        return False
    named_values.write(connection, _NAME, json.dumps(dict(misread)).encode())
    return True


def describe(misread: Mapping[str, str]) -> str:
    """Says what is wrong, and what follows from it."""
    return "; ".join([*misread.values(), WAITING])
