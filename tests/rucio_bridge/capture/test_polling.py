"""Tests of capture without triggers, on SQLite and PostgreSQL: polls find most changes, and audits
find the rest."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from rucio.common.types import InternalScope
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import insert, text, update

from nsync.common.clocks import wall_ms
from nsync.core.namespace.keys import Attachment, Did
from nsync.rucio_bridge.capture import audit, triggers
from nsync.rucio_bridge.capture import polling as polls
from nsync.store.sql.transactions import writing
from tests.support.databases.instances import ROOT, Instance
from tests.support.databases.polled import ask_for_audit, poll, published, stop_polling, work, work_with_audit
from tests.support.databases.prepared import Prepared, single_instance
from tests.support.fixed_keys import GRANTS
from tests.support.plugins.repetitions import seeds
from tests.support.scenarios.everything_once import EVERYTHING_ONCE
from tests.support.scenarios.histories import run_history, run_seed
from tests.support.scenarios.one_instance import acts
from tests.support.scenarios.steps import Story
from tests.support.scenarios.user_actions import do

OVERLAP_S = 60.0


@pytest.fixture(
    params=[pytest.param("sqlite", marks=pytest.mark.long), pytest.param("postgresql", marks=pytest.mark.postgres)]
)
def back_end(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def atlas(request: pytest.FixtureRequest, back_end: str, tmp_path: Path) -> Iterator[Instance]:
    """Provides an instance that polls. It shares its scope, where the dataset d1 has the file f1,
    and has published everything."""
    with single_instance(request, back_end, tmp_path) as instance:
        poll(instance, OVERLAP_S)
        instance.add_scope("atlas")
        instance.add_scope("private")
        instance.add_files("atlas", ["f1"])
        instance.add_did("atlas", "d1")
        instance.attach("atlas", "d1", [("atlas", "f1")])
        work(instance)
        assert {Did("atlas", "d1"), Did("atlas", "f1")} < instance.catalogue().keys()
        yield instance


def insert_late(instance: Instance, seconds: float, name: str) -> None:
    """Inserts a dataset whose row was stamped `seconds` ago. So it looks like the row of a
    transaction that took this long."""
    stamp = datetime.utcnow() - timedelta(seconds=seconds)
    with instance.session() as session:
        known: dict[str, Any] = {
            "account": ROOT,
            "did_type": DIDType.DATASET,
            "is_open": True,
            "created_at": stamp,
            "updated_at": stamp,
        }
        session.execute(
            insert(models.DataIdentifier.__table__).values(scope=InternalScope("atlas"), name=name, **known)
        )


# ---- what a poll finds


def test_what_users_do_is_found_and_published_once(atlas: Instance) -> None:
    atlas.publish_dataset("atlas", "d2", doi="10.5072/D2")
    assert published(work(atlas)) > 4
    found = atlas.catalogue()
    assert {
        Did("atlas", "d2"),
        Did("atlas", "d2.f0"),
        Attachment(Did("atlas", "d2"), Did("atlas", "d2.f0")),
    } < found.keys()
    assert found[Did("atlas", "d2")].opendata == "PUBLIC"
    assert found[Did("atlas", "d2")].doi == "10.5072/D2"  # type: ignore[union-attr]
    assert published(work(atlas)) == 0, "what is found again is not published again"
    atlas.set_open_data("atlas", "d2", state=OpenDataDIDState.SUSPENDED)
    assert published(work(atlas)) == 1
    with atlas.engine.connect() as connection:
        assert not triggers.installed(connection)


def test_what_is_not_shared_stays_here(atlas: Instance) -> None:
    atlas.add_did("private", "d1")
    assert published(work(atlas)) == 0
    assert Did("private", "d1") not in atlas.catalogue()
    atlas.add_open_data("private", "d1")
    assert published(work(atlas)) == 0


def test_a_slow_commit_within_the_overlap_is_published_by_the_poll(atlas: Instance) -> None:
    insert_late(atlas, OVERLAP_S / 2, "late")
    assert published(work(atlas)) == 1
    assert Did("atlas", "late") in atlas.catalogue()


def test_a_slower_commit_is_published_by_the_next_audit(atlas: Instance) -> None:
    insert_late(atlas, OVERLAP_S + 10, "late")
    assert published(work(atlas)) == 0
    assert published(work_with_audit(atlas)) == 1
    assert Did("atlas", "late") in atlas.catalogue()


@pytest.mark.postgres
@pytest.mark.parametrize("back_end", ["postgresql"])
def test_a_transaction_that_stays_open_while_others_are_polled(atlas: Instance) -> None:
    """The transaction lasts longer than the overlap. The poll misses its change, and an audit finds
    it, even if the audit was requested before the commit."""
    poll(atlas, 0.0)
    with atlas.sessions.begin() as slow:
        slow.execute(
            update(models.DataIdentifier.__table__).where(models.DataIdentifier.name == "d1").values(is_open=False)
        )
        atlas.add_did("atlas", "d2")
        assert published(work(atlas)) == 1
        work_with_audit(atlas)
    assert published(work(atlas)) == 1, "the audit has waited for the transaction"
    assert atlas.catalogue()[Did("atlas", "d1")].closed  # type: ignore[union-attr]


@pytest.mark.postgres
@pytest.mark.parametrize("back_end", ["postgresql"])
def test_a_transaction_that_commits_within_the_overlap(atlas: Instance) -> None:
    with atlas.sessions.begin() as slow:
        slow.execute(
            update(models.DataIdentifier.__table__).where(models.DataIdentifier.name == "d1").values(is_open=False)
        )
        atlas.add_did("atlas", "d2")
        assert published(work(atlas)) == 1
    assert published(work(atlas)) == 1
    assert atlas.catalogue()[Did("atlas", "d1")].closed  # type: ignore[union-attr]


def test_what_is_deleted_is_found_by_an_audit(atlas: Instance) -> None:
    atlas.detach("atlas", "d1", [("atlas", "f1")])
    assert published(work(atlas)) == 0
    assert published(work_with_audit(atlas)) == 1
    assert Attachment(Did("atlas", "d1"), Did("atlas", "f1")) not in atlas.catalogue()


def test_audits_come_by_themselves(atlas: Instance) -> None:
    poll(atlas, OVERLAP_S, audit_interval_s=3600)
    atlas.detach("atlas", "d1", [("atlas", "f1")])
    assert published(work(atlas)) == 0
    assert published(work(atlas, later_s=3600)) == 1


def test_only_an_audit_with_a_cause_is_work_that_waits(atlas: Instance) -> None:
    """Otherwise `nsync status` and `nsync copies` would exit with 3 once a day."""
    atlas.add_files("atlas", [f"g{number}" for number in range(10)])
    work(atlas)

    def waiting() -> tuple[int, bool]:
        with atlas.engine.connect() as connection:
            return len(audit.pending(connection)), audit.waiting_roots(connection) is None

    with writing(atlas.engine) as connection:
        audit.request(connection, audit.PERIODIC)
    assert waiting() == (0, False)

    with writing(atlas.engine) as connection:
        audit.request(connection, audit.GRANTED, "atlas")
    with atlas.bridge.database.writing() as tx:
        assert audit.fill_outbox(tx, wall_ms(), 2, ())
    assert waiting() == (1, True)
    work(atlas)
    assert waiting() == (0, False)


# ---- a poll in parts


def test_a_sweep_goes_on_where_it_was(atlas: Instance, monkeypatch: pytest.MonkeyPatch) -> None:
    """Many changed rows are read in parts, and each part is one changeset. A node that starts again
    goes on with the next part. Nothing is left out or published twice."""
    monkeypatch.setattr(polls, "ROWS_MAX", 7)
    atlas.add_files("atlas", [f"g{i:02d}" for i in range(40)])
    first = atlas.bridge.work(wall_ms())
    assert first.published
    assert not first.idle
    poll(atlas, OVERLAP_S)
    done = work(atlas)
    assert len([worked for worked in done if worked.published]) > 3
    assert {Did("atlas", f"g{i:02d}") for i in range(40)} < atlas.catalogue().keys()
    assert published(work(atlas)) == 0


def test_rows_of_one_stamp_are_not_divided(atlas: Instance, monkeypatch: pytest.MonkeyPatch) -> None:
    """A bulk load by SQL can give the same stamp to more rows than a part usually has."""
    atlas.add_files("atlas", [f"g{i:02d}" for i in range(30)])
    with atlas.session() as session:
        session.execute(text("UPDATE dids SET updated_at = (SELECT max(updated_at) FROM dids)"))
    monkeypatch.setattr(polls, "ROWS_MAX", 7)
    work(atlas)
    assert {Did("atlas", f"g{i:02d}") for i in range(30)} < atlas.catalogue().keys()


def test_what_is_rolled_back_is_swept_again(atlas: Instance, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the transaction of the bridge fails, the next poll finds the same rows."""
    poll(atlas, 0.0)
    work(atlas)
    atlas.add_did("atlas", "d2")

    def fails(*_: object, **__: object) -> object:
        raise RuntimeError("planted")

    with monkeypatch.context() as planted:
        planted.setattr(atlas.bridge.publisher, "audit", fails)
        with pytest.raises(RuntimeError, match="planted"):
            atlas.bridge.work(wall_ms())
    assert published(work(atlas)) == 1


