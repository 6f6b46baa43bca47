"""Tests that rounds of retries leave alone what waits for a private scope, and that each change of
that cause ends this (R7.6)."""

import pytest
from sqlalchemy import event

from nsync.core.namespace.keys import Did, Scope
from nsync.rucio_bridge.incoming import parking
from nsync.rucio_bridge.incoming.checks import EntryChecks
from nsync.rucio_bridge.node.retry_schedule import RetrySchedule
from tests.support.bridge.parking import accept, batches, left_by_a_pilot
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import settle

S = "atlas.private"
"""At cms this is a private scope too."""
D = Did(S, "d")
HAND_OVER = f"UPDATE scopes SET account = 'nsync-atlas' WHERE scope = '{S}'"
ROWS_READ = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'nsync_parked'"


@pytest.fixture
def pair(federation):
    atlas, cms, _ = federation
    atlas.add_files("atlas", ["first"])  # so that cms has the account of atlas
    cms.add_scope(S)
    settle([atlas, cms])
    return atlas, cms


@pytest.fixture
def looked_at(monkeypatch):
    """Provides a function that makes a round, and returns the batches that it has looked at."""
    seen, is_due = [], RetrySchedule.is_due
    monkeypatch.setattr(RetrySchedule, "is_due", lambda *given: seen.append(given[2]) or is_due(*given))

    def make_round(at):
        seen.clear()
        at.bridge.retry_parked(at.now_ms)
        return list(seen)

    return make_round


def test_a_round_sends_the_same_few_statements_for_any_number_of_records(pair):
    atlas, cms = pair
    sent = []
    for names in ("a", "bcd"):
        for name in names:
            atlas.publish_dataset(S, name)
            settle(pair)
        sent.append([])

        def note(*given):
            sent[-1].append(given[2])

        event.listen(cms.engine, "before_cursor_execute", note)
        cms.bridge.retry_parked(cms.now_ms)
        event.remove(cms.engine, "before_cursor_execute", note)
    assert len(batches(cms)) == 4
    assert sent[0] == sent[1]
    assert len(sent[1]) <= 14, sent[1]


@pytest.mark.postgres
def test_a_round_reads_no_waiting_fact_on_postgresql(prepared_postgresql, tmp_path, monkeypatch):
    monkeypatch.setattr(parking, "REASONS_MAX", 2)
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        cms.add_scope(S)
        atlas.publish_dataset(S, "d", files=30)
        settle([atlas, cms])
        read = []

        def note_rows(connection):
            cursor = connection.connection.driver_connection.execute(ROWS_READ)
            read.append(cursor.fetchone()[0])

        for moment in ("begin", "commit"):
            event.listen(cms.engine, moment, note_rows)
        cms.bridge.retry_parked(cms.now_ms)
    # The counter goes on across the transactions of a session, unless it was flushed between them.
    assert sum(end - start for start, end in zip(read[::2], read[1::2])) <= 15, read


@pytest.mark.parametrize(
    ("mend", "local_name"),
    [
        pytest.param(lambda cms: cms.edit(HAND_OVER), S, id="handed over"),
        pytest.param(lambda cms: cms.edit(f"DELETE FROM scopes WHERE scope = '{S}'"), S, id="deleted"),
        pytest.param(lambda cms: cms.bridge.map_scopes({S: "far"}), "far", id="mapped"),
        pytest.param(lambda cms: cms.bridge.share(["cms", "atlas", S]), S, id="shared"),
    ],
)
def test_the_next_round_writes_the_record_once_the_scope_is_not_private(pair, looked_at, mend, local_name):
    atlas, cms = pair
    atlas.publish_dataset(S, "d")
    settle(pair)
    assert not looked_at(cms)
    mend(cms)
    assert looked_at(cms)
    assert cms.children(local_name, "d") == {"d.f0", "d.f1", "d.f2"}
    assert not cms.parked()


def test_another_owner_renews_the_reason_and_the_loss_of_an_earlier_homes_last_did_ends_it(pair, federation, looked_at):
    atlas, cms, belle2 = federation
    cms.add_did(S, "old")
    atlas.publish_dataset(S, "d")
    settle(pair)
    belle2.add_files("belle2", ["any"])  # so that cms has its account
    settle([belle2, cms])
    earlier_home = "nsync-belle2"
    cms.edit(f"UPDATE scopes SET account = '{earlier_home}' WHERE scope = '{S}'")
    assert looked_at(cms)
    assert earlier_home in cms.parked()[D]
    assert not looked_at(cms)
    cms.delete_did(S, "old")
    assert looked_at(cms)
    assert not cms.parked()


def test_a_partly_accepted_record_is_left_alone_too(pair, looked_at):
    atlas, cms = pair
    atlas.publish_dataset(S, "d")
    settle(pair)
    accept(cms, *batches(cms))
    assert not looked_at(cms)
    cms.edit(HAND_OVER)
    assert looked_at(cms)
    assert not cms.parked()


def test_a_withdrawal_of_the_record_needs_no_round(pair):
    atlas, cms = pair
    atlas.publish_dataset(S, "d")
    settle(pair)
    withdraw(atlas, D)
    settle(pair)
    assert cms.parked().keys() == {Scope(S)}
    cms.edit(HAND_OVER)
    cms.bridge.retry_parked(cms.now_ms)
    assert not cms.names(S)
    assert not cms.parked()


def test_a_further_cause_is_still_checked_with_one_fact_for_the_scope(pair, looked_at, monkeypatch):
    atlas, cms = pair
    cms.add_files("atlas", ["taken"], size=7)
    left_by_a_pilot(cms, "taken")
    atlas.add_files("atlas", ["taken"])
    atlas.publish_dataset(S, "d")
    settle(pair)
    checked, again = [], EntryChecks.again
    monkeypatch.setattr(EntryChecks, "again", lambda self, facts: checked.append(len(facts)) or again(self, facts))
    assert looked_at(cms)
    assert checked == [2]
    cms.delete_replicas("atlas", ["taken"])
    assert looked_at(cms)
    assert "7 bytes" not in cms.parked()[Did("atlas", "taken")]
    assert not looked_at(cms)


def test_a_row_whose_removal_waits_with_the_record_is_suspended_again(pair, looked_at):
    atlas, cms = pair
    other = Did("atlas", "other")
    atlas.publish_dataset(*other.names)
    settle(pair)
    atlas.publish_dataset(S, "d")
    atlas.delete_did(*other.names)
    settle(pair)
    assert other in cms.parked()
    cms.edit("UPDATE dids_opendata SET state = 'P'", unheard=True)
    assert looked_at(cms)
    assert cms.query("SELECT state FROM dids_opendata") == [("S",)]
