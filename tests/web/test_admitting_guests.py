"""Tests who works at a server whose site does not admit guests (R9.2)."""

from datetime import datetime, timedelta

import pytest
from rucio.common.types import InternalAccount
from rucio.db.sqla import models

from nsync.instance import rucio_server, server_limits
from tests.support.web.guest_server import ask, guest_token, serving

PATHS = ("/accounts/whoami", "/nsync/dids", "/nsync/records", "/nsync/instances?scope=atlas")


@pytest.fixture(autouse=True)
def options(monkeypatch):
    options, text_of = {"guests": ""}, server_limits.text_of
    monkeypatch.setattr(server_limits, "text_of", lambda name: options.get(name, text_of(name)))
    return options


def refuse_by_default(at):
    with at.bridge.database.writing() as tx:
        rucio_server.refuse_guests_by_default(tx.connection)


@pytest.mark.parametrize(
    ("is_new", "option", "is_admitted"),
    [(False, "", True), (True, "", False), (True, "True", True), (False, "false", False), (False, "ture", False)],
)
def test_the_option_decides_and_without_it_only_an_upgraded_site_admits(
    sqlite_pair, options, is_new, option, is_admitted
):
    atlas = sqlite_pair[0]
    options["guests"] = option
    if is_new:
        refuse_by_default(atlas)
    with serving(atlas) as client:
        answer = ask(client, guest_token("cms", "atlas"), "GET", "/nsync/dids")
        assert answer.status_code == (200 if is_admitted else 403)
        assert client.get("/nsync/instances").headers["Nsync-Guests"] == str(is_admitted).lower()


def test_a_refused_guest_learns_why_on_each_path_and_leaves_nothing(sqlite_pair):
    atlas = sqlite_pair[0]
    refuse_by_default(atlas)
    token = guest_token("cms", "atlas")
    with serving(atlas) as client:
        requests = [("GET", path) for path in PATHS] + [("POST", "/nsync/uploads/check")]
        for method, path in requests:
            answer = ask(client, token, method, path, {} if method == "POST" else None)
            assert answer.status_code == 403, path
            assert "nsync init --guests" in answer.headers["ExceptionMessage"]
        assert ask(client, token[:-4], "GET", PATHS[0]).status_code == 401
    assert atlas.query("SELECT account FROM accounts WHERE account LIKE 'guest-%'") == []


def test_own_users_still_query_and_get_tokens_for_other_instances(sqlite_pair):
    atlas = sqlite_pair[0]
    refuse_by_default(atlas)
    token, until = "own-token", datetime.now() + timedelta(days=2)
    with atlas.session() as session:
        session.add(models.Token(token=token, account=InternalAccount("root"), expired_at=until))
    with serving(atlas) as client:
        for path in (*PATHS, "/nsync/at/cms/root/token"):
            assert ask(client, token, "GET", path).status_code in (200, 303), path


@pytest.mark.parametrize(
    ("sign", "is_admitted"), [(None, False), ("address", True), ("guest", True), ("server", True), ("endpoint", True)]
)
def test_an_upgraded_node_keeps_guests_only_where_nsync_may_have_been_loaded(
    sqlite_pair, monkeypatch, sign, is_admitted
):
    atlas = sqlite_pair[0]
    monkeypatch.setattr(rucio_server, "is_configured", lambda: sign == "endpoint")
    if sign == "guest":
        with serving(atlas) as client:
            ask(client, guest_token("cms", "atlas"), "GET", "/nsync/dids")
    if sign == "server":
        with atlas.bridge.database.writing() as tx:
            rucio_server.note_seen(tx.connection, 1)
    rucio_server.settle_guests(atlas.engine, "https://rucio.example.org" if sign == "address" else None)
    with atlas.engine.connect() as connection:
        assert rucio_server.admits_guests(connection) == is_admitted
