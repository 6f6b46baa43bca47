"""Tests that private data cost nothing (R7.14). PostgreSQL counts the rows that it reads.

The private rows lie in the scope of the public ones, at the same RSE, and between their names.
"""

from unittest.mock import patch

import pytest
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import text

from nsync.common.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.instance.checks import Subject
from nsync.monitoring.checks import anonymous_read
from nsync.monitoring.checks.table import CHECKS
from nsync.rucio_bridge.capture import audit
from nsync.rucio_bridge.capture.polling import Poller, PollingSettings
from nsync.rucio_bridge.diagnosis.drift.compare import Comparison
from nsync.rucio_bridge.node.dry_run import dry_run
from nsync.rucio_bridge.outgoing.grants import upkeep
from nsync.rucio_bridge.withdrawal import deletion_plan
from nsync.store.sql.transactions import writing
from tests.support.bridge.curating import settle_and_compare, status
from tests.support.bridge.held_copies import settings_of
from tests.support.databases.bulk_rows import load_datasets, load_files
from tests.support.databases.instances import settle
from tests.support.databases.polled import ask_for_audit
from tests.support.databases.read_rows import OF_RUCIO, counting

pytestmark = pytest.mark.postgres

SCOPE = "atlas.private"
SHARED, PRIVATE = 800, 1500


def full_audit(at):
    ask_for_audit(at)
    settle_and_compare([at])


def audit_of_rses(at):
    with writing(at.engine) as connection:
        audit.request_for_rses(connection, [rse_id for (rse_id,) in at.query("SELECT rse_id FROM nsync_lent")])
    at.work()


def doctor(at):
    """Runs all checks, but calls no server."""
    with at.engine.connect() as connection, patch.object(anonymous_read, "read_problem", return_value=None):
        subject = Subject(connection, wall_ms(), settings_of(at))
        for code in CHECKS.keys() - {"address", "no-guests", "no-readers", "public-differs"}:
            CHECKS[code].run(subject)


def diff(at, scope=None):
    with at.bridge.database.reading() as tx:
        list(Comparison(tx).differences(scope))


def diff_of_a_scope(at):
    diff(at, SCOPE)


def diff_with_findings(at):
    with at.bridge.database.reading() as tx:
        tx.connection.execute(
            text(f"UPDATE contents SET name = '0.public' WHERE child_scope = '{SCOPE}' AND child_name = '7.public.f'")
        )
        tx.connection.execute(text(f"UPDATE replicas SET bytes = 5 WHERE scope = '{SCOPE}' AND name = '7.public.f'"))
        assert list(Comparison(tx).differences())


def sweep(at):
    with at.bridge.database.writing_rucio() as tx:
        Poller(PollingSettings(0, 0)).sweep(tx, wall_ms())
        tx.session.rollback()


def grants(at):
    with at.bridge.database.reading() as tx:
        assert upkeep.scopes_with_content(tx, [SCOPE]) == {SCOPE}


def plan_of_a_deletion(at):
    with at.bridge.database.reading() as tx:
        plan = deletion_plan.plan(tx, [Did(SCOPE, name) for name in ("all", "0.public", "1.public--removed")])
        assert len(plan.replicas) == 20
        assert deletion_plan.objections(tx, plan.choice, plan.choice.going)


def preview(at):
    ask_for_audit(at)
    assert dry_run(at.bridge, ["atlas", "atlas.shared"], {}, at.now_ms).is_all


def reads(at):
    found = {}
    for work in (preview, full_audit, audit_of_rses, doctor, diff, diff_of_a_scope, diff_with_findings, sweep, grants):
        with counting(at) as found[work.__name__]:
            work(at)
    with counting(at, [*OF_RUCIO, "contents_history"]) as found["plan"]:
        plan_of_a_deletion(at)
    return found


