"""Tests that commands that only read need no private key, and work on a database that refuses
every write."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.error import URLError
from urllib.parse import unquote

import pytest
from sqlalchemy import make_url

from nsync.core.namespace.ops import Grant, encode_grant
from nsync.testbed.layout import free_ports
from tests.support.fixed_keys import ROOTS
from tests.support.network.postgres_nodes import PostgresSite, places
from tests.support.node_probes import URLS
from tests.support.nodes import LOOPBACK, Federation, everything, nsync
from tests.support.programs.postgres import SCHEMA, Server
from tests.support.waiting import wait_until

READERS = {
    "status": (4, "the node is not running"),
    "doctor": (4, "nsync.key does not exist"),
    "peer list": (5, "cms"),
    "peer show cms": (5, "it has not answered yet"),
    "did list": (0, "cms:theirs"),
    "did status cms:theirs": (0, "row in Rucio: yes"),
    "log atlas:mine": (0, "atlas:mine"),
    "explain cms:theirs": (0, "cms:theirs"),
    "diff": (0, "compared"),
    "conflict list": (4, "cms:clash.f0"),
    "conflict show cms:clash.f0": (4, "another DID of this name"),
    "charter show": (0, "atlas: scopes"),
    "grant list": (0, "cms"),
    "grant test cms atlas:new attach": (0, "yes"),
    "approve": (0, "nobody waits"),
    "guest list": (0, ""),
}
"""Each command, with its exit code and something that it prints."""


@pytest.fixture
def bed(template_database: Path, tmp_path: Path) -> Iterator[Federation]:
    made = Federation(template_database, tmp_path)
    yield made
    made.close()


@pytest.fixture
def atlas(bed: Federation, postgres_server: Server, rucio_on_postgres: str) -> Iterator[PostgresSite]:
    with postgres_server.database(template=rucio_on_postgres) as url:
        (made,) = places(bed, url, "atlas", ["atlas"], count=1)
        yield made
        bed.close()
        made.close()


def only_read(site: PostgresSite, server: Server) -> None:
    """Takes the keys away. From now on, commands use a role that may only SELECT, and may not even
    make temporary tables."""
    (site.home / "nsync.key").unlink()
    site.options.update(tls_cert=str(site.home / "tls.pem"), tls_key=str(site.home / "tls.key"))
    url = make_url(site.database)
    role = f"reader_{url.database}"
    server.execute(f"CREATE ROLE {role} LOGIN PASSWORD 'reader'")
    server.execute(f"ALTER ROLE {role} SET default_transaction_read_only = on")
    with site.engine.begin() as connection:
        connection.exec_driver_sql(f"GRANT USAGE ON SCHEMA {SCHEMA} TO {role}")
        connection.exec_driver_sql(f"GRANT SELECT ON ALL TABLES IN SCHEMA {SCHEMA} TO {role}")
    site.database = unquote(url.set(username=role, password="reader").render_as_string(hide_password=False))
    refused = nsync(site, "bridge", "audit")
    assert refused.returncode == 1, refused.stderr
    assert "the database refused this" in refused.stderr, refused.stderr


def answer(url: str) -> str:
    try:
        with URLS.open(url, timeout=10) as response:
            return str(response.read().decode())
    except URLError:
        return ""


@pytest.mark.long
@pytest.mark.postgres
def test_readers_need_no_key_and_write_nothing(bed: Federation, atlas: PostgresSite, postgres_server: Server) -> None:
    cms = bed.site("cms", ["cms"])
    for site, name in ((atlas, "mine"), (cms, "theirs")):
        site.add_scope(site.name)
        site.publish_dataset(site.name, name)
        site.work()
    atlas.bridge.publish_ops([encode_grant(Grant("cms", "atlas", "", ("attach",), None))], atlas.now_ms)
    atlas.fetch(cms)
    atlas.work()
    atlas.add_files("cms", ["clash.f0"], size=999)
    cms.publish_dataset("cms", "clash")
    cms.work()
    atlas.fetch(cms)
    atlas.work()
    only_read(atlas, postgres_server)

    for command, (code, text) in READERS.items():
        done = nsync(atlas, *command.split())
        assert (done.returncode, text in done.stdout, done.stderr) == (code, True, ""), (command, done.stdout)

    address = f"{LOOPBACK}:{free_ports(1)[0]}"
    dashboard = atlas.start("--listen", address, program=("nsync", "dashboard"))
    wait_until(lambda: answer(f"http://{address}/state"), dashboard.said)
    assert json.loads(answer(f"http://{address}/state"))["status"]["parked"]
    assert json.loads(answer(f"http://{address}/holdings"))["mirrors"]["rows"] == []
    assert "row in Rucio: yes" in answer(f"http://{address}/did?name=cms:theirs")

    program = "from nsync import Namespace\nwith Namespace.of_rucio() as it: print(it.explain('cms:theirs.f0').text())"
    done = subprocess.run([sys.executable, "-c", program], env=atlas.environment(), capture_output=True, text=True)
    assert "theirs.f0" in done.stdout, done.stderr


@pytest.mark.postgres
def test_nothing_is_written_into_a_database_without_statements(atlas: PostgresSite, postgres_server: Server) -> None:
    assert not atlas.query("SELECT name FROM nsync_kept WHERE name = 'index'"), "the secret of the index is made later"
    only_read(atlas, postgres_server)
    assert "atlas:none is not in the shared namespace here" in nsync(atlas, "log", "atlas:none").stderr
    assert nsync(atlas, "diff").returncode == 0


def test_only_who_signs_adds_the_documents_beside_the_key_to_a_restored_database(bed: Federation) -> None:
    cms = bed.site("cms")
    backup = cms.query("SELECT name, value FROM nsync_kept WHERE name LIKE 'documents%'")
    ROOTS["cms"].save(cms.home / "root.key")
    assert nsync(cms, "key", "rotate", "--stolen", "--yes").returncode == 0
    ((newer,),) = cms.query("SELECT value FROM nsync_kept WHERE name = 'documents'")
    (cms.home / "nsync.key.documents").write_bytes(newer)
    for name, value in backup:
        cms.edit("UPDATE nsync_kept SET value = :value WHERE name = :name", name=name, value=value)
    before = everything(cms.path)
    assert nsync(cms, "status").returncode == 4
    assert "ok      configuration" in nsync(cms, "doctor", "--verbose").stdout, "the node finds the copy's key"
    assert everything(cms.path) == before
    assert nsync(cms, "invite").returncode == 0
    assert cms.query("SELECT value FROM nsync_kept WHERE name = 'documents'") == [(newer,)]