# ---- a peer changes the same DID


def test_what_users_did_unheard_is_not_overwritten(template_database: Path, tmp_path: Path) -> None:
    """atlas deletes a dataset while cms changes it. atlas has not polled yet when it applies the
    change of cms."""
    atlas, cms = (
        Instance(template_database, tmp_path, name, ["atlas.shared"], durable=False) for name in ("atlas", "cms")
    )
    atlas.bridge.publish_ops(GRANTS, atlas.now_ms)
    atlas.add_scope("atlas.shared")
    atlas.add_files("atlas.shared", ["f1"])
    atlas.add_did("atlas.shared", "d1")
    for _ in range(2):
        for one, other in ((atlas, cms), (cms, atlas)):
            work(one)
            other.fetch(one)
    poll(atlas)
    work(atlas)
    with cms.session() as session:
        session.execute(text("UPDATE dids SET project = 'cms' WHERE name = 'd1'"))
    work(cms)
    atlas.fetch(cms)
    with atlas.session() as session:
        session.execute(text("DELETE FROM dids WHERE name = 'd1'"))
    assert published(work(atlas)) == 1
    assert Did("atlas.shared", "d1") not in atlas.catalogue(), (
        "atlas publishes the deletion before it writes the row again"
    )
    assert atlas.query("SELECT name FROM dids WHERE name = 'd1'") == []


