"""Tests that no writer of nsync keeps a row of Rucio while it waits for a lock (R7.3, ADR 49).

In each case a transaction of Rucio holds something that nsync needs. Once nsync has met that, the
transaction asks for all other rows, and must get them although nsync has not ended.
"""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from rucio.db.sqla.constants import DIDType
from sqlalchemy import Engine, event, text

from nsync.cli.main import user_text
from nsync.common.failpoints import watched
from nsync.core.namespace.keys import Did
from nsync.importing.writer.items import OpenDataValues
from nsync.rucio_access.host.schema_version import unknown_schema
from nsync.rucio_bridge.incoming import row_locks
from nsync.store.sql import lock_waits, transactions
from nsync.store.sql.transactions import StillLocked, retry_conflicts, writing
from tests.support.bridge.curating import set_meta
from tests.support.bridge.drift import diff
from tests.support.bridge.importing import EOS, ImportSite
from tests.support.databases.crossing import crossed, never_free_together
from tests.support.databases.instances import settle
from tests.support.waiting import wait_until

pytestmark = pytest.mark.postgres

FILES = [Did("atlas", f"d.f{number}") for number in range(4)]
TOUCH = "UPDATE dids SET access_cnt = 7 WHERE name = '{}'"


@pytest.fixture
def members(prepared_postgresql, tmp_path):
    """atlas has a dataset in a closed container, and cms has received it."""
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        atlas.add_files("atlas", [file.name for file in FILES])
        atlas.add_did("atlas", "d")
        atlas.attach("atlas", "d", [file.names for file in FILES[:3]])
        atlas.add_did("atlas", "record", DIDType.CONTAINER)
        atlas.attach("atlas", "record", [("atlas", "d")])
        atlas.set_open("atlas", "record", False)
        settle([atlas, cms])
        yield atlas, cms


def send(atlas, cms):
    atlas.work()
    cms.fetch(atlas)


def correct(atlas, cms, *files):
    """Sends one changeset for each file."""
    for file in files:
        set_meta(atlas, file, {"project": "new"})
        send(atlas, cms)


def corrected(cms):
    return {name for (name,) in cms.query("SELECT name FROM dids WHERE project = 'new'")}


# ---- the node

HELD = {
    "the closed container above": TOUCH.format("record"),
    "the file that a foreign key names": "SELECT FROM dids WHERE name = 'd.f3' FOR UPDATE",
    "the same unique key": (
        "INSERT INTO contents (scope, name, child_scope, child_name, did_type, child_type, created_at, updated_at)"
        " VALUES ('atlas', 'd', 'atlas', 'd.f3', 'D', 'F', now(), now())"
    ),
    "a table of Rucio": "LOCK TABLE messages",
}


@pytest.mark.parametrize("held", HELD)
def test_a_changeset_gives_way(members, held):
    atlas, cms = members
    atlas.attach("atlas", "d", [FILES[3].names])
    send(atlas, cms)
    with crossed(cms, HELD[held]):
        cms.work()
    assert cms.query("SELECT length FROM dids WHERE name = 'record'") == [(4,)]
    assert diff(cms).differences == []
    assert cms.parked() == {}


@pytest.mark.parametrize("is_together", [True, False], ids=["as a net result", "one after the other"])
def test_a_changeset_does_not_wait_with_the_rows_of_the_one_before(members, monkeypatch, untimed_turns, is_together):
    atlas, cms = members
    correct(atlas, cms, *FILES[:2])
    if not is_together:
        monkeypatch.setattr(cms.bridge._applier, "apply_together", lambda *_: [])
    with crossed(cms, TOUCH.format("d.f1")):
        cms.work()
    assert corrected(cms) == {"d.f0", "d.f1"}


def test_a_changeset_waits_only_once_for_a_table_whose_index_is_being_made(members, monkeypatch):
    """During each such wait, PostgreSQL would end a migration that asks for the whole table."""
    atlas, cms = members
    atlas.attach("atlas", "d", [FILES[3].names])
    send(atlas, cms)
    monkeypatch.setattr(lock_waits, "LONG_WAIT_S", 15)
    failed = []

    def note(context):
        failed.append(context.statement)

    with ThreadPoolExecutor(1) as thread:
        with cms.engine.begin() as migration:
            migration.exec_driver_sql("CREATE INDEX newer ON contents (created_at)")
            event.listen(Engine, "handle_error", note)
            try:
                working = thread.submit(cms.work)
                wait_until(lambda: len(failed) >= 4, "some tries")
            finally:
                event.remove(Engine, "handle_error", note)
            migration.exec_driver_sql("DROP INDEX newer")
        working.result()
    assert set(failed[1:]) == {lock_waits.NO_MIGRATION}
    assert cms.query("SELECT length FROM dids WHERE name = 'record'") == [(4,)]


