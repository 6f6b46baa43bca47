"""Ends the vouching for an RSE when a member or a source gives it a new host (R9.6).

The operator has vouched for the hosts that she saw. The node, the imports and the follower all ask
here, so the statements run on any database.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from rucio.db.sqla import models
from sqlalchemy import select
from sqlalchemy.orm import Session

from nsync.core.namespace.storage import StorageProtocol
from nsync.rucio_access.foreign_storage import hosts_of
from nsync.rucio_access.host import late
from nsync.rucio_access.host.vouching import VOUCHED, is_vouched_for
from nsync.rucio_access.tables.rse_rows import PROTOCOLS, protocol_of

LOG = logging.getLogger(__name__)


def end_vouching_at_new_host(session: Session, rse_id: str, protocols: Iterable[StorageProtocol]) -> None:
    """Deletes `nsync_vouched=True` of a foreign or imported RSE, if one of `protocols` has a host
    that the RSE lacks. Call it in the transaction that writes them, before it does."""
    attribute = models.RSEAttrAssociation
    value = session.scalar(select(attribute.value).where(attribute.rse_id == rse_id, attribute.key == VOUCHED))
    if value is None or not is_vouched_for({VOUCHED: value}, lambda: None):
        return
    present = session.execute(select(PROTOCOLS).where(PROTOCOLS.c.rse_id == rse_id))
    if new_hosts := hosts_of(protocols) - hosts_of(map(protocol_of, present)):
        late.rse.del_rse_attribute(rse_id, VOUCHED, session=session)
        LOG.warning(
            "the RSE %s has the new host %s, so its attribute %s is deleted; set it again if you trust that host",
            session.scalar(select(models.RSE.rse).where(models.RSE.id == rse_id)),
            " and ".join(sorted(new_hosts)),
            VOUCHED,
        )