@pytest.mark.parametrize("has_statistics", [False, pytest.param(True, marks=pytest.mark.long)])
def test_ten_times_the_private_rows_are_not_read(prepared_postgresql, tmp_path, has_statistics):
    with prepared_postgresql.copied(tmp_path) as (atlas, cms, _):
        for table in OF_RUCIO:
            atlas.edit(f"ALTER TABLE {table} SET (autovacuum_enabled = off)")
        datasets = load_datasets(atlas, SCOPE, "public", SHARED - 400)
        atlas.add_did(SCOPE, "all", DIDType.CONTAINER)
        atlas.attach(SCOPE, "all", [(SCOPE, name) for name in datasets])
        for name in (*datasets, "all"):
            atlas.set_open(SCOPE, name, False)
            atlas.add_open_data(SCOPE, name)
            atlas.set_open_data(SCOPE, name, OpenDataDIDState.PUBLIC)
        load_datasets(atlas, "atlas", "shared", 200)
        load_datasets(cms, "cms", "foreign", 200)
        settle_and_compare([atlas, cms])
        atlas.add_scope("cms.private")  # cms publishes in a scope that is a private one here
        cms.publish_dataset("cms.private", "parked")
        settle_and_compare([atlas, cms])
        status(atlas, [atlas])  # it stores the charter
        found = []
        for label, files in (("few", PRIVATE), ("many", 9 * PRIVATE)):
            load_datasets(atlas, SCOPE, label, files, with_all_tables=True)
            load_datasets(atlas, "cms.private", label, files // 3)
            links = "scope, name, child_scope, child_name, created_at, updated_at"
            atlas.edit(
                f"INSERT INTO contents_history ({links}, did_type, child_type)"
                f" SELECT {links}, 'D', 'F' FROM contents WHERE name LIKE '%.{label}'"
            )
            if has_statistics:
                atlas.edit("ANALYZE")
            found.append(reads(atlas))
    few, many = found
    for work in few:
        before, after = sum(few[work].values()), sum(many[work].values())
        assert 0 < before < 30 * SHARED, f"{work}: {few[work].most_common(2)}"
        assert after <= 1.5 * before, f"{work}: {many[work].most_common(2)}"


WRITES = (
    "UPDATE replicas SET state = 'U' WHERE scope = :scope AND name = ANY(:names)",
    "UPDATE dids SET project = 'x' WHERE scope = :scope AND name = ANY(:names)",
    "INSERT INTO did_meta (scope, name, created_at, updated_at)"
    " SELECT :scope, name, now(), now() FROM unnest(CAST(:names AS text[])) name",
    "DELETE FROM replicas WHERE scope = :scope AND name = ANY(:names)",
    "DELETE FROM contents WHERE child_scope = :scope AND child_name = ANY(:names)",
)


def test_a_trigger_reads_no_catalogue_whatever_its_session_did_before(prepared_postgresql, tmp_path):
    with prepared_postgresql.copied(tmp_path) as (atlas, _, _):
        atlas.edit("ALTER TABLE nsync_did SET (autovacuum_enabled = off)", "ANALYZE nsync_did")
        load_files(atlas, "atlas", 2000)
        load_datasets(atlas, SCOPE, "private", 1001)
        settle([atlas])
        first, *bulk = (f"{number}.private.f" for number in range(1001))
        for prepare in ("SET work_mem = '64MB'", "ANALYZE", "SET enable_indexscan = off"):
            atlas.engine.dispose()
            with counting(atlas, ["nsync_did"]) as found, atlas.engine.connect() as session:
                session.exec_driver_sql(prepare)
                session.exec_driver_sql("SELECT FROM scopes")
                for write in WRITES:
                    for names in (bulk, [first]):
                        assert session.execute(text(write), {"scope": SCOPE, "names": names}).rowcount
                session.rollback()
            assert [found[statement] for statement in found] == [0] * (len(WRITES) + 1), prepare


@pytest.mark.parametrize(
    "rows_at_once", [pytest.param(1, marks=pytest.mark.long), 3, pytest.param(100, marks=pytest.mark.long)]
)
def test_an_audit_finds_each_change_in_a_scope_that_is_not_shared(either_pair, rows_at_once):
    atlas, cms = either_pair
    for name in ("B", "a", "c"):
        atlas.publish_dataset(SCOPE, name, files=4)
    atlas.add_files(SCOPE, ["0", "a.f1x", "z", "secret"])
    settle([atlas, cms])
    atlas.edit(
        "INSERT INTO contents (scope, name, child_scope, child_name, did_type, child_type, created_at, updated_at)"
        " SELECT d.scope, d.name, f.scope, f.name, 'D', 'F', f.created_at, f.updated_at FROM dids d, dids f"
        " WHERE d.name || f.name IN ('Bz', 'aa.f1x', 'c0')",
        "UPDATE dids SET project = 'found'",
        "DELETE FROM replicas WHERE name = 'c.f3'",
        unheard=True,
    )
    atlas.bridge.publisher._audit_rows = rows_at_once
    ask_for_audit(atlas)
    settle([atlas, cms])
    found = {name for (name,) in cms.query("SELECT name FROM dids WHERE project = 'found'")}
    assert found == atlas.names(SCOPE) - {"secret"}
    assert cms.query("SELECT 1 FROM replicas WHERE name = 'c.f3'") == []
