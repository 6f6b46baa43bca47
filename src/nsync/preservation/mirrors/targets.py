"""Finds the RSEs at which a mirror keeps its copies, and the quota that it has there."""

from __future__ import annotations

import math

from rucio.common.exception import InsufficientAccountLimit
from rucio.common.types import InternalAccount
from rucio.core.rse import get_rse
from rucio.core.rse_selector import RSESelector
from rucio.db.sqla import models
from rucio.db.sqla.constants import AccountStatus
from sqlalchemy import select, true

from nsync.errors import ConfigError, some_of
from nsync.preservation.mirrors.tables import Mirror
from nsync.rucio_bridge.capture import shared_rses
from nsync.rucio_bridge.database import RucioTransaction
from nsync.rucio_bridge.host.release import worded
from nsync.rucio_bridge.tables.rows import RSES
from nsync.rucio_bridge.tables.rse_rows import LocalRse
from nsync.wording import choices, hint


def rses(tx: RucioTransaction, expression: str) -> list[LocalRse]:
    """Returns the RSEs to which a rule with this expression copies. Raises ConfigError if there is
    none, or if one belongs to another instance.

    Foreign RSEs are closed for writing, so Rucio passes them over unless somebody has opened one.
    """
    try:
        ids = shared_rses.matching(tx.session, expression)
    except ConfigError as error:
        raise ConfigError(
            f"{expression!r} is no RSE expression; write the name of an RSE, or attributes as 'tier=1&type=DATADISK'"
        ) from error
    every = sorted((one for one in tx.rows.all_rses() if not one.deleted), key=lambda one: one.name)
    own = [one.name for one in every if one.fact.instance == tx.me.name]
    is_open = set(tx.session.execute(select(RSES.c.id).where(RSES.c.availability_write == true())).scalars())
    selected = [one for one in every if one.id in ids]
    found = [one for one in selected if one.id in is_open]
    if not any(one.name in own for one in selected):
        what = f"only RSEs of other instances ({some_of(sorted(ids.values()))})" if selected else "no RSE"
        raise ConfigError(f"{expression!r} selects {what}; this instance has {choices(expression, own)}")
    if foreign := [one.name for one in found if one.name not in own]:
        raise ConfigError(
            f"{expression!r} selects {some_of(foreign)} of another instance, and somebody has opened that for writing;"
            f" select only your own RSEs, or run 'rucio rse update {foreign[0]} --key availability_write --value False'"
        )
    if not found:
        closed = [one.name for one in selected if one.name in own]
        raise ConfigError(
            f"{some_of(closed)} cannot be written to; select another RSE, or run"
            f" 'rucio rse update {closed[0]} --key availability_write --value True'"
        )
    return found


def quota_left(tx: RucioTransaction, mirror: Mirror, at: list[LocalRse]) -> float:
    """Returns how many more bytes Rucio allows the account at these RSEs. Raises ConfigError if it
    has no such account."""
    active = select(models.Account.account).where(models.Account.status == AccountStatus.ACTIVE)
    known = [one.external for one in tx.session.execute(active).scalars()]
    if mirror.account not in known:
        raise ConfigError(
            f"there is no active account {mirror.account!r} here; name the owner of the rules with"
            f" --account{hint(mirror.account, map(str, known))}"
        )
    described = [get_rse(one.id, session=tx.session) for one in at]
    try:
        selector = RSESelector(InternalAccount(mirror.account), described, None, 1, session=tx.session)
    except InsufficientAccountLimit:
        return 0.0
    return float(
        sum(min(one["quota_left"], *one.get("global_quota_left", {}).values(), math.inf) for one in selector.rses)
    )


def more_quota(account: str, rse: str = "RSE") -> str:
    """Returns the command that gives an account quota."""
    return worded(f"rucio account limit set {account} --rse {rse} --bytes BYTES")
