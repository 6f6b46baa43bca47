"""Tests that a node which is behind shows the present, and writes its rows once (R7.3, R7.21)."""

import json
import sqlite3
from contextlib import suppress

import pytest
from sqlalchemy import event
from sqlalchemy.exc import OperationalError

from nsync.common.failpoints import watched
from nsync.core.log.heads import Head
from nsync.core.namespace.keys import Did
from nsync.node.comparing import status_report_of
from nsync.rucio_access.tables.visibility import RUCIO_ROWS
from nsync.rucio_bridge.incoming import applier, catching_up
from nsync.rucio_bridge.status import waiting_states
from nsync.store import backlog, feed, lag_watch
from nsync.store.usable import Usability
from tests.support.bridge.backlogs import announce, lacking_frames, receive, states
from tests.support.bridge.curating import columns_of, set_meta, set_open_data, settle_and_compare, signed, verdict
from tests.support.bridge.foreign_links import (
    WRITE,
    attach,
    audit,
    collection,
    container,
    dids_in,
    files,
    grant,
    make_public,
    read,
    suspend,
)
from tests.support.bridge.kept_copies import found
from tests.support.bridge.parking import left_by_a_pilot
from tests.support.bridge.taking_back import change, withdraw
from tests.support.databases.instances import common_rows, settle
from tests.support.fixed_keys import AUTHOR
from tests.support.scenarios import daemons
from tests.support.web.doors import codes
from tests.support.web.guest_server import serving

pytestmark = pytest.mark.usefixtures("untimed_turns")

SCOPE = "atlas.private"
MISTAKE, GOOD, TOP = Did(SCOPE, "mistake"), Did(SCOPE, "good"), Did(SCOPE, "top")


def publish(at, *dids):
    """Publishes each dataset in a changeset of its own."""
    for did in dids:
        at.publish_dataset(*did.names, files=2)
        at.work()


def stored_backlog(at):
    with at.engine.connect() as connection:
        return backlog.load(connection)


def messages(at):
    rows = at.query("SELECT payload FROM messages WHERE event_type = 'NSYNC_CHANGESET' ORDER BY created_at")
    return [json.loads(payload) for (payload,) in rows]


def feed_names(at):
    names, cursor = [], feed.FeedCursor()
    with at.engine.connect() as connection:
        while (found := feed.next_after(connection, cursor)) is not None:
            cursor, record = found
            names.append(record.name)
    return names


def test_a_withdrawn_record_is_never_public_while_its_log_arrives_in_pieces(either_pair):
    atlas, cms = either_pair
    publish(atlas, MISTAKE, GOOD)
    suspend(atlas, MISTAKE)
    withdraw(atlas, MISTAKE)
    announce(cms, atlas)
    *pieces, last = lacking_frames(cms, atlas)
    for frame in pieces:
        receive(cms, [frame])
        cms.work()
        assert "P" not in states(cms).values()
        assert read(cms, "records")["records"] == []
    assert "good" in cms.names(SCOPE)
    receive(cms, [last])
    cms.work()
    assert states(cms) == {"good": "P"}
    assert common_rows(atlas, cms)
    assert stored_backlog(cms).is_empty


def test_the_rows_of_many_changesets_are_written_once(either_pair):
    atlas, cms = either_pair
    publish(atlas, MISTAKE, GOOD)
    for number in range(5):
        set_meta(atlas, GOOD, {"run_number": number})
        atlas.work()
    withdraw(atlas, MISTAKE)
    before = len(messages(cms))
    cms.fetch(atlas)
    assert cms.work() == 8
    (message,) = messages(cms)[before:]
    assert message["changeset"] == feed_names(cms)[-1]
    assert message["removed"] == {}
    assert (message["added"]["dids"], message["added"]["replicas"]) == (3, 2)
    assert feed_names(cms)[-8:] == feed_names(atlas)[-8:]
    assert columns_of(cms, GOOD)["run_number"] == 4


