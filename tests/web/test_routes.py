"""Tests which paths of Rucio's server a user of another instance can use.

Language models have classified each path in `routes.txt`; this is no security review by a person.
The paths that are called `own` authenticate the client by themselves. If a new release of Rucio has
another path, a test here fails until it is classified. Until then, nsync refuses requests to it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from flask.testing import FlaskClient

from nsync.web.guests.routes import ROUTES
from tests.support.databases.instances import Instance
from tests.support.web.guest_server import application, ask, guest_token, serving

WRITTEN = [
    line.split(maxsplit=2) for line in Path(__file__).with_name("routes.txt").read_text(encoding="utf-8").splitlines()
]
ARGUMENTS = {
    "account": "root",
    "scope_name": "atlas.private/f",
    "scope": "atlas.private",
    "rse": "DISK",
    "guid": "0" * 32,
}


@pytest.fixture(scope="module")
def client(template_database: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[FlaskClient]:
    atlas = Instance(template_database, tmp_path_factory.mktemp("routes"), "atlas", durable=False)
    with serving(atlas) as made:
        yield made
    atlas.close()


def path_for(rule: str) -> str:
    return re.sub(r"<(?:\w+:)?(\w+)>", lambda found: ARGUMENTS.get(found[1], "1"), rule)


def test_every_path_of_the_server_is_classified() -> None:
    served = {
        (method, rule.rule)
        for rule in application().url_map.iter_rules()
        for method in rule.methods - {"OPTIONS", "HEAD"}
    }
    assert {(method, path) for _, method, path in WRITTEN} == served
    admitted = {(method, path): what == "writes" for what, method, path in WRITTEN if what in ("reads", "writes")}
    assert admitted == {place: route.writes for place, route in ROUTES.items()}


def test_what_was_not_admitted_is_refused(client: FlaskClient) -> None:
    token = guest_token("cms", "atlas")
    answers = {}
    for what, method, rule in WRITTEN:
        if what == "refused":
            answers[method, rule] = (answer := ask(client, token, method, path_for(rule), {})).status_code, answer.text
    shown = {
        place: answer for place, answer in answers.items() if answer[0] != 403 or "users of other" not in answer[1]
    }
    assert shown == {}
    assert len(answers) > 170


@pytest.mark.parametrize(("method", "rule"), ROUTES)
def test_a_parameter_or_field_that_is_not_listed_is_refused(client: FlaskClient, method: str, rule: str) -> None:
    token, path = guest_token("cms", "atlas"), path_for(rule)
    answers = [ask(client, token, method, f"{path}?newest=0{'&filters=[]' if rule.endswith('search') else ''}", {})]
    if method != "GET":
        answers += [ask(client, token, method, path, {"newest": value}) for value in (True, 0, "x")]
    assert all(answer.status_code in (400, 403) and "newest" in answer.text for answer in answers)
