"""Tests that the server answers as `docs/developer/openapi.yaml` says, whatever one asks."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("schemathesis", reason="it needs Python 3.10")

import schemathesis
from hypothesis import settings
from schemathesis.specs.openapi.checks import negative_data_rejection, positive_data_acceptance

from nsync.web import routes
from tests.support.databases.instances import Instance
from tests.support.plugins.repetitions import times
from tests.support.web.guest_server import application, guest_token, listening, serving

DOCUMENT = Path(__file__).parents[2] / "docs/developer/openapi.yaml"
SCOPE = "atlas.shared"

COVERAGE = {"enabled": bool(times(0, 1)), "unexpected-methods": ["DELETE", "POST", "PUT"]}
"""The long run also tries each limit of each parameter. Rucio itself fails on OPTIONS if its
configuration names no web UI."""

CONFIG = schemathesis.Config.from_dict({"phases": {"coverage": COVERAGE}})
schema = schemathesis.openapi.from_path(DOCUMENT, config=CONFIG)


@pytest.fixture(scope="module")
def url(template_database: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    atlas = Instance(template_database, tmp_path_factory.mktemp("openapi"), "atlas", [SCOPE], durable=False)
    atlas.add_scope(SCOPE)
    atlas.add_files(SCOPE, ["f0", "f1"])
    atlas.add_did(SCOPE, "d")
    atlas.attach(SCOPE, "d", [(SCOPE, "f0")])
    atlas.work()
    with serving(atlas), listening() as address:
        yield address
    atlas.close()


def test_every_path_of_nsync_is_in_the_document() -> None:
    documented = {path.replace("{scope}/{name}", "{scope_name}") for path in schema.raw_schema["paths"]}
    served = set()
    for rule in application().url_map.iter_rules():
        if rule.rule.startswith("/nsync/") and rule.rule != "/nsync/public":  # it leads to /nsync/public/
            path = rule.rule.replace("<path:scope_name>", "{scope_name}").replace("<instance>", "{instance}")
            path = path.replace("<account>", "{account}")
            any_method = f"<any({', '.join(routes.METHODS)}):method>"
            part = "<any(dids, files, meta):part>"
            path = path.replace(any_method, "{method}")
            served |= {path.replace(part, one) for one in ("dids", "files", "meta")}
    assert served == documented


def checking(operation: str) -> Any:
    """Returns the test of one operation. In one test for all, schemathesis gives them one id."""

    @schema.include(name=operation).parametrize()
    @settings(max_examples=times(3, 300), deadline=None)
    def test(case: Any, url: str) -> None:
        excluded = [positive_data_acceptance]  # no schema describes a filter
        if "X-Rucio-Auth-Token" not in (case.headers or {}):  # the case is not valid for that, but it gets one here
            excluded.append(negative_data_rejection)
        answer = case.call(base_url=url, headers={"X-Rucio-Auth-Token": guest_token("cms", "atlas")})
        case.validate_response(answer, excluded_checks=excluded)
        if answer.status_code == 200 and "Nsync-Instances" in answer.headers:
            assert all(isinstance(one, dict) for one in json.loads(answer.headers["Nsync-Instances"]).values())

    return test


for label in (found.ok().label for found in schema.get_all_operations()):
    globals()["test_the_server_answers_as_the_document_says_" + re.sub(r"\W+", "_", label)] = checking(label)
