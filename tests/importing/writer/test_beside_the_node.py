"""Tests that no import, dry run or preview keeps a suspension of other data waiting (R7.3).

Each is paused at the end of each of its transactions, where it holds all the locks that it takes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count

import pytest
from rucio.db.sqla.constants import OpenDataDIDState
from sqlalchemy import event
from sqlalchemy.exc import DBAPIError

from nsync.common import failpoints
from nsync.core.namespace import fields
from nsync.importing.writer.items import ImportedRse, OpenDataValues
from nsync.rucio_bridge.incoming.materialise import IN_USE
from nsync.rucio_bridge.node.dry_run import dry_run
from nsync.store.sql import giving_way, lock_waits, transactions
from nsync.store.sql.transactions import writing
from tests.support.bridge.importing import HTTPS, ImportSite
from tests.support.bridge.parking import batches, left_by_a_pilot
from tests.support.databases.instances import Instance, settle
from tests.support.plugins.repetitions import sampled
from tests.support.waiting import wait_until

pytestmark = pytest.mark.postgres

DRAFT = OpenDataValues(None)
_NUMBERS = count()
_WAITING = "SELECT 1 FROM pg_locks WHERE NOT granted AND relation = 'nsync_kept'::regclass"


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets a writer that would wait for the paused command fail soon."""
    monkeypatch.setattr(transactions, "WRITE_LOCK_WAIT_S_MAX", 2)
    monkeypatch.setattr(lock_waits, "LONG_WAIT_S", 0)


@contextmanager
def paused(at: Instance, meanwhile: Callable[[], None]) -> Iterator[None]:
    """Calls `meanwhile` when an import has written its rows, and before any transaction that has
    written is rolled back."""
    is_paused, pauses = False, 0

    def pause() -> None:
        nonlocal is_paused, pauses
        if not is_paused:
            is_paused, pauses = True, pauses + 1
            meanwhile()
            is_paused = False

    def at_rollback(connection) -> None:
        driver = connection.connection.driver_connection
        if not is_paused and driver.execute("SELECT pg_current_xact_id_if_assigned()").fetchone()[0] is not None:
            pause()

    event.listen(at.engine, "rollback", at_rollback)
    try:
        with failpoints.watched(lambda name: pause() if name == "import-written" else None):
            yield
    finally:
        event.remove(at.engine, "rollback", at_rollback)
    assert pauses, "the command has written nothing"


def suspension_arrives(home: Instance, peer: Instance) -> None:
    """Starts the node of `home` anew, publishes other data there, and suspends them."""
    scope = f"{home.name}.other{next(_NUMBERS)}"
    home.add_scope(scope)
    home.publish_dataset(scope, "d", files=1)
    for one in (home, peer):
        one.bridge.map_scopes({})
        one.bridge.share([])
    for state in (OpenDataDIDState.PUBLIC, OpenDataDIDState.SUSPENDED):
        home.set_open_data(scope, "d", state=state)
        home.bridge.work(home.now_ms)
        peer.fetch(home)
        while not peer.bridge.work(peer.now_ms).idle:
            pass
        assert peer.query("SELECT state FROM dids_opendata WHERE scope = :scope", scope=scope) == [(state.value,)]


def both_ways(site: ImportSite) -> None:
    suspension_arrives(site.home, site.peer)
    suspension_arrives(site.peer, site.home)


def new_rse(site: ImportSite, **options: bool) -> None:
    rse = ImportedRse(f"NEW{next(_NUMBERS)}", (HTTPS._replace(hostname=f"{site.scope}.example.org"),))
    site.importer(**options).write([site.dataset("new", site.file("n", rse=rse.name))], [rse])


def changed(site: ImportSite, **options: bool) -> None:
    site.importer(**options).write([site.dataset("d", "f", "h", metadata={"project": "new"})])


def corrected(site: ImportSite, **options: bool) -> None:
    (outcome,) = site.importer(**options).write([site.dataset("draft", site.file("x", bytes=11), opendata=DRAFT)])
    assert outcome.changes == ("1 file corrected",)


def removed(site: ImportSite, **options: bool) -> None:
    site.importer(**options).remove([site.did("d")])


@pytest.mark.parametrize("is_dry", [False, True])
@pytest.mark.parametrize("run", sampled([removed], [new_rse, changed, corrected, removed]))
def test_a_suspension_does_not_wait_for_a_paused_import(site: ImportSite, run, is_dry: bool) -> None:
    site.write(site.dataset("d", "f", "g"), site.dataset("draft", "x", opendata=DRAFT))
    site.settle()
    site.write(site.dataset("d", "f", "g", "i"))  # the node publishes these rows while the import has them
    with paused(site.home, lambda: both_ways(site)):
        run(site, dry_run=is_dry)
    site.home.bridge.retry_parked(site.home.now_ms)
    site.settle()
    assert not site.home.parked()
    assert site.shared_rows(site.peer)["contents"] <= site.shared_rows(site.home)["contents"]


