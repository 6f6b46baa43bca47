"""Tests of capture on PostgreSQL: each change of Rucio is captured once and wakes the node.

What the bridge itself writes is not captured.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from rucio.db.sqla.constants import OpenDataDIDState
from sqlalchemy import text

from nsync.common.clocks import wait_for_event
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.capture import audit, triggers
from nsync.rucio_bridge.capture.outbox_watch import LOOK_S
from nsync.rucio_bridge.incoming.materialise import Materialise
from nsync.rucio_bridge.node.dry_run import dry_run
from nsync.rucio_bridge.outgoing.drain import Drain
from nsync.rucio_bridge.outgoing.new_files import NewFiles
from nsync.store.parked_codes import ReasonCode
from nsync.store.sql.transactions import writing
from tests.support.bridge.outbox import LONG_S, atlas, in_thread, outbox, watched
from tests.support.bridge.parking import accept
from tests.support.bridge.scope_map import check_mapped_scope
from tests.support.databases.instances import Instance, settle
from tests.support.databases.killed_processes import at, failpoint
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.waiting import until

__all__ = ["atlas"]  # a fixture


pytestmark = pytest.mark.postgres

END_OTHERS = (
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database() AND pid <>"
    " pg_backend_pid()"
)


@pytest.fixture
def cms(template_database: Path, tmp_path: Path) -> Iterator[Instance]:
    made = Instance(template_database, tmp_path, "cms", ["cms"], durable=False)
    made.add_scope("cms")
    yield made
    made.close()


# ---- capture


def test_what_users_do_is_captured_and_published(atlas: PostgresInstance) -> None:
    atlas.publish_dataset("atlas", "d1", doi="10.5072/D1")
    captured = {(kind, a, b) for kind, a, b, *_ in outbox(atlas)}
    assert captured >= {
        ("did", "atlas", "d1"),
        ("did", "atlas", "d1.f0"),
        ("replica", "atlas", "d1.f0"),
        ("attachment", "atlas", "d1"),
    }
    assert atlas.work() == 1
    assert outbox(atlas) == []
    rows = atlas.rows()
    assert {row[1] for row in rows["dids"]} == {"d1", "d1.f0", "d1.f1", "d1.f2"}
    assert len(rows["replicas"]) == 3
    atlas.set_open_data("atlas", "d1", state=OpenDataDIDState.SUSPENDED)
    assert outbox(atlas) == [("did", "atlas", "d1", None, None)]
    assert atlas.work() == 1
    assert atlas.work() == 0


def test_an_update_that_says_nothing_and_what_is_not_shared_are_not_captured(atlas: PostgresInstance) -> None:
    atlas.add_did("atlas", "d1")
    atlas.add_scope("private")
    atlas.add_did("private", "d1")
    assert atlas.work() == 1
    with atlas.engine.begin() as connection:
        assert connection.execute(text("UPDATE dids SET updated_at = now()")).rowcount == 2
    assert outbox(atlas) == []


def test_what_changed_while_data_became_public_is_published_too(atlas: PostgresInstance) -> None:
    """In a scope that is not shared, triggers report changes of a DID only after the catalogue
    shows it."""
    atlas.add_scope("atlas.open")
    atlas.publish_dataset("atlas.open", "d1")
    with atlas.engine.begin() as slow:
        slow.execute(text("UPDATE dids SET project = 'late' WHERE name = 'd1.f0'"))
        assert atlas.work() == 1
        with atlas.engine.begin() as quick:
            quick.execute(text("UPDATE dids SET project = 'shown' WHERE name = 'd1.f1'"))
        assert atlas.work() == 1
        assert ("project", "late") not in atlas.catalogue()[Did("atlas.open", "d1.f0")].meta  # type: ignore[union-attr]
    assert atlas.work() == 1
    assert atlas.work() == 0
    found = atlas.catalogue()
    assert [found[Did("atlas.open", f"d1.f{n}")].meta for n in (0, 1, 2)] == [  # type: ignore[union-attr]
        (("project", "late"),),
        (("project", "shown"),),
        (),
    ]
    assert atlas.query("SELECT reason FROM nsync_audit") == []


def test_what_becomes_public_while_an_audit_waits_is_audited_together(atlas: PostgresInstance) -> None:
    """With one audit a step, they would pile up at a site that publishes all the time."""
    atlas.add_scope("atlas.open")
    dids = [Did("atlas.open", f"d{number}") for number in range(5)]
    with atlas.engine.begin() as slow:
        slow.execute(text("UPDATE accounts SET email = 'x' WHERE account = 'root'"))
        for did in dids:
            atlas.publish_dataset(*did[1:])
            atlas.work()
        with atlas.engine.connect() as connection:
            assert audit.waiting_roots(connection) == set(dids)
        slow.execute(text("UPDATE dids SET project = 'late' WHERE name = 'd4.f0'"))
    for step in (1, 2):
        atlas.bridge.work(atlas.now_ms + step * 1000)
    assert atlas.query("SELECT * FROM nsync_audit") == []
    assert atlas.catalogue()[Did("atlas.open", "d4.f0")].meta == (("project", "late"),)


def test_changesets_are_applied_while_an_audit_waits(atlas: PostgresInstance, cms: Instance) -> None:
    cms.add_did("cms", "d1")
    cms.work()
    atlas.fetch(cms)
    with writing(atlas.engine) as connection:
        audit.request(connection, "asked for by a test")
    with atlas.engine.begin() as slow:
        slow.execute(text("UPDATE accounts SET email = 'x' WHERE account = 'root'"))
        atlas.work()
        assert atlas.query("SELECT name FROM dids WHERE scope = 'cms'") == [("d1",)]
        assert dry_run(atlas.bridge, ["atlas"], {}, atlas.now_ms).is_all
        with atlas.engine.connect() as connection:
            (waits,) = audit.pending(connection)
        assert waits.startswith("asked for by a test: it waits for a transaction that is open in this database")
    atlas.work()
    assert atlas.query("SELECT * FROM nsync_audit") == []


def test_names_may_be_wider_in_one_table_than_in_another(atlas: PostgresInstance, cms: Instance) -> None:
    """A DBA can have changed the type of one column. The recursive queries of nsync must still
    work."""
    with atlas.engine.begin() as connection:
        connection.execute(text("ALTER TABLE dids ALTER COLUMN name TYPE VARCHAR(500)"))
    cms.publish_dataset("cms", "d1")
    cms.work()
    atlas.fetch(cms)
    atlas.work()
    assert atlas.query("SELECT length, bytes FROM dids WHERE scope = 'cms' AND name = 'd1'") == [(3, 30)]


@pytest.mark.parametrize("adler32", ["00000001", "00000002"])
def test_a_row_that_is_committed_beside_a_changeset_is_looked_at(
    adler32: str, atlas: PostgresInstance, cms: Instance
) -> None:
    """Rucio commits a file while the bridge applies a changeset with the same file. The transaction
    of the bridge cannot see the row, but cannot write its own row either. So it begins again, and
    finds out whether the file fits."""
    cms.add_did("cms", "d0")
    cms.work()
    atlas.fetch(cms)
    atlas.work()
    cms.publish_dataset("cms", "d1")
    cms.work()
    atlas.fetch(cms)
    made: list[None] = []

    def meanwhile() -> None:
        if not made:
            made.append(atlas.add_files("cms", ["d1.f1"], adler32=adler32))

    with at(atlas.engine, failpoint("apply-state-moved"), meanwhile):
        atlas.work()
    if adler32 == "00000001":
        assert atlas.parked() == {}
        assert atlas.query("SELECT count(*) FROM dids WHERE scope = 'cms'") == [(5,)]
    else:
        reasons = set(atlas.parked().values())
        assert any("00000002" in reason for reason in reasons)
        assert atlas.query("SELECT 1 FROM nsync_parked WHERE code = :code", code=ReasonCode.ERROR.value) == []


def test_what_the_bridge_writes_is_no_change_and_what_rucio_commits_meanwhile_is(atlas: PostgresInstance) -> None:
    atlas.add_did("atlas", "d1")
    atlas.work()
    with writing(atlas.engine) as connection, triggers.not_captured(connection):
        connection.execute(text("UPDATE dids SET bytes = 7 WHERE name = 'd1'"))
        atlas.add_did("atlas", "d2")  # by another connection
    assert outbox(atlas) == [("did", "atlas", "d2", None, None)]
    with writing(atlas.engine) as connection:
        with triggers.not_captured(connection):
            pass
        connection.execute(text("UPDATE dids SET bytes = 8 WHERE name = 'd1'"))
    assert outbox(atlas) == [("did", "atlas", "d1", None, None), ("did", "atlas", "d2", None, None)]


def test_a_change_that_commits_amid_a_drain_is_not_lost(
    atlas: PostgresInstance, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The late change has a smaller number in the outbox than what is published at this moment."""
    forget = Drain.forget

    def meanwhile(capture: Drain, until: int) -> None:
        late.commit()
        forget(capture, until)

    with atlas.engine.connect() as late:
        late.execute(text("INSERT INTO nsync_outbox (kind, a, b) VALUES ('did', 'atlas', 'late')"))
        atlas.add_did("atlas", "d1")
        monkeypatch.setattr(Drain, "forget", meanwhile)
        assert atlas.bridge.work(atlas.now_ms).published == 1
    assert outbox(atlas) == [("did", "atlas", "late", None, None)]


