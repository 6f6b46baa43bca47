"""Tests nsync in a PostgreSQL that an administrator runs in his own way."""

from __future__ import annotations

import subprocess
import time
from contextlib import ExitStack

import pytest
from rucio.common.types import InternalScope
from rucio.core import replica, rse
from sqlalchemy import create_engine
from sqlalchemy.pool import NullPool

from nsync.store import restores
from nsync.store.sql.stand_alone import open_store
from nsync.store.sql.transactions import reading
from nsync.testbed.site import disk_protocol
from tests.support.databases.instances import ROOT
from tests.support.programs import postgres
from tests.system.sites.site import ANY_STATE, OWNER, ROLE, add_roles, client_program, configure, url, wait_for


def opened(held: ExitStack, address: str, sql: str = "SELECT pg_current_xact_id(), pg_backend_pid()"):
    """Begins a transaction that writes, and leaves it open. Returns the row of `sql`."""
    engine = create_engine(address, poolclass=NullPool, connect_args={"application_name": "report"})
    return held.enter_context(engine.connect()).exec_driver_sql(sql).one()


def lend_another_rse(site, name: str) -> None:
    """Gives a file a replica at a new RSE, and then shares this. Only an audit finds the
    replica."""
    with site.session() as session:
        made = rse.add_rse("DISK2", session=session)
        rse.add_protocol(made, disk_protocol(f"{site.home}/rse/DISK2/"), session=session)
        replica.add_replica(made, InternalScope(site.scope), name, 10, ROOT, adler32="00000001", session=session)
    wait_for(lambda: not site.query("SELECT 1 FROM nsync_outbox"), site)
    with site.session() as session:
        rse.add_rse_attribute(made, "OpenData", True, session=session)


@pytest.mark.long
def test_each_missing_right_is_named_and_the_printed_sql_grants_it(new_site):
    site = new_site("ska")
    assert "'nsync bridge install --dry-run' prints" in site.says("init", *site.description(), codes=(1,))
    site.install()
    site.says("init", *site.description())
    assert site.says("bridge", "install", "--dry-run").strip() == ""
    for right, named in (
        ("USAGE ON SEQUENCE nsync_audit_id_seq", "nsync_audit_id_seq"),
        ("ALL ON ALL SEQUENCES IN SCHEMA dev", "more"),
        ("DELETE ON nsync_outbox", "nsync_outbox"),
        ("SELECT ON nsync_alembic_version", "nsync_alembic_version"),
    ):
        site.as_owner(f"REVOKE {right} FROM {ROLE}")
        for command in (["doctor"], ["serve", "--run-once"]):
            said = " ".join(site.says(*command, codes=(1, 4)).split())
            assert f"role {ROLE} lacks rights on" in said
            assert named in said
        site.install()
    site.publish_dataset(site.scope, "d1")
    site.says("serve", "--run-once")
    assert site.shares("d1")
    configure(site.config, nsync={"shared_scopes": "ska.opne", "guest_requests_per_s": "5"})
    said = " ".join(site.says("doctor", codes=(1, *ANY_STATE)).split())
    assert "[pooler]" in said
    assert "[absent-scope]" in said
    assert "ska.opne" in said
    assert "unknown options" not in said
    assert "remove --dry-run" in site.says("bridge", "remove", "--yes", codes=(1,))


def test_a_pooler_is_told_from_a_direct_connection(new_site):
    site = new_site("ska")
    pooled = f"postgresql+psycopg://{ROLE}@127.0.0.1:{site.pooler_port}/{site.database}"
    for address, prepares in ((url(site.server, site.database, ROLE), True), (pooled, False)):
        engine = open_store(address)
        with engine.connect() as one, engine.connect() as other:
            for number in range(20):
                for connection, sql in ((one, "SELECT %s + 1"), (other, "SELECT 1 + %s")):
                    assert connection.exec_driver_sql(sql, (number,)).scalar() == number + 1
                    connection.commit()
            assert bool(one.exec_driver_sql("SELECT count(*) FROM pg_prepared_statements").scalar()) == prepares
        engine.dispose()


def test_a_reader_leaves_nothing_prepared_behind_a_pooler_also_with_the_engine_of_a_program(new_site):
    site = new_site("ska")
    engine = create_engine(f"postgresql+psycopg://{ROLE}@127.0.0.1:{site.pooler_port}/{site.database}")
    for number in range(12):
        with reading(engine) as connection:
            assert connection.exec_driver_sql("SELECT %s + 1", (number,)).scalar() == number + 1
            assert not connection.exec_driver_sql("SELECT count(*) FROM pg_prepared_statements").scalar()
    engine.dispose()