def test_only_the_changeset_that_does_not_fit_is_parked(sqlite_pair):
    atlas, cms = sqlite_pair
    cms.add_files("atlas", ["taken"], adler32="0000beef")
    left_by_a_pilot(cms, "taken")
    for name in ("before", "taken", "after"):
        atlas.add_files("atlas", [name])
        atlas.work()
    cms.fetch(atlas)
    cms.work()
    assert cms.names("atlas") == {"before", "taken", "after"}
    assert cms.query("SELECT DISTINCT batch FROM nsync_parked") == [(feed_names(atlas)[-2],)]


def test_a_local_did_survives_a_shared_one_of_its_name_that_has_come_and_gone(sqlite_pair):
    atlas, cms = sqlite_pair
    cms.add_files("atlas", ["taken"], adler32="0000beef")
    atlas.add_files("atlas", ["taken"])
    atlas.work()
    atlas.delete_replicas("atlas", ["taken"])
    atlas.work()
    cms.fetch(atlas)
    cms.work()
    assert cms.names("atlas") == {"taken"}
    assert cms.parked() == {}


@pytest.mark.parametrize("table", ["replicas", "contents"])
def test_a_row_of_nsync_that_goes_and_comes_again_and_again_is_written_once(sqlite_pair, table):
    atlas, cms = pair = sqlite_pair
    collection(atlas, Did("atlas", "d"), files(atlas, "atlas", "f"))
    settle(pair)
    atlas.edit(f"CREATE TABLE saved AS SELECT * FROM {table}")
    cms.edit("DELETE FROM messages")
    for turn in range(5):
        atlas.edit(f"INSERT INTO {table} SELECT * FROM saved" if turn % 2 else f"DELETE FROM {table}")
        atlas.work()
    settle(pair)
    assert not cms.query(f"SELECT * FROM {table}")
    assert cms.query("SELECT count(*) FROM messages WHERE event_type = 'NSYNC_CHANGESET'") == [(1,)]


def test_a_value_that_was_changed_and_changed_back_replaces_a_local_one(sqlite_pair):
    atlas, cms = sqlite_pair
    publish(atlas, GOOD)
    set_meta(atlas, GOOD, {"run_number": 1, "project": "shared"})
    settle(sqlite_pair)
    set_meta(cms, GOOD, {"run_number": 99, "project": "local"})
    for number in (2, 1):
        set_meta(atlas, GOOD, {"run_number": number})
        atlas.work()
    settle(sqlite_pair)
    assert (columns_of(cms, GOOD)["run_number"], columns_of(cms, GOOD)["project"]) == (1, "local")


def test_neither_a_suspension_nor_another_home_waits_for_a_lagging_log(federation):
    atlas, cms, belle2 = federation
    publish(atlas, MISTAKE)
    settle(federation)
    suspend(atlas, MISTAKE)
    publish(atlas, GOOD, Did(SCOPE, "later"))
    publish(belle2, Did("belle2", "theirs"))
    announce(cms, atlas)
    receive(cms, lacking_frames(cms, atlas)[:-1])
    cms.fetch(belle2)
    cms.work()
    assert states(cms) == {"mistake": "S", "theirs": "P"}


def test_a_steady_writer_does_not_prolong_the_wait(sqlite_pair):
    atlas, cms = sqlite_pair
    publish(atlas, GOOD, Did(SCOPE, "second"))
    announce(cms, atlas)
    first, second = lacking_frames(cms, atlas)
    receive(cms, [first])
    cms.work()
    publish(atlas, Did(SCOPE, "third"))
    announce(cms, atlas)
    receive(cms, [second])
    cms.work()
    assert states(cms) == {"good": "P", "second": "P"}


