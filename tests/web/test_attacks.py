"""Tests requests that try to reach beyond what a user of another instance may see or do.

Language models found these requests; this is no security review by a person.

cms has a grant for everything in atlas.shared, and a quota. Still nothing outside may change.
"""

from __future__ import annotations

from typing import Any

import pytest
from flask.testing import FlaskClient

from tests.support.databases.instances import Instance, everything
from tests.support.web.granted_scope import GUEST, PRIVATE, SHARED, atlas
from tests.support.web.guest_server import ask, guest_token

__all__ = ["atlas"]  # a fixture


OPEN, SECRET = f"/dids/{SHARED}/open", {"scope": PRIVATE, "name": "secret.f"}
OPEN_FILE = {"scope": SHARED, "name": "open.f0"}
FILE = {"scope": SHARED, "name": "new.f", "bytes": 10, "adler32": "00000001"}


def rule(**more: Any) -> dict[str, Any]:
    return {"dids": [{"scope": SHARED, "name": "open.f0"}], "copies": 1, "rse_expression": "DISK", **more}


REFUSED: dict[str, tuple[str, str, Any]] = {
    "a lifetime, so that the undertaker deletes it": ("POST", f"{OPEN}/meta", {"meta": {"lifetime": -60}}),
    "metadata of private files below": ("POST", f"{OPEN}/meta", {"meta": {"campaign": "x"}, "recursive": True}),
    "a name that leads to another file": (
        "POST",
        "/replicas",
        {"rse": "DISK", "files": [{**FILE, "name": "/../../../atlas.private/3e/a9/secret.f"}]},
    ),
    "a dataset with such a name": ("POST", f"/dids/{SHARED}/a/../b", {"type": "DATASET"}),
    "a rule at a private RSE": ("POST", "/rules/", rule(rse_expression="VAULT")),
    "a rule that reads attributes": ("POST", "/rules/", rule(weight="rule_approvers")),
    "a rule for a dataset with private files": ("POST", "/rules/", rule(dids=[{"scope": SHARED, "name": "open"}])),
    "publication of private files": ("POST", f"/opendata/dids/{SHARED}/open", {}),
    "the end of somebody else's transfer": (
        "PUT",
        "/replicas",
        {"rse": "DISK", "files": [{"scope": SHARED, "name": "hers.f", "state": "A"}]},
    ),
    "a file as a parent": ("POST", f"/dids/{SHARED}/open.f0/dids", {"dids": [{"scope": SHARED, "name": "hers.f"}]}),
    "a private file as a child": ("POST", f"{OPEN}/dids", {"dids": [SECRET]}),
    "a very long expression": (
        "POST",
        "/replicas/list",
        {"dids": [FILE | {"name": "open.f0"}], "rse_expression": "A|" * 9999},
    ),
    "a nested expression": ("GET", "/rses/?expression=" + "(" * 900, None),
    "a huge number": ("GET", f"/dids/{SHARED}/dids/search?length.gt=1e" + "9" * 30, None),
    "a name that is no text": ("POST", "/replicas/list", {"dids": [{"scope": SHARED, "name": "\ud800"}]}),
    "a higher priority than other rules": ("POST", "/rules/", rule(priority=5)),
    "new files at an RSE, with a dataset": (
        "POST",
        f"/dids/{SHARED}/new",
        {"type": "DATASET", "rse": "DISK", "dids": [OPEN_FILE]},
    ),
    "a dataset at a private RSE": ("POST", f"/dids/{SHARED}/new", {"type": "DATASET", "rse": "VAULT"}),
    "a key of a private file": ("DELETE", f"/dids/{PRIVATE}/secret.f/meta?key=colour", None),
    "a sample of a private file": ("POST", "/replicas/list", {"dids": [SECRET], "nrandom": 1}),
    "the replicas of a private DID": ("GET", f"/replicas/{PRIVATE}/secret.f/datasets?deep=True", None),
    "the usage at a private RSE": ("GET", f"/accounts/{GUEST}/usage/local/VAULT", None),
    "the rules of all accounts": ("GET", f"/accounts/{GUEST}/rules?account=*", None),
    "the rules in a private scope": ("GET", f"/accounts/{GUEST}/rules?scope={PRIVATE}", None),
    "no rule id": ("GET", "/rules/" + "z" * 32, None),
}


