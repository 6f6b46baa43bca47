"""Answers Rucio's permission checks for two kinds of users: those of other instances, and own users
who work in a scope that another organisation has granted (R9.2).

Rucio asks one permission module, which comes from the site's policy package. This module stays as
it is, but Rucio asks `Guarded` first. For own users, `Guarded` asks the module. If the module
refuses an action, a grant of another organisation can still allow it.

For a guest, `Guarded` always says yes or no, or fails the request. Without an answer, Rucio would
ask its generic permissions, which let everybody add rules.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Mapping
from types import ModuleType
from typing import Any, Optional, Union

import flask
from rucio.common.exception import DatabaseException
from rucio.common.types import InternalAccount
from rucio.core.permission import PermissionResult
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

from nsync.rucio_access.host.engine import searching_schema
from nsync.rucio_access.tables import scope_names
from nsync.rucio_access.tables.scope_names import swapped
from nsync.store.transaction import Transaction
from nsync.web.auth import accounts as guests
from nsync.web.granted_scopes import uses_grants
from nsync.web.guests import request_filter

LOG = logging.getLogger(__name__)

VERBS = {
    "add_did": "create",
    "add_dids": "create",
    "attach_dids": "attach",
    "attach_dids_to_dids": "attach",
    "detach_dids": "remove",
    "set_status": "close",
    "set_metadata": "meta",
    "set_metadata_bulk": "meta",
}
"""The verb that a grant must have for each action of Rucio."""

_READS = ("get_local_account_usage", "get_global_account_usage")
"""The only permissions that Rucio asks for on paths where guests read. They are about their own
account."""
_NEVER = ("skip_availability_check", "get_signed_url")
"""Actions that Rucio asks about during other requests. Guests can never do them."""


class Guarded:
    """Wraps the site's permission module, and is asked before it."""

    def __init__(self, site: ModuleType) -> None:
        self._site = site

    def __getattr__(self, name: str) -> Any:
        return getattr(self._site, name)

    def has_permission(
        self, issuer: InternalAccount, action: str, kwargs: dict[str, Any], session: Session
    ) -> Optional[Union[bool, PermissionResult]]:
        """Decides whether `issuer` may do `action`. None means that the module does not decide."""
        if guests.is_guest(session, issuer):
            return PermissionResult(_guest_may(action, session))
        answer: Optional[Union[bool, PermissionResult]]
        answer = self._site.has_permission(issuer, action, kwargs, session=session)
        if answer is None or answer or action not in VERBS:
            return answer
        return _is_granted_here(session, issuer, action, kwargs) or answer


def _guest_may(action: str, session: Session) -> bool:
    try:
        with searching_schema(session.connection()):
            return action in _READS or (action not in _NEVER and request_filter.may_write(session))
    except Exception as error:  # after a TypeError, Rucio would ask its generic permissions
        LOG.exception("the permission of a user of another instance cannot be checked")
        raise DatabaseException("your permission cannot be checked now; try again later") from error


def _is_granted_here(session: Session, issuer: InternalAccount, action: str, kwargs: Mapping[str, Any]) -> bool:
    """Tells whether an own user may do the action by grants of other organisations.

    The account needs the attribute `nsync`. For each DID, the home of its scope must have granted
    the verb to this instance.
    """
    try:
        if not uses_grants(session, issuer) or _acts_for_others(issuer, kwargs) or _is_recursive():
            return False
        with searching_schema(session.connection()), scope_names.in_effect(session.connection()):
            charter, me, _ = guests.host(session.connection())
            rulings = Transaction(session.connection(), charter).catalogue.rulings
            dids, now_ms = list(_dids(kwargs)), time.time_ns() // 1_000_000
            for scope, name in dids:
                home = charter.home(scope)
                if home is None or home.name == me.organisation:  # there the site's refusal stands
                    return False
                if not rulings.granted(me, scope, name, VERBS[action], home, now_ms).effective:
                    return False
            return bool(dids)
    except OperationalError:
        raise  # Rucio reports the outage, and no refusal
    except Exception:
        LOG.exception("grants cannot be read, so the site's own answer is used")
        return False


def _acts_for_others(issuer: InternalAccount, kwargs: Mapping[str, Any]) -> bool:
    """Tells whether the action also concerns another account, which no grant allows."""
    rules = [rule for arguments in (kwargs, *kwargs.get("dids", ())) for rule in arguments.get("rules") or ()]
    accounts = [kwargs.get("account"), *(rule.get("account") for rule in rules)]
    return any(account is not None and account.external is not None and account != issuer for account in accounts)


def _is_recursive() -> bool:
    """Tells whether the request also changes everything below the DID. Rucio does not say so when
    it asks for the permission."""
    body = flask.request.get_json(force=True, silent=True) if flask.has_request_context() else None
    return isinstance(body, dict) and bool(body.get("recursive"))


def _dids(kwargs: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yields the scope and name of each DID that an action changes. `kwargs` are Rucio's arguments
    for the action."""
    if "scope" in kwargs:
        yield swapped(kwargs["scope"].external), kwargs["name"]
        return
    for item in (*kwargs.get("attachments", ()), *kwargs.get("dids", ())):
        yield swapped(item["scope"].external), item["name"]
