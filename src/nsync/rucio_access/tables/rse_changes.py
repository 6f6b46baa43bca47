"""Decides how much of a foreign RSE can be written without breaking a subscription (R7.6). The node
and the follower both ask here.

Only Rucio knows what an expression selects. So the type and the attributes are written within a
savepoint, the subscriptions are checked, and the savepoint is rolled back.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, Optional, Union

from rucio.common.exception import RucioException
from rucio.db.sqla import models
from rucio.db.sqla.constants import RSEType
from sqlalchemy import select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from nsync.core.catalogue.entries import RseEntry
from nsync.core.namespace import names, storage
from nsync.core.namespace.keys import Rse
from nsync.rucio_access import failures
from nsync.rucio_access.host import late
from nsync.rucio_access.tables import rse_rows, subscriptions
from nsync.rucio_access.tables.rse_names import FOREIGN, ORIGIN, rse_name

_RSES = models.RSE.__table__
_ATTRIBUTES = models.RSEAttrAssociation.__table__


def foreign_columns(stated: Mapping[str, str]) -> dict[str, Any]:
    """Returns the columns of `rses` for a foreign RSE with these published attributes, except
    `availability_read`. Each replica has its own path, and nothing is ever written there."""
    return {
        **dict.fromkeys(("deterministic", "availability_write", "availability_delete"), False),
        **{name: stated.get(name) == "True" for name in ("volatile", "staging_area")},
        "rse_type": RSEType.TAPE if storage.TAPE in stated.items() else RSEType.DISK,
    }


def harmless_entry(
    session: Session, rse: Union[Rse, names.Rse], entry: RseEntry, rse_id: Optional[str], vo: str = "def"
) -> tuple[RseEntry, Optional[str]]:
    """Returns the entry of a foreign RSE without the changes that would break an active
    subscription, and why these must wait, or None. Protocols and downtimes never wait.

    `rse_id` is None for a new RSE. A new or deleted one must wait as a whole if there is a reason.
    The session must be able to write, but nothing stays written.
    """
    if not subscriptions.at_risk(session):
        return entry, None
    harms_with = partial(_try_values, session, rse, rse_id, vo)
    stated = _without_downtime(rse_rows.shared_attributes(dict(entry.attributes)))
    if rse_id is None or _is_deleted(session, rse_id):
        return entry, min((f"it {text}" for text in harms_with(stated).values()), default=None)

    accepted = _present_values(session, rse_id)
    if accepted == stated:
        return entry, None
    harms_before = harms_with(accepted).keys()
    new_harms = [text for harm, text in harms_with(stated).items() if harm not in harms_before]
    if not new_harms:
        return entry, None

    waiting = []
    for key in sorted({key for key, _ in accepted.items() ^ stated.items()}):
        changed = dict(rse_rows.shared_attributes({**accepted, key: stated.get(key)}))
        if harms_with(changed).keys() <= harms_before:
            accepted = changed
        else:
            waiting.append(key)
    downtime = [storage.DOWN] if storage.DOWN in entry.attributes else []
    harmless = entry._replace(attributes=tuple(sorted([*accepted.items(), *downtime])))
    return harmless, f"the change of its {' and '.join(waiting)} {min(new_harms)}"


def _without_downtime(attributes: storage.Attributes) -> dict[str, str]:
    return dict(pair for pair in attributes if pair != storage.DOWN)


def _present_values(session: Session, rse_id: str) -> dict[str, str]:
    """Returns the shared columns and attributes that an RSE has here."""
    columns = rse_rows.shared_columns(session.execute(select(_RSES).where(_RSES.c.id == rse_id)).one())
    is_shared = (_ATTRIBUTES.c.rse_id == rse_id) & _ATTRIBUTES.c.key.in_(rse_rows.SHARED_ATTRIBUTES)
    attributes = {row.key: str(row.value) for row in session.execute(select(_ATTRIBUTES).where(is_shared))}
    return attributes | _without_downtime(columns)


def _try_values(
    session: Session, rse: Union[Rse, names.Rse], rse_id: Optional[str], vo: str, values: Mapping[str, str]
) -> dict[object, str]:
    """Returns each harm that the RSE would do with these values, with a text about it."""
    savepoint = session.begin_nested()
    try:
        rse_id = _ensure(session, rse, rse_id, vo)
        _write(session, rse_id, values)
        return {
            (broken.subscription.account, broken.subscription.name, harm): (
                f"would break {broken}, so that {harm.effect.value}. {broken.advice}: {broken.command}"
            )
            for broken in subscriptions.broken_by(session, [rse_id])
            for harm in broken.harms
        }
    except (RucioException, DBAPIError) as error:
        if failures.is_passing(error):
            raise
        return {"refused": f"cannot be checked against the subscriptions: {failures.reason_for(error).text}"}
    finally:
        savepoint.rollback()


def _is_deleted(session: Session, rse_id: str) -> bool:
    return bool(session.scalar(select(_RSES.c.deleted).where(_RSES.c.id == rse_id)))


def _ensure(session: Session, rse: Union[Rse, names.Rse], rse_id: Optional[str], vo: str) -> str:
    """Adds or restores the RSE if that is needed. Returns its id."""
    rse_id = rse_id or session.scalar(select(_RSES.c.id).where(_RSES.c.rse == rse_name(rse), _RSES.c.vo == vo))
    if rse_id is None:
        rse_id = late.rse.add_rse(rse_name(rse), vo, session=session)
    elif _is_deleted(session, rse_id):
        late.rse.restore_rse(rse_id, session=session)
    late.rse.add_rse_attribute(rse_id, ORIGIN, rse.instance, session=session)
    return str(rse_id)


def _write(session: Session, rse_id: str, values: Mapping[str, str]) -> None:
    late.rse.update_rse(rse_id, foreign_columns(values), session=session)
    late.rse.add_rse_attribute(rse_id, FOREIGN, True, session=session)
    present = _present_values(session, rse_id)
    for key in rse_rows.SHARED_ATTRIBUTES:
        if key in values:
            late.rse.add_rse_attribute(rse_id, key, values[key], session=session)
        elif key in present:
            late.rse.del_rse_attribute(rse_id, key, session=session)
