"""Tests that a `Reader` gives the same files with an account, as a guest and without either. The
oracle knows a random world without nsync."""

from __future__ import annotations

import io
import json
from datetime import datetime, timedelta
from itertools import count
from unittest.mock import Mock

import pytest
from rucio.common.config import get_config
from rucio.common.exception import DataIdentifierNotFound, RucioException
from rucio.common.types import InternalScope
from rucio.core import did as core_did
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDType, OpenDataDIDState, ScopeStatus
from rucio.db.sqla.session import get_engine
from sqlalchemy import delete, insert, update
from sqlalchemy.orm import Session
from werkzeug import Request, Response

from nsync.client import DataIncomplete, DataNotFound, NsyncClient, Reader, WrongRequest
from nsync.client.filesystem import NsyncFileSystem
from nsync.client.reader import did_of, finder_of, suspension
from nsync.client.reader.errors import ServerTooOld
from nsync.client.reader.own_server import OwnServer
from nsync.errors import NsyncError, TransportError
from nsync.records import replica_lists, tree_paths
from nsync.store.peers import peer_table
from nsync.store.peers.peer_record import PeerRecord
from nsync.web.public import instances
from tests.support import cli
from tests.support.bridge.curating import key
from tests.support.databases.instances import ROOT, Instance
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.plugins.repetitions import sampled
from tests.support.web.guest_server import application, guest_token, listening, serving, tell_of_node
from tests.support.web.made_up_members import FAILURES, made_up
from tests.support.web.public_world import OPEN, World

TOKEN = "root-ddmlab-unknown-0123456789abcdef"
WORLD = World(0)


def text(did):
    return f"{did.scope}:{did.name}"


@pytest.fixture(scope="module")
def url(template_database, postgres_server, rucio_on_postgres, tmp_path_factory):
    cms = Instance(template_database, tmp_path_factory.mktemp("cms"), "cms", durable=False)
    with postgres_server.database(template=rucio_on_postgres) as database:
        WORLD.build(atlas := PostgresInstance(database, "atlas"), cms)
        with atlas.session() as session:
            session.execute(update(models.RSE).where(models.RSE.rse == "DISK").values(deleted=True))  # it has each file
            session.add(models.Token(token=TOKEN, account=ROOT, expired_at=datetime.now() + timedelta(days=2)))
        with serving(atlas), listening() as address:
            yield address
        atlas.close()
    cms.close()


@pytest.fixture
def reader(request, url, tmp_path, monkeypatch):
    """Provides a reader of the own user, or of whom the test names."""
    who = getattr(request, "param", "user")
    (tmp_path / "token").write_text(guest_token("cms", "atlas") if who == "guest" else TOKEN)
    options = {"rucio_host": url, "auth_host": url, "auth_token_file_path": str(tmp_path / "token")}
    for name, value in {**options, "account": "guest-cms" if who == "guest" else "root"}.items():
        monkeypatch.setitem(get_config()["client"], name, value)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(replica_lists, "FILES_AT_ONCE", 7)
    monkeypatch.delenv("NSYNC_FROM", raising=False)
    tell_of_node()
    with Reader(url if who == "anonymous" else None) as made:
        yield made


def standing(rses):
    """Returns the RSEs at which a file can be read, and else its problem."""
    readable = {"SE", "OTHER", "SECRET"}.intersection(rses)
    problems = [said for rse, said in (("DOWN", "storage-down"), ("TAPE", "tape"), ("BAD", "damaged")) if rse in rses]
    return readable, None if readable else (*problems, "no-replica")[0]


