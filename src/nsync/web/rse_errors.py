"""Says why files cannot be stored at an RSE. Rucio's own errors name another cause, or none."""

from __future__ import annotations

from collections.abc import Collection
from typing import Optional

from rucio.common.constants import DEFAULT_VO
from rucio.common.exception import AccessDenied, RSENotFound
from rucio.core.rse import get_rse_id
from rucio.db.sqla import models
from sqlalchemy import select
from sqlalchemy.orm import Session

from nsync.common.wording import hint
from nsync.rucio_access.tables.rse_names import ORIGIN, SHARED_NAME, shared_rse

_RSE, _ATTRIBUTE = models.RSE, models.RSEAttrAssociation


def id_of(session: Session, rse: str) -> str:
    """Returns the id of an RSE, for an own user. Raises RSENotFound with a suggestion."""
    try:
        return str(get_rse_id(rse, vo=DEFAULT_VO, session=session))
    except RSENotFound as error:
        raise RSENotFound(unknown(rse, session.scalars(select(_RSE.rse).where(~_RSE.deleted)).all())) from error


def unknown(rse: str, known: Collection[str]) -> str:
    """Says that `rse` is none of the RSEs that somebody can see."""
    return f"'rucio rse list' at this instance shows no RSE {rse!r}{hint(rse, known) or '.'}"


def refuse_foreign(session: Session, rse: str) -> None:
    """Raises AccessDenied if `rse` is of another instance. Rucio would call it "temporary
    unavailable"."""
    query = select(_ATTRIBUTE.key, _ATTRIBUTE.value).join(_RSE, _RSE.id == _ATTRIBUTE.rse_id)
    query = query.where(_RSE.rse == rse, ~_RSE.deleted, _ATTRIBUTE.key.in_((ORIGIN, SHARED_NAME)))
    said: dict[str, Optional[str]] = dict(map(tuple, session.execute(query)))
    if said.get(ORIGIN) is not None:
        at = shared_rse("", rse, said[ORIGIN], said.get(SHARED_NAME))
        raise AccessDenied(
            f"{rse} is storage of {at.instance}, and can never be written through this instance. Choose a local RSE, or"
            f" give --instance {at.instance} --rse {at.rse} to nsync upload"
        )
