"""Makes the responses that refuse a request, in the form that Rucio's clients read."""

from __future__ import annotations

import logging
import math

import flask
from rucio.common.exception import AccessDenied, InvalidObject, RucioException
from rucio.web.rest.flaskapi.v1.common import generate_http_error_flask

from nsync.web import malformed
from nsync.web.auth import accounts
from nsync.web.limits import turns
from nsync.web.limits.shares import OverLimit

LOG = logging.getLogger(__name__)

MALFORMED = "the request is malformed"


def refusal(status: int, error: RucioException) -> flask.Response:
    """Returns an error as Rucio does. The text is ASCII, because it also goes into a header."""
    text = str(error.args[0]).encode("ascii", "backslashreplace").decode()
    response: flask.Response = generate_http_error_flask(status, type(error).__name__, text)
    return response


def failure(error: Exception) -> flask.Response:
    """Returns the answer to a request that the database has not served. It is never 401 or 403,
    since it is unknown what the user may do. After 503, clients ask again with the same token."""
    if accounts.took_too_long(error):
        return refusal(408, RucioException(accounts.TOO_LONG))
    if malformed.is_refused_value(error):
        LOG.info("a request is malformed: %s", error)
        return refusal(400, InvalidObject(MALFORMED))
    LOG.warning("%s %r cannot be answered now: %s", flask.request.method, flask.request.path, cause_of(error))
    response: flask.Response = generate_http_error_flask(503, "ServiceUnavailable", malformed.NOT_NOW)
    return response


def cause_of(error: Exception) -> str:
    """Returns the message of the driver. SQLAlchemy and Rucio add the statement with its values,
    which can be tokens."""
    return " ".join(str(error).partition("[SQL:")[0].split())


def try_again(error: OverLimit, is_guest: bool = False) -> flask.Response:
    """Returns the answer to a request that gets no thread."""
    status = 429 if is_guest and not turns.is_stock_client() else 503
    response: flask.Response = generate_http_error_flask(status, "ServiceUnavailable", str(error), retry_after(error))
    return response


def retry_after(error: OverLimit) -> dict[str, str]:
    """Returns the headers that say when to ask again."""
    return {"Retry-After": str(max(1, math.ceil(error.wait_s))), "Access-Control-Expose-Headers": "Retry-After"}


def denial(text: str) -> AccessDenied:
    """Returns the error with which a wrapper of one of Rucio's functions ends the request."""
    flask.g.nsync_is_refused = True
    return AccessDenied(text)


def with_status(response: flask.Response) -> flask.Response:
    """Gives a denial its status. Rucio's views that expect none answer 400 or 500."""
    if flask.g.get("nsync_is_refused"):
        response.status_code = 403
    return response