# ---- histories


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 9))
@pytest.mark.usefixtures("untimed_turns")
def test_any_history_ends_as_with_triggers(
    request: pytest.FixtureRequest, back_end: str, tmp_path: Path, seed: int
) -> None:
    ends = []
    for polled in (False, True):
        (directory := tmp_path / str(polled)).mkdir()
        with single_instance(request, back_end, directory) as instance:
            instance.add_scope("atlas")
            instance.add_scope("private")
            if polled:
                poll(instance, OVERLAP_S)
            for at, act in enumerate(acts(seed)):
                do(instance, act)
                if at % 7 == seed:
                    work(instance)
            (work_with_audit if polled else work)(instance)
            ends.append((instance.catalogue(), instance.rows()))
    assert ends[1] == ends[0]
    assert len(ends[0][0]) > 5


class PolledStory(Story):
    """Runs a history in which atlas and cms poll, and belle2 has triggers. The polls of atlas find
    everything, and those of cms find nothing."""

    def local(self, who: str, what: Callable[[Instance], None]) -> None:
        super().local(who, what)
        if who in OVERLAPS_S:
            poll(self.instances[who], OVERLAPS_S[who])

    def settle(self) -> None:
        for name in OVERLAPS_S:
            ask_for_audit(self.instances[name])
        super().settle()
        for name in OVERLAPS_S:
            stop_polling(self.instances[name])


OVERLAPS_S = {"atlas": 0, "cms": -1e9}
"""The clock of a history is years behind the stamps of Rucio. So all changes are newer than the
last poll. Only an overlap far below zero makes a poll find nothing."""


@pytest.mark.long
def test_everything_done_once_where_two_are_polled_keeps_the_promises(prepared_sqlite: Prepared) -> None:
    run_history(prepared_sqlite, EVERYTHING_ONCE, PolledStory)


@pytest.mark.parametrize("seed", seeds(1, 8, first=200))
def test_any_history_of_which_two_are_polled_keeps_the_promises(prepared_sqlite: Prepared, seed: int) -> None:
    run_seed(prepared_sqlite, seed, PolledStory)


def test_a_rebuild_first_publishes_all_that_a_poll_finds(sqlite_pair: list[Instance], monkeypatch) -> None:
    monkeypatch.setattr(polls, "ROWS_MAX", 2)
    atlas, cms = sqlite_pair
    poll(atlas)
    work(atlas)
    names = {f"f{number}" for number in range(7)}
    atlas.add_files("atlas", sorted(names))
    atlas.bridge.rebuild(wall_ms())
    cms.now_ms = wall_ms()
    cms.fetch(atlas)
    cms.work()
    assert cms.names("atlas") == atlas.names("atlas") == names
