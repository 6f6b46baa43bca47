"""Prepares transfers from foreign RSEs by the settings of this instance (R7.4).

Rucio copies from an RSE only if it has the attribute `fts`, and a distance to the target. So each
foreign RSE gets both, except for distances to local RSEs that use tokens (WITHOUT_TOKENS).
"""

from __future__ import annotations

from rucio.common.constants import RseAttr
from sqlalchemy.orm import Session

from nsync.rucio_access.tables.distances import connect_rses
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.rucio_bridge.storage import settings
from nsync.store.sql import named_values

WITHOUT_TOKENS = "Rucio uses X.509 in place of tokens for each file that such a source has, also among your own RSEs"
"""The part of a message that says what a distance from a foreign RSE, "such a source", means for a
local RSE with `oidc_support`. Rucio takes each replica at a distance as a source of a transfer, and
uses tokens only if all sources accept them. A foreign RSE never does."""

_NAME = "connected RSEs"
"""Names the stored text that says which RSEs nsync has connected, and with which settings. By it
`connect_rses` adds rows only for new RSEs, so one that an operator has deleted does not return."""


def connect(session: Session) -> None:
    """Makes attributes and distances follow the settings in effect. Call it when these or the RSEs
    have changed."""
    connection = session.connection()
    options, stored = settings.stored(connection), named_values.read(connection, _NAME)
    before = None if stored is None else stored.decode()  # None at the first call
    after = connect_rses(session, options.fts, options.distance, before)
    if after != before:
        named_values.write(connection, _NAME, after.encode())


def uses_tokens(rse: LocalRse) -> bool:
    """Tells whether Rucio authorises the transfers of an RSE with tokens, where it can."""
    return rse.attributes.get(RseAttr.OIDC_SUPPORT) is True