def test_rows_that_are_known_before_cost_no_second_try(members):
    atlas, cms = members
    atlas.attach("atlas", "d", [FILES[3].names])
    send(atlas, cms)
    passed = []
    with crossed(cms, f"{TOUCH.format('record')}; {HELD['the file that a foreign key names']}"), watched(passed.append):
        cms.work()
    assert passed.count("apply-state-moved") == 1


def test_a_changeset_that_waits_for_a_row_lets_a_migration_have_the_tables_that_it_has_read(members):
    atlas, cms = members
    atlas.detach("atlas", "d", [FILES[0].names])
    send(atlas, cms)
    with crossed(cms, "SELECT FROM contents FOR UPDATE", then="LOCK TABLE dids, contents, rules, replicas, rses"):
        cms.work()
    assert cms.children("atlas", "d") == {"d.f1", "d.f2"}


@pytest.mark.long
@pytest.mark.parametrize(
    ("take", "keeps_table"),
    [(TOUCH, False), ("SELECT FROM dids WHERE name = '{0}' FOR UPDATE; " + TOUCH.format("{0}"), True)],
    ids=["users who write", "users who lock first"],
)
def test_a_changeset_whose_rows_are_never_free_together_arrives(members, caplog, take, keeps_table):
    atlas, cms = members
    atlas.edit("UPDATE dids SET project = 'new' WHERE did_type = 'F'")
    send(atlas, cms)
    strong = "SELECT 1 FROM pg_locks WHERE relation = 'dids'::regclass AND mode IN ('ShareLock', 'ExclusiveLock')"
    while_writing = []

    def look(point):
        if point == "rows-dids":
            while_writing.extend(cms.query(f"{strong} AND locktype = 'relation'"))

    with never_free_together(cms, take), watched(look):
        cms.work()
        assert cms.parked()
        assert "Rucio's writes to dids wait" not in caplog.text
        wait_until(lambda: cms.bridge.retry_parked(cms.now_ms).unparked, "a retry")
    assert len(corrected(cms)) == len(FILES)
    assert "Rucio's writes to dids wait" in caplog.text
    assert bool(while_writing) == keeps_table


@pytest.mark.long
@pytest.mark.parametrize("is_large", [False, True])
def test_the_time_to_lock_many_rows_is_no_wait(members, monkeypatch, is_large):
    """A large changeset is not even parked, since that would delay all others for longer."""
    atlas, cms = members
    atlas.edit("UPDATE dids SET project = 'new' WHERE did_type = 'F'")
    send(atlas, cms)
    try_all, spent_s = row_locks.try_all, []

    def slowly(*arguments, **named):
        spent_s.append(2 * lock_waits.LONG_WAIT_S)
        return try_all(*arguments, **named)

    clock = SimpleNamespace(sleep=time.sleep, monotonic=lambda: time.monotonic() + sum(spent_s))
    monkeypatch.setattr(row_locks, "time", clock)
    monkeypatch.setattr(row_locks, "try_all", slowly)
    monkeypatch.setattr(row_locks, "IMPATIENT_S", 0)
    if is_large:
        monkeypatch.setattr(row_locks, "LARGE_FACTS_MIN", len(FILES))
    with never_free_together(cms, TOUCH):
        cms.work()
        assert bool(cms.parked()) != is_large
        wait_until(lambda: is_large or cms.bridge.retry_parked(cms.now_ms).unparked, "a retry")
    assert len(corrected(cms)) == len(FILES)


def test_one_long_transaction_is_no_reason_to_lock_a_table(members, monkeypatch, caplog):
    atlas, cms = members
    monkeypatch.setattr(lock_waits, "LONG_WAIT_S", 0.2)
    correct(atlas, cms, FILES[0])
    for attempt in (cms.work, lambda: cms.bridge.retry_parked(cms.now_ms)):
        with cms.engine.connect() as user:
            user.execute(text(TOUCH.format("d.f0")))
            attempt()
        assert cms.parked().keys() == {FILES[0]}
    assert "never free together" not in caplog.text


# ---- the other writers


