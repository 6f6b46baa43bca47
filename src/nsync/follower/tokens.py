"""Finds the RSEs at which Rucio's server would make storage tokens for other members' paths.

From release 41 on, its open-data routes take `download_urls=1`. The server then asks EOS, with the
site's certificate, for a token for each listed address. No part of nsync runs in that server, so
these RSEs get no protocols until the operator has changed an option.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Optional

from rucio.common.exception import InvalidRSEExpression
from rucio.db.sqla.models import RSE, RSEAttrAssociation
from sqlalchemy import false, select
from sqlalchemy.orm import Session

from nsync import foreign
from nsync.follower.site import FOREIGN, ORIGIN, server_option
from nsync.follower.state import Code, Kind, Misfit, State

OPTION = "[opendata] eos_proxy_path"
DEFAULT_PROXY = "/opt/proxy/x509up"
"""The certificate that Rucio uses without the option."""


def check(session: Session, vo: str, state: State) -> None:
    """Lists the option as a misfit, or takes it off the list."""
    misfits = []
    if exposed_rses(session, vo):
        reason = (
            f"for download_urls=1, Rucio's server would use {_proxy(session)} to get EOS tokens for paths that other"
            " members choose, so their files have no addresses here;"
            f" set the option to {os.devnull}, or end [opendata] rse_expression with \\{FOREIGN}"
        )
        misfits.append(Misfit(Kind.OPTION, OPTION, "", Code.FOREIGN_TOKENS, reason))
    state.replace(Kind.OPTION, [(OPTION, "")], misfits)


def exposed_rses(session: Session, vo: str) -> set[str]:
    """Returns the ids of the foreign RSEs for whose addresses the server would make tokens."""
    if _proxy(session) is None:
        return set()
    of_vo = select(RSE.id).where(RSE.vo == vo, RSE.deleted == false(), RSE.id == RSEAttrAssociation.rse_id)
    foreign_ids = set(session.scalars(of_vo.where(RSEAttrAssociation.key == ORIGIN)))
    if not (expression := server_option(session, "opendata", "rse_expression")):
        return foreign_ids  # the server may have an expression that this host lacks
    try:
        return foreign_ids & foreign.selected_rses(session, expression)
    except InvalidRSEExpression:  # the server lists nothing then
        return set()


def _proxy(session: Session) -> Optional[str]:
    """Returns the certificate with which this Rucio asks for tokens, as far as this host shows."""
    if not foreign.makes_eos_tokens():
        return None
    proxy = server_option(session, "opendata", "eos_proxy_path")
    if proxy is None:
        return DEFAULT_PROXY if Path(DEFAULT_PROXY).exists() else None
    return None if proxy in ("", os.devnull) else proxy
