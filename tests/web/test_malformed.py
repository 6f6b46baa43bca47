"""Tests that no input gives status 500, on any path of nsync and any path that is open to guests.

Each path has a sound request. One part of it at a time is replaced by each odd value.
"""

from __future__ import annotations

import json
from base64 import urlsafe_b64encode
from collections.abc import Iterator
from itertools import islice
from typing import Any, NamedTuple
from urllib.parse import quote

import pytest
from flask.testing import FlaskClient
from sqlalchemy import event

from nsync.web.guests.routes import ROUTES
from nsync.web.public import records
from tests.support.plugins.repetitions import times
from tests.support.web.granted_scope import GUEST, SHARED, atlas, files
from tests.support.web.guest_server import application, ask, guest_token, tell_of_node

__all__ = ["atlas"]

EVERY = times(97, 1)
"""Which share of the requests is sent: one in so many."""
DEEP = "[" * 5000 + "]" * 5000
TEXTS = ("", "a\x1b9", "a\nb", "a\0", "a\ud800", "\U0001f600\x85", "%", "²", "-1", "9" * 30, "9" * 5000, "[" * 1500)
"""Odd texts. A URL has the half character as bytes that are no UTF-8."""
OTHERS = ("null", "true", "-1", "0.5", "1e999", "NaN", "9" * 30, "9" * 5000, "[]", "{}", "[[]]", "[null]", '{"":{}}')
JSON = (*map(json.dumps, TEXTS), *OTHERS, *(f"{{{json.dumps(text)}:1}}" for text in TEXTS[1:5]), DEEP, DEEP[4500:5500])
"""Odd values, as JSON texts."""

DID = {"scope": SHARED, "name": "open"}
FILE = {"scope": SHARED, "name": "open.f0"}
RECORD = {"scope": SHARED, "name": "record"}
UPLOAD = files("new.f") | {"create": False}
IN_PATH = {
    "scope_name": f"{SHARED}/open",
    **RECORD,
    **{"account": GUEST, "instance": "cms", "rse": "DISK", "rule_id": "0" * 32, "key": "project"},
}
"""A sound value for each variable of a path."""
SEARCH = dict.fromkeys(records.PARAMETERS)
PAGED = {**RECORD, "after": None, "limit": None}
LOOKUP = {**RECORD, **dict.fromkeys(("doi", "record_id", "limit", "site"))}
QUERIES: dict[str, dict[str, Any]] = {
    "/nsync/instances": {"scope": None},
    "/nsync/public/instances": {"scope": None},
    **dict.fromkeys(("/nsync/records", "/nsync/public/records"), SEARCH),
    "/nsync/public/": {**SEARCH, "q": None},
    **dict.fromkeys(("/nsync/record", "/nsync/public/record"), RECORD),
    **dict.fromkeys(("/nsync/lookup", "/nsync/public/lookup"), LOOKUP),
    **dict.fromkeys(("/nsync/public/files", "/nsync/public/content"), PAGED),
    **dict.fromkeys(("/nsync/public/sums", "/nsync/public/small_records"), RECORD),
    "/nsync/public/page": {**PAGED, **LOOKUP, **dict.fromkeys(("file", "before", "at"))},
    "/nsync/public/sitemap.xml": {"after": None},
    "/nsync/dids": dict.fromkeys(("scope", "name", "type", "filters", "doi", "after", "limit", "instance")),
    "/nsync/did": {**DID, "part": None, "common_names": None},
    **dict.fromkeys(("/opendata/dids", "/opendata/public/dids"), dict.fromkeys(("limit", "offset", "state"))),
    **dict.fromkeys(
        ("/opendata/dids/<scope>/<name>", "/opendata/public/dids/<scope>/<name>"), dict.fromkeys(("state", "files"))
    ),
    "/rses/": {"expression": None},
    "/rses/<rse>/lfns2pfns": {"lfn": f"{SHARED}:open.f0", **dict.fromkeys(("scheme", "domain", "operation"))},
    "/dids/<scope>/dids/search": dict.fromkeys(("type", "limit", "long", "recursive", "filters", "name")),
    "/dids/<path:scope_name>": {"dynamic_depth": "FILE"},
    "/replicas/<path:scope_name>/datasets": {"deep": "True"},
    "/dids/<path:scope_name>/files": {"long": None},
    "/dids/<path:scope_name>/meta": {"plugin": None},
}
"""The parameters of each GET. Those with None are left out of the sound request."""
AS_RECORD = {
    **{"rse": "DISK", "dataset": {"scope": SHARED, "name": "new.record"}, "create": True, "length": 1},
    **{"document": "{}", "doi": "10.5072/new", "paths": {"a": "b"}, "publish": True},
}
AS_VERSION = {
    **{key: AS_RECORD[key] for key in ("rse", "dataset", "create", "length")},
    **{"predecessor": f"{SHARED}:old.record", "folder": "old.record/"},
}
DELETE_QUERIES = {("DELETE", "/dids/<path:scope_name>/meta"): {"key": "colour"}}
BODIES: dict[tuple[str, str], Any] = {
    ("POST", "/nsync/uploads/check"): {**UPLOAD, "files": [{**FILE, "name": "new.f", "bytes": 3}], "bytes_before": 0},
    ("POST", "/nsync/uploads"): {**UPLOAD, "is_part": True},
    ("PUT", "/nsync/uploads"): UPLOAD,
    ("POST", "/nsync/uploads/record"): AS_RECORD,
    ("PUT", "/nsync/uploads/record"): AS_RECORD,
    ("POST", "/nsync/uploads/version"): AS_VERSION,
    ("PUT", "/nsync/uploads/version"): AS_VERSION,
    ("POST", "/nsync/release"): {"names": [f"{SHARED}:new.*"]},
    ("PUT", "/nsync/release"): {"digests": {f"{SHARED}:new.record": "0" * 64}},
    ("POST", "/replicas/list"): {
        **{"dids": [FILE], "rse_expression": "DISK", "schemes": ["file"], "all_states": True},
        **{"resolve_parents": True, "sort": "random", "ignore_availability": True, "domain": "wan"},
        **{"nrandom": 1, "resolve_archives": True, "updated_after": "2020-01-01T00:00:00"},
    },
    ("POST", "/dids/<path:scope_name>"): {
        **{"type": "DATASET", "account": GUEST, "statuses": {"monotonic": True}, "meta": {"project": "p"}},
        **{"rules": None, "lifetime": None, "dids": None, "rse": None},
    },
    ("POST", "/dids/<path:scope_name>/dids"): {"dids": [FILE]},
    ("DELETE", "/dids/<path:scope_name>/dids"): {"dids": [{**FILE, "name": "hers.f"}]},
    ("POST", "/dids/attachments"): {"attachments": [{**DID, "dids": [FILE]}], "ignore_duplicate": True},
    ("PUT", "/dids/<path:scope_name>/status"): {"open": True},
    ("POST", "/dids/<path:scope_name>/meta"): {"meta": {"project": "p", "run_number": 1, "colour": "red"}},
    ("POST", "/dids/<path:scope_name>/meta/<key>"): {"value": "p"},
    ("POST", "/replicas"): {"rse": "DISK", "files": [{**files("added.f")["files"][0], "state": "C"}]},
    ("PUT", "/replicas"): {"rse": "DISK", "files": [{**FILE, "name": "added.f", "state": "A"}]},
    ("POST", "/rules/"): {"dids": [FILE], "account": GUEST, "copies": 1, "rse_expression": "DISK", "lifetime": 60},
    ("DELETE", "/rules/<rule_id>"): {"purge_replicas": None},
    ("DELETE", "/dids/<path:scope_name>/meta"): None,
}
HEADERS = ("X-Rucio-Auth-Token", "Accept", "User-Agent", "If-None-Match", "Range", "X-Forwarded-For", "Origin")
_ODD = "@odd@"