@pytest.mark.long
@pytest.mark.parametrize(
    "reader",
    ["anonymous", "guest", "user"],
    indirect=True,
)
def test_each_file_comes_with_its_replicas_or_its_true_problem(reader, request):
    hidden, problems = set() if request.node.callspec.id == "user" else {"SECRET"}, set()
    for did in (one for one in WORLD.records if not WORLD.is_cut(one)):
        assert reader.resolve(WORLD.dids[did].doi.upper()) == reader.resolve(WORLD.dids[did].number) == [text(did)]
        assert sorted(map(did_of, reader.content(text(did)))) == sorted(map(text, WORLD.content(did)))
        files = list(reader.files(text(did), pytest.fail))
        assert list(map(did_of, files)) == list(map(text, WORLD.files(did)))
        for file, planned in zip(files, map(WORLD.dids.get, WORLD.files(did))):
            assert ({one["rse"] for one in file["replicas"]}, file["problem"]) == standing({*planned.rses} - hidden)
            assert file["bytes"] == planned.number
            assert {one["instance"] for one in file["replicas"]} <= {"atlas"}
            problems.add(file["problem"])
    assert problems == {None, "storage-down", "tape", "damaged", "no-replica"}


def all_below(did):
    return {did}.union(*map(all_below, WORLD.dids[did].children))


def test_an_account_reads_private_collections_and_learns_of_each_suspension(reader):
    seen = set()
    for did, planned in WORLD.dids.items():
        if planned.did_type != "FILE" and planned.state not in ("PUBLIC", "WITHDRAWN"):
            record, below = reader.record(text(did)), sorted(all_below(did))
            files = [text(one) for one in below if WORLD.dids[one].did_type == "FILE"]
            assert list(map(did_of, reader.files(record, str))) == files
            is_suspended = any(WORLD.dids[one].state == "SUSPENDED" for one in below)
            assert (suspension(record) is not None) == is_suspended, did
            seen.add((planned.state, is_suspended))
    assert {(None, True), (None, False), ("SUSPENDED", True)} <= seen


@pytest.mark.parametrize("reader", ["anonymous", "guest", "user"], indirect=True)
def test_a_pattern_finds_what_the_reader_may_see_and_mistakes_are_named(reader):
    found = set(reader.resolve(f"{OPEN}:*"))
    assert {text(did) for did in WORLD.records if did.scope == OPEN} <= found <= set(map(text, WORLD.dids))
    for what in (f"{OPEN}:none", f"{OPEN}:none*", "none:none", "none:*", "10.5072/none", 9999):
        with pytest.raises(DataNotFound, match=str(what).rstrip("*")):
            reader.resolve(what)
    with pytest.raises(WrongRequest, match="never"):
        reader.search(filters="created_at>never")


def test_a_request_that_the_web_server_finds_too_long_is_named(reader):
    client = NsyncClient()
    with client.session, pytest.raises(WrongRequest, match=r"^the request is too long for the server"):
        client.list_dids("x" * 70_000)


@pytest.mark.parametrize("reader", ["guest", "user"], indirect=True)
def test_more_files_are_listed_than_fit_into_one_answer(reader, monkeypatch):
    did = next(one for one in WORLD.records if WORLD.files(one) and not WORLD.is_cut(one))
    monkeypatch.setattr("nsync.web.inner.ANSWER_BYTES_MAX", 10)
    assert sorted(map(did_of, reader.files(text(did)))) == sorted(map(text, WORLD.files(did)))


# ---- failures


WHOLE = next(did for did in WORLD.records if len(WORLD.files(did)) > 1 and not WORLD.is_cut(did))


@pytest.fixture
def fs(reader):
    NsyncFileSystem.clear_instance_cache()  # one without a URL may still have the server of another file
    yield NsyncFileSystem(reader.url)
    NsyncFileSystem.clear_instance_cache()


@pytest.mark.parametrize("reader", ["anonymous"], indirect=True)
def test_the_record_of_a_file_has_its_listing(reader):
    did = text(WORLD.files(WHOLE)[0])
    file = reader.record(did)["file"]
    assert [file if file["replicas"] else {**file, "home": "atlas"}] == list(reader.files(did))


