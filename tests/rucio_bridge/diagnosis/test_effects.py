"""Tests that a home is told the effect of its changes, and that a peer names locks."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest.mock import patch

import pytest
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.cli import conflict, texts
from nsync.core.namespace.keys import Did
from nsync.curation import conflicts, did_report
from nsync.instance.checks import LiveNode, Subject
from nsync.instance.config import PublicSettings
from nsync.monitoring.checks.outputs import checked_report
from nsync.monitoring.checks.table import CHECKS
from nsync.node.comparing import status_report_of
from nsync.rucio_bridge.diagnosis import reasons
from nsync.rucio_bridge.status import parked
from nsync.store.parked_codes import LOCK_ADVICE, Reason, ReasonCode
from nsync.store.peers.peer_record import OLDEST_SERVED, PeerRecord
from nsync.store.peers.peer_table import PeerTable
from nsync.transport.protocol import headers
from tests.support.bridge.curating import set_meta, settle_and_compare, status
from tests.support.databases.instances import EXPRESSION
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.postgres, pytest.mark.parametrize("either_pair", ["postgresql"], indirect=True)]

D = Did("atlas", "d")
OF_A_PROGRAM = {"reached": (), "unwritten": False}
EACH_PEER = pytest.mark.parametrize("reported", [{}, OF_A_PROGRAM], ids=["a node", "a program"])


@pytest.fixture
def pair(either_pair):
    either_pair[0].publish_dataset(*D.names)
    settle_and_compare(either_pair)
    for at in either_pair:
        assert status(at, either_pair).problems == ()
    return either_pair


def hello(atlas, cms, **fields):
    """Stores at atlas what cms answers, and returns it."""
    with cms.engine.connect() as connection:
        report = status_report_of(connection, cms.bridge.charter).for_caller(atlas.bridge.me)._replace(**fields)
    report = headers.decode_status_report(headers.encode_status_report(report))
    heads = tuple(cms.bridge.peer_log.heads())
    record = PeerRecord("cms", atlas.now_ms, atlas.now_ms, heads=heads, version=OLDEST_SERVED, compared=report)
    PeerTable(atlas.engine).save([record])
    return record


def effect(at, of="cms"):
    with at.bridge.database.reading() as tx, patch.object(reasons, "wall_ms", lambda: at.now_ms):
        report = did_report._status(tx, D, did_report._history(tx, D, 200))
    state = report.as_json()["instances"][of]["effect"]
    assert (dict(texts.did_table(report).rows)[of] == "up to date") == (state == "in effect")
    return state


@contextmanager
def subject(at, engine=None):
    settings = PublicSettings(at.bridge.me, at.bridge.charter, (), {}, EXPRESSION, None, 5.0)
    with (engine or at.engine).connect() as connection:
        yield Subject(connection, at.now_ms, settings, LiveNode("", None))


def problems(at):
    with subject(at) as here:
        return {problem.code: problem for problem in checked_report(here).summary.problems}


def suspend(atlas):
    atlas.set_open_data(*D.names, OpenDataDIDState.SUSPENDED)


def park(cms, changeset="atlas 900-901", author="atlas"):
    with cms.bridge.database.writing() as tx:
        locked = {D: Reason(ReasonCode.LOCKED, "locked")}
        parked.park(tx.session, parked.Batch(changeset, author=author), [D], locked, cms.now_ms, [D])


@EACH_PEER
def test_the_home_is_told_of_a_suspension_that_a_peer_only_stores(pair, reported):
    atlas, cms = pair
    old = hello(atlas, cms, **reported)
    assert [effect(atlas, name) for name in ("atlas", "cms", "belle2")] == ["in effect", "in effect", "unknown"]
    suspend(atlas)
    assert effect(atlas) == "unknown", "it is not signed yet"
    atlas.work()
    assert effect(atlas) == "unknown", "it has not arrived"

    cms.fetch(atlas)
    hello(atlas, cms, **old.compared._asdict())
    assert effect(atlas) == "only stored", "a report from before the change proves nothing"
    hello(atlas, cms, **reported)
    assert effect(atlas) == "only stored"
    assert not problems(atlas)
    atlas.now_ms += 60_000
    hello(atlas, cms, **reported)
    assert problems(atlas)["peer-stalled"].who == "cms"

    settle_and_compare(pair)
    record = hello(atlas, cms, **reported)
    assert effect(atlas) == "in effect"
    assert not problems(atlas)
    for without_a_report in (record._replace(failures=1), record._replace(version="", compared=None)):
        PeerTable(atlas.engine).save([without_a_report])
        atlas.now_ms += 60_000
        assert effect(atlas) == "unknown"
        assert "peer-stalled" not in problems(atlas)


@pytest.mark.long
def test_applying_is_progress_and_storing_more_is_not(pair):
    atlas, cms = pair
    for number, (applies, is_stalled) in enumerate([(True, False)] * 3 + [(False, False), (False, True)]):
        cms.now_ms = atlas.now_ms = atlas.now_ms + 40_000
        if applies:
            cms.work()
        set_meta(atlas, D, {"run_number": number})
        atlas.work()
        cms.fetch(atlas)
        hello(atlas, cms)
        assert ("peer-stalled" in problems(atlas)) == is_stalled
    cms.work()
    hello(atlas, cms, pending=5)
    assert effect(atlas) == "in effect"
    atlas.now_ms += 60_000
    assert effect(atlas) == "unknown", "no node has renewed the answer"
    assert not problems(atlas), "other work is no stall"


@pytest.mark.long
def test_what_is_parked_for_a_lock_is_only_stored_and_nobody_is_asked_to_accept_it(pair, capsys):
    atlas, cms = pair
    suspend(atlas)
    changeset = atlas.bridge.work(atlas.now_ms + 1000).applied[0]
    settle_and_compare(pair)
    park(cms, name := f"atlas {changeset.first}-{changeset.last}")
    hello(atlas, cms)
    assert effect(atlas) == effect(cms) == "only stored"
    assert "nsync doctor" in problems(atlas)["parked-at-peer"].text
    assert problems(cms)["parked"].command == "nsync doctor"
    with cms.bridge.database.reading() as tx:
        conflict._print_list(conflicts.Unresolved(tx), all_=False)
        conflict._print_details(conflicts.Unresolved(tx, name))
    printed = capsys.readouterr().out
    assert printed.count(LOCK_ADVICE) == 2
    assert "accept" not in printed


@pytest.mark.long
@pytest.mark.parametrize(("changeset", "author"), [("belle2 1-2", "belle2"), ("rebuilt catalogue", "")])
def test_a_change_may_be_parked_under_another_name(pair, changeset, author):
    atlas, cms = pair
    park(cms, changeset, author)
    hello(atlas, cms)
    assert effect(atlas) == "unknown"


# ---- doctor

UPDATE = "UPDATE dids SET accessed_at = now() WHERE name = 'd'"


@contextmanager
def transaction(at, application, sql):
    with at.engine.connect() as connection:
        connection.exec_driver_sql(f"SET LOCAL application_name = {application}; SET LOCAL lock_timeout = 0; {sql}")
        yield connection, connection.exec_driver_sql("SELECT pg_backend_pid()").scalar_one()


def held_locks(at, engine=None):
    with subject(at, engine) as here:
        return [problem.text for problem in CHECKS["held-lock"].run(here)]


@pytest.mark.parametrize(
    "lock",
    [
        UPDATE,
        pytest.param(f"SAVEPOINT inner_work; {UPDATE}; RELEASE inner_work", marks=pytest.mark.long),
        pytest.param("SELECT FROM dids_opendata FOR SHARE", marks=pytest.mark.long),
        pytest.param("CREATE INDEX ON dids_opendata (updated_at)", marks=pytest.mark.long),
    ],
)
def test_doctor_names_the_holder_and_no_bystander(pair, lock):
    _, cms = pair
    other_work = "UPDATE dids SET accessed_at = now() WHERE name = 'd.f0'; LOCK TABLE tokens IN SHARE MODE"
    park(cms)
    with transaction(cms, "bystander", other_work):
        with transaction(cms, "holder", lock) as (_, pid):
            (text,) = held_locks(cms)
            assert f"pg_terminate_backend({pid})" in text
            assert "'holder'" in text
        assert held_locks(cms) == []


@pytest.mark.long
def test_doctor_does_not_name_who_queues_for_the_row(pair):
    _, cms = pair
    park(cms)
    with (
        transaction(cms, "second", "") as (second, _),
        ThreadPoolExecutor(1) as thread,
        transaction(cms, "holder", UPDATE),
    ):
        thread.submit(second.exec_driver_sql, UPDATE)
        wait_until(lambda: cms.query("SELECT 1 FROM pg_locks WHERE NOT granted"), lambda: "nobody waits")
        (text,) = held_locks(cms)
        assert "'holder'" in text


@pytest.mark.long
def test_doctor_says_so_if_it_may_not_lock_rows(pair):
    _, cms = pair
    park(cms)
    engine = cms.engine.execution_options(postgresql_readonly=True)
    (text,) = held_locks(cms, engine)
    assert "read-only" in text


@pytest.mark.parametrize("scope", ["homeless", "cms.without-grant"])
def test_peers_are_not_told_the_name_of_a_record_that_is_withheld(pair, scope):
    atlas, cms = pair
    atlas.add_scope(scope)
    atlas.publish_dataset(scope, "embargoed")
    set_meta(atlas, D, {"k" * 300: "its key is too long"})
    settle_and_compare(pair)
    assert cms.query("SELECT name FROM dids WHERE name LIKE 'embargoed%%'") == []
    report = hello(cms, atlas).compared
    assert "embargoed" not in headers.encode_status_report(report)
    assert (report.incomplete, report.examples) == (2, (("atlas:d", "withheld"),))
