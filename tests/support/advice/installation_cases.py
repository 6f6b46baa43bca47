"""Provokes the problems of the database, the configuration and the RSEs, and follows the advice."""

from __future__ import annotations

import signal
from datetime import datetime, timezone

from rucio.common.types import InternalScope
from rucio.core import did as core_did
from sqlalchemy import text

from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.capture import triggers
from nsync.store import migrations
from nsync.testbed.layout import free_ports
from nsync.transport.http import tls
from tests.support.advice.bed import cures
from tests.support.bridge import storage, subscriptions
from tests.support.bridge.curating import set_meta
from tests.support.nodes import LOOPBACK
from tests.support.scenarios.daemons import FTS, judge_cleaner
from tests.support.stores.database import set_back_to_0012

_END_SESSIONS = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{}'"
_FAILING_TRIGGER = """
    CREATE FUNCTION site_rule() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'a rule of the site'; END $$;
    CREATE TRIGGER site_rule BEFORE INSERT ON nsync_segment EXECUTE FUNCTION site_rule()
"""
_PARTITIONED = """
    ALTER TABLE replicas RENAME TO unpartitioned;
    CREATE TABLE replicas (LIKE unpartitioned INCLUDING ALL) PARTITION BY RANGE (name);
    DROP TABLE unpartitioned CASCADE;
    CREATE TABLE replicas_a PARTITION OF replicas FOR VALUES FROM ('a') TO ('b')
"""


def as_dba(at, sql):
    with at.engine.begin() as connection:
        connection.exec_driver_sql(sql)


# ---- tables and triggers


@cures("outdated-tables")
def tables_of_the_last_release(bed):
    bed.atlas.stop()
    set_back_to_0012(bed.atlas.engine)
    bed.publish()
    bed.advice(bed.atlas, "outdated-tables").paste("nsync bridge install")
    bed.atlas.serve()


@cures("outdated-tables")
def tables_of_a_later_release(bed):
    bed.atlas.stop()
    bed.atlas.edit(f"UPDATE {migrations.VERSION_TABLE} SET version_num = '9999'")
    advice = bed.advice(bed.atlas, "outdated-tables")
    assert "a newer one made them" in advice
    assert advice.commands == []
    bed.atlas.edit(f"UPDATE {migrations.VERSION_TABLE} SET version_num = '{migrations.newest()}'")
    bed.atlas.serve()


@cures("not-captured")
def dropped_triggers(bed):
    triggers.remove_live(bed.atlas.engine)
    bed.publish()
    bed.advice(bed.atlas, "not-captured").paste("nsync bridge install")


@cures("not-captured")
def disabled_triggers(bed):
    as_dba(bed.atlas, "ALTER TABLE dids_opendata DISABLE TRIGGER USER")
    bed.publish()
    bed.advice(bed.atlas, "not-captured").paste("nsync bridge install")


@cures("bare-partition", is_alone=True, is_slow=True)
def new_partition(bed):
    bed.atlas.stop()
    as_dba(bed.atlas, _PARTITIONED)
    bed.advice(bed.atlas, "not-captured").paste("nsync bridge install")
    as_dba(bed.atlas, "CREATE TABLE replicas_d PARTITION OF replicas FOR VALUES FROM ('d') TO ('e')")
    bed.publish()
    bed.advice(bed.atlas, "bare-partition").paste("nsync bridge install")
    bed.atlas.serve()


@cures("wrong-triggers", is_slow=True)
def triggers_beside_polling(bed):
    bed.atlas.restart(capture="poll")
    bed.advice(bed.atlas, "wrong-triggers").paste("nsync bridge install")
    bed.wait_for_end(bed.atlas, "wrong-triggers")
    bed.atlas.restart(capture=None)
    bed.publish()
    bed.advice(bed.atlas, "not-captured").paste("nsync bridge install")


# ---- a database that does not do what the node asks