@pytest.mark.parametrize("reader", ["anonymous", "guest", "user"], indirect=True)
def test_no_file_is_absent_while_the_database_stalls(fs, monkeypatch):
    file = text(WORLD.files(WHOLE)[0])
    with get_engine().begin() as connection, monkeypatch.context() as patch:
        patch.setattr("nsync.web.public.access.QUERY_S_MAX", 0.1)
        connection.exec_driver_sql(f"LOCK TABLE {models.RSEFileAssociation.__table__.fullname}")
        # After 503 a reader asks another member.
        with pytest.raises((ConnectionError, RucioException), match="fails with 503" if fs.url else "too long"):
            fs.exists(file)
    assert fs.exists(file)
    for absent in (f"{OPEN}:no/.zarray", "nosuch:n!ame", f"{OPEN}:{'x' * 600}", "nosuch:n!*"):
        assert not fs.exists(absent)
        with pytest.raises(FileNotFoundError):
            fs.glob(f"{absent}/*")
    with pytest.raises(OSError, match="cannot be a scope"):
        fs.exists("no such:name")


@pytest.mark.parametrize("reader", ["anonymous", "guest", "user"], indirect=True)
def test_only_answers_about_own_scopes_are_final_while_the_node_is_down(reader, monkeypatch):
    monkeypatch.setattr("nsync.client.reader.backlog.CATCH_UP_S", 0)
    tell_of_node(ended=True)
    for what in ("cms.open:new", "cms.open:*", "10.5072/new"):
        with pytest.raises(TransportError, match=r"may lack changes of .*cms"):
            reader.resolve(what)
    assert reader.resolve(f"{OPEN}:*")
    assert list(reader.files(WORLD.dids[WHOLE].doi))
    with pytest.raises(DataNotFound):
        reader.resolve(f"{OPEN}:none")
    source = ["--from", reader.url] if reader.url else []
    assert [cli.run("query", pattern, *source).returncode for pattern in ("*", f"{OPEN}:*")] == [5, 0]
    assert "may lack" in cli.run("query", "cms.open:new", "--show", "did", *source).stderr


def test_a_user_is_told_that_the_server_is_cut_off_from_a_home(reader):
    peers = peer_table.PeerTable(get_engine())
    with (client := NsyncClient()).session:
        for failures, cut_off in [(1, ["cms"]), (0, [])]:
            peers.save([PeerRecord("cms", failures=failures, since_ms=failures or None)])
            assert [one["name"] for one in OwnServer(client).pending("cms.open") if one["cut_off"]] == cut_off


class FailingProxy:
    """Spoils one answer of the server. It repeats the others from memory, which is faster."""

    def __init__(self, server):
        self.server, self.answers = server, {}
        self.fail(None, None)

    def fail(self, kind, at):
        self.kind, self.at, self.numbers = kind, at, count()

    def __call__(self, environ, start_response):
        request = Request(environ)
        if (key := (request.url, request.get_data())) not in self.answers:
            passed = {**environ, "wsgi.input": io.BytesIO(request.get_data())}
            self.answers[key] = Response.from_app(self.server, passed, buffered=True)
        answer = self.answers[key]
        return (self.spoilt(answer) if next(self.numbers) == self.at else answer)(environ, start_response)

    def spoilt(self, answer):
        if self.kind == "cut":  # before its last line, so that the rest is well-formed
            lines = answer.data.splitlines(keepends=True)
            return Response(lines[:-1], answer.status, {**answer.headers, "Content-Length": len(answer.data)})
        said = FAILURES[self.kind]
        return Response(said.body if isinstance(said.body, bytes) else json.dumps(said.body), said.status)


