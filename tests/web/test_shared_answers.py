"""Tests that a guest's answers come from shared data alone: totals, filters and RSE expressions."""

from __future__ import annotations

import json
from urllib.parse import quote, urlencode

import pytest
from rucio.core.rse import add_rse_attribute, get_rse_id
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.core.namespace.keys import Did
from nsync.web.auth import totals
from tests.support.bridge import foreign_links
from tests.support.bridge.curating import causes, set_meta
from tests.support.web.guest_server import ask, guest_token, serving

SHARED, PRIVATE = "atlas", "atlas.private"
FILE = {"scope": SHARED, "name": "open.f"}


@pytest.fixture
def atlas(either_pair):
    """Provides a dataset, a container above it, and a suspended record. Each has a shared file of 6
    bytes and 2 events, and a private one of 1000 bytes and 500 events."""
    at = either_pair[0]
    for scope, name, size, events in ((SHARED, "open.f", 6, 2), (PRIVATE, "secret.f", 1000, 500)):
        at.add_files(scope, [name], size)
        set_meta(at, Did(scope, name), {"events": events})
    foreign_links.collection(at, Did(SHARED, "record"), [Did(SHARED, "open.f")])
    foreign_links.make_public(at, Did(SHARED, "record"))
    at.work()
    at.set_open_data(SHARED, "record", OpenDataDIDState.SUSPENDED)
    at.work()
    at.set_open(SHARED, "record", True)
    at.add_did(SHARED, "set")
    at.add_did(SHARED, "box", DIDType.CONTAINER)
    at.attach(SHARED, "set", [(SHARED, "open.f"), (PRIVATE, "secret.f")])
    at.attach(SHARED, "record", [(PRIVATE, "secret.f")])
    at.attach(SHARED, "box", [(SHARED, "set")])
    for name in ("set", "box", "record"):
        at.set_open(SHARED, name, False)
    at.work()
    return at


def lines(client, path, home="cms"):
    answer = ask(client, guest_token(home, "atlas"), "GET", path)
    assert answer.status_code == 200, answer.text
    parsed = [json.loads(line) for line in answer.text.splitlines()]
    return parsed[0]["records"] if path.startswith("/nsync/records") else parsed


def searches(filters):
    """Returns the paths of all searches, with the collections that each can find."""
    rucio_filters = str([dict([filters.split("=")])] if filters else [{}])
    of_rucio, of_nsync = urlencode({"long": True, "filters": rucio_filters}), urlencode({"filters": filters})
    return {
        f"/dids/{SHARED}/dids/search?{of_rucio}": {"set", "box", "record"},
        f"/nsync/dids?type=collection&{of_nsync}": {"set", "box", "record"},
        f"/nsync/records?{of_nsync}": {"record"},
    }


def test_no_total_and_no_filter_counts_a_private_file(atlas):
    with serving(atlas) as client:
        for name in ("set", "box", "record"):
            did = f"/dids/{SHARED}/{name}"
            named = urlencode({"scope": SHARED, "name": name})
            ways = (did, f"{did}?dynamic_depth=FILE", f"{did}?dynamic_depth=DATASET", f"{did}/meta", f"/nsync{did}")
            for path in (*ways, f"/nsync/record?{named}"):
                (line,) = lines(client, path)
                assert (line["length"], line["bytes"], line.get("events", 2)) == (1, 6, 2), path
            assert line["incomplete"] == "a part of it is not shared"
        for filters in ("", "bytes=6", "length=1"):
            for path, names in searches(filters).items():
                found = {(line["name"], line["length"], line["bytes"]) for line in lines(client, path)}
                assert found == {(name, 1, 6) for name in names}, path
        for filters in ("bytes=1006", "length=2", "events=502"):
            assert [lines(client, path) for path in searches(filters)] == [[], [], []]


def test_the_totals_include_what_a_grant_shows(atlas):
    foreign_links.grant(atlas, "cms", PRIVATE, ["query"])
    with serving(atlas) as client:
        sizes = [lines(client, f"/dids/{SHARED}/box", home)[0]["bytes"] for home in ("cms", "belle2")]
    assert sizes == [1006, 6]


def test_only_a_complete_record_has_totals_that_nobody_has_counted(atlas, monkeypatch):
    monkeypatch.setattr(totals, "COUNTING_S_MAX", 0)
    atlas.publish_dataset(SHARED, "whole", files=3)
    assert causes([atlas], Did(SHARED, "whole")) == [""]
    with serving(atlas) as client:
        found = {line["name"]: line["length"] for line in lines(client, "/nsync/dids?type=collection")}
    assert found == {"whole": 3, "set": None, "box": None, "record": None}


def test_an_rse_expression_cannot_ask_for_a_private_attribute(atlas):
    with atlas.session() as session:
        for key, value in (("budget", "48123"), ("flag", True), ("istape", False)):
            add_rse_attribute(get_rse_id("DISK", session=session), key, value, session=session)
    with serving(atlas) as client:

        def answers(expression):
            token, rule = guest_token("cms", "atlas"), {"dids": [FILE], "rse_expression": expression}
            requests = [
                ("GET", f"/rses/?expression={quote(expression)}", None),
                ("POST", "/replicas/list", {**rule, "sort": "random"}),  # the default needs a GeoIP database
                ("POST", "/rules/", {**rule, "copies": 1}),
            ]
            return [ask(client, token, *request).status_code for request in requests]

        for expression in ("budget>48000", "budget<48000", "DISK&(budget=48123)", "absent=1", "*\\city=Geneva"):
            assert answers(expression) == [403, 403, 403], expression
        assert answers("flag") == answers("absent") == [400, 400, 403]
        for expression in ("DISK", "*\\flag", "(DISK|absent)&istape=False", "rse_type=DISK"):
            assert answers(expression)[:2] == [200, 200], expression
