"""Tests that a failure of the database is answered with 503, and is forgotten afterwards."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any
from unittest.mock import patch

import pytest
from flask.testing import FlaskClient
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.exc import DBAPIError

from nsync.rucio_access.host.engine import server_engine
from nsync.web.auth import accounts
from nsync.web.malformed import NOT_NOW
from tests.support.databases.instances import Instance
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.web.granted_scope import GUEST, SHARED, attacked, files
from tests.support.web.guest_server import ask, guest_token

pytestmark = pytest.mark.postgres

Served = tuple[Instance, FlaskClient]
DID = f"/dids/{SHARED}/open"
NAMED = {**files(), "files": [{"scope": SHARED, "name": "new.f", "bytes": 3}]}
_USERS = count()


@pytest.fixture(scope="module")
def atlas(postgres_server, rucio_on_postgres) -> Iterator[Served]:
    with (
        postgres_server.database(template=rucio_on_postgres) as url,
        attacked(PostgresInstance(url, "atlas", [SHARED])) as made,
    ):
        yield made


def execute(instance: Instance, sql: str) -> None:
    with instance.engine.begin() as connection:
        connection.execute(text(sql))


def new_token() -> str:
    return guest_token("cms", "atlas", f"user{next(_USERS)}")


def own_token(client: FlaskClient) -> str:
    login = {"X-Rucio-Account": "root", "X-Rucio-Username": "ddmlab", "X-Rucio-Password": "secret"}
    return client.get("/auth/userpass", headers=login).headers["X-Rucio-Auth-Token"]


@contextmanager
def failing_statement(number: int) -> Iterator[list[str]]:
    """Lets one statement fail, on whichever engine, as when the server shuts down. Yields a list
    that gets this statement."""
    numbers, failed = count(), []

    def fail(_connection, _cursor, statement: str, values, _context, is_many: bool):
        if next(numbers) != number:
            return statement, values
        failed.append(statement)
        return "DO $$ BEGIN RAISE USING ERRCODE = 'admin_shutdown'; END $$", [{}] if is_many else {}

    event.listen(Engine, "before_cursor_execute", fail, retval=True)
    try:
        yield failed
    finally:
        event.remove(Engine, "before_cursor_execute", fail)


@pytest.mark.parametrize(
    ("user", "method", "path", "body"),
    [
        ("guest", "GET", DID, None),
        ("guest", "POST", f"{DID}/meta/project", {"value": "p"}),
        ("guest", "GET", f"/nsync/dids?scope={SHARED}", None),
        ("own", "GET", f"/nsync/instances?scope={SHARED}", None),
        ("own", "GET", "/nsync/at/cms/root/token", None),
        pytest.param("guest", "GET", f"/nsync/dids/{SHARED}/open/files", None, marks=pytest.mark.long),
        pytest.param("guest", "POST", "/nsync/uploads/check", NAMED, marks=pytest.mark.long),
    ],
)
def test_whichever_statement_fails_the_answer_is_503_and_the_token_works_then(
    atlas: Served, user: str, method: str, path: str, body: Any
) -> None:
    client, wrong = atlas[1], []
    for number in count():
        token = own_token(client) if user == "own" else new_token()
        with failing_statement(number) as failed:
            try:
                status = ask(client, token, method, path, body).status_code
            except DBAPIError:  # in the midst of a stream, which the web server then breaks off
                status = 503
        if not failed:
            break
        again = ask(client, token, method, path, body).status_code
        if status not in (200, 201, 503) or again not in (200, 201):
            wrong.append((status, again, failed[0][:150]))
    assert number > 1
    assert status in (200, 201)
    assert not wrong


def test_rucios_public_route_answers_503_while_the_database_fails(atlas: Served) -> None:
    def fail(*_: Any) -> tuple[str, dict[str, Any]]:
        return "DO $$ BEGIN RAISE USING ERRCODE = 'admin_shutdown'; END $$", {}

    event.listen(Engine, "before_cursor_execute", fail, retval=True)
    try:
        codes = [atlas[1].get(f"/opendata/public/dids{did}").status_code for did in ("", f"/{SHARED}/open")]
    finally:
        event.remove(Engine, "before_cursor_execute", fail)
    assert codes == [503, 503]


@pytest.mark.parametrize("did", ["", f"/{SHARED}/open"])
def test_rucios_public_route_shows_no_sql_if_only_its_own_connection_fails(atlas: Served, did: str) -> None:
    """After a restart, nsync's pool replaces its connections before it uses them. Rucio's does
    not."""

    def end_session(_connection, _cursor, statement: str, values, _context, _is_many: bool):
        if "dids_opendata" in statement:
            return "SELECT pg_terminate_backend(pg_backend_pid())", {}
        return statement, values

    (instance, client), path = atlas, f"/opendata/public/dids{did}"
    rucios = instance.engine
    event.listen(rucios, "before_cursor_execute", end_session, retval=True)
    try:
        disconnected = client.get(path)
    finally:
        event.remove(rucios, "before_cursor_execute", end_session)
    with patch.object(rucios, "pool", create_engine(rucios.url.set(database="absent")).pool):
        refused = client.get(path)
    for answer in (disconnected, refused):
        assert (answer.status_code, answer.headers["ExceptionMessage"]) == (503, NOT_NOW)
        assert "psycopg" not in answer.text


def test_a_token_that_was_first_used_in_a_read_only_spell_works_after_it(atlas: Served, postgres_server) -> None:
    (instance, client), token = atlas, new_token()
    database = instance.engine.url.database
    postgres_server.execute(f"ALTER DATABASE {database} SET default_transaction_read_only = on")
    server_engine().dispose()
    try:
        assert ask(client, token, "GET", DID).status_code == 503
    finally:
        postgres_server.execute(f"ALTER DATABASE {database} RESET default_transaction_read_only")
    assert ask(client, token, "GET", DID).status_code == 200


@pytest.mark.parametrize("cause", ["read_only_sql_transaction", "admin_shutdown"])
@pytest.mark.parametrize("table", [r"INSERT INTO \S*dids ", "account_attr_map"])
def test_what_rucio_makes_of_an_outage_in_its_own_statements_becomes_503(atlas: Served, table: str, cause: str) -> None:
    def fail(_connection, _cursor, statement: str, values, _context, is_many: bool):
        if not re.search(table, statement):
            return statement, values
        return f"DO $$ BEGIN RAISE USING ERRCODE = '{cause}'; END $$", [{}] if is_many else {}

    event.listen(Engine, "before_cursor_execute", fail, retval=True)
    try:
        answer = ask(atlas[1], new_token(), "POST", f"/dids/{SHARED}/new", {"type": "DATASET"})
    finally:
        event.remove(Engine, "before_cursor_execute", fail)
    assert answer.status_code == 503
    assert "psycopg" not in answer.text


def test_a_token_is_stored_again_after_a_failover_has_lost_it(atlas: Served) -> None:
    (instance, client), token = atlas, new_token()
    assert ask(client, token, "GET", DID).status_code == 200
    execute(instance, f"DELETE FROM tokens WHERE account = '{GUEST}'")
    assert ask(client, token, "GET", DID).status_code == 200
    assert instance.query(f"SELECT count(*) FROM tokens WHERE account = '{GUEST}'") == [(1,)]


def test_expired_tokens_are_removed_without_waiting_for_a_locked_one(atlas: Served) -> None:
    instance, client = atlas
    execute(
        instance,
        "INSERT INTO tokens (token, account, refresh, expired_at, created_at, updated_at)"
        f" SELECT name, '{GUEST}', false, '2020-01-01', now(), now() FROM unnest(ARRAY['locked', 'free']) name",
    )
    with instance.engine.begin() as other:
        other.exec_driver_sql("SELECT 1 FROM tokens WHERE token = 'locked' FOR UPDATE")
        assert ask(client, new_token(), "GET", DID).status_code == 200
    assert instance.query("SELECT token FROM tokens WHERE expired_at < '2021-01-01'") == [("locked",)]


def test_a_token_is_not_called_wrong_because_the_node_has_not_run(atlas: Served, monkeypatch) -> None:
    monkeypatch.setattr(accounts.token_key, "load", lambda connection: None)
    assert ask(atlas[1], new_token(), "GET", DID).status_code == 503