@pytest.mark.parametrize("use", ["files", "content", "pattern", "draft"])
def test_each_failure_at_each_request_of_an_account_gives_the_right_result_or_an_error(reader, fs, use, monkeypatch):
    draft = next(did for did, one in WORLD.dids.items() if one.state == "DRAFT" and "/" not in did.name)
    run = {
        "files": lambda: fs.ls(WORLD.dids[WHOLE].doi),
        "content": lambda: list(reader.content(text(WHOLE))),
        "pattern": lambda: reader.resolve(f"{OPEN}:*"),
        "draft": lambda: list(reader.records(text(draft))),
    }[use]
    monkeypatch.setattr(replica_lists, "FILES_AT_ONCE", 1000)
    monkeypatch.setattr(application(), "wsgi_app", proxy := FailingProxy(application().wsgi_app))
    assert (right := run())
    for at in range(next(proxy.numbers)):
        for kind in (*FAILURES, "cut"):
            NsyncFileSystem.clear_instance_cache()
            proxy.fail(kind, at)
            try:
                assert run() == right, (kind, at)
            except (OSError, NsyncError, RucioException) as error:
                assert not isinstance(error, (FileNotFoundError, DataNotFound, DataIdentifierNotFound)), (kind, at)


def test_an_account_notices_a_list_that_is_shorter_than_its_record(reader):
    record = reader.record(text(WHOLE))
    with pytest.raises(NsyncError, match="the list was truncated"):
        list(reader.files({**record, "length": record["length"] + 1}))


# ---- the requests that open a file


READABLE = next(file for file in WORLD.files(WHOLE) if {"SE", "OTHER"}.intersection(WORLD.dids[file].rses))


@pytest.fixture
def requested(monkeypatch):
    """Lists the path of each request that the server gets."""
    paths, answer = [], application().wsgi_app

    def counting(environ, start_response):
        paths.append(environ["PATH_INFO"])
        return answer(environ, start_response)

    monkeypatch.setattr(application(), "wsgi_app", counting)
    return paths


@pytest.mark.parametrize("reader", sampled(["anonymous"], ["anonymous", "guest", "user"]), indirect=True)
def test_one_request_opens_a_file_in_each_spelling(reader, fs, requested):
    file, planned = READABLE, WORLD.dids[WHOLE]
    in_trees = [tree_paths.url_of(record, file.name) for record in (text(WHOLE), str(planned.number))]
    fs.size(text(file))  # a client without an account first learns the members
    for path in (text(file), *in_trees, f"tree/{planned.doi}/{file.name}"):
        fs.invalidate_cache()
        requested.clear()
        with fs.open(path) as opened:
            assert (opened.size, len(requested)) == (WORLD.dids[file].number, 1), requested
    assert finder_of(reader).look_up(text(WHOLE), 1000) == (reader.record(text(WHOLE)), list(reader.files(text(WHOLE))))


@pytest.mark.long
@pytest.mark.parametrize("reader", ["guest", "user"], indirect=True)
def test_one_request_tells_the_same_of_private_files_and_storage_as_many(reader, requested, request):
    seen = set()
    for did in [text(did) for did, planned in WORLD.dids.items() if planned.did_type == "FILE"]:
        try:
            record = reader.record(did)
        except DataNotFound:
            with pytest.raises(DataNotFound):
                finder_of(reader).look_up(did, 1)
            continue
        requested.clear()
        found, files = finder_of(reader).look_up(did, 1)
        assert suspension(found) == suspension(record)
        if files is not None:
            assert requested == ["/nsync/lookup"]
            assert files == list(reader.files(record))
            seen.update(
                [found["state"], found["home"] or "private"], (replica["rse"] for replica in files[0]["replicas"])
            )
    assert "PUBLIC" in seen
    assert ("private" in seen) == ("SECRET" in seen) == (request.node.callspec.id == "user")


def test_the_one_request_tells_of_a_suspension(fs, requested):
    entry = models.OpenDataDid
    with get_engine().begin() as connection:
        connection.execute(insert(entry).values(**key(READABLE), state=OpenDataDIDState.SUSPENDED))
    try:
        with pytest.raises(PermissionError, match="SUSPENDED"):
            fs.open(text(READABLE))
    finally:
        with get_engine().begin() as connection:
            connection.execute(delete(entry).filter_by(**key(READABLE)))
    assert requested == ["/nsync/lookup"]


