"""Sends random requests as users of other instances, and checks that private data stay private.

An answer may contain a private name only if the request contains it too. Without a grant, no row of
the database may change.
"""

from __future__ import annotations

import json
import re
from typing import Any, NamedTuple
from urllib.parse import quote

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from sqlalchemy import Engine, event

from tests.support.databases.instances import Instance, everything
from tests.support.plugins.repetitions import times
from tests.support.web.guest_server import ask, guest_token
from tests.support.web.requested_server import FOREIGN, PRIVATE, SHARED, World, world

__all__ = ["world"]  # a fixture


SECRETS = ("secret", "deadbeef", "VAULT", "carol", PRIVATE, "unreviewed", "DRAFT", "is_draft")
"""Texts that are only in private rows: the names of a DID, an RSE, an account and a scope, a
checksum, and the DOI and the marks of a draft."""
NAMES = [
    (SHARED, "open"),
    (SHARED, "open.f0"),
    (SHARED, "new"),
    (PRIVATE, "secret"),
    (PRIVATE, "secret.f"),
    (PRIVATE, "no"),
    (FOREIGN, "new"),
]
UNCHANGED = ("accounts", "account_map", "tokens", "account_attr_map", "account_usage")
"""The tables that are not compared: a guest's first request or Rucio's daemons change them."""


class Request(NamedTuple):
    method: str
    path: str
    body: Any


def did(pair: tuple[str, str]) -> dict[str, Any]:
    return {"scope": pair[0], "name": pair[1]}


DIDS = st.sampled_from(NAMES) | st.just((FOREIGN, "new"))
SEEN = (st.sampled_from(NAMES) | st.just((SHARED, "hers"))).map("/".join)
LISTS = st.lists(DIDS.map(did), min_size=1, max_size=3)
PATHS = DIDS.map(lambda pair: "/".join(pair))
FILTERS = st.dictionaries(
    st.sampled_from(["name", "account", "length.gt", "adler32", "type", "created_after", "__class__"]),
    st.sampled_from(["*", "secret*", "carol", "deadbeef", "0", "all", "2020-01-01"]),
    max_size=2,
)
ACCOUNTS = st.sampled_from([None, "root", "carol", "guest-cms", "guest-belle2"])
RSES = st.sampled_from(["DISK", "VAULT", "VAULT)|(DISK", "*", "DISK|VAULT", "nothing"])
RULES = st.lists(
    st.fixed_dictionaries(
        {"account": ACCOUNTS, "copies": st.just(1), "rse_expression": RSES, "grouping": st.just("NONE")}
    ),
    max_size=1,
)
FILES = st.lists(
    st.builds(
        lambda pair, adler32, extra: {**did(pair), "bytes": 10, "adler32": adler32, **extra},
        DIDS,
        st.sampled_from(["00000001", "deadbeef"]),
        st.sampled_from(
            [{}, {"state": "A"}, {"state": "C"}, {"pfn": "file://localhost/etc/passwd"}, {"account": "carol"}]
        ),
    ),
    min_size=1,
    max_size=2,
)


def with_none(values: dict[str, st.SearchStrategy[Any]]) -> st.SearchStrategy[dict[str, Any]]:
    """Returns a strategy for JSON objects in which any of the `values` can be missing."""
    return st.fixed_dictionaries({}, optional=values)


