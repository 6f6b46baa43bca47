"""Asks the site's policy who may change open data, in the releases of Rucio that do not (R9.7).

The actions, their arguments and the refusal are those of `rucio/gateway/opendata.py` in Rucio 41.5.
So one policy package serves all releases, and Rucio's generic one allows only administrators.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import flask
from rucio.common.exception import AccessDenied
from rucio.db.sqla.session import get_engine
from rucio.gateway import permission
from sqlalchemy.orm import Session

_ASKED = {
    "add": ("scope", "name"),
    "update": ("scope", "name", "state", "meta", "doi", "record_id"),
    "delete": ("scope", "name"),
}
"""The arguments that the policy gets, by the first word of the action."""


def ask_policy(verb: str, function: Callable[..., Any], arguments: Mapping[str, Any]) -> Any:
    """Calls Rucio's function if the site's policy allows it. Raises AccessDenied otherwise."""
    issuer, vo = flask.request.environ["issuer"], flask.request.environ["vo"]
    asked = {name: arguments.get(name) for name in _ASKED[verb]}
    with Session(get_engine()) as session:  # Rucio's pool, so that no suspension waits for guests
        answer = permission.has_permission(issuer, f"{verb}_opendata_did", asked, vo=vo, session=session)
    if not answer.allowed:
        did = f"{asked['scope']}:{asked['name']}"
        raise AccessDenied(f"Account {issuer} can not {verb} Opendata DID {did}. {answer.message}")
    return function(**arguments)
