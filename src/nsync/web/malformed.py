"""Turns what is malformed in a request into status 400, for nsync's paths and for all guests.

    when                  what
    before any view       `check_path`: a control character in the path
    with each JSON body   `read_json`: what no database holds, and fields of the wrong type
    after the view        `corrected`: values that Rucio or its database have refused with 500, and
                          texts of the request that cannot stand in a header; an outage becomes 503

Rucio's views take the types of fields on trust, and answer 500 for any error that follows.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from typing import Any, Optional

import flask
from rucio.common.exception import InvalidObject
from rucio.web.rest.flaskapi.v1.common import generate_http_error_flask
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import DataError, StatementError

from nsync.core.namespace.canonical_json import json_problem, written
from nsync.rucio_access.tables.metadata import SHARED_COLUMNS

BODY_BYTES_MAX = 10 << 20
"""How long the body of a request may be. 1000 files fit, which is Rucio's own limit."""
LIFETIME_S_MAX = 1000 * 366 * 86400
"""How long a lifetime may be. Dates end with the year 9999."""

_CONTROL = re.compile(r"[\x00-\x1f\x7f]")
_HALF_CHARACTER = re.compile(r"[\ud800-\udfff]")
_NOT_FOR_HEADERS = re.compile(r"[^ -~]")

_REFUSED_VALUES = "nsync.refused_values"
"""The key in the WSGI environment of a list, which gets the errors of the database about values. An
inner request shares it with the outer one."""
_OUTAGES = "nsync.outages"
"""The same for errors by which the database cannot serve anybody."""
_OF_AN_OUTAGE = ("08", "25006", "53", "57P", "58")
"""Begins the SQLSTATEs of a lost connection, a read-only server, a lack of disk or memory, a
shutdown, and an error of the system."""
NOT_NOW = "this server cannot answer now; try again later"
_WRONG_TYPE = ("42804", "42846", "42883")
"""The SQLSTATEs datatype_mismatch, cannot_coerce and undefined_function."""
_OF_THE_REQUEST = ("InvalidObject", "InvalidMetadata", "InvalidValueForKey")
"""The errors about a request that some of Rucio's views do not catch."""
_UNFIT = "a value of the request is too long, too large or of the wrong type for its column in this Rucio"


def watch_request() -> None:
    """Notes the errors of the database during the present request, for `corrected`."""
    flask.request.environ.setdefault(_REFUSED_VALUES, [])
    flask.request.environ.setdefault(_OUTAGES, [])


def check_path() -> None:
    """Raises InvalidObject if the path of the present request has a control character."""
    watch_request()
    if _CONTROL.search(flask.request.path):
        raise InvalidObject("the request has a character that is not allowed in names")


# ---- bodies


def read_json(raw: bytes) -> Any:
    """Returns the value in a body; None if it is empty. Raises InvalidObject."""
    try:
        body = json.loads(raw) if raw else None
        text, halves = _HALF_CHARACTER.subn("?", written(body))
    except (ValueError, RecursionError) as error:
        raise InvalidObject(f"the body is not valid JSON: {error}") from error
    if (problem := json_problem(text, BODY_BYTES_MAX)) is not None:
        raise InvalidObject(f"the body has JSON that this Rucio cannot store: {problem}")
    _check_fields(body)  # first, since it tells which name has a half character
    if halves:
        raise InvalidObject("the body has a text that is not valid Unicode")
    return body


def is_plain(value: Any) -> bool:
    """Tells whether a column of some type could hold `value`."""
    return not isinstance(value, (dict, list)) and not (isinstance(value, int) and value.bit_length() > 63)


def _is_text(value: Any) -> bool:
    return isinstance(value, str)


def _is_flag(value: Any) -> bool:
    return isinstance(value, (int, str))


def _is_lifetime(value: Any) -> bool:
    return isinstance(value, (int, float)) and abs(value) <= LIFETIME_S_MAX


def _is_metadata(value: Any) -> bool:
    return isinstance(value, dict) and all(is_plain(value[key]) for key in value.keys() & SHARED_COLUMNS)


def _list_of(kind: type) -> Callable[[Any], bool]:
    return lambda value: isinstance(value, list) and all(isinstance(element, kind) for element in value)