@pytest.mark.long
def test_a_statement_may_take_longer_than_the_role_allows(new_site):
    site = new_site("ska")
    direct = {"default": url(site.server, site.database, ROLE)}
    configure(site.config, database=direct, nsync={"probe_interval": "0"})  # Apache does not run  # no session is older
    site.install()
    site.says("init", *site.description())
    for (limit,) in site.query("SELECT name FROM pg_settings WHERE name ~ '^(statement|transaction)_timeout'"):
        site.server.execute(f"ALTER ROLE {ROLE} IN DATABASE {site.database} SET {limit} = '400ms'")
    site.as_owner(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.5); RETURN NULL; END';"
        "CREATE TRIGGER slow AFTER INSERT ON nsync_segment EXECUTE FUNCTION slow()"
    )
    site.publish_dataset(site.scope, "d1")
    site.says("serve", "--run-once")
    assert site.shares("d1")


@pytest.mark.long
def test_an_audit_waits_only_for_this_database_and_status_names_the_session(new_site):
    site = new_site("ska")
    with ExitStack() as elsewhere:
        opened(elsewhere, site.server.url())
        with ExitStack() as here:
            _, session = opened(here, site.server.url(site.database))
            site.as_owner("BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 'nightly'")
            here.callback(site.as_owner, "ROLLBACK PREPARED 'nightly'")
            site.found()
            named = f"database: session {session} of role postgres (report); the prepared transaction 'nightly'"

            def names_both() -> bool:  # for a moment, it can name autovacuum too
                first, *_ = site.json("status")["audits"]
                return "waits for a transaction" in first and first.endswith(named)

            wait_for(names_both, site)
        site.publish_dataset(site.scope, "d1")
        wait_for(lambda: site.shares("d1"), site)
        lend_another_rse(site, "d1.f0")
        wait_for(lambda: "DISK2" in site.says("log", f"{site.scope}:d1.f0"), site)
        wait_for(lambda: not site.json("status")["audits"], site)


@pytest.mark.long
def test_a_dump_with_a_waiting_audit_works_in_a_new_cluster(new_site, tmp_path):
    site = new_site("ska")
    site.server.execute("DO $$ BEGIN FOR i IN 1..50000 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$")
    site.found()
    wait_for(lambda: not site.json("status")["audits"], site)
    with ExitStack() as held:
        opened(held, site.server.url(site.database))
        site.publish_dataset(site.scope, "d1")
        wait_for(lambda: site.query("SELECT 1 FROM nsync_audit WHERE place IS NOT NULL"), site)
        site.stop_node()
        dump = client_program(site.server, "pg_dump", site.database, "postgres")
        subprocess.run([*dump, "-Fc", "-f", tmp_path / "dump"], check=True)
    site.engine.dispose()
    site.server = site.running.enter_context(postgres.serve())
    add_roles(site.server)
    site.server.execute(f"CREATE DATABASE {site.database} OWNER {OWNER}")
    restore = client_program(site.server, "pg_restore", site.database, "postgres")
    subprocess.run([*restore, tmp_path / "dump"], check=True)
    direct = {"default": url(site.server, site.database, ROLE)}
    configure(site.config, database=direct, nsync={"probe_interval": "0"})  # Apache does not run
    site.connect()

    def is_suspected() -> bool:
        with site.engine.connect() as connection:
            return restores.is_suspected(connection)

    assert is_suspected()
    assert "may have been restored" in site.says("serve", "--dry-run", codes=(3,))
    site.serve()
    wait_for(lambda: not is_suspected(), site)
    lend_another_rse(site, "d1.f0")
    wait_for(lambda: "DISK2" in site.says("log", f"{site.scope}:d1.f0"), site)
    wait_for(lambda: "nothing to do" in site.json("status")["summary"], site)


PARTITIONED = """
    ALTER TABLE replicas RENAME TO unpartitioned;
    CREATE TABLE replicas (LIKE unpartitioned INCLUDING ALL) PARTITION BY RANGE (name);
    DROP TABLE unpartitioned CASCADE;
    GRANT SELECT, INSERT, UPDATE, DELETE ON replicas TO rucio;
    CREATE TABLE "Replicas of a" PARTITION OF replicas FOR VALUES FROM ('a') TO ('b');
    CREATE TABLE replicas_b PARTITION OF replicas FOR VALUES FROM ('b') TO ('c') PARTITION BY HASH (name);
    CREATE TABLE replicas_b0 PARTITION OF replicas_b FOR VALUES WITH (MODULUS 1, REMAINDER 0);
    CREATE TABLE replicas_c PARTITION OF replicas FOR VALUES FROM ('c') TO ('d');
    """


