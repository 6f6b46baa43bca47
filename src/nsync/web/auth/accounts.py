"""Lets users of other instances act as an account of this Rucio while their token is valid (R9.1).

All users of one instance act as the account `guest-<instance>`. It has no identity, so nobody can
log in with it.

For each token from another instance, nsync stores a second token in Rucio's database, and replaces
the first by it in each request. The second one is never sent to anybody. A server without nsync
does not replace the first one. Rucio does not know it, and refuses the request.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timezone
from hashlib import blake2b
from typing import NamedTuple, Optional

from rucio.common.exception import AccessDenied, CannotAuthenticate, Duplicate
from rucio.common.types import InternalAccount
from rucio.core.account import add_account, add_account_attribute
from rucio.db.sqla import models
from rucio.db.sqla.constants import AccountStatus, AccountType
from rucio.gateway.authentication import validate_auth_token
from sqlalchemy import Connection, delete, exists, select
from sqlalchemy.dialects import postgresql, sqlite
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from nsync.core.charter.charter import Charter, Instance
from nsync.errors import ConfigError, NotAuthorised
from nsync.instance import rucio_server
from nsync.rucio_access.host import release
from nsync.rucio_access.host.engine import server_engine
from nsync.store import documents, migrations, token_key
from nsync.store.sql import lock_waits, named_values
from nsync.store.token_key import TokenKey
from nsync.web.auth import tokens
from nsync.web.auth.tokens import Visitor
from nsync.web.limits import turns
from nsync.web.limits.shares import GuestName

LOG = logging.getLogger(__name__)

ATTRIBUTE = "nsync_guest"
"""Marks the accounts that only users of other instances act as. The value of this attribute is the
name of their instance."""

EXPIRED_TOKENS_MAX = 1000
"""How many expired tokens are removed when a new one is stored, so that no request waits long."""

QUERY_S_MAX = 3
"""How long PostgreSQL works on one query of a check or a search. An instance that queries
another one waits longer, so that it gets the error."""
TOO_LONG = "the query takes too long; name a scope, and how the names begin"
SETTINGS = (
    f"SET LOCAL statement_timeout = '{QUERY_S_MAX}s'; SET LOCAL jit = off; "
    "SET LOCAL max_parallel_workers_per_gather = 0; SET LOCAL plan_cache_mode = force_custom_plan; "
    f"{lock_waits.limit(lock_waits.READER_WAIT_MS)}"
)
"""The settings of a transaction. To compile a query or to start workers for it takes longer
than the short queries here."""

_PREFIX, _BANNED = "guest-", "banned guests"
_ACCOUNTS, _ATTRIBUTES, _TOKENS = models.Account, models.AccountAttrAssociation, models.Token


def took_too_long(error: BaseException) -> bool:
    """Tells whether the database has ended a query after `QUERY_S_MAX`."""
    return getattr(getattr(error, "orig", None), "sqlstate", None) == "57014"  # query_canceled


class Host(NamedTuple):
    """Describes this instance: the charter, its entry there, and the key for its users' tokens."""

    charter: Charter
    me: Instance
    key: TokenKey


class Guest(NamedTuple):
    """Describes a user of another instance who works here."""

    visitor: Visitor
    account: InternalAccount
    host: Host


def host(connection: Connection) -> Host:
    """Reads the description of this instance from its database. Raises ConfigError if its node has
    never run, or if the tables are of another revision."""
    migrations.require_current(connection)
    charter, key = documents.in_effect(connection), token_key.load(connection)
    me = charter.by_author(key.author) if charter is not None and key is not None else None
    if charter is None or key is None or me is None or key.until_s < time.time():
        raise ConfigError("the node of this instance has not run for a day; start 'nsync serve'")
    return Host(charter, me, key)


def account_of(instance: str) -> str:
    """Returns the account that users of `instance` act as here."""
    return f"{_PREFIX}{instance}"


def admit(token: str) -> tuple[Guest, str]:
    """Checks a token from another instance, and makes the user's account if it is missing.

    Returns the user, and the token by which Rucio knows this user. Raises NotAuthorised; its text
    is for the log only. Raises AccessDenied if this instance admits no guests, and OverLimit if
    she or her instance sends too many requests. ConfigError and the errors of the database say
    nothing about the token.
    """
    turns.check(tokens.claimed(token))
    with reading() as session:
        here = host(session.connection())
        visitor = tokens.check(here.charter, here.me, token)
        if not rucio_server.admits_guests(session.connection()):
            raise AccessDenied(
                f"{here.me.name} admits no users of other instances; its operator can run 'nsync init --guests'"
            )
        if visitor.name in banned(session.connection()):
            raise NotAuthorised(f"{visitor.name} is banned ('nsync guest unban' lifts the ban)")
        account = InternalAccount(account_of(visitor.instance.name))
        has_account = _is_usable(session, account, visitor.instance.name)
        own_token = f"nsync-{blake2b(token.encode(), key=here.key.seed).hexdigest()}"
        # No process remembers this: a failover can lose the row.
        is_stored = session.scalar(select(exists().where(_TOKENS.token == own_token)))
    # Only a verified token counts against the limits, and no connection is in use while it waits.
    turns.begin(GuestName(visitor.instance.name, visitor.account))
    if not has_account:
        _make_account(account, visitor.instance.name)
    if not is_stored:
        _store_token(own_token, account, visitor.name, visitor.until_s)
    return Guest(visitor, account, here), own_token


