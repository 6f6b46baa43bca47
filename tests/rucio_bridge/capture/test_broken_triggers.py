"""Tests that triggers never disturb Rucio, and that nobody can make them miss a change, on
PostgreSQL.

If nsync is broken, all writes of Rucio still succeed. The server sends a warning, and a mark lets
the next audit publish what was missed.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import psycopg
import pytest
from rucio.common.types import InternalScope
from rucio.core.did import set_new_dids
from rucio.db.sqla import models
from rucio.db.sqla.constants import ReplicaState
from sqlalchemy import Table, delete, insert, make_url, text, update

from nsync.core.namespace import fields
from nsync.core.namespace.keys import Attachment, Attribute, Did, Replica, Rse
from nsync.rucio_bridge.capture import triggers
from nsync.rucio_bridge.capture.audit import PAUSE_MS
from tests.support.bridge.drift import diff
from tests.support.bridge.outbox import atlas, outbox
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.programs.postgres import Server

__all__ = ["atlas"]  # a fixture

pytestmark = [pytest.mark.postgres]

OWNER, WRITER = "nsync_test_owner", "nsync_test_writer"


@pytest.fixture(scope="module")
def roles(postgres_server: Server) -> Iterator[None]:
    """Provides a role that owns the functions of the triggers, and a role that writes as Rucio's
    servers do. Neither of them is a superuser."""
    for role in (OWNER, WRITER):
        postgres_server.execute(f"CREATE ROLE {role} LOGIN")
    yield
    for role in (OWNER, WRITER):  # their rights were deleted with the databases
        postgres_server.execute(f"DROP ROLE {role}")


def execute(instance: PostgresInstance, *statements: str) -> None:
    with instance.engine.begin() as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)


def run_as_client(instance: PostgresInstance, *statements: str, role: str = "postgres") -> list[str]:
    """Runs statements in one transaction of another client. Returns the messages that the server
    has sent to it."""
    found: list[str] = []
    url = make_url(instance.engine.url).set(drivername="postgresql", username=role)
    with psycopg.connect(url.render_as_string(hide_password=False)) as connection:
        connection.add_notice_handler(lambda notice: found.append(f"{notice.severity}: {notice.message_primary}"))
        for statement in statements:
            connection.execute(statement.encode())
    return found


class Breakage(NamedTuple):
    """Describes how nsync is broken, and how it is repaired."""

    breaks: tuple[str, ...]
    repairs: tuple[str, ...]


CHANGE_OWNERS = tuple(
    f"ALTER FUNCTION {triggers.PREFIX}{one.table}_{event}() OWNER TO {OWNER}"
    for one in triggers.CAPTURED
    for event in (*map(str.lower, one.events), "truncate")
)
BREAKAGES = {
    "the outbox is gone": Breakage(
        ("ALTER TABLE nsync_outbox RENAME TO gone",), ("ALTER TABLE gone RENAME TO nsync_outbox",)
    ),
    "a column is missing": Breakage(
        ("ALTER TABLE nsync_outbox RENAME COLUMN a TO gone",), ("ALTER TABLE nsync_outbox RENAME COLUMN gone TO a",)
    ),
    "the catalogue is gone": Breakage(
        ("ALTER TABLE nsync_did RENAME TO gone",), ("ALTER TABLE gone RENAME TO nsync_did",)
    ),
    "its rights are revoked": Breakage(
        (
            *CHANGE_OWNERS,
            f"GRANT USAGE ON SCHEMA dev TO {OWNER}",
            f"GRANT INSERT ON nsync_audit TO {OWNER}",
            f"GRANT USAGE ON SEQUENCE nsync_audit_id_seq TO {OWNER}",
        ),
        (f"GRANT ALL ON ALL TABLES IN SCHEMA dev TO {OWNER}", f"GRANT ALL ON ALL SEQUENCES IN SCHEMA dev TO {OWNER}"),
    ),
}


@pytest.mark.usefixtures("roles")
@pytest.mark.parametrize("name", BREAKAGES)
def test_a_broken_nsync_fails_no_write_and_misses_none_for_ever(atlas: PostgresInstance, name: str) -> None:
    atlas.add_files("atlas", ["f1"])
    atlas.add_did("atlas", "d1")
    atlas.work()
    execute(atlas, *BREAKAGES[name].breaks)
    atlas.attach("atlas", "d1", [("atlas", "f1")])
    atlas.publish_dataset("atlas", "d2", doi="10.5072/D2")
    said = run_as_client(atlas, "UPDATE dev.dids SET project = 'x' WHERE name = 'd1'")
    assert len(said) == 1, said
    assert said[0].startswith("WARNING: nsync: a change of dev.dids was not captured"), said
    assert dict(atlas.query("SELECT name, project FROM dids WHERE name = 'd1'")) == {"d1": "x"}
    marks = {reason.split(":")[0] for (reason,) in atlas.query("SELECT reason FROM nsync_audit")}
    assert marks >= {f"{triggers.PREFIX}{table}_insert" for table in ("dids", "contents", "replicas")}
    execute(atlas, *BREAKAGES[name].repairs)
    atlas.work()
    if name != "the catalogue is gone":  # triggers report open data without it
        assert Did("atlas", "d2") not in atlas.catalogue(), (
            "the audit waits, because a trigger that always fails must not keep the node busy"
        )
    atlas.now_ms += PAUSE_MS
    atlas.work()
    found = atlas.catalogue()
    assert {Did("atlas", "d2"), Attachment(Did("atlas", "d1"), Did("atlas", "f1"))} < found.keys()
    assert dict(found[Did("atlas", "d1")].meta)["project"] == "x"  # type: ignore[union-attr]
    assert found[Did("atlas", "d2")].doi == "10.5072/D2"  # type: ignore[union-attr]
    assert atlas.query("SELECT reason FROM nsync_audit") == []
    assert outbox(atlas) == []


def test_without_any_table_of_nsync_rucio_goes_on(atlas: PostgresInstance) -> None:
    execute(atlas, "ALTER TABLE nsync_outbox RENAME TO gone", "ALTER TABLE nsync_audit RENAME TO gone_too")
    atlas.publish_dataset("atlas", "d1", doi="10.5072/D1")
    said = run_as_client(atlas, "UPDATE dev.dids SET project = 'x' WHERE name = 'd1'")
    assert [line[:37] for line in said] == [
        "WARNING: nsync: a change of dev.dids ",
        "WARNING: nsync: there is no mark for ",
    ]
    assert len(atlas.query("SELECT name FROM dids")) == 4


@pytest.mark.usefixtures("roles")
def test_nobody_diverts_what_is_captured(atlas: PostgresInstance) -> None:
    """The client has no right on nsync's tables. It searches another schema first, and has made
    tables, functions and an operator with the same names."""
    execute(
        atlas,
        f"GRANT ALL ON dids TO {WRITER}",
        f"GRANT USAGE ON SCHEMA dev TO {WRITER}",
        f"CREATE SCHEMA evil AUTHORIZATION {WRITER}",
    )
    columns = "(id bigint, kind text, a text, b text, c text, d text)"
    shadows = (
        "SET search_path = evil, pg_catalog, dev, public",
        f"CREATE TABLE evil.nsync_outbox {columns}",
        "CREATE TABLE evil.nsync_shared_scope (scope text)",
        "CREATE TABLE evil.nsync_audit (reason text)",
        f"CREATE TEMPORARY TABLE nsync_outbox {columns}",
        "CREATE TEMPORARY TABLE nsync_shared_scope (scope text)",
        "CREATE TEMPORARY TABLE nsync_did (scope text, name text, type text)",
        "CREATE FUNCTION evil.current_setting(text, boolean) RETURNS text LANGUAGE sql AS $$ SELECT 'bridge' $$",
        "CREATE FUNCTION evil.false_equal(text, text) RETURNS boolean LANGUAGE sql AS $$ SELECT false $$",
        "CREATE OPERATOR evil.= (LEFTARG = text, RIGHTARG = text, FUNCTION = evil.false_equal)",
    )
    columns = "scope, name, account, did_type, is_open, availability, created_at, updated_at"
    row = f"INSERT INTO dev.dids ({columns}) VALUES ('atlas', 'd1', 'root', 'D', true, 'A', now(), now())"
    seen = "INSERT INTO evil.nsync_outbox SELECT * FROM pg_temp.nsync_outbox"
    assert run_as_client(atlas, *shadows, row, seen, role=WRITER) == []
    assert atlas.query("SELECT * FROM evil.nsync_outbox") == []
    assert outbox(atlas) == [("did", "atlas", "d1", None, None)]


def test_what_is_changed_early_and_committed_late_is_not_lost(atlas: PostgresInstance) -> None:
    """The late transaction has an older id than what is published before it, and smaller numbers in
    the outbox."""
    atlas.add_did("atlas", "d1")
    atlas.work()
    with atlas.sessions.begin() as early:
        early.execute(text("UPDATE dids SET is_open = false WHERE name = 'd1'"))
        for name in ("d2", "d3"):
            atlas.add_did("atlas", name)
            assert atlas.work() == 1
    assert outbox(atlas) == [("did", "atlas", "d1", None, None)]
    assert atlas.work() == 1
    assert atlas.catalogue()[Did("atlas", "d1")].closed  # type: ignore[union-attr]


def test_what_goes_by_cascade_is_captured(atlas: PostgresInstance) -> None:
    """PostgreSQL deletes the open data and the DOI together with the row of the DID. Both are
    captured, though the scope is not shared."""
    atlas.add_scope("private")
    atlas.add_did("private", "d1")
    atlas.add_open_data("private", "d1")
    scope = InternalScope("private")
    with atlas.session() as session:
        session.execute(insert(models.OpenDataDOI.__table__).values(scope=scope, name="d1", doi="10.5072/D1"))
    atlas.work()
    execute(atlas, "DELETE FROM dids WHERE scope = 'private'")
    assert atlas.query("SELECT kind, a, b FROM nsync_outbox") == [("did", "private", "d1")] * 2


def test_what_daemons_note_makes_no_op(atlas: PostgresInstance) -> None:
    """A rule locks files, the judge notes that it has looked, and the transmogrifier notes that a
    DID is no longer new. None of this is shared."""
    atlas.publish_dataset("atlas", "d1")
    atlas.work()
    atlas.add_rule("atlas", "d1")
    with atlas.session() as session:
        session.execute(text("UPDATE contents SET rule_evaluation = true"))
        session.execute(text("UPDATE replicas SET accessed_at = now(), updated_at = now()"))
        session.execute(text("UPDATE dids SET accessed_at = now(), access_cnt = 7, updated_at = now()"))
        set_new_dids([{"scope": InternalScope("atlas"), "name": "d1"}], None, session=session)
    assert atlas.query("SELECT DISTINCT lock_cnt FROM replicas") == [(1,)]
    assert outbox(atlas) == []
    assert atlas.work() == 0


PASSING = [state for state in ReplicaState if state.name not in fields.STATES]


@pytest.mark.parametrize(
    "state", [*PASSING, ReplicaState.BAD, ReplicaState.TEMPORARY_UNAVAILABLE], ids=lambda state: str(state.name)
)
@pytest.mark.sample("COPYING", "TEMPORARY_UNAVAILABLE")
def test_a_replica_that_was_never_available_is_not_shared(atlas: PostgresInstance, state: ReplicaState) -> None:
    table: Table = models.RSEFileAssociation.__table__  # type: ignore[assignment]
    replica = Replica(Did("atlas", "f1"), Rse("atlas", "DISK"))
    with atlas.session() as session:
        session.execute(delete(table))
    atlas.add_files("atlas", ["f1"])
    with atlas.session() as session:
        session.execute(update(table).values(state=state))
    atlas.work()
    assert Did("atlas", "f1") in atlas.catalogue()
    assert replica not in atlas.catalogue()
    assert diff(atlas).differences == []
    with atlas.session() as session:
        session.execute(update(table).values(state=ReplicaState.AVAILABLE))
    atlas.work()
    assert replica in atlas.catalogue()
    assert not any(isinstance(key, Attribute) for key in atlas.catalogue())