def test_what_leaves_a_partition_directly_leaves_the_namespace(new_site):
    site = new_site("ska")
    site.as_owner(PARTITIONED)
    site.install()
    site.says("init", *site.description())
    site.as_owner("CREATE TABLE replicas_d PARTITION OF replicas FOR VALUES FROM ('d') TO ('e')")
    assert site.problems()["bare-partition"].endswith("dev.replicas_d")
    site.install()
    assert "bare-partition" not in site.problems()
    for name in "abcd":
        site.publish_dataset(site.scope, name, files=1)
    site.says("serve", "--run-once")
    changes = {
        "a": 'DELETE FROM "Replicas of a"',
        "b": "TRUNCATE replicas_b0",
        "c": "ALTER TABLE replicas DETACH PARTITION replicas_c",
        "d": "DROP TABLE replicas_d",
    }
    for name, sql in changes.items():
        assert site.says("log", f"{site.scope}:{name}.f0").count("DISK") == 1
        site.as_owner(f"{sql}; DELETE FROM nsync_kept WHERE name = 'audited'")  # as if the last audit were long ago
        site.says("serve", "--run-once")
        assert site.says("log", f"{site.scope}:{name}.f0").count("DISK") == 2, sql
    assert "no difference" in site.says("diff")


@pytest.mark.long
@pytest.mark.parametrize(
    "columns",
    [
        {"contents": ["child_name", "child_scope"]},
        {"dids": ["name", "scope"]},
        {"dids_opendata": ["name"], "contents": ["name"], "replicas": ["name"]},
    ],
    ids=str,
)
def test_columns_of_names_may_have_any_width(new_site, columns):
    ska, dune = new_site("ska"), new_site("dune")
    for site in (ska, dune):
        for table, names in columns.items():
            site.as_owner(f"ALTER TABLE {table} {', '.join(f'ALTER {name} TYPE varchar(500)' for name in names)}")
    ska.publish_dataset(ska.scope, "d1")
    ska.found()
    dune.join(ska)
    wait_for(lambda: len(dune.children(ska.scope, "d1")) == 3, ska, dune)
    dune.add_files(ska.scope, ["d1.f0", "d1.f1", "d1.f2"])
    dune.add_rule(ska.scope, "d1")
    ska.delete_did(ska.scope, "d1")
    wait_for(lambda: "d1.f0" in dune.says("did", "kept", codes=ANY_STATE), ska, dune)
    dune.says("did", "release", f"{ska.scope}:d1", "--last-copies")
    for site in (ska, dune):
        site.says("doctor", codes=(1, *ANY_STATE))
        assert "rolled back" not in site.planned.log("node").read_text()


@pytest.mark.long
def test_a_name_that_is_too_long_for_a_peer_is_named_at_both_sites(new_site):
    ska, dune = new_site("ska"), new_site("dune")
    for name in ("long", "longer"):
        ska.publish_dataset(ska.scope, name, files=1)
    longer = "repeat('x', CASE {0} WHEN 'long.f0' THEN 400 ELSE 1500 END)"
    sql = ["SET session_replication_role = replica"]  # no foreign keys
    for table, column in (("dids", "name"), ("replicas", "name"), ("contents", "child_name")):
        ska.as_owner(f"ALTER TABLE {table} ALTER {column} TYPE varchar(2000)")
        sql.append(f"UPDATE dev.{table} SET {column} = {longer.format(column)} WHERE {column} ~ '^long.*f0'")
    subprocess.run([*client_program(ska.server, "psql", ska.database, "postgres"), "-c", "; ".join(sql)], check=True)
    ska.found()
    dune.join(ska)
    wait_for(lambda: "has 400 characters" in str(dune.json("status")["notes"]), ska, dune)
    wait_for(lambda: "has 400 characters" in ska.problems().get("parked-at-peer", ""), ska, dune)
    assert "1 to 1024 characters" in ska.problems()["withheld"]
    ska.publish_dataset(ska.scope, "later")
    wait_for(lambda: "later" in dune.names(ska.scope), ska, dune)


@pytest.mark.long
def test_an_outage_of_the_database_takes_a_few_lines_of_the_log(new_site):
    ska, dune = new_site("ska"), new_site("dune")
    for site in (ska, dune):
        configure(site.config, nsync={"gossip_interval": "0.5", "metrics": ""})
    configure(dune.config, database={"default": url(dune.server, dune.database, ROLE)})  # without the pooler
    ska.found()
    dune.join(ska)
    wait_for(lambda: "1 of 1 peer" in ska.json("status")["summary"], ska, dune)
    before = {site: len(site.planned.log("node").read_text()) for site in (ska, dune)}

    def logged(site) -> str:
        return site.planned.log("node").read_text()[before[site] :]

    for site in (ska, dune):
        site.server.execute(f"ALTER DATABASE {site.database} ALLOW_CONNECTIONS false")
    ska.server.crash()
    time.sleep(7)  # the length of the outage, in which each job fails several times
    wait_for(lambda: all("does not answer" in logged(site) for site in before), ska, dune)
    for site in (ska, dune):
        site.server.execute(f"ALTER DATABASE {site.database} ALLOW_CONNECTIONS true")
        site.engine.dispose()
    ska.publish_dataset(ska.scope, "d1")
    wait_for(lambda: "d1" in dune.names(ska.scope), ska, dune)
    wait_for(lambda: all("answers again" in logged(site) for site in before), ska, dune)
    for said in map(logged, before):
        warned = [line for line in said.splitlines() if "\tINFO\t" not in line]
        assert len(warned) <= 8, said