OF_DRAFTS = [
    Request("GET", path, None)
    for scope, name in ((SHARED, "open"), (PRIVATE, "secret"))
    for path in (
        *(f"/nsync/{route}?scope={scope}&name={name}" for route in ("dids", "did", "record", "lookup")),
        f"/nsync/dids/{scope}/{name}/meta",
        f"/nsync/dids?doi=10.5072/unreviewed.{name}",
        f"/opendata/dids/{scope}/{name}?meta=1",
        "/opendata/dids?state=draft",
    )
]
READS = st.one_of(
    st.sampled_from(OF_DRAFTS),
    st.builds(
        lambda p, part: Request("GET", f"/dids/{p}{part}", None),
        SEEN,
        st.sampled_from(["", "?dynamic_depth=FILE", "/dids", "/files", "/files?long=1", "/meta", "/parents"]),
    ),
    st.builds(
        lambda scope, filters, long: Request(
            "GET", f"/dids/{scope}/dids/search?type=all&long={long}&filters={quote(str([filters]))}", None
        ),
        st.sampled_from([SHARED, PRIVATE]),
        FILTERS,
        st.booleans(),
    ),
    st.builds(
        lambda path: Request("GET", path, None),
        st.sampled_from(
            [
                "/scopes/",
                "/scopes/owner/",
                "/rses/",
                "/rses/DISK",
                "/rses/VAULT",
                "/rses/VAULT/attr/",
                "/accounts/carol",
                "/accounts/guest-cms",
                "/accounts/guest-cms/usage",
            ]
        ),
    ),
    st.builds(lambda rse: Request("GET", f"/rses/?expression={quote(rse)}", None), RSES),
    st.builds(
        lambda dids, more: Request("POST", "/replicas/list", {"dids": dids, **more}),
        LISTS,
        with_none(
            {
                "rse_expression": RSES,
                "all_states": st.just(True),
                "resolve_parents": st.just(True),
                "resolve_archives": st.just(True),
                "ignore_availability": st.just(True),
            }
        ),
    ),
)
WRITES = st.one_of(
    st.builds(
        lambda p, body: Request("POST", f"/dids/{p}", {"type": "DATASET", **body}),
        PATHS,
        with_none(
            {
                "dids": LISTS,
                "rules": RULES,
                "account": ACCOUNTS,
                "rse": RSES,
                "meta": st.dictionaries(st.sampled_from(["campaign", "account", "guid"]), st.just("x"), max_size=1),
            }
        ),
    ),
    st.builds(
        lambda method, p, body: Request(method, f"/dids/{p}/dids", body),
        st.sampled_from(["POST", "DELETE"]),
        PATHS,
        with_none({"dids": LISTS, "account": ACCOUNTS, "rse": RSES}),
    ),
    st.builds(lambda p, dids: Request("POST", "/dids/attachments", [{**did(p), "dids": dids}]), DIDS, LISTS),
    st.builds(lambda p, is_open: Request("PUT", f"/dids/{p}/status", {"open": is_open}), PATHS, st.booleans()),
    st.builds(
        lambda p, key: Request("POST", f"/dids/{p}/meta/{key}", {"value": "mc23"}),
        PATHS,
        st.sampled_from(["campaign", "account", "lifetime"]),
    ),
    st.builds(
        lambda method, rse, files: Request(method, "/replicas", {"rse": rse, "files": files}),
        st.sampled_from(["POST", "PUT"]),
        RSES,
        FILES,
    ),
    st.builds(
        lambda dids, body: Request("POST", "/rules/", {"dids": dids, "copies": 1, **body}),
        LISTS,
        with_none({"account": ACCOUNTS, "rse_expression": RSES, "locked": st.just(True)}),
    ),
    st.builds(
        lambda scope, name, state: Request("PUT", f"/opendata/dids/{scope}/{name}", {"state": state}),
        st.sampled_from([SHARED, PRIVATE]),
        st.sampled_from(["open", "secret"]),
        st.sampled_from(["public", "suspended", "draft"]),
    ),
)


RANDOM = settings(report_multiple_bugs=False, max_examples=times(60, 400))


WITH_PARENTS = Request("POST", "/replicas/list", {"dids": [did((SHARED, "open.f0"))], "resolve_parents": True})
"""Asks for the parents of a shared file. One of them is private."""


def leaked(request: Request, answer: str) -> list[str]:
    """Returns the private texts that are in an answer, but not in its request."""
    asked = f"{request.path} {json.dumps(request.body)}"
    return [secret for secret in SECRETS if secret in answer and secret not in asked]


def named_dids(request: Request, answer: str) -> str:
    """Returns an answer without the names in NAMES. Rucio repeats the DIDs of a request in its
    errors."""
    for scope, name in NAMES:
        answer = re.sub(rf"{scope}[:/]{re.escape(name)}(?![.\w])", "", answer)
    return answer


@RANDOM
@example(request=Request("GET", f"/dids/{PRIVATE}/secret", None), home="cms", is_metalink=False)
@example(request=Request("GET", f"/dids/{SHARED}/hers", None), home="cms", is_metalink=False)
@example(request=WITH_PARENTS, home="cms", is_metalink=False)
@example(request=WITH_PARENTS, home="cms", is_metalink=True)
@example(request=Request("GET", f"/nsync/dids/{SHARED}/open/meta", None), home="belle2", is_metalink=False)
@given(request=READS, home=st.sampled_from(["cms", "belle2"]), is_metalink=st.booleans())
def test_no_answer_tells_anything_private(world: World, request: Request, home: str, is_metalink: bool) -> None:
    accept = {"Accept": "application/metalink4+xml"} if is_metalink and request.path == "/replicas/list" else {}
    answer = ask(world.client, guest_token(home, "atlas"), *request, **accept)
    assert answer.status_code < 500, answer.text
    assert leaked(request, named_dids(request, answer.text) + str(answer.headers)) == []
    if answer.status_code == 200 and not request.path.startswith(("/scopes", "/accounts", "/rses")):
        assert PRIVATE not in answer.text, "what is private is absent, also for who knows its name"