@cures("unknown-schema", "documents-wait", is_slow=True)
def changed_schema(bed):
    bed.cms.stop()
    as_dba(bed.cms, "ALTER TABLE dids RENAME is_open TO was_open")  # even suspensions need it
    bed.cms.serve()
    bed.publish()
    assert "is_open" in bed.advice(bed.cms, "unknown-schema").paste("nsync doctor", codes=(4,))
    bed.atlas.says("init", "--yes", "--rucio", "https://rucio.atlas.invalid")
    assert "[unknown-schema]" in bed.advice(bed.cms, "documents-wait").paste("nsync doctor", codes=(4,))
    as_dba(bed.cms, "ALTER TABLE dids RENAME was_open TO is_open")
    bed.cms.restart()


@cures("stalled", "peer-fails", is_slow=True)
def read_only_database(bed):
    def set_read_only(value):
        bed.server.execute(f"ALTER DATABASE {bed.cms.database_name} SET default_transaction_read_only = {value}")
        bed.server.execute(_END_SESSIONS.format(bed.cms.database_name))
        bed.cms.close()

    set_read_only("on")
    bed.publish()
    assert "read_only is on" in bed.advice(bed.cms, "stalled").paste("nsync doctor", codes=(4,))
    at_atlas = bed.advice(bed.atlas, "peer-fails")
    at_atlas.paste("nsync peer ping cms", codes=(0, 5))
    assert "read_only is on" in at_atlas.paste("nsync status", at=bed.cms, codes=(4,))
    set_read_only("off")


@cures("rolled-back", is_slow=True)
def trigger_of_the_site(bed):
    as_dba(bed.atlas, _FAILING_TRIGGER)
    bed.publish()
    assert "a rule of the site" in bed.advice(bed.atlas, "rolled-back").paste("nsync doctor", codes=(4,))
    as_dba(bed.atlas, "DROP FUNCTION site_rule CASCADE")


@cures("held-lock", is_slow=True)
def forgotten_transaction(bed):
    data = bed.published()
    with bed.cms.engine.connect() as user:
        user.execute(text("SELECT FROM dids WHERE name = :name FOR UPDATE"), {"name": data.name})
        with bed.atlas.session() as session:
            core_did.set_metadata(InternalScope(data.scope), data.name, "project", "new", session=session)
        assert "pg_terminate_backend" in bed.advice(bed.cms, "parked").paste("nsync doctor", codes=(4,))
        assert "dids" in bed.advice(bed.cms, "held-lock")
    bed.wait(lambda: bed.cms.query("SELECT 1 FROM dids WHERE project = 'new'"), bed.said)


@cures("retried-changeset", is_slow=True)
def full_tablespace(bed):
    data = bed.published()
    with bed.cms.engine.begin() as dba:
        dba.exec_driver_sql(
            "CREATE FUNCTION is_full() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';"
            " CREATE TRIGGER is_full BEFORE UPDATE ON dids FOR EACH ROW EXECUTE FUNCTION is_full()"
        )
    with bed.atlas.session() as session:
        core_did.set_metadata(InternalScope(data.scope), data.name, "project", "later", session=session)
    assert "disk_full" in bed.advice(bed.cms, "retried-changeset").paste("nsync doctor", codes=(4,))
    with bed.cms.engine.begin() as dba:
        dba.exec_driver_sql("SET LOCAL lock_timeout = 0; DROP FUNCTION is_full CASCADE")
    bed.wait(lambda: bed.cms.query("SELECT 1 FROM dids WHERE project = 'later'"), bed.said)


# ---- the configuration


@cures("key-file")
def readable_key(bed):
    bed.atlas.key_file.chmod(0o644)
    bed.advice(bed.atlas, "key-file").paste("chmod")


@cures("wrong-option")
def refused_settings(bed):
    bed.atlas.key_file.chmod(0o644)
    bed.atlas.node.send(signal.SIGHUP)
    advice = bed.advice(bed.atlas, "wrong-option")
    assert "runs with ALL the old ones" in advice
    advice.paste("chmod")
    bed.atlas.node.send(signal.SIGHUP)


@cures("still-private", is_slow=True)
def pattern_that_has_left_the_option(bed):
    bed.atlas.restart(private_metadata="review_*")
    bed.published()
    bed.atlas.restart(private_metadata=None)
    bed.advice(bed.atlas, "still-private").paste("nsync bridge allow --metadata")