class Request(NamedTuple):
    """Holds what is sent. `odd` says which part is odd."""

    odd: str
    path: str
    body: str = ""
    headers: tuple[tuple[str, str], ...] = ()


def paths() -> list[tuple[str, str]]:
    """Returns the method and the rule of each path."""
    own = {
        (method, rule.rule)
        for rule in application().url_map.iter_rules()
        for method in rule.methods - {"HEAD", "OPTIONS"}
        if rule.rule.startswith("/nsync/")
    }
    return sorted(own | ROUTES.keys())


def url(rule: str, in_path: dict[str, str], query: dict[str, Any]) -> str:
    def encoded(text: str) -> str:
        return quote(text, errors="surrogatepass")

    def filled(part: str) -> str:
        if part.startswith("<any("):
            return part[len("<any(") :].partition(",")[0]
        return encoded(in_path[part.strip("<>").rpartition(":")[2]]) if part.startswith("<") else part

    given = "&".join(f"{encoded(key)}={encoded(value)}" for key, value in query.items() if value is not None)
    return f"{'/'.join(map(filled, rule.split('/')))}?{given}"


def with_one_odd(value: Any) -> Iterator[Any]:
    """Yields the value with _ODD at each place in turn."""
    yield _ODD
    if isinstance(value, dict):
        yield from ({**value, key: inner} for key in value for inner in with_one_odd(value[key]))
    elif isinstance(value, list):
        yield from ([inner] for inner in with_one_odd(value[0]))


def tokens() -> Iterator[str]:
    """Yields odd tokens, also such as begin like those of guests."""
    head, claims, signature = guest_token("cms", "atlas").split(".")
    for text in (
        *OTHERS,
        DEEP[3500:6500],
        *(f'{{"typ":{odd},"iss":{odd},"sub":{odd},"kid":{odd}}}' for odd in JSON[:5]),
    ):
        for wrapped in (text, f'{{"typ":{text}}}'):
            part = urlsafe_b64encode(wrapped.encode()).decode().rstrip("=")
            yield from (f"{part}.{claims}.{signature}", f"{head}.{part}.{signature}")