def test_a_file_that_is_shared_during_its_correction_keeps_its_content(site: ImportSite) -> None:
    site.write(site.dataset("d", "f"))
    with failpoints.watched(lambda name: site.home.work() if name == "import-written" else None):
        assert site.write(site.dataset("d", site.file("f", bytes=11))) == ["refused content"]
    site.settle()
    assert site.column(site.peer, "dids", "bytes") == site.column(site.home, "dids", "bytes") == {"d": 10, "f": 10}


def attaches_what_the_import_removes(site: ImportSite, scope: str) -> Callable[[], object]:
    site.peer.add_did(scope, "list")
    site.peer.attach(scope, "list", [(site.scope, "f")])
    site.peer.set_open(scope, "list", False)
    site.peer.add_open_data(scope, "list")
    site.peer.set_open_data(scope, "list", state=OpenDataDIDState.PUBLIC)
    return lambda: removed(site, dry_run=True)


def takes_the_same_doi(site: ImportSite, scope: str) -> Callable[[], object]:
    site.peer.publish_dataset(scope, "list", doi=f"10.5072/{scope}")
    values = OpenDataValues(fields.PUBLIC, doi=f"10.5072/{scope}")
    return lambda: site.importer(dry_run=True).write([site.dataset("e", "j", opendata=values)])


@pytest.mark.long
@pytest.mark.parametrize("collide", [attaches_what_the_import_removes, takes_the_same_doi])
def test_a_changeset_that_needs_the_rows_of_an_import_does_not_hold_up_its_log(site: ImportSite, collide) -> None:
    site.write(site.dataset("d", "f"))
    site.settle()
    site.peer.add_scope(scope := site.scope.replace("atlas", "cms"))
    run = collide(site, scope)
    site.peer.work()
    with paused(site.home, lambda: both_ways(site)):
        run()
    open_data = "SELECT name FROM dids_opendata WHERE scope = :scope"
    assert IN_USE.text in site.home.parked().values()
    assert not site.home.query(open_data, scope=scope)
    site.home.bridge.retry_parked(site.home.now_ms)
    assert not site.home.parked()
    assert site.home.query(open_data, scope=scope) == [("list",)]
    site.settle()


def test_a_suspension_does_not_wait_for_the_preview_of_a_parked_batch(site: ImportSite) -> None:
    scope = site.scope.replace("atlas", "cms")
    site.peer.add_scope(scope)
    site.peer.publish_dataset(scope, "first")
    site.settle()
    site.home.add_files(scope, ["d.f0"], size=7)
    left_by_a_pilot(site.home, "d.f0")
    site.peer.publish_dataset(scope, "d")
    settle(site[:2])
    (batch,) = batches(site.home)
    with paused(site.home, lambda: both_ways(site)):
        assert site.home.bridge.preview_accept(batch, site.home.now_ms).written
    site.home.delete_replicas(scope, ["d.f0"])
    site.home.bridge.retry_parked(site.home.now_ms)
    assert not site.home.parked()


def take_the_lock(at: Instance) -> None:
    with writing(at.engine):
        pass


def test_the_dry_run_of_a_node_ends_when_a_writer_waits(site: ImportSite, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transactions, "WRITE_LOCK_WAIT_S_MAX", 60)
    monkeypatch.setattr(giving_way, "LOOK_EVERY_S", 0)
    site.write(site.dataset("d", "f", "g"))
    reached, writers = [], []

    def at_point(name: str) -> None:
        reached.append(name)
        if name == "publish-drained":
            writers.append(pool.submit(take_the_lock, site.home))
            wait_until(lambda: site.home.query(_WAITING), lambda: "a writer that waits")

    with ThreadPoolExecutor(1) as pool, failpoints.watched(at_point):
        found = dry_run(site.home.bridge, [], {}, site.home.now_ms)
    assert [writer.result() for writer in writers] == [None]
    assert not found.is_all
    assert not found.published
    assert "publish-logged" not in reached
    site.settle()
    assert site.peer.names(site.scope) == {"d", "f", "g"}


def test_the_dry_run_of_a_node_that_is_stopped_loses_the_lock(site: ImportSite, monkeypatch) -> None:
    monkeypatch.setattr(transactions, "WRITE_LOCK_WAIT_S_MAX", 60)
    monkeypatch.setattr(transactions, "IDLE_TRANSACTION_S_MAX", 3600)
    monkeypatch.setattr(giving_way, "IDLE_S_MAX", 1)
    site.write(site.dataset("d", "f"))
    with (
        failpoints.watched(lambda name: take_the_lock(site.home) if name == "publish-drained" else None),
        pytest.raises(DBAPIError, match=r"idle-in-transaction|closed|lost"),
    ):
        dry_run(site.home.bridge, [], {}, site.home.now_ms)
    site.settle()
