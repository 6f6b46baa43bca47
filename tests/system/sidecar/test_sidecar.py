"""Tests a sidecar that has joined an ordinary instance, from an empty database on."""

from __future__ import annotations

import datetime
import json
import signal
import socket
import ssl
from collections.abc import Iterator
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

import pytest
from rucio.alembicrevision import ALEMBIC_REVISION

from nsync.signing import SigningKey
from nsync.store import token_key
from nsync.transport.http import tls
from tests.support import nodes
from tests.support.databases.instances import cycle
from tests.support.idle_nodes import wait_until_idle
from tests.support.new_members import NewMember
from tests.support.nodes import LOOPBACK, Process
from tests.support.sidecars import Sidecar, pasted
from tests.support.waiting import wait_until

pytestmark = pytest.mark.postgres

OF_THE_DATA = {
    *("alembic_version", "configs", "vos", "accounts", "account_attr_map", "scopes"),
    *("dids", "did_meta", "contents", "archive_contents", "replicas", "collection_replicas"),
    *("dids_opendata", "dids_opendata_doi", "dids_opendata_meta", "dids_opendata_record"),
    *("rses", "rse_attr_map", "rse_protocols", "rse_usage", "account_usage"),
}
"""The tables of Rucio whose rows describe what is there now. All others must stay empty."""


def record(recid, *names):
    files = [{"uri": f"root://{LOOPBACK}:1//open/{one}", "size": 7, "checksum": "adler32:0a1b2c3d"} for one in names]
    return {"recid": str(recid), "title": f"Dimuon μ⁺μ⁻ {recid}", "files": files}


@pytest.fixture(scope="module")
def cms(postgres_server, rucio_on_postgres, tmp_path_factory) -> Iterator[NewMember]:
    with postgres_server.database(template=rucio_on_postgres) as url:
        made = NewMember(tmp_path_factory.mktemp("peer"), "cms", url=url)
        made.edit(  # with a protocol `file`, its RSE could reach any storage on this host
            f"UPDATE rse_protocols SET scheme = 'root', hostname = '{LOOPBACK}', port = 2,"
            " impl = 'rucio.rse.protocols.xrootd.Default'"
        )
        made.says("init", *made.described)
        node = made.start()
        try:
            wait_until(lambda: "listens" in node.said(), made.said)
            yield made
        finally:
            node.kill()
            made.close()


@pytest.fixture(scope="module")
def atlas(cms, postgres_server, tmp_path_factory) -> Iterator[Sidecar]:
    with postgres_server.database() as url:
        made = Sidecar(tmp_path_factory.mktemp("sidecar"), "atlas", url)
        join = ["join", cms.invitation(), *made.described, "--readers", made.readers, "--mirrors", "all"]
        made.says(*join, failpoint="sidecar-tables", code=-signal.SIGKILL)
        assert made.tables() == []
        joining = Process(["nsync", *join], made.home / "join.log", made.environment(), made.url, starts_warm=False)
        made.processes.append(joining)
        try:
            wait_until(lambda: "has asked" in joining.said() or not joining.running(), made.said, 180)
            cms.says("approve", "atlas", "--yes")
            assert joining.ended() == 0, made.said()
            made.imports(record(1, "a.root", "b.root"))
            yield made
        finally:
            for process in made.processes:
                process.kill()


@pytest.fixture
def node(atlas) -> Iterator[Process]:
    started = start(atlas)
    yield started
    started.kill()


def start(atlas):
    started = atlas.start()
    wait_until(lambda: "listens" in started.said() or not started.running(), atlas.said)
    assert started.running(), started.said()
    return started


