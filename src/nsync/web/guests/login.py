"""Gives this instance's own users tokens for other instances (R9.1).

Rucio's client uses `/nsync/at/INSTANCE/ACCOUNT` as an authentication server. This path runs Rucio's
own login in the same process, and replaces the token in the answer by one for INSTANCE. So users
can log in as they always do, and only this instance sees a password or a certificate.
"""

from __future__ import annotations

from datetime import datetime, timezone

import flask
from rucio.common.exception import AccessDenied, CannotAuthenticate, RucioException
from rucio.common.utils import date_to_str
from rucio.gateway.authentication import validate_auth_token

from nsync.errors import ConfigError
from nsync.web.guests import token_forms, tokens
from nsync.web.guests.accounts import account_of, host, reading
from nsync.web.guests.request_filter import refusal, try_again
from nsync.web.inner import ask_rucio
from nsync.web.limits.shares import OverLimit

TOKEN, EXPIRES, ACCOUNT = "X-Rucio-Auth-Token", "X-Rucio-Auth-Token-Expires", "X-Rucio-Auth-Account"
WHY_JWT = "Nsync-Why-Jwt"
"""Holds the header that says why a token is not opaque. `nsync login` shows it."""


def log_in(instance: str, account: str, method: str) -> flask.Response:
    """Logs `account` in with one of Rucio's methods, such as `userpass`.

    Returns Rucio's answer with a token for `instance`.
    """
    if "Origin" in flask.request.headers:
        return refusal(403, AccessDenied("a page in a browser cannot get a token for another instance"))
    if not tokens.ACCOUNT.fullmatch(account):
        return refusal(401, CannotAuthenticate("Cannot authenticate with given credentials"))
    answer = ask_rucio(f"/auth/{method}", HTTP_X_RUCIO_ACCOUNT=account)
    own = answer.headers.pop(TOKEN, None)
    return answer if own is None else _exchanged(own, instance, account, answer)


def exchange(instance: str, account: str) -> flask.Response:
    """Returns a token for `instance` to a user who has one for this instance."""
    return _exchanged(flask.request.headers.get(TOKEN, ""), instance, account, flask.Response())


def instances() -> flask.Response:
    """Lists the instances of the federation for `nsync login`.

    Each one has the address of its Rucio server, and the account as which users of this instance
    act there. A header tells the servers of others which tokens this one reads.
    """
    try:
        with reading() as session:
            charter, me, _ = host(session.connection())
    except ConfigError as error:
        return refusal(503, RucioException(str(error)))
    answer: flask.Response = flask.jsonify(
        [
            {"name": one.name, "rucio": one.rucio, "me": one.name == me.name, "account": account_of(me.name)}
            for one in charter.instances
        ]
    )
    answer.headers[token_forms.FORMS] = f"{token_forms.JWT}, {token_forms.OPAQUE}"
    return answer


def _exchanged(own: str, instance: str, account: str, answer: flask.Response) -> flask.Response:
    """Puts a token for `instance` into `answer`. Returns an error if `own` is not a valid token of
    `account`."""
    try:
        if str(validate_auth_token(own)["account"]) != account:
            raise CannotAuthenticate(f"the token is not of account {account}")
        with reading() as session:
            charter, me, key = host(session.connection())
    except ConfigError as error:
        return refusal(503, RucioException(str(error)))
    except RucioException:
        return refusal(401, CannotAuthenticate("Cannot authenticate with given credentials"))
    other = charter.by_name(instance)
    if other is None or instance == me.name:
        others = ", ".join(one.name for one in charter.instances if one != me)
        return refusal(404, RucioException(f"there is no other instance {instance!r}; there are {others}"))
    token, until_s = tokens.issue(key, me.name, account, instance)
    until = datetime.fromtimestamp(until_s, timezone.utc).replace(tzinfo=None)
    try:
        why = token_forms.why_jwt(other)
    except OverLimit as error:
        return try_again(error)
    if why is not None:
        answer.headers[WHY_JWT] = why.encode("unicode_escape").decode()
    answer.headers[TOKEN] = tokens.opaque(token) if why is None else token
    answer.headers[EXPIRES] = date_to_str(until)
    answer.headers[ACCOUNT] = account_of(me.name)
    return answer