def requests(method: str, rule: str) -> Iterator[Request]:
    query = QUERIES.get(rule, {}) if method == "GET" else DELETE_QUERIES.get((method, rule), {})
    body = None if method == "GET" else BODIES[method, rule]
    sound = Request("nothing", url(rule, IN_PATH, query), "" if body is None else json.dumps(body))
    yield sound
    for text in TEXTS:
        for name in (name for name in IN_PATH if f"{name}>" in rule):
            for value in (f"{SHARED}/{text}", f"{text}/open") if name == "scope_name" else (text,):
                yield sound._replace(odd=name, path=url(rule, {**IN_PATH, name: value}, query))
        for name in (*query, text):
            values = (f"{text}=1", f"a={text}", f"bytes>{text}") if name in ("filters", "facet") else ()
            for value in (text, *values, *([f"{text}:{text}"] if name in ("after", "lfn") else ())):
                yield sound._replace(odd=name[:20], path=url(rule, IN_PATH, {**query, name: value}))
    for changed in with_one_odd(body) if body is not None else ():
        yield from (sound._replace(odd="body", body=json.dumps(changed).replace(f'"{_ODD}"', odd)) for odd in JSON)
    for name in HEADERS:
        yield from (sound._replace(odd=name, headers=((name, text),)) for text in ("a\x1b\xff", "9" * 5000))
    if rule in ("/ping", "/nsync/dids", "/nsync/public/records", "/nsync/uploads/check"):
        yield from (sound._replace(odd="token", headers=((HEADERS[0], token),)) for token in tokens())


def failure(client: FlaskClient, method: str, token: str, request: Request) -> str:
    """Says how the answer is a failure of the server; "" if it is none."""
    headers = {HEADERS[0]: token, **dict(request.headers)}
    try:
        with client.open(request.path, method=method, data=request.body, headers=headers) as answer:
            text = answer.get_data()
    except Exception as error:  # in the midst of a stream
        return ascii(error)[:200]
    if unfit := [name for name, value in answer.headers if not (value.isascii() and value.isprintable())]:
        return f"gunicorn answers 500 for the header {unfit[0]}"
    return f"{answer.status_code} {text[:200]!r}" if answer.status_code >= 500 else ""


@pytest.fixture(scope="module")
def served(atlas) -> tuple[FlaskClient, list[str]]:
    """Provides the server with a record, and the tokens of a guest and of an own user."""
    instance, client = atlas
    instance.publish_dataset(**RECORD)
    instance.work()
    tell_of_node()
    login = {"X-Rucio-Account": "root", "X-Rucio-Username": "ddmlab", "X-Rucio-Password": "secret"}
    return client, [guest_token("cms", "atlas"), client.get("/auth/userpass", headers=login).headers[HEADERS[0]]]


def test_no_odd_value_is_a_failure_of_the_server(served: tuple[FlaskClient, list[str]]) -> None:
    client, (guest, own) = served
    failures = []
    for method, rule in paths():
        users = {"guest": guest, "own": own} if rule.startswith("/nsync/") else {"guest": guest}
        for user, token in ({"reader": ""} if rule.startswith("/nsync/public") else users).items():
            failures += [
                f"{user} {method} {request.path[:100]} ({request.odd!a}) {request.body[:200]}: {why}"
                for request in islice(requests(method, rule), 0, None, EVERY)
                if (why := failure(client, method, token, request))
            ]
    assert not failures, f"{len(failures)}, such as:\n" + "\n".join(failures[:20])


def test_deep_nesting_in_an_upload_is_refused(served: tuple[FlaskClient, list[str]]) -> None:
    client, users = served
    for token in users:
        assert client.post("/nsync/uploads/check", data=DEEP, headers={HEADERS[0]: token}).status_code == 400


def test_a_control_character_of_a_name_is_not_repeated_in_a_header(served: tuple[FlaskClient, list[str]]) -> None:
    answer = served[0].get("/nsync/public/record", query_string={**RECORD, "name": "run\x1b9"})
    assert answer.status_code == 404
    assert "run?9" in answer.headers["ExceptionMessage"]


def test_a_failure_of_the_database_is_not_blamed_on_the_request(served, atlas) -> None:
    client, (guest, _) = served

    def fail(_connection, _cursor, statement: str, values, *__):
        return ("SELECT * FROM missing", ()) if statement.startswith("UPDATE") else (statement, values)

    event.listen(atlas[0].engine, "before_cursor_execute", fail, retval=True)
    try:
        assert ask(client, guest, "POST", f"/dids/{SHARED}/open/meta/project", {"value": "p"}).status_code == 503
    finally:
        event.remove(atlas[0].engine, "before_cursor_execute", fail)
