"""Makes the scopes of other members, and the accounts that own them.

They are committed before a round writes rows. On Oracle, a new scope adds a partition to five
tables. That cannot be rolled back, and it waits for each transaction that has written one of them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Optional

from rucio.common.types import InternalAccount, InternalScope
from rucio.core.account import add_account, add_account_attribute
from rucio.core.scope import add_scope
from rucio.db.sqla import models
from rucio.db.sqla.constants import AccountType, DatabaseOperationType
from rucio.db.sqla.session import db_session
from sqlalchemy import select
from sqlalchemy.orm import Session

from nsync import Charter, Namespace
from nsync.follower.choice import EVERYTHING, OPTION, Choice
from nsync.follower.site import Scopes, refusal_of
from nsync.follower.state import Code, Kind, Misfit
from nsync.foreign import is_valid, name_problem

MARK = "nsync_follow"
"""The attribute of the follower's accounts. A name alone proves nothing: a user may have it."""


def read_scopes(session: Session, namespace: Namespace, vo: str, organisation: str, choice: Choice) -> Scopes:
    """Finds the site's own scopes, and those that the follower has made."""
    accounts, local = _marked_accounts(session, vo), _local_scopes(session, vo)
    # Scopes without a DID in the namespace count too, since their rows or links are leftovers.
    own = set(_delegated_to(organisation, namespace.log.charter, local))
    owners = {scope: account for scope, account in local.items() if account in accounts and scope not in own}
    instances = {instance.name for instance in namespace.log.charter.instances if instance.organisation == organisation}
    return Scopes(own, owners, accounts, choice, instances)


def commit_scopes(namespace: Namespace, vo: str, organisation: str, scopes: Scopes) -> list[Misfit]:
    """Adds the chosen scopes that are missing, in a transaction of its own, and to `scopes`."""
    shared = set(namespace.scopes())
    scopes.own.update(_delegated_to(organisation, namespace.log.charter, shared))
    misfits = list(_without_match(scopes.choice, (shared - scopes.own) | scopes.owners.keys()))
    if missing := sorted(filter(scopes.is_chosen, shared - scopes.own - scopes.owners.keys())):
        with db_session(DatabaseOperationType.WRITE) as session:
            for scope in missing:
                account = InternalAccount(f"nsync-{namespace.home(scope)}", vo=vo)
                if (misfit := _add(session, scopes, scope, account)) is not None:
                    misfits.append(misfit)
    return misfits


def _without_match(choice: Choice, foreign_scopes: set[str]) -> Iterator[Misfit]:
    for pattern in set(choice.patterns) - set(EVERYTHING.patterns):
        if not any(map(Choice((pattern,)).has, foreign_scopes)):
            reason = f"this pattern of {OPTION} matches no scope in which another member shares data"
            yield Misfit(Kind.SCOPE, pattern, "", Code.WAITING, reason)


def _marked_accounts(session: Session, vo: str) -> set[InternalAccount]:
    attribute = models.AccountAttrAssociation
    accounts = session.execute(select(attribute.account).where(attribute.key == MARK)).scalars()
    return {account for account in accounts if account.vo == vo}


def _local_scopes(session: Session, vo: str) -> dict[str, InternalAccount]:
    rows = session.execute(select(models.Scope.scope, models.Scope.account))
    return {row.scope.external: row.account for row in rows if row.scope.vo == vo}


def _delegated_to(organisation: str, charter: Charter, scopes: Iterable[str]) -> Iterator[str]:
    for scope in scopes:
        home = charter.home(scope)
        if home is not None and home.name == organisation:
            yield scope


def _add(session: Session, scopes: Scopes, scope: str, account: InternalAccount) -> Optional[Misfit]:
    """Adds a scope to Rucio and to `scopes`, or returns why it does not fit."""
    misfit = partial(Misfit, Kind.SCOPE, scope, "")
    if (problem := name_problem("scope", scope, account.vo)) is not None:
        return misfit(Code.BAD_NAME, f"{problem}; this Rucio's schema must allow it")
    if not is_valid("account", account.external, account.vo):
        return misfit(Code.BAD_NAME, f"this Rucio's schema must allow the account name {account.external}")
    internal = InternalScope(scope, vo=account.vo)
    if (local := session.get(models.Scope, internal)) is not None:
        reason = f"the scope {local.scope} exists here, and belongs to the account {local.account}"
        return misfit(Code.LOCAL_NAME, f"{reason}; if it is meant for the shared data, give the scope to {account}")
    if account not in scopes.accounts and session.get(models.Account, account) is not None:
        reason = f"the account {account} exists here, and the follower has not made it"
        return misfit(Code.LOCAL_NAME, f"{reason}; if nobody else uses it, give it the attribute {MARK}")

    def write() -> None:
        if account not in scopes.accounts:
            add_account(account, AccountType.SERVICE, None, session=session)
            add_account_attribute(account, MARK, True, session=session)
        add_scope(internal, account, session=session)

    if (refusal := refusal_of(session, write)) is not None:
        return misfit(Code.REFUSED, refusal)
    scopes.accounts.add(account)
    scopes.owners[scope] = account
    return None
