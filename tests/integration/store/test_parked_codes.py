"""Tests of the codes of parked facts: what released nodes have stored, and what peers are told."""

import pytest
from alembic import command
from sqlalchemy import create_engine, select, text
from sqlalchemy.orm import Session

from nsync.core.namespace.keys import Did
from nsync.monitoring.checks.waiting import who_can_unpark
from nsync.rucio_bridge import parked
from nsync.store import migrations, schema
from nsync.store.parked_codes import POLICIES, BatchKind, Reason, ReasonCode, code_from_peer

DID = Did("cms", "d1")
KINDS = {
    "cms 1-2": "whole",
    "x": "whole",
    "cms 1-2 rest": "partial",
    "cms RSE LEFT rest": "partial",
    "cms RSE LEFT": "whole",
    "cms 1-2 left": "kept",
    "hidden: cms:d1 rest": "hidden",
}
# The texts begin and end as in the commits 8686c51, f882d60 and 7a2bc27c.
CODES = {
    "waits for cms:d1, which came with it": "waits",
    "the operator hides it here; 'nsync did unhide' shows it again": "hidden",
    "Rucio refused the rows: value too long": "error",
    "an unexpected error ended the writing of the rows: KeyError: 1; please report it": "error",
    "name 'ß%' is wrong; its home must rename it, or the schema here must allow it": "bad-name",
    "name 'ß' is wrong; its home must publish it under another name, or the schema here must allow it": "bad-name",
    "cms:d1: 'a; else b' is too long; its home must change it": "bad-value",
    "RSE DISK of cms has a wrong port; cms must change it": "bad-value",
    "path '../a' does not lie below its RSE's prefix; its instance must correct the replica": "bad-value",
    "RSE DISK of cms reaches storage here; else cms must change it": "own-storage",
    "scope 'c' is wrong; the schema here must allow it, or show it under another name: '…' in rucio.cfg": "local",
    "DOI 10.1/a is cms:d1 in the shared namespace, and belongs to user:x here; give user:x another DOI": "local",
    "Rucio was using the rows; the node writes them within a minute": "local",
    "": "local",
}


@pytest.fixture
def engine(store_url):
    engine = create_engine(store_url)
    yield engine
    engine.dispose()


@pytest.fixture
def session(engine):
    migrations.upgrade(engine)
    with Session(engine) as session:
        yield session


def run_printed_upgrade(engine):
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        script, driver = migrations.upgrade_sql(connection), connection.connection.driver_connection
        if engine.name == "sqlite":
            driver.executescript(script)
        else:
            driver.execute(script)


@pytest.mark.parametrize("upgrade", [migrations.upgrade, run_printed_upgrade])
@pytest.mark.parametrize("revision", ["0001", "0006"])
def test_the_rows_of_a_release_get_their_codes_and_keep_their_texts(engine, revision, upgrade):
    rows = [{"key": (batch + why).encode(), "batch": batch, "why": why} for batch in KINDS for why in CODES]
    columns = "nsync_parked (key, batch, reason, is_cause, since_ms, had_row)"
    with engine.begin() as connection:
        command.upgrade(migrations._config(connection), revision)
        connection.execute(text(f"INSERT INTO {columns} VALUES (:key, :batch, :why, true, 1, false)"), rows)
    upgrade(engine)
    with engine.connect() as connection:
        found = connection.execute(select(schema.parked)).all()
        assert migrations.current(connection) == migrations.newest()
    assert {(row.batch, BatchKind(row.kind).value) for row in found} == KINDS.items()
    assert {(row.reason, ReasonCode(row.code).value) for row in found} == CODES.items()


def test_the_code_decides_what_peers_are_told_and_not_the_wording(session):
    for code in ReasonCode:
        parked.park(session, parked.Batch("cms 1-2"), [DID], {DID: Reason(code, "a secret must change it")}, 1)
        told = parked.newest_cause(session.connection()).reason_for_peers
        assert ("secret" in told) == (code.value in ("error", "bad-value", "bad-name", "own-storage"))


def test_the_kind_decides_how_a_batch_waits_and_not_its_name(session):
    batch = parked.Batch("hidden: what is left")
    parked.park(session, batch, [DID], {DID: Reason(ReasonCode.LOCAL, "no room")}, 1)
    assert parked.batches(session) == [batch] and not list(parked.kept(session)) and not parked.hides_any(session)
    assert parked.accept(session, batch.name) == 1
    assert parked.batches(session) == [batch.as_kind(BatchKind.PARTIAL)]


@pytest.mark.parametrize("sent_code", ["", "of-a-later-release"])
def test_a_peer_without_a_known_code_is_understood_by_its_text(sent_code):
    for reason, code in CODES.items():
        found = code_from_peer(sent_code, reason)
        assert who_can_unpark("cms 1-2", found, "atlas") == who_can_unpark("cms 1-2", ReasonCode(code), "atlas")


def test_the_code_of_a_peer_counts_also_if_its_text_was_cut():
    assert POLICIES[code_from_peer("bad-value", "cms:d1: the value is")].author_acts
