"""Tests the import when a database is really restored: that of a sidecar, which gets its log from a
peer, or that of the source."""

from __future__ import annotations

import pytest
from rucio.db.sqla import session as rucio_session

from nsync.core.namespace.keys import Did
from nsync.importing.remote import remotes, rounds
from nsync.rucio_bridge.status import parked
from nsync.store.parked_codes import BatchKind, Reason, ReasonCode
from tests.support import cli
from tests.support.bridge.curating import set_open_data
from tests.support.bridge.restoring import machines as machines
from tests.support.bridge.source_changes import FREELY, STRICTLY, attach, detach
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.plugins.repetitions import sampled


@pytest.fixture
def sidecar(site, postgres_server, rucio_on_postgres, monkeypatch):
    """Provides the site with a sidecar and a peer of its own, since a restore forks the log."""
    with (
        postgres_server.database(template=rucio_on_postgres) as first,
        postgres_server.database(template=rucio_on_postgres) as second,
    ):
        home, peer = PostgresInstance(first, "atlas"), PostgresInstance(second, "cms")
        for instance in (home, peer):
            instance.move_disk()
            instance.bridge.share([])
        home.edit(
            "INSERT INTO configs (section, opt, value, created_at, updated_at)"
            " VALUES ('nsync', 'sidecar', 'x', now(), now())"
        )
        monkeypatch.setattr(remotes, "own_database", lambda: home.bridge.database)
        yield site._replace(home=home, peer=peer)
        home.close()
        peer.close()


@pytest.fixture
def restore(sidecar, machines, monkeypatch):
    def restored(backup):
        sidecar.at_peer()
        site = sidecar._replace(home=machines.start(backup, sidecar.home))
        monkeypatch.setattr(remotes, "own_database", lambda: site.home.bridge.database)
        site.at_peer()
        return site

    return restored


@pytest.mark.long
def test_a_backup_from_before_the_first_import(sidecar, machines, restore):
    backup = machines.back_up(sidecar.home)
    for name in ("hidden", "suspended", "erased", "open", "same"):
        sidecar.dataset(name)
    sidecar.dataset("empty", 0)
    sidecar.run()
    sidecar.at_peer()
    detach(sidecar, "hidden", "hidden.f0")
    sidecar.run(*STRICTLY, code=4)
    sidecar.set_state("suspended", "SUSPENDED")
    for name in ("erased", "empty"):
        sidecar.source.delete_did(sidecar.scope, name)
    sidecar.source.set_open(sidecar.scope, "open", True)
    detach(sidecar, "open", "open.f0")
    site = restore(backup)
    (warning,) = site.run(*STRICTLY, code=4)["warnings"]
    assert f"has updated these PUBLIC data: {site.scope}:empty;" in warning
    assert site.readable() == {"empty", "same", "same.f0", "same.f1"}


def test_nothing_is_imported_before_the_node_has_written_what_it_got_back(sidecar, monkeypatch):
    sidecar.dataset("d")
    did, batch = Did(sidecar.scope, "d"), parked.Batch("atlas 1-9", BatchKind.WHOLE, "atlas")
    with sidecar.home.bridge.database.writing_rucio() as tx:
        parked.park(tx.session, batch, [did], {did: Reason(ReasonCode.LOCAL, "its RSE is missing")}, 1)
    monkeypatch.setattr(rounds, "RECOVERY_S_MAX", 0)
    assert "the node has not yet written all" in sidecar.run(code=1)["error"]
    assert sidecar.home.names(sidecar.scope) == set()
    assert (sidecar.rse,) in sidecar.home.query("SELECT rse FROM rses")


@pytest.mark.long
def test_a_file_that_was_removed_after_the_backup_is_attached_again(sidecar, machines, restore):
    sidecar.dataset("old")
    sidecar.run()
    sidecar.at_peer()
    backup = machines.back_up(sidecar.home)
    sidecar.dataset("new")
    sidecar.run()
    sidecar.at_peer()
    for name in ("old", "new"):
        detach(sidecar, name, f"{name}.f0")
    sidecar.run(*FREELY)
    site = restore(backup)
    for name in ("old", "new"):
        attach(site, name, f"{name}.f0")
    site.run()
    assert site.readable() == {"old", "old.f0", "old.f1", "new", "new.f0", "new.f1"}
    assert len(site.column(site.peer, "replicas", "state")) == 4