def test_a_server_that_cannot_tell_if_it_is_cut_off_is_refused_for_collections(reader, monkeypatch):
    monkeypatch.setattr(instances.Doubts, "of", lambda doubts, name: {"changes_pending": False})  # as release 0.8.0
    monkeypatch.setattr("nsync.web.public.lookup.instances", Mock(listed=lambda *_: []))  # its lookup has no doubts
    with pytest.raises(ServerTooOld):
        finder_of(reader).look_up(text(WHOLE), 100)
    with pytest.raises(ServerTooOld):
        reader.record(text(WHOLE))
    with pytest.raises(ServerTooOld):
        list(reader.search())


# ---- the listings of the client that logs in


@pytest.mark.parametrize("reader", ["guest", "user"], indirect=True)
def test_the_listing_of_a_complete_record_takes_one_request(reader, requested):
    client = NsyncClient()
    with client.session:
        assert len(list(client.list_files(WHOLE.scope, WHOLE.name))) >= len(WORLD.files(WHOLE))
        assert list(client.list_files(WHOLE.scope, WHOLE.name, instance="atlas"))
    assert requested == ["/nsync/did"] * 2


@pytest.mark.parametrize("reader", ["guest", "user"], indirect=True)
def test_the_list_of_replicas_has_a_line_for_a_file_without_any(reader):
    did = next(did for did in WORLD.records if any(not WORLD.dids[file].rses for file in WORLD.files(did)))
    files = list(map(did_of, reader.files(text(did), str)))
    client = NsyncClient()
    with client.session:
        for instance in (None, "atlas"):
            lines = list(client.list_replicas(did.scope, did.name, instance, str))
            assert list(map(did_of, lines)) == files
    assert "no replica that you may read" in cli.run("query", text(did), "--show", "replicas").stdout


@pytest.mark.parametrize("doubt", ["changes_pending", "cut_off"])
def test_a_server_that_may_be_behind_is_compared_with_the_home_while_that_answers(reader, monkeypatch, doubt):
    did, files = text(WHOLE), list(reader.files(text(WHOLE)))
    added, document = {**files[0], "name": "added"}, reader.record(did)["document"]
    monkeypatch.setattr("nsync.client.reader.backlog.CATCH_UP_S", 0)
    monkeypatch.setattr("nsync.web.public.lookup.is_whole", lambda audience, did: False)
    with made_up() as bed, Reader() as behind, (client := NsyncClient()).session:
        home = {
            "name": "atlas",
            "rucio": bed.atlas.url,
            "me": False,
            "cut_off": False,
            doubt: True,
            "common_scope": "s",
        }
        monkeypatch.setattr(OwnServer, "pending", lambda _, scope: [home])
        there = f"s:{WHOLE.name}"
        bed.publish(there, {}, document={"title": "corrected"})
        with pytest.raises(TransportError, match="another description"):
            behind.record(did)
        bed.atlas.records[there]["document"] = document
        for changed in ([*files, added], files[1:], [added, *files[1:]]):
            bed.atlas.files[there] = changed
            with pytest.raises(TransportError, match="lists other files"):
                behind.files(did)
        with pytest.raises(DataIncomplete, match="lists other files"):
            client.list_files(WHOLE.scope, WHOLE.name)
        bed.atlas.files[there] = files
        assert list(behind.files(did)) == files
        bed.publish(f"{there}.new", {})
        with pytest.raises(TransportError, match="further records" if doubt == "cut_off" else "may lack"):
            behind.resolve(f"{did}*")
        for search in (lambda **terms: list(behind.search(**terms)), behind.counts):
            with pytest.raises(TransportError, match="further records" if doubt == "cut_off" else "may lack"):
                search(scope=WHOLE.scope, name=f"{WHOLE.name}*")
        del bed.atlas.records[there]
        with pytest.raises(TransportError, match="no longer shows"):
            behind.files(did)
        bed.atlas.stop()
        bed.cms.cut_off = bed.ska.cut_off = True
        assert list(behind.files(did)) == files