_NEEDED = ("scope", "name", "type", "copies", "open")
"""The fields that may not be null."""
_TYPES: Mapping[str, tuple[Callable[[Any], bool], str]] = {
    **dict.fromkeys(("scope", "name", "type", "account", "rse", "state", "adler32", "md5"), (_is_text, "a text")),
    **dict.fromkeys(("rse_expression", "grouping", "activity", "comment", "sort", "domain"), (_is_text, "a text")),
    **dict.fromkeys(("dids", "files", "attachments", "rules"), (_list_of(dict), "a list of objects")),
    **dict.fromkeys(("bytes", "copies"), (is_plain, "a number of at most 63 bits")),
    **dict.fromkeys(("open", "all_states", "resolve_parents", "resolve_archives"), (_is_flag, "true or false")),
    **dict.fromkeys(("ignore_availability", "ignore_duplicate"), (_is_flag, "true or false")),
    **dict.fromkeys(("dataset", "statuses"), (lambda value: isinstance(value, dict), "an object")),
    "notify": (_is_text, "a text"),
    # `rucio replica list file --protocols` sends one text.
    "schemes": (lambda value: _is_text(value) or _list_of(str)(value), "a list of texts"),
    "lifetime": (_is_lifetime, "a number of seconds, below 1000 years"),
    "meta": (_is_metadata, "an object, with plain values for Rucio's columns"),
}
"""The type of each field. A name means the same in all requests, and at each depth."""
_FREE = ("meta", "value")
"""The fields within which users choose the names."""


def _check_fields(value: Any) -> None:
    """Raises InvalidObject if a field at any depth of a JSON value has the wrong type."""
    if isinstance(value, list):
        for element in value:
            _check_fields(element)
    elif isinstance(value, dict):
        for name, inner in value.items():
            _check_type(name, inner)  # first, so that a name is known to be a text
            if name == "name" and _HALF_CHARACTER.search(inner):  # as of a file whose name is not UTF-8
                raise InvalidObject(
                    f"this Rucio does not allow the name {inner[:300]!r}, which is not UTF-8; rename it"
                )
            if name not in _FREE:
                _check_fields(inner)


def _check_type(name: str, value: Any) -> None:
    if name not in _TYPES or (value is None and name not in _NEEDED):
        return
    fits, description = _TYPES[name]
    if value is None or not fits(value):
        raise InvalidObject(f"{name} should be {description}")


# ---- answers


def note_error(context: ExceptionContext) -> None:
    """Notes whether a database has refused a value of the present request, or is down. It listens
    to all engines of the server. It changes no error, and notes only those of watched requests."""
    if not flask.has_request_context() or context.is_pre_ping:
        return
    code = getattr(context.original_exception, "sqlstate", None) or ""
    if is_refused_value(context.sqlalchemy_exception):
        flask.request.environ.get(_REFUSED_VALUES, []).append(context.original_exception)
    elif context.connection is None or context.is_disconnect or code.startswith(_OF_AN_OUTAGE):
        flask.request.environ.get(_OUTAGES, []).append(context.original_exception)


def is_refused_value(error: Optional[BaseException]) -> bool:
    """Tells whether an error of SQLAlchemy is about a value, and is no failure of the database."""
    is_unsendable = type(error) is StatementError  # SQLAlchemy could not convert a value
    is_wrong_type = getattr(getattr(error, "orig", None), "sqlstate", None) in _WRONG_TYPE
    return is_unsendable or is_wrong_type or isinstance(error, DataError)


def corrected(response: flask.Response) -> flask.Response:
    """Returns the answer to send. It leaves alone the requests that are not watched."""
    refused_values = flask.request.environ.get(_REFUSED_VALUES)
    if refused_values is None:
        return response
    if response.status_code >= 400 and response.status_code != 503 and flask.request.environ.get(_OUTAGES):
        # Rucio's views give such an error any status, and show the statement with its values.
        response = generate_http_error_flask(503, "ServiceUnavailable", NOT_NOW)
    elif response.status_code == 500 and refused_values:
        response = generate_http_error_flask(400, InvalidObject(_UNFIT))
    elif response.status_code == 500 and response.headers.get("ExceptionClass") in _OF_THE_REQUEST:
        response.status_code = 400
    elif response.status_code == 500 and response.headers.get("ExceptionClass") == "DatabaseException":
        response.status_code = 503
    for name, value in list(response.headers):
        if _NOT_FOR_HEADERS.search(value):  # the web server would answer 500
            response.headers[name] = _NOT_FOR_HEADERS.sub("?", value)
    return response