def logged_in(token: str) -> tuple[str, Optional[Guest]]:
    """Returns the account of the user with this token, and the guest unless she is an own user.
    Raises CannotAuthenticate, and the other errors of `admit`."""
    try:
        if not tokens.is_from_elsewhere(token):
            return str(validate_auth_token(token)["account"]), None
        guest, _ = admit(token)
        return guest.visitor.account, guest
    except (NotAuthorised, CannotAuthenticate) as error:
        raise CannotAuthenticate("Cannot authenticate with given credentials") from error


@contextmanager
def reading() -> Iterator[Session]:
    """Begins a transaction that only reads. Rucio can have another one in the same thread."""
    with Session(server_engine()) as session:
        if session.connection().dialect.name == "postgresql":
            session.connection().exec_driver_sql(SETTINGS)
        yield session


@contextmanager
def writing() -> Iterator[Session]:
    """Begins a short transaction, which commits unless the block fails."""
    with reading() as session:
        yield session
        session.commit()


def _is_usable(session: Session, account: InternalAccount, instance: str) -> bool:
    """Tells whether the account exists. Raises NotAuthorised if it must not be used."""
    row = session.execute(
        select(_ACCOUNTS.status, _ATTRIBUTES.value)
        .outerjoin(_ATTRIBUTES, (_ATTRIBUTES.account == _ACCOUNTS.account) & (_ATTRIBUTES.key == ATTRIBUTE))
        .where(_ACCOUNTS.account == account)
    ).first()
    if row is None:
        return False
    if row.value != instance:
        raise NotAuthorised(
            f"account {account} exists, and was not made for users of {instance}; if it is meant for them, run"
            f" '{release.set_command('account attribute')} {account} --key {ATTRIBUTE} --value {instance}'"
        )
    if row.status != AccountStatus.ACTIVE:
        raise NotAuthorised(f"account {account} is {row.status.name} ('rucio account update --unban' lifts the ban)")
    return True


def _make_account(account: InternalAccount, instance: str) -> None:
    try:
        with writing() as session:
            add_account(account, AccountType.SERVICE, None, session=session)
            add_account_attribute(account, ATTRIBUTE, instance, session=session)
        LOG.info("account %s was made for the users of %s", account, instance)
    except (Duplicate, IntegrityError):
        with reading() as session:  # another server may have made it
            if not _is_usable(session, account, instance):
                raise


def _store_token(token: str, account: InternalAccount, identity: str, until_s: int) -> None:
    """Stores a token in Rucio's database, unless another process just has. Removes the account's
    old tokens, except those that somebody else has locked.

    Rucio removes old tokens only when an account logs in, and this one never does.
    """
    until = datetime.fromtimestamp(until_s, timezone.utc).replace(tzinfo=None)
    now = datetime.now(timezone.utc).replace(tzinfo=None)
    expired = select(_TOKENS.token).where(_TOKENS.account == account, _TOKENS.expired_at < now)
    with writing() as session:
        connection = session.connection()
        insert = postgresql.insert if connection.dialect.name == "postgresql" else sqlite.insert
        row = {"token": token, "account": account, "identity": identity, "expired_at": until}
        connection.execute(insert(_TOKENS).on_conflict_do_nothing(), row)  # first: it may wait, and holds no row then
        removable = expired.limit(EXPIRED_TOKENS_MAX).with_for_update(skip_locked=True)
        connection.execute(delete(_TOKENS).where(_TOKENS.token.in_(removable)))


def last_tokens(connection: Connection) -> dict[str, datetime]:
    """Returns who has worked here lately, as ACCOUNT@INSTANCE, and when her token ends (UTC)."""
    is_guests = (_ATTRIBUTES.account == _TOKENS.account) & (_ATTRIBUTES.key == ATTRIBUTE)
    query = select(_TOKENS.identity, _TOKENS.expired_at).join(_ATTRIBUTES, is_guests).order_by(_TOKENS.expired_at)
    return {row.identity: row.expired_at for row in connection.execute(query)}


# ---- bans


def banned(connection: Connection) -> set[str]:
    """Returns the users of other instances who may not work here, as ACCOUNT@INSTANCE."""
    return set(json.loads(named_values.read(connection, _BANNED) or b"[]"))


def ban(connection: Connection, guest: str, is_banned: bool) -> bool:
    """Bans a user, or ends the ban. Returns False if nothing changed."""
    before = banned(connection)
    after = before | {guest} if is_banned else before - {guest}
    named_values.write(connection, _BANNED, json.dumps(sorted(after)).encode())
    return after != before


def is_guest(session: Session, account: InternalAccount) -> bool:
    """Tells whether users of another instance act as `account`. For most accounts the name says
    that they do not, and the database need not be asked."""
    if not (account.external or "").startswith(_PREFIX):
        return False
    is_marked = (_ATTRIBUTES.account == account, _ATTRIBUTES.key == ATTRIBUTE)
    return session.execute(select(_ATTRIBUTES.value).where(*is_marked)).first() is not None