def get(url, method="GET", **headers):
    """Returns the status, the body and the headers of an answer, from a server with any
    certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        answer = build_opener(ProxyHandler({}), HTTPSHandler(context=context)).open(
            Request(url, None, headers, method=method)
        )
    except HTTPError as error:
        answer = error
    with answer:
        return answer.status, answer.read().decode(), answer.headers


def filled(atlas):
    of_rucio = [name for name in atlas.tables() if not name.startswith("nsync_") and name != "heartbeats"]
    return {name for name in of_rucio if atlas.query(f"SELECT 1 FROM {name} LIMIT 1")}


def test_nobody_can_log_in_and_the_password_stays_in_one_private_file(atlas):
    assert atlas.query("SELECT * FROM identities") == atlas.query("SELECT * FROM account_map") == []
    assert atlas.query("SELECT version_num FROM alembic_version") == [(ALEMBIC_REVISION,)]
    again = atlas.says("init", *atlas.described)
    assert "s3cr" not in again + atlas.said()
    assert "making" not in again
    assert "Warning" not in again + atlas.said()
    holding = [one for one in atlas.home.rglob("*") if one.is_file() and b"s3cr" in one.read_bytes()]
    assert holding == [atlas.config]
    assert atlas.config.stat().st_mode & 0o777 == 0o600


def test_a_peer_and_readers_get_what_is_imported_and_nothing_needs_attention(atlas, cms, node):
    wait_until(lambda: "record-1" in cms.shows("atlas.open"), atlas.said)
    wait_until_idle(atlas, cms)
    public = f"{atlas.readers}/nsync/public"
    status, body, headers = get(f"{public}/records?text=%CE%BC%E2%81%BA%CE%BC%E2%81%BB")
    assert status == 200, body
    assert "record-1" in body, body
    assert get(f"{public}/records?text=%CE%BC%E2%81%BA%CE%BC%E2%81%BB", **{"If-None-Match": headers["ETag"]})[0] == 304
    assert "Dimuon μ⁺μ⁻ 1" in get(f"{public}/page?scope=atlas.open&name=record-1")[1]
    assert get(atlas.readers, Cookie="a=" + "b" * 4000)[0] == get(f"{public}/", "HEAD")[0] == 200
    for path in ("ping", "auth/userpass", "dids/atlas.open/record-1", "nsync/records", "nsync/v1/documents", "%0A%FF"):
        assert get(f"{atlas.readers}/{path}")[0] == 404
    assert get(f"{public}/records", "POST")[0] == 405
    listed = atlas.says("files", "atlas.open:record-1", "--from", atlas.readers).split()
    assert listed == [f"root://{LOOPBACK}:1//open/{name}.root" for name in "ab"]
    assert atlas.readers in cms.says("charter", "show")

    wait_until(lambda: "atlas.open" in cms.says("grant", "list"), atlas.said)
    assert cms.query("SELECT 1 FROM rse_protocols WHERE scheme = 'root' AND third_party_copy_read IS NOT NULL")
    shown = []

    def is_well():
        shown.append(nodes.run(["nsync", "status"], atlas.environment()))
        return shown[-1].returncode == 0

    wait_until(is_well, lambda: shown[-1].stdout)
    assert "'rucio " not in shown[-1].stdout, shown[-1].stdout
    found = {one["check"]: one["problem"] for one in json.loads(atlas.says("doctor", "--json")) if one["problem"]}
    assert set(found) <= {"server and storage", "unauthenticated read", "rucio", "majority"}, found  # no storage runs
    assert node.printed() == ""
    assert "Traceback" not in node.said()


@pytest.mark.long
def test_a_doubtful_value_waits_for_the_command_that_status_prints(atlas, cms, node):
    with atlas.engine.begin() as connection:
        connection.exec_driver_sql(
            "UPDATE dids SET campaign = 'ann@example.org', project = 'p' WHERE name = 'record-1'"
        )
    wait_until(lambda: cms.query("SELECT 1 FROM dids WHERE project = 'p' AND campaign IS NULL"), atlas.said)
    assert "ann@" not in get(f"{atlas.readers}/nsync/public/record?scope=atlas.open&name=record-1")[1]
    said = nodes.run(["nsync", "status"], atlas.environment()).stdout
    assert "nsync bridge allow --metadata campaign" in " ".join(said.split())
    assert "ann@" not in said + node.said()
    atlas.says("bridge", "allow", "--metadata", "campaign", "--yes")
    wait_until(lambda: cms.query("SELECT 1 FROM dids WHERE campaign = 'ann@example.org'"), atlas.said)


@pytest.mark.long
def test_a_suspension_that_no_trigger_has_reported_reaches_the_peer(atlas, cms, node):
    atlas.imports(record(9, "i.root"))
    wait_until(lambda: "record-9" in cms.shows("atlas.open"), atlas.said)
    wait_until_idle(atlas, cms)
    with atlas.engine.begin() as connection:
        connection.exec_driver_sql("SET LOCAL session_replication_role = replica")
        connection.exec_driver_sql("UPDATE dids_opendata SET state = 'S' WHERE name = 'record-9'")
    wait_until(lambda: "record-9" not in cms.shows("atlas.open"), atlas.said, 120)
    assert "record-1" in cms.shows("atlas.open")


@pytest.mark.long
def test_no_queue_of_rucio_keeps_a_row(atlas, cms):
    cms.add_scope("cms.open")
    for _ in cycle(cms, "cms.open", 1):
        pass
    cms.publish_dataset("cms.open", "theirs")
    atlas.imports(record(2, "c.root", "d.root"), publish=False)
    atlas.imports(record(2, "c.root", "e.root"))
    assert filled(atlas) - OF_THE_DATA >= {"updated_dids", "updated_rse_counters", "contents_history"}
    wait_until(lambda: atlas.says("serve", "--run-once") and "theirs" in atlas.shows("cms.open"), cms.said)
    foreign = "SELECT 1 FROM replicas WHERE scope = 'cms.open' AND name LIKE 'theirs%'"
    assert atlas.query(foreign)
    cms.delete_replicas("cms.open", sorted(cms.children("cms.open", "theirs")))
    wait_until(lambda: atlas.says("serve", "--run-once") and not atlas.query(foreign), cms.said)

    assert filled(atlas) - OF_THE_DATA == set()
    assert atlas.query("SELECT name FROM replicas WHERE tombstone IS NOT NULL OR state <> 'A'") == []
    assert atlas.query("SELECT name FROM dids WHERE expired_at IS NOT NULL") == []
    counted = atlas.query("SELECT rse_id, files, used FROM rse_usage WHERE files <> 0")
    assert sorted(counted) == sorted(atlas.query("SELECT rse_id, count(*), sum(bytes) FROM replicas GROUP BY 1"))


@pytest.mark.long
def test_its_database_has_no_key_with_which_a_follower_could_sign_tokens(atlas, node):
    with atlas.engine.connect() as connection:
        stored = token_key.load(connection)
    assert SigningKey(stored.seed).public not in stored.certificate


@pytest.mark.long
def test_a_running_node_empties_the_queues_too(atlas, node):
    atlas.imports(record(3, "f.root"))
    wait_until(lambda: filled(atlas) <= OF_THE_DATA, atlas.said)


@pytest.mark.long
def test_readers_get_tls_after_a_reload_and_nothing_listens_after_a_kill(atlas, node, tmp_path):
    tls.make_certificate(tmp_path, datetime.datetime.now(datetime.timezone.utc))
    secure = atlas.readers.replace("http:", "https:")
    files = ["--readers-certificate", str(tmp_path / "tls.pem"), "--readers-key", str(tmp_path / "tls.key")]
    try:
        atlas.says("init", "--readers", secure, *files, "--yes")
        wait_until(lambda: node.said().count("listens") == 2, atlas.said)  # the manifest has changed
        node.send(signal.SIGHUP)
        wait_until(lambda: node.said().count("listens") == 3, atlas.said)
        assert secure in get(f"{secure}/nsync/public/instances")[1]
        node.kill()
        with socket.socket() as probe:
            assert probe.connect_ex((LOOPBACK, atlas.readers_port)) != 0
    finally:
        atlas.says("init", "--readers", atlas.readers, "--yes")
    assert "tls.pem" not in atlas.config.read_text(encoding="utf-8").partition("readers_tls_cert")[2].split("\n")[0]


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("grant add cms atlas.open replica read", "a sidecar cannot grant 'read'"),
        ("mirror add --organisation cms --rse ANY --yes", "cannot mirror data"),
        ("init --rucio https://rucio.example.org", "a sidecar has no Rucio server"),
        ("init --readers-listen 127.0.0.1:8441", "add --readers"),
        ("init --readers https://data.example.org --readers-key tls.key", "together"),
        ("init --readers http://127.0.0.1:PORT", "answers its peers at port"),
    ],
)
def test_what_a_sidecar_cannot_do_is_refused(atlas, line, said):
    assert said in atlas.says(*line.replace("PORT", str(atlas.port)).split(), code=1)


def test_imported_data_are_curated_only_at_their_source(atlas):
    atlas.imports({"recid": "4711", "title": "A draft"}, publish=False)
    assert "a sidecar grants only 'replica'" in atlas.says("grant", "add", "cms", "atlas.open", "write", code=1)


@pytest.mark.long
def test_a_large_import_waits_until_it_is_allowed_and_can_get_a_tombstone(atlas, cms):
    written, path = atlas.config.read_text(), atlas.home / "large.json"
    atlas.config.write_text(written.replace("[nsync]\n", "[nsync]\npublish_max = 2\n"))
    large, allow = record(71, "l1", "l2", "l3"), "bridge allow atlas.open:record-71"
    importing = ("import", "records", str(path), "--scope", "atlas.open")
    page = f"{atlas.readers}/nsync/public/page?scope=atlas.open&name=record-71"
    started = start(atlas)
    try:
        path.write_text(json.dumps([large, record(72, "s1")]))
        assert allow in atlas.says(*importing, "--publish", code=4)
        wait_until(lambda: "record-72" in cms.shows("atlas.open") and "paused: " in started.said(), atlas.said)
        assert "record-71" not in cms.shows("atlas.open")
        assert allow in atlas.says("status", code=4)
        assert allow in atlas.says("did", "withheld", code=4)
        assert json.loads(atlas.says(*allow.split(), "--json"))["was_held_back"]
        wait_until(lambda: "record-71" in cms.shows("atlas.open"), atlas.said)

        path.write_text(json.dumps([{**large, "tombstone": "Wrong calibration"}]))
        atlas.says(*importing, "--suspend")
        wait_until(lambda: get(page)[0] == 410, atlas.said)
        assert "Wrong calibration" in get(page)[1]
        assert "root://" not in get(page)[1]
        assert "Dimuon" in atlas.says("cite", "71", "--from", atlas.readers)
    finally:
        started.kill()
        atlas.config.write_text(written)


def test_only_an_empty_database_is_taken(atlas, postgres_url, tmp_path):
    new = Sidecar(tmp_path, "ska", postgres_url)
    assert "belongs to a sidecar in another database" in atlas.says("init", "--sidecar", new.database, code=1)
    assert "belongs to another sidecar" in new.says("init", "--sidecar", atlas.database, code=1)
    said = new.says("init", "--sidecar", pasted(postgres_url).replace("/test_", "/none_"), code=1)
    assert "does not exist" in said
    assert "s3cr" not in said
    with new.engine.begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA other; CREATE TABLE other.mine (a int)")
    assert "is not empty (other.mine)" in new.says("init", *new.described, code=1)
    assert new.tables() == []
    assert list(new.home.iterdir()) == []


def test_the_option_alone_lets_no_node_empty_the_queues(atlas):
    before = atlas.config.read_text(encoding="utf-8")
    atlas.config.write_text(before.replace("\nsidecar = ", "\nsidecar = other"), encoding="utf-8")
    try:
        assert "is not the database of this sidecar" in atlas.says("serve", "--run-once", code=1)
    finally:
        atlas.config.write_text(before, encoding="utf-8")


@pytest.mark.long
def test_init_goes_on_after_each_kill_and_rucio_can_be_migrated(postgres_url, tmp_path):
    ska = Sidecar(tmp_path, "ska", postgres_url)
    for point in ("sidecar-configured", "sidecar-tables", "setup-keys", "setup-tables", "setup-files"):
        ska.says("init", *ska.described, failpoint=point, code=-signal.SIGKILL)
    assert "ska is in the federation" in ska.says("init", *ska.described)
    assert "has the new URL" in ska.says("init", "--sidecar", postgres_url, "--yes")
    assert "s3cr" not in ska.config.read_text(encoding="utf-8")
    environment = {**ska.environment(), "RUCIO_CONFIG": str(ska.config)}
    done = nodes.run(["alembic", "-c", str(ska.config), "current"], environment, starts_warm=False)
    assert f"{ALEMBIC_REVISION} (head)" in done.stdout, done.stderr
