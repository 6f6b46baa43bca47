"""Prepares transfers from foreign RSEs by the settings of this instance (R7.4)."""

from __future__ import annotations

from rucio.common.constants import RseAttr
from sqlalchemy.orm import Session

from nsync.rucio_access.tables.distances import connect_rses
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.rucio_bridge.storage import settings
from nsync.store.sql import named_values

WITHOUT_TOKENS = "Rucio uses X.509 in place of tokens for each file that such a source has, also among your own RSEs"
"""What a distance from a foreign RSE means for a local RSE with `oidc_support`."""

_NAME = "connected RSEs"


def connect(session: Session) -> None:
    """Makes attributes and distances follow the settings in effect. Call it when these or the RSEs
    have changed."""
    connection = session.connection()
    options, stored = settings.stored(connection), named_values.read(connection, _NAME)
    before = None if stored is None else stored.decode()
    memory = connect_rses(session, options.fts, options.distance, before)
    if memory is not None and memory != before:
        named_values.write(connection, _NAME, memory.encode())


def uses_tokens(rse: LocalRse) -> bool:
    """Tells whether Rucio authorises the transfers of an RSE with tokens, where it can."""
    return rse.attributes.get(RseAttr.OIDC_SUPPORT) is True