@pytest.mark.parametrize("trickles", [False, True])
def test_a_peer_that_announces_more_than_it_delivers_delays_states_for_a_stated_time(sqlite_pair, trickles):
    atlas, cms = sqlite_pair
    publish(atlas, GOOD)
    made_up = [Head(AUTHOR["atlas"], 1 << 40, bytes(32))]
    cms.bridge.note_announced(made_up, offers=[made_up, atlas.bridge.peer_log.heads()])
    cms.fetch(atlas)
    cms.work()
    began_ms = cms.now_ms
    while not states(cms):
        assert not cms.bridge.can_rest(cms.now_ms + lag_watch.STALLED_MS_MAX)
        cms.now_ms += 50_000 if trickles else 5000
        if trickles:
            atlas.add_files("atlas", [f"f{cms.now_ms}"])
            atlas.work()
            cms.fetch(atlas)
        cms.work()
    stated_ms = lag_watch.WAITED_MS_MAX if trickles else lag_watch.STALLED_MS_MAX
    assert stated_ms - 5000 <= cms.now_ms - began_ms <= stated_ms * 1.2
    assert states(cms) == {"good": "P"}


@pytest.mark.parametrize("is_cut_off", [False, True])
def test_the_wait_is_not_given_up_for_a_slow_or_broken_network(sqlite_pair, is_cut_off):
    atlas, cms = sqlite_pair
    publish(atlas, MISTAKE, GOOD)
    withdraw(atlas, MISTAKE)
    heads = atlas.bridge.peer_log.heads()
    cms.bridge.note_announced(heads, offers=[] if is_cut_off else [heads])
    receive(cms, lacking_frames(cms, atlas)[:1])
    for _ in range(3):
        cms.work()
        cms.now_ms += lag_watch.WAITED_MS_MAX
    assert states(cms) == {}
    settle(sqlite_pair)
    assert states(cms) == {"good": "P"}


