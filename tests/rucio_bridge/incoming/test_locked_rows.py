"""Tests that a row which is parked for a lock undoes nothing, and loses nothing that the holder of
the lock commits, at a home and at a grantee (R7.1, R7.6)."""

from unittest.mock import patch

import pytest
from rucio.common.types import InternalScope
from rucio.core import did as core_did
from sqlalchemy import text

from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.incoming import row_locks
from nsync.rucio_bridge.node.worker import IDLE
from nsync.store.sql import lock_waits
from tests.support.bridge.curating import key, set_meta, set_open_data, settle_and_compare
from tests.support.bridge.foreign_links import WRITE, audit, files, grant, suspend
from tests.support.databases.instances import ROOT, settle
from tests.support.databases.polled import poll
from tests.support.plugins.repetitions import sampled

pytestmark = pytest.mark.postgres

SCOPE = "atlas.private"
RECORD = Did(SCOPE, "d")
HOLD = "SELECT FROM dids d JOIN dids_opendata o USING (scope, name) FOR UPDATE"
ROW = """
    SELECT CAST(o.state AS TEXT), m.meta ->> 'title', d.campaign, d.project, d.datatype FROM dids d
    JOIN dids_opendata o USING (scope, name) JOIN dids_opendata_meta m USING (scope, name)
"""
AT_BOTH = pytest.mark.parametrize("order", [1, -1], ids=["at a grantee", "at the home"])


@pytest.fixture
def members(prepared_postgresql, tmp_path, monkeypatch):
    monkeypatch.setattr(lock_waits, "LONG_WAIT_S", 0.1)
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        grant(atlas, "cms", SCOPE, [*WRITE, "publish", "suspend", "remove"])
        atlas.publish_dataset(*RECORD.names)
        set_meta(atlas, RECORD, {"campaign": "old", "project": "old", "datatype": "old"})
        set_open_data(atlas, RECORD, meta={"title": "old", "size": 1e20})
        settle([atlas, cms])
        cms.bridge.update_grants([], cms.now_ms)
        settle([atlas, cms])
        yield [atlas, cms]


def finish(members):
    for member in members:
        member.bridge.retry_parked(member.now_ms)
        audit(member)
    settle(members)
    assert not any(member.parked() or member.query("SELECT * FROM nsync_unwritten") for member in members)


@AT_BOTH
@pytest.mark.parametrize(
    "then", sampled(["a retry"], ["a drain", "a retry", "another changeset", "another changeset, without triggers"])
)
def test_only_what_the_holder_has_changed_is_published(members, order, then):
    writer, holder = members[::order]
    if then.endswith("triggers"):
        poll(holder)
    suspend(writer, RECORD)
    set_open_data(writer, RECORD, meta={"title": "theirs"})
    set_meta(writer, RECORD, {"campaign": "theirs", "project": "theirs"})
    with holder.session() as user:
        user.execute(text(HOLD))
        core_did.set_metadata(**key(RECORD), key="project", value="ours", session=user)
        core_did.set_metadata(**key(RECORD), key="datatype", value=None, session=user)
        settle(members)
        holder.edit("INSERT INTO nsync_outbox (kind, a, b) VALUES ('did', :scope, 'd')", scope=SCOPE)
        settle(members)
        assert holder.query(ROW) == [("P", "old", "old", "old", "old")]
        assert writer.query(ROW) == [("S", "theirs", "theirs", "theirs", "old")]

    if then == "a drain":
        settle(members)
        assert writer.query(ROW) == [("S", "theirs", "theirs", "ours", None)]
    elif then != "a retry":
        set_meta(writer, RECORD, {"run_number": 1})
        writer.work()
        holder.fetch(writer)
        with patch.object(holder.bridge._worker, "_publish", return_value=IDLE):
            holder.bridge.work(writer.now_ms)
    finish([holder, writer])
    assert holder.query(ROW) == writer.query(ROW) == [("S", "theirs", "theirs", "ours", None)]


def test_a_file_that_the_holder_attaches_arrives(members):
    atlas, cms = members
    files(atlas, SCOPE, "new")
    set_meta(cms, RECORD, {"campaign": "theirs"})
    with atlas.session() as user:
        core_did.set_status(**key(RECORD), open=True, session=user)
        core_did.attach_dids(
            *key(RECORD).values(), [{"scope": InternalScope(SCOPE), "name": "new"}], ROOT, session=user
        )
        core_did.set_status(**key(RECORD), open=False, session=user)
        settle(members)
    settle(members)
    assert RECORD in atlas.parked()
    set_meta(cms, RECORD, {"run_number": 1})
    settle(members)
    assert "new" in cms.children(*RECORD.names)
    assert atlas.parked() == {}


def test_a_lock_is_waited_for_once_and_each_batch_has_its_turn_afterwards(members, monkeypatch):
    atlas, cms = members
    monkeypatch.setattr(row_locks, "IMPATIENT_S", 3600)
    monkeypatch.setattr(lock_waits, "LONG_WAIT_S", row_locks.ROW_WAIT_MS / 1000)
    for number in range(3):
        set_meta(atlas, Did(SCOPE, f"d.f{number}"), {"campaign": "new"})
        atlas.work()
    with cms.session() as user, patch.object(row_locks, "wait_for", wraps=row_locks.wait_for) as wait:
        user.execute(text("UPDATE dids SET accessed_at = now()"))
        settle(members)
        cms.bridge.retry_parked(cms.now_ms)
        assert len(cms.parked()) == 3
        assert wait.call_count <= 1
    report = cms.bridge.retry_parked(cms.now_ms, ms_max=0)
    while report.is_behind:
        report = cms.bridge.retry_rest(cms.now_ms, ms_max=0)
    assert cms.query("SELECT count(*) FROM dids WHERE campaign = 'new'") == [(3,)]


@pytest.mark.long
def test_inventories_tie_no_batches_together_and_all_ends_complete(members):
    atlas, cms = members
    atlas.publish_dataset(SCOPE, "e")
    settle_and_compare(members)
    with atlas.session() as slow:
        with atlas.session() as quick:
            for user, name in ((slow, "d"), (quick, "e")):
                core_did.set_metadata(**key(Did(SCOPE, name)), key="project", value="ours", session=user)
                set_meta(cms, Did(SCOPE, name), {"campaign": "theirs"})
                settle(members)
            settle_and_compare(members)
        atlas.bridge.retry_parked(atlas.now_ms)
        assert atlas.parked().keys() == {RECORD}
    settle_and_compare(members)
    atlas.bridge.retry_parked(atlas.now_ms)
    settle_and_compare(members)
    for member in members:
        assert member.query("SELECT state FROM nsync_comparison") == [("complete",)] * 2
