"""Tests `GET /nsync/dids` against the obvious answer: all DIDs that the user may see, one by one
compared with what is asked."""

from __future__ import annotations

import json
import operator
import re
from collections.abc import Mapping
from urllib.parse import urlencode, urljoin

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from nsync.web import inner
from tests.support.plugins.repetitions import times
from tests.support.web.guest_server import ask
from tests.support.web.queried_server import FAR, FOREIGN, PRIVATE, SHARED, Asked, Known, server

__all__ = ["server"]  # a fixture


pytestmark = pytest.mark.postgres

TYPES = {
    "all": {"FILE", "DATASET", "CONTAINER"},
    "collection": {"DATASET", "CONTAINER"},
    "container": {"CONTAINER"},
    "dataset": {"DATASET"},
    "file": {"FILE"},
}


def find(server: Asked, user: str, wanted: Mapping[str, str]) -> list[tuple[str, str]]:
    """Reads page after page."""
    address, found = f"/nsync/dids?{urlencode(wanted)}", []
    while True:
        answer = ask(server.client, server.users[user][0], "GET", address)
        assert answer.status_code == 200, answer.get_data()
        page = [json.loads(line) for line in answer.get_data().splitlines()]
        assert len(page) <= int(wanted.get("limit", 1000))
        found += [(one["scope"], one["name"]) for one in page]
        link = re.fullmatch('<(.*)>; rel="next"', answer.headers.get("Link", ""))
        if link is None:
            return found
        address = urljoin(address, link[1])


def fits(did: Known, wanted: Mapping[str, str]) -> bool:
    """Decides about one DID in the most obvious way."""
    pattern = ".*".join(map(re.escape, wanted.get("name", "*").split("*")))
    compare, number = re.findall("run_number([^0-9]+)([0-9]+)", wanted.get("filters", "run_number>=0"))[0]
    meets = compare == "!=" if did.run_number is None else COMPARE[compare](did.run_number, int(number))
    return (
        wanted.get("scope", did.scope) == did.scope
        and re.fullmatch(pattern, did.name) is not None
        and did.did_type in TYPES[wanted.get("type", "all")]
        and ("filters" not in wanted or meets)
    )


COMPARE = {
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}

PATTERNS = st.sampled_from(["*", "data*", "data_*", "D*", "*1*", "d?ta*", "data[*", "/store/*", "é*", "z%.f", "none"])
QUESTIONS = st.fixed_dictionaries(
    {"limit": st.integers(1, 40).map(str)},
    optional={
        "scope": st.sampled_from([SHARED, PRIVATE, FAR, FOREIGN]),
        "name": PATTERNS | st.text("dat1_*.f", min_size=1, max_size=5),
        "type": st.sampled_from(list(TYPES)),
        "filters": st.builds("run_number{}{}".format, st.sampled_from(list(COMPARE)), st.integers(0, 12)),
    },
)


@settings(max_examples=times(12, 1000), deadline=None)
@given(st.sampled_from(["root", "cms", "belle2"]), QUESTIONS)
@example("cms", {"limit": "7"})
@example("root", {"limit": "1", "scope": FAR})
def test_the_answer_is_the_obvious_one(server: Asked, user: str, wanted: dict[str, str]) -> None:
    found = find(server, user, wanted)
    seen = server.users[user][1]
    assert sorted(found) == sorted((did.scope, did.name) for did in seen if fits(did, wanted))


@pytest.mark.parametrize(
    ("wanted", "status"),
    [
        ({"filters": "account=root"}, 400),
        ({"filters": "1!=run_number<2"}, 400),
        ({"filters": "run_number=x"}, 400),
        ({"filters": "name=a," * 21}, 400),
        ({"filters": "name=a" * 1000}, 400),
        ({"name": "a\0b"}, 400),
        ({"limit": "0"}, 400),
        ({"type": "table"}, 400),
        ({"filter": "datatype=AOD"}, 400),
        ({"instance": "nobody"}, 400),
        ({"instance": "cms"}, 403),
        ({"instance": "all"}, 403),
    ],
)
def test_what_cannot_be_asked_is_refused_in_rucios_form(server: Asked, wanted: dict[str, str], status: int) -> None:
    answer = ask(server.client, server.users["cms"][0], "GET", f"/nsync/dids?{urlencode(wanted)}")
    assert (answer.status_code, "ExceptionMessage" in answer.headers) == (status, True)


@pytest.mark.parametrize("path", ["dids/{}", "dids/{}/dids", "dids/{}/files", "dids/{}/meta", "replicas/{}"])
def test_a_private_did_and_an_absent_one_have_the_same_answer(server: Asked, path: str) -> None:
    def answer(name: str) -> tuple[int, bytes]:
        got = ask(server.client, server.users["belle2"][0], "GET", f"/nsync/{path.format(f'{PRIVATE}/{name}')}")
        return got.status_code, got.get_data().replace(name.encode(), b"it")

    assert answer("data.d") == answer("none")
    assert answer("data.d")[0] == 404


def test_scopes_have_the_names_of_this_rucio_and_instances_use_the_common_ones(server: Asked) -> None:
    for path in ("dids/{}/data.f", "dids/{}/data.f/meta", "dids?scope={}"):
        for scope, common in ((FAR, "false"), (FOREIGN, "true")):
            sign = "&" if "?" in path else "?"
            address = f"/nsync/{path.format(scope)}{sign}common_names={common}"
            (line,) = ask(server.client, server.users["cms"][0], "GET", address).get_data().splitlines()
            assert json.loads(line)["scope"] == scope


@pytest.mark.parametrize("limit", ["ANSWER_BYTES_MAX", "ANSWER_S_MAX"])
def test_an_answer_that_is_too_long_is_refused(server: Asked, monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    address, token = f"/nsync/dids/{SHARED}/data.f/meta", server.users["cms"][0]
    assert ask(server.client, token, "GET", address).status_code == 200
    monkeypatch.setattr(inner, limit, 0)
    answer = ask(server.client, token, "GET", address)
    assert (answer.status_code, "too large" in answer.headers["ExceptionMessage"]) == (400, True)