def test_a_transaction_that_commits_amid_a_drain_is_not_torn(
    atlas: PostgresInstance, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The bridge reads one of its rows for another reason. It publishes the transaction as a whole,
    now or later, and undoes no part of it."""
    captured = NewFiles.take_captured

    def meanwhile(new_files: NewFiles, *given: object) -> object:
        found = captured(new_files, *given)
        late.commit()
        return found

    atlas.add_did("atlas", "d1")
    assert atlas.work() == 1
    atlas.add_did("atlas", "d2")
    with atlas.engine.connect() as late:
        late.execute(text("UPDATE dids SET is_open = false WHERE name IN ('d1', 'd2')"))
        monkeypatch.setattr(NewFiles, "take_captured", meanwhile)
        published = [applied.changed for _ in range(2) for applied in atlas.bridge.work(atlas.now_ms).applied]
    assert published in ([2], [1, 2])
    assert outbox(atlas) == []
    assert set(atlas.query("SELECT name, is_open FROM dids")) == {("d1", False), ("d2", False)}


def test_what_rucio_changes_amid_an_application_is_not_overwritten(
    atlas: PostgresInstance, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The bridge is about to write a row that Rucio changes. It begins its transaction again, and
    publishes the change first."""
    run, begun = Materialise.run, []

    def meanwhile(self: Materialise, *arguments: Any) -> bool:
        begun.append(1)
        if len(begun) == 1:
            late.execute(text("UPDATE dids SET is_open = false WHERE name = 'd1'"))
            late.commit()
        return run(self, *arguments)

    atlas.add_did("atlas", "d1")
    with atlas.engine.connect() as late:
        monkeypatch.setattr(Materialise, "run", meanwhile)
        assert atlas.bridge.work(atlas.now_ms).published
        atlas.work()
    assert set(atlas.query("SELECT name, is_open FROM dids")) == {("d1", False)}
    assert outbox(atlas) == []


def test_triggers_are_removed_with_their_functions(atlas: PostgresInstance) -> None:
    with writing(atlas.engine) as connection:
        assert triggers.missing(connection) == []
        triggers.remove(connection)
        assert not triggers.installed(connection)
        assert len(triggers.missing(connection)) == len(triggers.wanted(connection)) > 40
    assert atlas.query("SELECT proname FROM pg_proc WHERE starts_with(proname, :prefix)", prefix=triggers.PREFIX) == []
    atlas.add_did("atlas", "d1")
    assert outbox(atlas) == []


def test_a_trigger_that_was_dropped_without_its_function_is_made_anew(atlas: PostgresInstance) -> None:
    name = f"{triggers.PREFIX}dids_insert"
    with writing(atlas.engine) as connection:
        connection.execute(text(f"DROP TRIGGER {name} ON dids"))
        assert triggers.missing(connection) == [name]
        assert triggers.outdated(connection) == []
    assert triggers.install_live(atlas.engine) == 1
    with writing(atlas.engine) as connection:
        assert triggers.missing(connection) == []
        connection.execute(text(f"DROP TRIGGER {name} ON dids"))
        triggers.remove(connection)
    assert atlas.query("SELECT proname FROM pg_proc WHERE starts_with(proname, :prefix)", prefix=triggers.PREFIX) == []


# ---- the watch of the outbox


def test_a_commit_of_rucio_wakes_on_postgresql(atlas: PostgresInstance) -> None:
    asyncio.run(_wakes(atlas))


async def _wakes(atlas: PostgresInstance) -> None:
    async with watched(atlas.engine) as news:
        assert not await wait_for_event(news, LONG_S)
        for name in ("d1", "d2", "d3"):
            await in_thread(lambda: atlas.add_did("atlas", name))  # noqa: B023
            assert await news.comes(), f"nobody was woken for {name}"
            await in_thread(atlas.work)
            await asyncio.sleep(2 * LOOK_S)
            news.clear()
        assert not await wait_for_event(news, LONG_S), "the work of the node does not wake it"


def test_a_watch_whose_connection_was_ended_looks_again(
    atlas: PostgresInstance, caplog: pytest.LogDrainFixture
) -> None:
    caplog.set_level("INFO", "nsync.rucio_bridge.capture.outbox_watch")
    asyncio.run(_killed(atlas))
    assert caplog.text.count("finds changes later") == 1
    assert "watches Rucio's tables again" in caplog.text


async def _killed(atlas: PostgresInstance) -> None:
    async with watched(atlas.engine) as news:
        assert not await wait_for_event(news, LONG_S)
        atlas.query(END_OTHERS)
        atlas.engine.dispose()
        await asyncio.sleep(LONG_S)
        await in_thread(lambda: atlas.add_did("atlas", "d1"))
        assert await news.comes()


def test_a_burst_wakes_some_five_times_a_second(atlas: PostgresInstance) -> None:
    asyncio.run(_burst(atlas))


async def _burst(atlas: PostgresInstance) -> None:
    """Users write until the node was woken ten times. Load can only make that take longer."""
    wake_ups, enough, began_s = 10, threading.Event(), time.monotonic()
    async with watched(atlas.engine) as news:
        with ThreadPoolExecutor(1) as users:
            writer = users.submit(_insert_until, atlas, enough)
            try:
                await until(lambda: writer.done() or outbox(atlas), "the burst has begun")
                for _ in range(wake_ups):
                    assert await news.comes(), "the node is woken as long as the burst lasts"
                    news.clear()
                assert time.monotonic() - began_s >= (wake_ups - 1) * LOOK_S
            finally:
                enough.set()
                writer.result()


def _insert_until(atlas: PostgresInstance, enough: threading.Event) -> None:
    while not enough.is_set():
        with atlas.engine.begin() as connection:
            connection.execute(text("INSERT INTO nsync_outbox (kind, a) VALUES ('scope', 'burst')"))


# ---- a scope under another name


def test_a_mapped_scope_is_shown_and_the_private_one_of_its_name_is_left_alone(
    atlas: PostgresInstance, template_database: Path, tmp_path: Path
) -> None:
    cms = Instance(template_database, tmp_path, "cms", ["cms"])
    check_mapped_scope(atlas, cms)
    cms.close()


# ---- a changeset without what does not fit


def test_what_is_accepted_partially_is_written_but_for_what_does_not_fit(
    atlas: PostgresInstance, cms: Instance
) -> None:
    settle([cms, atlas])
    atlas.add_files("cms", ["f1"], 7, "00000007")
    cms.add_files("cms", ["f1", "f2"])
    cms.add_did("cms", "d1")
    cms.attach("cms", "d1", [("cms", "f1"), ("cms", "f2")])
    settle([cms, atlas])
    ((batch,),) = atlas.query("SELECT DISTINCT batch FROM nsync_parked")
    accept(atlas, str(batch))
    assert atlas.query("SELECT child_name FROM contents WHERE scope = 'cms'") == [("f2",)]
    assert len(atlas.parked()) == 3
    assert not atlas.bridge.retry_parked(atlas.now_ms).unparked
    atlas.delete_replicas("cms", ["f1"])
    atlas.bridge.retry_parked(atlas.now_ms)
    assert atlas.parked() == {}
    assert atlas.rows().items() >= cms.rows().items()