def test_a_command_gives_way(members):
    _, cms = members
    cms.edit("UPDATE dids SET project = 'drift' WHERE scope = 'atlas'", "DELETE FROM replicas WHERE name = 'd.f3'")
    with crossed(cms, "LOCK TABLE updated_rse_counters"):
        cms.bridge.repair_drift(None, cms.now_ms)
    assert diff(cms).differences == []


def test_an_import_gives_way(members):
    site = ImportSite(*members, "atlas.imported")
    site.importer().storage([EOS])
    site.write(site.dataset("e", "f", "g"))
    with crossed(site.home, "SELECT FROM replicas WHERE name = 'g' FOR UPDATE"):
        assert site.write(site.dataset("e", "f", metadata={"project": "new"})) == ["changed"]
    assert site.home.children(site.scope, "e") == {"f"}


def test_an_import_that_holds_rows_does_not_queue_for_the_write_lock(members):
    site, draft = ImportSite(*members, "atlas.imported"), OpenDataValues(None)
    site.importer().storage([EOS])
    site.write(site.dataset("e", "f", opendata=draft))
    with ThreadPoolExecutor(1) as thread:
        with writing(site.home.engine):
            importing = thread.submit(site.write, site.dataset("e", site.file("f", bytes=11), opendata=draft))
            polling = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
            wait_until(lambda: site.home.query(polling), "the import asks for the lock")
            assert site.home.query("SELECT * FROM pg_locks WHERE NOT granted") == []
        assert importing.result() == ["changed"]


@pytest.mark.parametrize("begin", ["writing", "writing_rucio", "importing"])
def test_a_writer_that_gives_up_says_why(members, begin):
    _, cms = members

    def write():
        with getattr(cms.bridge.database, begin)() as tx:
            tx.connection.execute(text(TOUCH.format("d")))

    with cms.engine.connect() as user, pytest.raises(StillLocked) as raised:
        user.execute(text(TOUCH.format("d")))
        retry_conflicts(write, patience_s=0.05)
    assert re.search("dids.*changed nothing.*pg_stat_activity", user_text(raised.value))


@pytest.mark.parametrize(("held", "waits_longer"), [("LOCK TABLE dids", True), (TOUCH.format("d"), False)])
def test_only_work_that_is_lost_over_no_row_lets_a_writer_wait_longer(members, monkeypatch, held, waits_longer):
    _, cms = members
    monkeypatch.setattr(lock_waits, "WAIT_SHARE", 1)
    limits = []

    def write():
        with cms.bridge.database.writing_rucio(snapshot=False) as tx:
            limits.append(tx.connection.exec_driver_sql("SHOW lock_timeout").scalar())
            if len(limits) == 1:
                time.sleep(0.02)
                tx.connection.execute(text(TOUCH.format("d")))

    with cms.engine.connect() as user:
        user.execute(text(held))
        retry_conflicts(write)
    assert limits[0] == "5ms"
    assert (limits[1] != "5ms") == waits_longer


def test_the_long_wait_for_the_write_lock_is_not_repeated(members, monkeypatch):
    _, cms = members
    monkeypatch.setattr(transactions, "WRITE_LOCK_WAIT_S_MAX", 0.05)
    monkeypatch.setattr(lock_waits.Tries, "pause", lambda *_: pytest.fail("it tries again"))
    with writing(cms.engine), pytest.raises(StillLocked, match="lock timeout"):
        cms.bridge.rebuild(cms.now_ms)


# ---- tables

_LOCKED_TABLES = """
    SELECT DISTINCT c.relname FROM pg_locks l JOIN pg_class c ON c.oid = l.relation AND c.relkind = 'r'
    WHERE l.pid = pg_backend_pid() AND c.relname !~ '^(nsync|pg)_'"""


def test_the_check_of_the_schema_locks_no_table(members):
    _, cms = members
    with cms.engine.connect() as migration, cms.bridge.database.reading() as tx:
        migration.execute(text("ALTER TABLE replicas ADD COLUMN checksum jsonb"))
        assert unknown_schema(tx.connection) is None
        assert tx.connection.exec_driver_sql(_LOCKED_TABLES).all() == []


def test_a_changeset_locks_only_the_tables_that_it_uses(members):
    atlas, cms = members
    correct(atlas, cms, FILES[0])
    locked = set()

    def note(connection):
        locked.update(name for (name,) in connection.connection.driver_connection.execute(_LOCKED_TABLES))

    event.listen(cms.engine, "commit", note)
    cms.work()
    assert "dids" in locked
    assert locked.isdisjoint({"requests", "sources", "locks", "bad_replicas"})