@pytest.mark.parametrize("cause", ["an error", "no database", "a full disk"])
def test_the_wait_is_not_given_up_for_a_local_cause(federation, cause):
    atlas, cms, _ = federation
    publish(atlas, MISTAKE)
    withdraw(atlas, MISTAKE)
    announce(cms, atlas)
    first, *rest = lacking_frames(cms, atlas)
    receive(cms, [first])
    cms.work()
    if cause == "an error":
        receive(cms, rest)

    def fail(point):
        if (cause, point) in (("an error", "apply-state-moved"), ("no database", "work-locked")):
            raise ZeroDivisionError

    for _ in range(2 * lag_watch.WAITED_MS_MAX // 25_000):
        cms.now_ms += 25_000
        if cause == "a full disk":
            cms.bridge.note_storing_failure()
        with watched(fail), suppress(ZeroDivisionError):
            cms.work()
    if cause == "an error":
        assert "retried-changeset" in found(cms, federation)
    cms.work()
    assert states(cms) == {}
    cms.now_ms += applier.SKIP_MS
    settle(federation)
    assert cms.names(SCOPE) == set()


def test_an_outage_is_counted_also_if_several_changesets_wait(federation):
    atlas, cms, _ = federation
    for name in ("a", "b"):
        atlas.add_did("atlas", name)
        atlas.work()
    cms.fetch(atlas)

    def fail(point):
        if point == "apply-state-moved":
            raise OperationalError("INSERT", None, sqlite3.OperationalError("database or disk is full"))

    for _ in range(applier.FAILURES_MIN + 1):
        with watched(fail), pytest.raises(OperationalError):
            cms.work()
    assert "retried-changeset" in found(cms, federation)
    cms.work()
    assert cms.names("atlas") == {"a", "b"}


def test_states_wait_across_a_restart_and_are_written_in_parts(sqlite_pair, monkeypatch):
    atlas, cms = sqlite_pair
    monkeypatch.setattr(catching_up, "POSTPONED_WRITTEN_MAX", 2)
    publish(atlas, *(Did(SCOPE, f"d{number}") for number in range(6)))
    announce(cms, atlas)
    *pieces, last = lacking_frames(cms, atlas)
    receive(cms, pieces[:3])
    cms.work()
    cms.bridge._worker.catching_up = catching_up.CatchingUp(cms.bridge._writer)  # it has met no peer yet
    receive(cms, pieces[3:])
    cms.work()
    with cms.engine.connect() as connection:
        assert states(cms) == {}
        assert waiting_states.count(connection) == 5
    receive(cms, [last])
    cms.work()
    assert list(states(cms).values()) == ["P"] * 6
    assert stored_backlog(cms).is_empty


def catch_up(at, home):
    """Lets all states wait, and then applies the last changeset."""
    announce(at, home)
    *pieces, last = lacking_frames(at, home)
    receive(at, pieces)
    at.work()
    assert states(at) == {}
    receive(at, [last])
    at.work()


VETOES = {
    "sqlite": (
        "CREATE TRIGGER veto BEFORE INSERT ON dids_opendata WHEN NEW.name = 'd2' BEGIN SELECT RAISE(FAIL, 'veto'); END",
        "DROP TRIGGER veto",
    ),
    "postgresql": (
        "ALTER TABLE dids_opendata ADD CONSTRAINT veto CHECK (name <> 'd2')",
        "ALTER TABLE dids_opendata DROP CONSTRAINT veto",
    ),
}


def test_a_waiting_state_that_the_database_refuses_holds_back_no_other(either_pair):
    atlas, cms = either_pair
    veto, end_of_veto = VETOES[cms.engine.dialect.name]
    cms.edit(veto)
    publish(atlas, *(Did(SCOPE, f"d{number}") for number in range(6)))
    catch_up(cms, atlas)
    assert states(cms) == dict.fromkeys(["d0", "d1", "d3", "d4", "d5"], "P")
    assert stored_backlog(cms).is_empty
    with cms.engine.connect() as connection:
        (batch, reason), _ = status_report_of(connection, cms.bridge.charter).parked_of("atlas")
    assert batch == f"atlas state of {SCOPE}:d2"
    assert "veto" in reason
    cms.edit(end_of_veto)
    assert cms.bridge.retry_parked(cms.now_ms).unparked == 1
    assert common_rows(atlas, cms)


def test_a_record_id_beyond_the_column_costs_only_that_number(either_pair):
    atlas, cms = either_pair
    if atlas.engine.dialect.name == "postgresql":  # SQLite stores any number
        atlas.edit("ALTER TABLE dids_opendata_record ALTER record_id TYPE bigint")
    atlas.publish_dataset(*MISTAKE.names)
    set_open_data(atlas, MISTAKE, record_id=1)
    atlas.edit("UPDATE dids_opendata_record SET record_id = 20270105001")
    atlas.work()
    publish(atlas, GOOD)
    catch_up(cms, atlas)
    assert cms.bridge.retry_parked(cms.now_ms).unparked == 0
    assert states(cms) == {"mistake": "P", "good": "P"}
    assert cms.query("SELECT record_id FROM dids_opendata_record") == []
    assert cms.parked() == {}
    settle_and_compare(either_pair)
    assert "20270105001 of atlas.private:mistake is beyond" in verdict(cms, MISTAKE).text
    assert (verdict(cms, MISTAKE).cause, verdict(cms, MISTAKE).who) == ("record-id-too-large", "atlas")
    set_open_data(atlas, MISTAKE, record_id=2**31 - 1)
    settle_and_compare(either_pair)
    assert verdict(cms, MISTAKE).cause == ""
    assert cms.query("SELECT record_id FROM dids_opendata_record") == [(2**31 - 1,)]


def test_a_grantee_does_not_take_a_waiting_state_for_a_change_of_its_users(either_pair):
    atlas, cms = either_pair
    again, new = Did("atlas.shared", "again"), Did("atlas.shared", "new")
    grant(atlas, "cms", "atlas.shared", [*WRITE, "publish", "suspend", "remove"])
    publish(atlas, again)
    suspend(atlas, again)
    settle(either_pair)
    make_public(atlas, again)
    atlas.publish_dataset(*new.names, doi="10.5072/ATLAS.NEW")
    atlas.work()
    publish(atlas, GOOD)
    announce(cms, atlas)
    receive(cms, lacking_frames(cms, atlas)[:-1])
    cms.work()
    for did in (again, new):
        set_meta(cms, did, {"project": "edited"})
    audit(cms)
    assert states(cms) == {"again": "S"}
    settle_and_compare(either_pair)
    assert states(atlas) == states(cms) == {"again": "P", "new": "P", "good": "P"}
    assert common_rows(atlas, cms)
    assert columns_of(atlas, new)["project"] == "edited"
    assert "Retract(key=Attribute" not in signed(cms)


def test_readers_and_mirrors_do_not_get_new_content_of_a_public_container_from_a_lagging_log(either_pair):
    atlas, cms = either_pair
    make_public(atlas, container(atlas, TOP, [collection(atlas, GOOD, files(atlas, SCOPE, "good.f"))]))
    settle(either_pair)
    change(atlas, TOP, attach=[collection(atlas, MISTAKE, files(atlas, SCOPE, "mistake.f"))])
    atlas.work()
    change(atlas, TOP, detach=[MISTAKE])
    atlas.work()
    announce(cms, atlas)
    receive(cms, lacking_frames(cms, atlas)[:-1])
    cms.work()
    assert cms.children(*TOP.names) == {"good", "mistake"}
    assert read(cms, "record", MISTAKE) is None
    with serving(cms) as client:
        assert codes(client, TOP) == {503}
    assert dids_in(read(cms, "files", GOOD)["files"]) == {Did(SCOPE, "good.f")}
    with cms.bridge.database.quick_read() as tx:
        assert Usability(tx, RUCIO_ROWS).usable([GOOD, MISTAKE]) == {GOOD}


def test_a_rule_does_not_copy_what_a_lagging_log_attaches_and_detaches(either_pair):
    atlas, cms = either_pair
    make_public(atlas, container(atlas, TOP, [collection(atlas, GOOD, files(atlas, SCOPE, "first"))]))
    settle(either_pair)
    cms.add_rule(*TOP.names)
    added = files(atlas, SCOPE, "mistake", "second")
    attach(atlas, GOOD, added)
    atlas.work()
    atlas.detach(*GOOD.names, [added[0].names])
    atlas.work()
    announce(cms, atlas)
    *pieces, last = lacking_frames(cms, atlas)

    def locked():
        cms.work()
        daemons.run(cms, "judge-evaluator")
        return {name for (name,) in cms.query("SELECT name FROM locks")}

    assert locked() == {"first"}
    receive(cms, pieces)
    assert locked() == {"first"}
    assert "mistake" in cms.children(*GOOD.names)
    receive(cms, [last])
    assert locked() == {"first", "second"}
    assert stored_backlog(cms).is_empty


@pytest.mark.long
def test_a_small_changeset_of_a_net_result_takes_few_statements(either_pair):
    atlas, cms = either_pair
    (file,) = files(atlas, "atlas", "f")
    settle(either_pair)
    for number in range(40):
        set_meta(atlas, file, {"run_number": number})
        atlas.work()
    cms.fetch(atlas)
    cms.now_ms, sent = atlas.now_ms, []

    def note(_connection, _cursor, statement, *_):
        sent.append(statement)

    event.listen(cms.engine, "before_cursor_execute", note)
    try:
        assert len(cms.bridge.work(cms.now_ms).applied) == 40
    finally:
        event.remove(cms.engine, "before_cursor_execute", note)
    assert len(sent) <= 6 * 40
    assert columns_of(cms, file)["run_number"] == 39
