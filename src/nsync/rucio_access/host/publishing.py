"""Makes open data PUBLIC with Rucio's own function, which applies `[opendata] rule_enable`."""

from __future__ import annotations

from rucio.common.exception import DuplicateRule
from rucio.common.types import InternalScope
from rucio.core.opendata import update_opendata_state
from rucio.db.sqla.constants import OpenDataDIDState
from sqlalchemy import update
from sqlalchemy.orm import Session

from nsync.rucio_access.host.opendata_tables import OpenData


def publish_with_rule(session: Session, scope: InternalScope, name: str) -> None:
    """Sets the state, and makes the rule unless the DID has it already. Raises RucioException, and
    then changes nothing.

    Rucio looks for the rule of an earlier publication only if `rule_rse_expression` is set. With
    `rse_expression` alone, it tries to make the same rule again (rucio/core/opendata.py).
    """
    try:
        with session.begin_nested():
            update_opendata_state(scope=scope, name=name, state=OpenDataDIDState.PUBLIC, session=session)
    except DuplicateRule:  # the state had passed Rucio's checks by then
        session.execute(update(OpenData).filter_by(scope=scope, name=name).values(state=OpenDataDIDState.PUBLIC))
