"""Tests that guests have a limit of requests, that ordinary work stays possible within it, and that
grants end at their time."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from rucio.client import Client
from rucio.common.types import InternalAccount, InternalScope
from rucio.core.account import add_account, add_account_attribute
from rucio.core.permission import has_permission
from rucio.db.sqla.constants import AccountType

from nsync.client import NsyncClient
from nsync.core.namespace.ops import VERBS, Grant, encode_grant
from nsync.instance.server_limits import ServerLimits
from nsync.web.auth import accounts, tokens
from nsync.web.limits import shares, turns
from nsync.web.limits.shares import ThreadShares
from nsync.web.query import views
from tests.support.databases.instances import Instance
from tests.support.web.granted_scope import files
from tests.support.web.guest_server import application, ask, guest_token, serving
from tests.support.web.storage_site import SCOPE, SESSION, Site, running

Patch = pytest.MonkeyPatch
DID, STOCK = f"/dids/{SCOPE}/d", {"User-Agent": "rucio-clients/41.5.1"}
ALL = tuple(sorted(VERBS))


@pytest.fixture(scope="module")
def site(template_database: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Patch.context() as patch, running(template_database, tmp_path_factory.mktemp("limits"), patch) as made:
        yield made


def limit(patch: Patch, per_s: int, burst_s: float = 0) -> None:
    counted = ThreadShares(ServerLimits(4, per_s, 2))
    patch.setattr(turns, "shares", lambda: counted)
    patch.setattr(shares, "BURST_S", burst_s)
    patch.setattr(shares, "COUNTS_MAX", 1)  # so that this machine may be slow


@pytest.mark.parametrize("path", [DID, "/nsync/dids", f"/nsync{DID}", "/rses/NONE", "/no/such/path"])
def test_a_refusal_says_when_to_come_again_and_costs_no_query(site: Site, monkeypatch: Patch, path: str) -> None:
    """An inner request does not count again."""
    client = application().test_client()
    limit(monkeypatch, 1)
    assert ask(client, guest_token("cms", "atlas"), "GET", path).status_code in (200, 404)
    limit(monkeypatch, 1, burst_s=-30)  # so that this machine may be slow
    for costly in ((accounts, "reading"), (tokens, "check")):
        monkeypatch.setattr(*costly, None)
    answer = ask(client, guest_token("cms", "atlas"), "GET", path)
    assert (answer.status_code, answer.headers["Retry-After"]) == (429, "30")
    assert ask(client, SESSION, "GET", DID).status_code == 200, "own users have no limit"


def test_a_forged_token_uses_up_nothing(site: Site, monkeypatch: Patch) -> None:
    client, token = application().test_client(), guest_token("cms", "atlas")
    limit(monkeypatch, 1)
    assert {ask(client, token[:-8] + "A" * 8, "GET", DID).status_code for _ in range(5)} == {401}
    assert ask(client, token, "GET", DID).status_code == 200


def test_a_thread_is_held_until_the_answer_is_sent_however_it_ends(site: Site, monkeypatch: Patch) -> None:
    client, token = application().test_client(), guest_token("cms", "atlas")
    limit(monkeypatch, 1000, burst_s=10)
    monkeypatch.setattr(views, "_did_search", None)
    assert [ask(client, token, "GET", "/nsync/dids").status_code for _ in range(3)] == [500] * 3
    unread = [client.get(DID, headers={"X-Rucio-Auth-Token": token}) for _ in range(2)]
    other = guest_token("cms", "atlas", "bob")
    assert [ask(client, other, "GET", DID, **agent).status_code for agent in ({}, STOCK)] == [429, 503]
    assert ask(client, guest_token("belle2", "atlas"), "GET", DID).status_code == 200
    unread[0].close()
    unread[1].get_data()
    assert sum(turns.shares()._guests.values()) == 0


def test_the_stock_client_is_slowed_and_that_of_nsync_comes_again(site: Site, monkeypatch: Patch) -> None:
    site.log_in(guest_token("cms", "atlas"), "guest-cms")
    stock, ours = Client(), NsyncClient()
    limit(monkeypatch, 10)
    began = time.monotonic()
    assert [stock.get_did(SCOPE, "d")["name"] for _ in range(8)] == ["d"] * 8
    assert time.monotonic() - began >= 0.7
    limit(monkeypatch, 1)
    statuses, refuse = [], views.try_again
    monkeypatch.setattr(views, "try_again", lambda *args: statuses.append((it := refuse(*args)).status_code) or it)
    assert [one["name"] for _ in range(2) for one in ours.get_did(SCOPE, "d")] == ["d"] * 2
    assert statuses == [429]


def test_a_grant_ends_at_its_time_without_a_node(site: Site) -> None:
    client, token, atlas = application().test_client(), guest_token("belle2", "atlas"), site.atlas
    now_ms = time.time_ns() // 1_000_000
    for scope, end_ms, does_count in (("atlas.over", now_ms - 1, False), ("atlas.runs", now_ms + 600_000, True)):
        atlas.add_scope(scope)
        atlas.add_did(scope, "private")
        atlas.bridge.publish_ops([encode_grant(Grant("belle2", scope, "", ALL, end_ms))], atlas.now_ms)
        assert (ask(client, token, "POST", f"/dids/{scope}/new", {"type": "DATASET"}).status_code == 201) == does_count
        assert (ask(client, token, "GET", f"/dids/{scope}/private").status_code == 200) == does_count
        for path in ("/scopes/", "/nsync/dids", f"/dids/{scope}/dids/search?long=True"):
            assert (scope in ask(client, token, "GET", path).text) == does_count, path


def test_at_her_own_instance_even_an_admin_uploads_only_by_a_grant(template_database: Path, tmp_path: Path) -> None:
    atlas, cms = (Instance(template_database, tmp_path, name, durable=False) for name in ("atlas", "cms"))
    grants = {
        "cms.own": (None, None),
        "nobodys": (None, None),
        "atlas.granted": (ALL, None),
        "atlas.none": (None, "has not granted cms the verb attach"),
        "atlas.attach": (("attach",), "has not granted cms the verb create"),
        "atlas.create": (("attach", "create"), "has not granted cms the verb replica"),
        "atlas.over": (ALL, "has ended"),
    }
    for scope, (verbs, _) in grants.items():
        if verbs is not None:
            end_ms = time.time_ns() // 1_000_000 if scope == "atlas.over" else None
            atlas.bridge.publish_ops([encode_grant(Grant("cms", scope, "", verbs, end_ms))], atlas.now_ms)
    cms.fetch(atlas)
    cms.work()
    with serving(cms) as client:
        login = {"X-Rucio-Account": "root", "X-Rucio-Username": "ddmlab", "X-Rucio-Password": "secret"}
        token = client.get("/auth/userpass", headers=login).headers["X-Rucio-Auth-Token"]
        for scope, (_, why) in grants.items():
            cms.add_scope(scope)
            cms.add_did(scope, "d")
            body = {**files("f", scope=scope), "dataset": {"scope": scope, "name": "d"}}
            answers = [ask(client, token, method, "/nsync/uploads", body) for method in ("POST", "PUT")]
            assert [one.status_code for one in answers] == ([201, 200] if why is None else [403, 403]), answers[0].text
            assert why is None or (why in answers[0].text and f"nsync grant add cms {scope} write" in answers[0].text)
        with cms.session() as session:
            add_account(user := InternalAccount("alice"), AccountType.USER, None, session=session)
            add_account_attribute(user, "nsync", "True", session=session)
            for scope, does_count in (("atlas.granted", True), ("atlas.over", False)):
                asked = {"scope": InternalScope(scope), "name": "new"}
                assert bool(has_permission(user, "add_did", asked, session=session)) == does_count
    for one in (atlas, cms):
        one.close()