def test_a_record_that_was_hidden_after_the_backup_follows_by_the_advice(sidecar, machines, restore):
    sidecar.dataset("d")
    sidecar.run()
    sidecar.at_peer()
    backup = machines.back_up(sidecar.home)
    detach(sidecar, "d", "d.f0")
    sidecar.run(*STRICTLY, code=4)
    site = restore(backup)
    site.run(*STRICTLY, code=4)
    assert site.readable() == set()
    assert "suspend it there for one round" in str(site.run(*FREELY, code=4))
    for state in ("SUSPENDED", "PUBLIC"):
        site.set_state("d", state)
        site.run()
    assert site.readable() == {"d", "d.f1"}


# ---- the source is restored


def back_up_source(site, machines):
    """Returns the source on a copy of its database. Its rows are an hour old, since Rucio tells
    only whole seconds."""
    for table in ("dids", "dids_opendata"):
        hour_ago = "updated_at = updated_at - interval '1 hour'"
        site.source.edit(f"UPDATE {table} SET {hour_ago} WHERE scope = :scope", scope=site.scope)
    return machines.start(machines.back_up(site.source), site.source)


@pytest.fixture
def serving(site):
    """Provides a function that lets another database answer at the address of the source."""

    def serve(source):
        rucio_session._ENGINE, rucio_session._MAKER = source.engine, None
        return site._replace(source=source)

    return serve


TAKINGS_BACK = {
    "suspension": lambda site: site.set_state("d", "SUSPENDED"),
    "detachment": lambda site: detach(site, "d", "d.f0"),
    "erasure": lambda site: site.source.delete_did(site.scope, "d"),
}


@pytest.mark.parametrize("how", sampled(["erasure"], list(TAKINGS_BACK)))
def test_a_restored_source_brings_nothing_back(site, machines, serving, how):
    for name in ("d", "other"):
        site.dataset(name)
    backup = back_up_source(site, machines)
    site.run()
    TAKINGS_BACK[how](site)
    site.run(*FREELY)
    before = site.readable()
    assert "d.f0" not in before
    site = serving(backup)
    done = cli.run(*site.arguments(*FREELY))
    assert site.readable() == before
    assert (done.returncode, f"nsync import source approve {site.scope}" in done.stderr) == (1, True)


def test_a_restored_source_can_only_take_back_until_the_operator_approves(site, machines, serving):
    for name in ("d", "other"):
        site.dataset(name, 1)
    set_open_data(site.source, Did(site.scope, "other"), meta={"by": "a name"})
    backup = back_up_source(site, machines)
    site.run()
    site.set_state("d", "SUSPENDED")
    set_open_data(site.source, Did(site.scope, "other"), meta={"by": "us"})
    site.dataset("newer", 1)
    site.run()
    assert site.column(site.home, "dids_opendata_meta", "meta")["other"] == {"by": "us"}
    site = serving(backup)
    assert f"{site.scope}:d;" in site.run(code=1)["error"]
    assert f"{site.scope}:d;" in str(site.run("--dry-run", code=4)["warnings"])

    for name in ("d", "other"):
        site.set_state(name, "SUSPENDED")
    site.run(*FREELY, code=1)  # the corrected document has no time by which it could be judged
    assert (site.readable(), site.column(site.home, "dids_opendata_meta", "meta")["other"]) == (set(), {"by": "us"})

    assert cli.run("import", "source", "approve", site.scope, "--yes").returncode == 0
    site.set_state("other", "PUBLIC")
    assert site.run(*FREELY, code=4)["needs_consent"] == {"collections": 1, "files": 1, "replicas": 1}
    assert site.readable() == {"other", "other.f0"}
