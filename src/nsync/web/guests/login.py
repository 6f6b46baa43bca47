"""Gives this instance's own users tokens for other instances (R9.1).

Rucio's client uses `/nsync/at/INSTANCE/ACCOUNT` as an authentication server. This path runs Rucio's
own login in the same process, and replaces the token in the answer by one for INSTANCE. So users
can log in as they always do, and only this instance sees a password or a certificate.
"""

from __future__ import annotations

import logging
import time
from datetime import datetime, timezone
from hashlib import blake2b
from typing import Optional

import flask
from rucio.common.exception import AccessDenied, CannotAuthenticate, RucioException
from rucio.common.utils import date_to_str
from rucio.gateway.authentication import validate_auth_token
from sqlalchemy.exc import SQLAlchemyError

from nsync.core.charter.charter import Instance
from nsync.errors import ConfigError
from nsync.store.sql import named_values
from nsync.web.guests import tokens
from nsync.web.guests.accounts import account_of, host, logged_in, reading, writing
from nsync.web.guests.request_filter import refusal, try_again
from nsync.web.inner import ask_rucio
from nsync.web.limits.shares import OverLimit
from nsync.web.public.instances import pending_for_user
from nsync.web.query import other_instances
from nsync.web.query.other_instances import Received

TOKEN, EXPIRES, ACCOUNT = "X-Rucio-Auth-Token", "X-Rucio-Auth-Token-Expires", "X-Rucio-Auth-Account"
WHY_JWT = "Nsync-Why-Jwt"
"""The header that says why a token is not opaque. `nsync login` shows it."""


def log_in(instance: str, account: str, method: str) -> flask.Response:
    """Logs `account` in with one of Rucio's methods, such as `userpass`.

    Returns Rucio's answer with a token for `instance`.
    """
    if "Origin" in flask.request.headers:
        return refusal(403, AccessDenied("a page in a browser cannot get a token for another instance"))
    if not tokens.ACCOUNT.fullmatch(account):
        return refusal(401, CannotAuthenticate("Cannot authenticate with given credentials"))
    answer = ask_rucio(f"/auth/{method}", HTTP_X_RUCIO_ACCOUNT=account)
    own_token = answer.headers.pop(TOKEN, None)
    return answer if own_token is None else _exchanged(own_token, instance, account, answer)


def exchange(instance: str, account: str) -> flask.Response:
    """Returns a token for `instance` to a user who has one for this instance."""
    return _exchanged(flask.request.headers.get(TOKEN, ""), instance, account, flask.Response())


def instances() -> flask.Response:
    """Lists the instances of the federation for `nsync login`.

    Each one has the address of its Rucio server, and the account as which users of this instance
    act there. A header tells the servers of others which tokens this one reads. A user who is
    logged in and names a `scope` is also told whose changes in it may be missing here.
    """
    scope = flask.request.args.get("scope")
    if scope:
        logged_in(flask.request.headers.get(TOKEN, ""))
    with reading() as session:
        connection, now_ms = session.connection(), time.time_ns() // 1_000_000
        charter, me, _ = host(connection)
        pending = pending_for_user(connection, charter, scope, now_ms) if scope else set()
    entries = []
    for instance in charter.instances:
        is_me = instance.name == me.name
        entry = {"name": instance.name, "rucio": instance.rucio, "me": is_me, "account": account_of(me.name)}
        if scope:
            entry["changes_pending"] = instance.name in pending and not is_me
        entries.append(entry)
    answer: flask.Response = flask.jsonify(entries)
    answer.headers[FORMS] = f"{JWT}, {OPAQUE}"
    return answer


def _exchanged(own_token: str, instance: str, account: str, answer: flask.Response) -> flask.Response:
    """Puts a token for `instance` into `answer`. Returns an error if `own_token` is not a valid
    token of `account`."""
    try:
        if str(validate_auth_token(own_token)["account"]) != account:
            raise CannotAuthenticate(f"the token does not belong to account {account}")
        with reading() as session:
            charter, me, key = host(session.connection())
    except ConfigError as error:
        return refusal(503, RucioException(str(error)))
    except CannotAuthenticate:
        return refusal(401, CannotAuthenticate("Cannot authenticate with given credentials"))
    other = charter.by_name(instance)
    if other is None or instance == me.name:
        names = ", ".join(instance.name for instance in charter.instances if instance != me)
        return refusal(404, RucioException(f"there is no other instance {instance!r}; there are {names}"))
    token, until_s = tokens.issue(key, me.name, account, instance)
    until = datetime.fromtimestamp(until_s, timezone.utc).replace(tzinfo=None)
    try:
        why = why_jwt(other)
    except OverLimit as error:
        return try_again(error)
    if why is not None:  # a header takes only ASCII
        answer.headers[WHY_JWT] = why.encode("unicode_escape").decode()
    answer.headers[TOKEN] = tokens.opaque(token) if why is None else token
    answer.headers[EXPIRES] = date_to_str(until)
    answer.headers[ACCOUNT] = account_of(me.name)
    return answer


# ---- Chooses the form in which a user gets her token for another instance (R9.1).
#
# Rucio's clients hand a token to every storage if it looks like a JWT. So users get the opaque form
# (`tokens`). But a server of release 0.2.0 reads only JWTs. So the other server is asked at each
# login. Its last answer is stored in the database, and is used while it does not answer. Otherwise
# a login that the client repeats by itself could get a JWT, and nobody would be warned.


LOG = logging.getLogger(__name__)

FORMS = "Nsync-Token-Forms"
"""The header of `/nsync/instances` that lists the forms that a server reads."""
JWT, OPAQUE = "jwt", "opaque"


def why_jwt(host: Instance) -> Optional[str]:
    """Returns why a token for `host` must be a JWT, and who can change that; or None. Raises
    OverLimit."""
    if host.rucio is None:
        return f"{host.name} has not published the address of its Rucio server"
    name = f"token form {blake2b(host.name.encode(), digest_size=8).hexdigest()}"  # at most 32 characters
    with reading() as session:
        stored_form = named_values.read(session.connection(), name)
    try:
        received = other_instances.ask_instances(host.rucio)
    except OverLimit as error:
        if stored_form is None:
            raise  # a busy server is no reason for a JWT
        received = Received(problem=str(error))
    if received.problem is None:
        form = OPAQUE if OPAQUE in received.headers.get(FORMS, "").replace(",", " ").split() else JWT
        if form.encode() != stored_form:
            _remember(name, form)
    elif stored_form is not None:
        form = stored_form.decode()
    else:
        return (
            f"your own instance cannot ask {host.name} which tokens it accepts ({received.problem}); tell your operator"
        )
    return None if form == OPAQUE else f"{host.name} runs nsync 0.2.0; ask its operator to update"


def _remember(name: str, form: str) -> None:
    try:
        with writing() as session:
            named_values.write(session.connection(), name, form.encode())
    except SQLAlchemyError as error:  # as when another process has just stored it
        LOG.warning("%r was not stored; the next login tries again: %s", name, error)