@pytest.mark.parametrize("request_", REFUSED.values(), ids=REFUSED.keys())
def test_it_is_refused_and_changes_nothing(atlas: tuple[Instance, FlaskClient], request_: tuple[str, str, Any]) -> None:
    before = everything(atlas[0])
    answer = ask(atlas[1], guest_token("cms", "atlas"), *request_)
    assert answer.status_code in (400, 403, 404), answer.text
    assert everything(atlas[0]) | {"tokens": []} == before | {"tokens": []}


@pytest.mark.parametrize("path", [f"/accounts/{GUEST}/rules", "/rses/DISK/attr/"])
def test_an_answer_names_no_other_account(atlas: tuple[Instance, FlaskClient], path: str) -> None:
    answer = ask(atlas[1], guest_token("cms", "atlas"), "GET", path)
    assert answer.status_code == 200
    assert not any(text in answer.text for text in ("secret", "root", "carol"))


def test_what_a_guest_needs_still_works(atlas: tuple[Instance, FlaskClient]) -> None:
    """These are the requests of `rucio upload`."""
    client, token = atlas[1], guest_token("cms", "atlas")
    rules = [{"account": GUEST, "copies": 1, "rse_expression": "DISK", "grouping": "DATASET", "lifetime": None}]
    files = {"rse": "DISK", "files": [{**FILE, "state": "C", "meta": {"guid": "a" * 32}}], "ignore_availability": True}
    done = {"rse": "DISK", "files": [{"scope": SHARED, "name": "new.f", "state": "A"}]}
    more = {
        "dids": [{"scope": SHARED, "name": "new.f"}],
        "account": None,
        "locked": False,
        "priority": 3,
        "notify": "N",
    }
    for request in (
        ("POST", f"/dids/{SHARED}/hers", {"type": "DATASET", "rules": rules, "meta": {}, "dids": []}),
        ("POST", "/replicas", files),
        ("POST", "/rules/", rule(**more)),
        ("PUT", "/replicas", done),
        ("POST", f"/dids/{SHARED}/hers/dids", {"dids": [{"scope": SHARED, "name": "new.f"}]}),
    ):
        answer = ask(client, token, *request)
        assert answer.status_code in (200, 201), (request, answer.text)
    usage = ask(client, token, "GET", f"/accounts/{GUEST}/usage/local")
    assert usage.status_code == 200
    assert '"DISK"' in usage.text
    assert "VAULT" not in usage.text


def test_a_page_in_a_browser_gets_no_token(atlas: tuple[Instance, FlaskClient]) -> None:
    answer = atlas[1].get("/nsync/at/cms/root/auth/x509", headers={"Origin": "https://evil.example"})
    assert answer.status_code == 403


def test_a_bad_token_is_refused_without_a_reason(atlas: tuple[Instance, FlaskClient]) -> None:
    """Whoever forges a token must not learn how far he has come."""
    good, client = guest_token("cms", "atlas"), atlas[1]
    header, claims, signature = good.split(".")
    bad = [guest_token("cms", "belle2"), f"{header}.{claims}.", f"{header}.{claims}.{signature[::-1]}", f"{header}.."]
    answers = [ask(client, token, "GET", f"/accounts/{GUEST}") for token in bad]
    assert {(answer.status_code, answer.text) for answer in answers} == {(401, answers[0].text)}
    assert "CannotAuthenticate" in answers[0].text
    assert ask(client, good, "GET", "/ping").status_code == 200
