"""Reads options from Rucio's table `configs`.

Rucio's own function answers from a cache, and takes a failure of the database for a missing option.
"""

from __future__ import annotations

from typing import Optional

from sqlalchemy import inspect, text

_VALUE = text("SELECT value FROM configs WHERE section = :section AND opt = :option")


def read(section: str, option: str) -> Optional[str]:
    """Returns the value of an option; None if it has none. Raises ConfigError."""
    from nsync.rucio_bridge.host.engine import any_engine

    with any_engine().connect() as connection:
        if not inspect(connection).has_table("configs"):  # an unknown Rucio: the node says so (R7.7)
            return None
        value: Optional[str] = connection.execute(_VALUE, {"section": section, "option": option}).scalar()
    return value