@pytest.fixture
def private_container(reader):
    """Provides the scope and name of a private container that holds WHOLE, in another scope."""
    scope, name = InternalScope("user.root"), "box"
    with Session(get_engine()) as session, session.begin():
        session.merge(models.Scope(scope=scope, account=ROOT, status=ScopeStatus.OPEN))
        session.flush()
        core_did.add_did(scope, name, DIDType.CONTAINER, ROOT, session=session)
        held = [{"scope": InternalScope(WHOLE.scope), "name": WHOLE.name}]
        core_did.attach_dids(scope, name, held, ROOT, session=session)
    yield scope.external, name
    with Session(get_engine()) as session, session.begin():
        for table in (models.DataIdentifierAssociation, models.DataIdentifier):
            session.execute(delete(table).filter_by(scope=scope, name=name))


def test_each_listing_of_a_private_container_tells_of_an_incomplete_record_in_it(private_container, monkeypatch):
    with (client := NsyncClient()).session:
        files = list(client.list_files(*private_container))
        monkeypatch.setattr("nsync.web.public.holdings._lost_here", lambda view, did: 1)
        for listing in (client.list_files, client.list_content, client.list_replicas):
            with pytest.raises(DataIncomplete, match="has lost 1"):
                listing(*private_container)
        assert list(client.list_files(*private_container, on_incomplete=str)) == files != []


def test_a_container_is_compared_with_the_home_of_what_it_holds(private_container, monkeypatch):
    with made_up() as bed, Reader() as behind, (client := NsyncClient()).session:
        home = {"name": "atlas", "rucio": bed.atlas.url, "me": False, "cut_off": True, "common_scope": "s"}
        monkeypatch.setattr(OwnServer, "pending", lambda _, scope: [home] if scope != "user.root" else [])
        with pytest.raises(TransportError, match="no longer shows"):
            behind.files(":".join(private_container))
        with pytest.raises(DataIncomplete, match="no longer shows"):
            client.list_files(*private_container)


def test_the_listing_of_an_incomplete_record_is_an_error(reader, monkeypatch):
    client, gaps = NsyncClient(), []
    with client.session:
        files = list(client.list_files(WHOLE.scope, WHOLE.name))
        monkeypatch.setattr("nsync.web.public.holdings._lost_here", lambda view, did: 1)
        for listing in (client.list_files, client.list_content, client.list_replicas):
            for instance in (None, "atlas"):
                with pytest.raises(DataIncomplete, match="has lost 1"):
                    listing(WHOLE.scope, WHOLE.name, instance)
        assert list(client.list_files(WHOLE.scope, WHOLE.name, on_incomplete=gaps.append)) == files
    assert len(gaps) == 1
    assert cli.run("query", text(WHOLE), "--show", "files").returncode == 1
    assert cli.run("query", text(WHOLE), "--show", "files", "--instance", "atlas").returncode == 1


def test_a_query_ends_with_an_error_if_an_instance_has_not_answered(reader):
    client = NsyncClient()
    with client.session:
        found = client.get_did(WHOLE.scope, WHOLE.name, instance="all")
        assert next(found)["name"] == WHOLE.name
        with pytest.raises(DataIncomplete, match="cms did not answer"):
            next(found)


def test_an_older_peer_is_not_queried(reader):
    peers = peer_table.PeerTable(get_engine())
    with (client := NsyncClient()).session:
        for version, is_refused in [("0.8.0", True), ("0.9.0", False)]:
            peers.save([PeerRecord("cms", version=version)])
            with pytest.raises(DataIncomplete) as raised:
                list(client.get_did(WHOLE.scope, WHOLE.name, instance="all"))
            assert ("too old" in str(raised.value)) == is_refused


@pytest.mark.long
def test_no_record_is_put_together_for_the_private_collections_in_a_container(reader, requested):
    private = [did for did, planned in WORLD.dids.items() if planned.did_type == "CONTAINER"]
    records = [record for record in map(reader.record, map(text, private)) if record["home"] is None]
    assert records
    for record in records:
        requested.clear()
        list(reader.files(record, str))
        assert not [path for path in requested if path.startswith("/opendata")]
