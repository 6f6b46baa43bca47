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
from nsync.rucio_access.database import RucioTransaction
from nsync.rucio_access.host.release import adapt_commands
from nsync.rucio_access.tables.rows import RSES
from nsync.rucio_access.tables.rse_rows import LocalRse
from nsync.rucio_bridge.capture import shared_rses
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
            f"{expression!r} is not an RSE expression; write the name of an RSE, or attributes as"
            " 'tier=1&type=DATADISK'"
        ) from error
    every = sorted((rse for rse in tx.rows.all_rses() if not rse.deleted), key=lambda rse: rse.name)
    own = [rse.name for rse in every if rse.fact.instance == tx.me.name]
    writable_ids = set(tx.session.execute(select(RSES.c.id).where(RSES.c.availability_write == true())).scalars())
    selected = [rse for rse in every if rse.id in ids]
    found = [rse for rse in selected if rse.id in writable_ids]
    if not any(rse.name in own for rse in selected):
        what = f"only RSEs of other instances ({some_of(sorted(ids.values()))})" if selected else "no RSE"
        raise ConfigError(f"{expression!r} selects {what}; this instance has {choices(expression, own)}")
    if foreign := [rse.name for rse in found if rse.name not in own]:
        raise ConfigError(
            f"{expression!r} selects {some_of(foreign)} of another instance, and somebody has opened that for writing;"
            f" select only your own RSEs, or run 'rucio rse update {foreign[0]} --key availability_write --value False'"
        )
    if not found:
        closed = [rse.name for rse in selected if rse.name in own]
        raise ConfigError(
            f"{some_of(closed)} cannot be written to; select another RSE, or run"
            f" 'rucio rse update {closed[0]} --key availability_write --value True'"
        )
    return found


def quota_left(tx: RucioTransaction, mirror: Mirror, at: list[LocalRse]) -> float:
    """Returns how many more bytes Rucio allows the account at these RSEs. Raises ConfigError if it
    has no such account."""
    active = select(models.Account.account).where(models.Account.status == AccountStatus.ACTIVE)
    known = [account.external for account in tx.session.execute(active).scalars()]
    if mirror.account not in known:
        raise ConfigError(
            f"there is no active account {mirror.account!r} here; name the owner of the rules with"
            f" --account{hint(mirror.account, map(str, known))}"
        )
    described = [get_rse(rse.id, session=tx.session) for rse in at]
    try:
        selector = RSESelector(InternalAccount(mirror.account), described, None, 1, session=tx.session)
    except InsufficientAccountLimit:
        return 0.0
    return float(
        sum(min(rse["quota_left"], *rse.get("global_quota_left", {}).values(), math.inf) for rse in selector.rses)
    )


def more_quota(account: str, rse: str = "RSE") -> str:
    """Returns the command that gives an account quota."""
    return adapt_commands(f"rucio account limit set {account} --rse {rse} --bytes BYTES")
