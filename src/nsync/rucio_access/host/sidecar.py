"""Tells whether this Rucio is a sidecar: a database without Rucio's server and daemons.

Its rucio.cfg and its table `configs` have the same id as `[nsync] sidecar`. So a line that is
copied into the file of a real Rucio does not make that one a sidecar. Importing this module does
not import Rucio.
"""

from __future__ import annotations

from typing import Optional

from sqlalchemy import Connection, text

OPTION = "sidecar"

_ID = text("SELECT value FROM configs WHERE section = 'nsync' AND opt = :option").bindparams(option=OPTION)


def configured_id() -> Optional[str]:
    """Returns the id in rucio.cfg; None if it has none."""
    from rucio.common.config import config_get

    return config_get("nsync", OPTION, raise_exception=False, default=None, check_config_table=False) or None


def id_in(connection: Connection) -> Optional[str]:
    """Returns the id in the database; None if it has none."""
    found: Optional[str] = connection.execute(_ID).scalar()
    return found


def is_sidecar() -> bool:
    """Tells whether rucio.cfg is that of a sidecar."""
    return configured_id() is not None