@RANDOM
@example(request=Request("POST", f"/dids/{SHARED}/new", {"type": "DATASET"}))
@example(request=Request("POST", f"/dids/{FOREIGN}/new", {"type": "DATASET"}))
@given(request=READS | WRITES)
def test_nothing_changes_without_a_grant(world: World, request: Request) -> None:
    token = guest_token("belle2", "atlas")
    ask(world.client, token, "GET", "/accounts/guest-belle2")
    before = rows(world.atlas)
    answer = ask(world.client, token, *request)
    assert answer.status_code < 500, answer.text
    assert rows(world.atlas) == before


@RANDOM
@example(request=Request("POST", f"/dids/{SHARED}/open/dids", {"dids": [did((PRIVATE, "secret.g"))]}))
@example(request=Request("POST", f"/dids/{SHARED}/new", {"type": "DATASET", "account": "carol"}))
@given(request=WRITES)
def test_a_grant_changes_only_its_scope(world: World, request: Request) -> None:
    before = rows(world.atlas)
    answer = ask(world.client, guest_token("cms", "atlas"), *request)
    assert answer.status_code < 500, answer.text
    assert leaked(request, named_dids(request, answer.text)) == []
    for table, after in rows(world.atlas).items():
        new = {str(row) for row in after} - {str(row) for row in before[table]}
        gone = {str(row) for row in before[table]} - {str(row) for row in after}
        assert all(SHARED in row for row in new | gone if "nsync" not in table), (table, new, gone)
        assert not any(secret in row for secret in (PRIVATE, "carol") for row in new - gone), (table, new)


def test_an_attachment_names_no_other_account_and_no_rse(world: World) -> None:
    """The fields of a request are a closed list, but not those of the attachments in it."""
    for more in ({"account": "carol"}, {"rse": "VAULT"}):
        body = [{**did((SHARED, "hers")), "dids": [did((SHARED, "open.f1"))], **more}]
        answer = ask(world.client, guest_token("cms", "atlas"), "POST", "/dids/attachments", body)
        assert answer.status_code == 403
        assert "act as their own account" in answer.text


def rows(atlas: Instance) -> dict[str, list[tuple[object, ...]]]:
    return {table: found for table, found in everything(atlas).items() if table not in UNCHANGED}


PLACES = [
    "/dids/atlas.private/{}",
    "/dids/atlas.private/{}/dids",
    "/dids/atlas.private/{}/meta",
    "/rses/{}",
    "/rules/{}",
]


@pytest.mark.parametrize(("private", "absent"), [("secret", "absent"), ("VAULT", "CRYPT")])
@pytest.mark.parametrize("path", PLACES)
def test_private_and_absent_answer_alike(world: World, path: str, private: str, absent: str) -> None:
    """The two answers differ only in the name, and the server makes the same queries for both."""
    asked: list[str] = []

    def note(connection: Any, cursor: Any, statement: str, *others: Any) -> None:
        asked.append(statement)

    token = guest_token("belle2", "atlas")
    ask(world.client, token, "GET", "/ping")
    event.listen(Engine, "before_cursor_execute", note)
    answers, queries = [], []
    for name in (private, absent):
        asked.clear()
        answer = ask(world.client, token, "GET", path.format(name))
        answers.append((answer.status_code, answer.text.replace(name, "X"), str(answer.headers).replace(name, "X")))
        queries.append(list(asked))
    event.remove(Engine, "before_cursor_execute", note)
    assert answers[0] == answers[1]
    assert answers[0][0] == 404
    assert queries[0] == queries[1]
    assert queries[0]


def test_an_error_about_any_name_fits_into_a_header(world: World) -> None:
    """Rucio puts the text of an error into a header, and headers must be ASCII."""
    answer = ask(world.client, guest_token("belle2", "atlas"), "GET", "/dids/atlas.private/Å…Ω")
    assert answer.status_code == 404
    assert answer.headers["ExceptionMessage"].isascii()