@cures("doubtful", "missed-key", is_slow=True)
def doubtful_value_and_slip(bed):
    data = bed.published()
    set_meta(bed.atlas, Did(data.scope, data.name), {"campaign": "ann@example.org", "project": "muons"})
    bed.advice(bed.atlas, "doubtful").paste("nsync bridge allow --metadata")
    bed.atlas.restart(private_metadata="Project")
    bed.advice(bed.atlas, "missed-key").paste("nsync bridge allow --metadata")


@cures("wrong-option", "key-file", is_slow=True)
def renewed_certificate_with_a_new_key(bed):
    folder = bed.atlas.key_file.parent
    for path in folder.glob("tls.*"):
        path.unlink()
    tls.make_certificate(folder, datetime.now(timezone.utc))
    bed.atlas.node.send(signal.SIGHUP)
    advice = bed.advice(bed.atlas, "wrong-option")
    assert bed.advice(bed.atlas, "key-file").commands == advice.commands
    bed.published()  # the old certificate still serves
    advice.paste("nsync init")
    bed.atlas.node.send(signal.SIGHUP)
    bed.publish()


@cures("address", "unreached", is_slow=True)
def node_on_another_port(bed):
    port = free_ports(1)[0]
    bed.atlas.restart(listen=f"{LOOPBACK}:{port}")
    bed.publish()
    assert "[address]" in bed.advice(bed.atlas, "unreached").paste("nsync doctor", codes=(4,))
    advice = bed.advice(bed.atlas, "address")
    assert "nsync serve" not in advice
    bed.atlas.port, bed.atlas.url = port, f"https://{LOOPBACK}:{port}"
    advice.paste("nsync init --url", URL=bed.atlas.url)


@cures("no-guests", "no-readers", is_alone=True, is_slow=True)
def unpublished_server(bed):
    bed.advice(bed.atlas, "no-readers").paste("nsync init --public")
    bed.atlas.serve_rucio()
    bed.advice(bed.atlas, "no-readers", "fail over")
    bed.advice(bed.atlas, "no-guests").paste("nsync init", URL=bed.atlas.rucio_url)


# ---- RSEs


@cures("unreadable-files", is_slow=True)
def files_at_a_private_rse(bed):
    storage.set_attribute(bed.atlas, "OpenData", None)
    bed.publish()
    bed.advice(bed.atlas, "unreadable-files").paste("rucio rse")


@cures("mistyped-attribute", is_slow=True)
def yes_for_true(bed):
    storage.set_attribute(bed.atlas, "OpenData", "yes")
    bed.publish()
    bed.advice(bed.atlas, "mistyped-attribute").paste("rucio rse")


@cures("broken-subscription", is_alone=True, is_slow=True)
def subscription_to_all_disks(bed):
    bed.published()
    with bed.cms.session() as session:
        subscriptions.subscribe(session, {"copies": "*", "rse_expression": "*"})
    bed.advice(bed.cms, "broken-subscription").paste("rucio subscription update")


@cures("stuck-rule", is_alone=True, is_slow=True)
def rule_at_a_foreign_rse(bed):
    bed.published()
    bed.cms.add_scope(subscriptions.SCOPE)
    subscriptions.add_private_dataset(bed.cms, "raw")
    subscriptions.add_rule(bed.cms, "raw", "ATLAS_SE", ignore_availability=True)
    bed.advice(bed.cms, "stuck-rule").paste("rucio rule update")
    judge_cleaner(bed.cms)


@cures("unshared-rse", is_slow=True)
def rse_with_signed_urls(bed):
    bed.atlas.storage.add_rse("CLOUD")
    storage.set_attribute(bed.atlas, "sign_url", "s3", "CLOUD")
    assert "CLOUD is not shared" in bed.advice(bed.atlas, "unshared-rse").paste("nsync doctor", codes=(4,))
    storage.set_attribute(bed.atlas, "sign_url", None, "CLOUD")


@cures("no-source", is_alone=True, is_slow=True)
def rse_without_fts(bed):
    bed.published()
    assert "[nsync] fts" in bed.advice(bed.cms, "no-source")
    bed.cms.restart(fts=FTS)
    advice = bed.advice(bed.cms, "no-source", "no local RSE")
    advice.paste("rucio rse", RSE="SE", URL=FTS)
