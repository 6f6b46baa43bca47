"""Tests `nsync publish`, against Rucio's server on PostgreSQL and the database of a peer."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest
from click.testing import CliRunner, Result
from rucio.client import Client
from rucio.common.exception import AccessDenied, DatabaseException, UnsupportedOperation
from rucio.common.types import InternalAccount
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from sqlalchemy import func, select

from nsync.cli import texts
from nsync.cli.output import Terminal
from nsync.cli.publish import publish
from nsync.client import NsyncClient
from nsync.client.upload import checks as client_checks
from nsync.client.upload.requests import UploadRequests
from nsync.core.log import segment
from nsync.core.namespace.keys import Did
from nsync.curation import did_report, provenance
from nsync.errors import TransportError
from nsync.instance.dialogue import Dialogue
from nsync.rucio_bridge.outgoing import publish_limit
from nsync.web.uploads import checks, publishing
from nsync.web.uploads import release as release_module
from tests.support.bridge import taking_back
from tests.support.databases.instances import Instance, everything, settle
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.databases.sent_statements import require_asking_for_sets
from tests.support.plugins.repetitions import sampled
from tests.support.web.guest_server import application, ask, guest_token
from tests.support.web.storage_site import SCOPE, SESSION, Patch, Site
from tests.support.web.uploaded_records import CLOSED_RSE, DOCUMENT, PRIVATE, RSE, planted
from tests.support.web.uploaded_records import run as upload
from tests.support.web.uploaded_records import site as site

pytestmark = [pytest.mark.postgres, pytest.mark.filterwarnings("ignore:Unverified HTTPS request")]


@pytest.fixture(scope="module")
def cms(postgres_server: Any, rucio_on_postgres: str) -> Iterator[Instance]:
    with postgres_server.database(template=rucio_on_postgres) as url, closing(PostgresInstance(url, "cms")) as made:
        made.move_disk()
        yield made


def draft(site: Site, name: str, files: int = 1, scope: str = PRIVATE, **document: Any) -> str:
    """Makes a draft with Rucio's own functions."""
    atlas, names = site.atlas, [f"{name}.f{number}" for number in range(files)]
    atlas.add_files(scope, names)
    atlas.add_did(scope, name)
    atlas.attach(scope, name, [(scope, file) for file in names])
    atlas.add_open_data(scope, name)
    insert = "INSERT INTO dids_opendata_meta VALUES (:scope, :name, CAST(:meta AS jsonb), now(), now())"
    atlas.edit(insert, scope=scope, name=name, meta=json.dumps({**DOCUMENT, **document}))
    return f"{scope}:{name}"


def run(*arguments: str) -> Result:
    return CliRunner().invoke(publish, arguments)


def public(at: Instance, prefix: str) -> list[str]:
    query = "SELECT name FROM dids_opendata WHERE state = 'P' AND name LIKE :like ORDER BY name"
    return [name for (name,) in at.query(query, like=f"{prefix}%")]


def refusal(site: Site, *arguments: str) -> str:
    """Runs a release that must fail and change nothing, and returns its error."""
    before = everything(site.atlas)
    done = run("--yes", *arguments)
    assert done.exit_code == 1, done.output
    assert everything(site.atlas) == before
    return str(done.exception)


def first_changeset(site: Site, cms: Instance, prefix: str) -> list[str]:
    """Lets atlas sign once. Returns the records that are PUBLIC at cms after that one changeset."""
    with site.atlas.bridge.database.writing_rucio() as tx:
        changesets, has_more = site.atlas.bridge.publisher.publish_next(tx, site.atlas.now_ms)
    assert (len(changesets), has_more) == (1, False)
    cms.fetch(site.atlas)
    cms.work()
    return public(cms, prefix)


def refusal_of_both(site: Site, did: str) -> str:
    """Returns the error of a release, whose causes an upload that publishes must name too."""
    said, uploaded = refusal(site, did), upload("--publish", "--yes", did)
    causes = [line.removeprefix("- ") for line in said.splitlines() if line.startswith("- ")]
    assert causes
    assert all(cause in str(uploaded.exception) for cause in causes), uploaded.exception
    return said


def container(site: Site, name: str, *children: str, is_draft: bool = True, **document: Any) -> str:
    site.atlas.add_did(PRIVATE, name, DIDType.CONTAINER)
    site.atlas.attach(PRIVATE, name, [tuple(child.split(":")) for child in children])
    if is_draft:
        site.atlas.add_open_data(PRIVATE, name)
        Client().update_opendata_did(scope=PRIVATE, name=name, meta={**DOCUMENT, **document})
    return f"{PRIVATE}:{name}"


def plain_dataset(site: Site, name: str, *files: str) -> str:
    site.atlas.add_files(PRIVATE, files)
    site.atlas.add_did(PRIVATE, name)
    site.atlas.attach(PRIVATE, name, [(PRIVATE, file) for file in files])
    return f"{PRIVATE}:{name}"


def test_a_release_is_one_transaction_one_question_and_one_changeset(site, cms, tmp_path, monkeypatch):
    for name in ("all_a", "all_b"):
        folder = planted(tmp_path / name, {"raw/a b": name})
        NsyncClient().upload_record(RSE, PRIVATE, name, [folder], DOCUMENT, f"10.5072/{name}")
    named, _ = draft(site, "all.named", 2, SCOPE), draft(site, "allxc")
    settle([site.atlas, cms])
    before = everything(site.atlas)
    assert run("--dry-run", f"{PRIVATE}:all_*", named).exit_code == 0
    assert run(f"{PRIVATE}:all_*", named).exit_code == 1, "nobody has answered"
    assert everything(site.atlas) == before

    questions = []
    monkeypatch.setattr(Terminal, "offer", lambda self, question: questions.append(question) or True)
    done = run("--json", f"{PRIVATE}:all_*", named, f"{PRIVATE}:all_a")
    assert questions == ["Publish 3 records?"]
    answer = json.loads(done.stdout)
    assert [(record["did"], record["doi"], record["files"]) for record in answer["records"]] == [
        (f"{PRIVATE}:all_a", "10.5072/all_a", 1),
        (f"{PRIVATE}:all_b", "10.5072/all_b", 1),
        (named, None, 2),
    ]
    assert (answer["files"], answer["bytes"]) == (4, 30)
    assert (done.stderr.count("has no licence"), done.stderr.count("Muons")) == (1, 3)
    assert "A. Curator" not in done.stderr
    assert first_changeset(site, cms, "all") == ["all.named", "all_a", "all_b"]
    assert cms.query("SELECT meta -> '_nsync' ->> 'folder' FROM dids_opendata_meta WHERE name = 'all_a'") == [
        ("all_a/",)
    ]

    before = everything(site.atlas)
    again = run("--json", named, f"{PRIVATE}:all_a")
    assert json.loads(again.stdout)["already_public"] == [f"{PRIVATE}:all_a", named]
    assert (len(questions), everything(site.atlas)) == (1, before)
    assert json.loads(run("--json", f"{PRIVATE}:all_*").stdout)["already_public"] == [
        f"{PRIVATE}:all_{end}" for end in "ab"
    ]
    assert "no draft and no PUBLIC record matches" in refusal(site, f"{PRIVATE}:allxc", f"{PRIVATE}:ali_*")
    monkeypatch.setattr(release_module, "RECORDS_MAX", 1)
    monkeypatch.setattr(release_module, "FILES_MAX", 1)
    assert "1 record with 1 file" in run("--yes", f"{PRIVATE}:all*", f"{PRIVATE}:all_a", named).stdout


def test_a_release_asks_for_sets_and_finds_withdrawn_bytes_in_each_draft(site):
    def record(name: str, adler32: str) -> str:
        did = draft(site, name)
        for table, column in (("dids", "name"), ("contents", "child_name")):
            site.atlas.edit(f"UPDATE {table} SET adler32 = '{adler32}', md5 = NULL WHERE {column} = '{name}.f0'")
        return did

    NsyncClient().publish([record("gone", "00c0ffee")])
    site.atlas.work()
    site.atlas.set_open_data(PRIVATE, "gone", OpenDataDIDState.SUSPENDED)
    taking_back.withdraw(site.atlas, Did(PRIVATE, "gone"))
    drafts = {count: [record(f"sets.{count}.{number}", "00000005") for number in range(count)] for count in (1, 2, 4)}
    said = refusal(site, *drafts[1], record("sets.copy.a", "C0FFEE"), record("sets.copy.b", "00c0ffee"))
    assert ("2 of 3 records" in said, said.count(f"which was withdrawn with {PRIVATE}:gone")) == (True, 2)
    require_asking_for_sets(lambda count: NsyncClient().publish(drafts[count]), each_max=60, many=4)
    assert len(public(site.atlas, "sets.")) == 7


def test_one_refusal_has_the_doubts_of_all_drafts(site, tmp_path):
    draft(site, "doubt.none")
    draft(site, "doubt.embargo", access_right="embargoed", embargo_date="2999-01-01")
    draft(site, "doubt.short", distribution={"number_files": 5, "size": 5000})
    NsyncClient().upload_record(RSE, PRIVATE, "doubt.hidden", [planted(tmp_path, {".notes": "a"})], DOCUMENT)
    said = refusal(site, f"{PRIVATE}:doubt.*", f"{PRIVATE}:mistyped")
    for cause in ("4 of 5 records", "declares an embargo", "fail as incomplete", "'.notes' is hidden", "no such draft"):
        assert cause in said
    assert run("--yes", "--include=.notes", f"{PRIVATE}:doubt.hidden", f"{PRIVATE}:doubt.none").exit_code == 0


@pytest.mark.parametrize("scope", sampled([PRIVATE], [PRIVATE, SCOPE]))
def test_the_advice_takes_a_hidden_file_out_of_a_draft(site, tmp_path, scope):
    command = ["--record", f"{scope}:noted", planted(tmp_path, {"a": "a", ".notes": "b"})]
    assert upload(*command, *(["--include=.notes"] if scope == SCOPE else [])).exit_code == 0
    advice = refusal(site, f"{scope}:noted").partition("repeat its 'nsync upload' with ")[2].splitlines()[0]
    repeated = upload(*command, *advice.split())
    assert ("to remove: .notes" in repeated.stderr, "will be refused" in repeated.stderr) == (True, False)
    assert "1 record with 1 file" in run("--yes", f"{scope}:noted").stdout


@pytest.mark.parametrize("did", [f"{PRIVATE}:winter-0?", f"{PRIVATE}:winter-[01]*"])
def test_another_wildcard_is_explained(site, did):
    assert "the only wildcard is *" in refusal(site, did)


def test_a_release_stores_the_predecessor_in_the_new_version_alone(site, cms, tmp_path, monkeypatch):
    old, new, write = f"{PRIVATE}:led.v1", f"{PRIVATE}:led.v2", publishing.publish_with_rule
    NsyncClient().upload_record(RSE, PRIVATE, "led.v1", [planted(tmp_path, {"a": "led"})], DOCUMENT, publish=True)
    NsyncClient().upload_record(RSE, PRIVATE, "led.v2", [planted(tmp_path, {"b": "b"})], DOCUMENT, predecessor=old)
    last = draft(site, "led.z")
    settle([site.atlas, cms])

    def fail_at_the_last(session, scope, name):
        if name == "led.z":
            raise OSError("the server ends")
        return write(session, scope, name)

    def interrupt(release):
        patch.setattr(publishing, "publish_with_rule", fail_at_the_last)

    before = everything(site.atlas)
    with monkeypatch.context() as patch, pytest.raises(TransportError):
        NsyncClient().publish([new, last], interrupt)
    assert everything(site.atlas) == before
    assert run("--yes", new, last).exit_code == 0
    assert first_changeset(site, cms, "led.") == ["led.v1", "led.v2", "led.z"]
    for at in (site.atlas, cms):
        sql = "SELECT meta -> '_nsync' ->> 'predecessor' FROM dids_opendata_meta WHERE name LIKE 'led.v%' ORDER BY name"
        assert at.query(sql) == [(None,), (old,)]


CHANGES: dict[str, Callable[[Site, str], object]] = {
    "document": lambda site, name: Client().update_opendata_did(scope=PRIVATE, name=name, meta={"title": "Other"}),
    "doi": lambda site, name: site.atlas.set_open_data(PRIVATE, name, doi="10.5072/late"),
    "file": lambda site, name: site.atlas.detach(PRIVATE, name, [(PRIVATE, f"{name}.f1")]),
    "metadata": lambda site, name: Client().set_metadata(PRIVATE, name, "remark", "internal"),
    "file_metadata": lambda site, name: Client().set_metadata(PRIVATE, f"{name}.f0", "remark", "internal"),
    "lifetime": lambda site, name: Client().set_metadata(PRIVATE, name, "lifetime", 9999),
}


@pytest.mark.parametrize(
    "what", ["document", *(pytest.param(what, marks=pytest.mark.long) for what in list(CHANGES)[1:])]
)
def test_a_draft_that_changes_after_the_review_stops_the_whole_release(site, what):
    dids = [draft(site, f"late.{what}.a"), draft(site, f"late.{what}.b", 2)]
    with pytest.raises(UnsupportedOperation, match=f"nothing is published:\n- {dids[1]}: "):
        NsyncClient().publish(dids, lambda release: CHANGES[what](site, f"late.{what}.b"))
    assert public(site.atlas, f"late.{what}.") == []


@pytest.mark.long
def test_a_draft_that_matches_only_after_the_review_stays_a_draft(site):
    draft(site, "new.a")
    NsyncClient().publish([f"{PRIVATE}:new.*"], lambda release: draft(site, "new.b"))
    assert public(site.atlas, "new.") == ["new.a"]


def test_a_failure_after_the_first_record_publishes_none_and_a_lost_answer_is_harmless(site, monkeypatch):
    dids, send = [draft(site, "cut.a"), draft(site, "cut.b")], NsyncClient._ask_release
    write, written = publishing.publish_with_rule, []

    def fail_at_the_second(session, scope, name):
        if name == "cut.b":
            raise OSError("the server ends")
        written.append(name)
        return write(session, scope, name)

    def lose_the_database(session, scope, name):
        site.atlas.query("SELECT pg_terminate_backend(:pid, 5000)", pid=session.scalar(select(func.pg_backend_pid())))
        return write(session, scope, name)

    before = everything(site.atlas)
    with Patch.context() as patch, pytest.raises(TransportError, match="not known whether the records are PUBLIC"):
        NsyncClient().publish(dids, lambda release: patch.setattr(publishing, "publish_with_rule", fail_at_the_second))
    assert (written, everything(site.atlas)) == (["cut.a"], before)
    with (
        Patch.context() as patch,
        pytest.raises(DatabaseException, match="the result is unknown; run the command again"),
    ):
        NsyncClient().publish(dids, lambda release: patch.setattr(publishing, "publish_with_rule", lose_the_database))
    monkeypatch.setattr(NsyncClient, "_ask_release", lambda *given, **body: [send(*given, **body) for _ in "12"][-1])
    assert run("--yes", *dids).exit_code == 0
    assert public(site.atlas, "cut.") == ["cut.a", "cut.b"]


def test_it_lifts_no_suspension_and_no_withdrawal(site):
    atlas = site.atlas
    suspended, inner = draft(site, "back.suspended"), draft(site, "back.inner")
    withdrawn = draft(site, "back.withdrawn", scope=SCOPE)
    NsyncClient().publish([suspended])
    atlas.set_open(PRIVATE, "back.inner", False)
    taking_back.publish(atlas, Did(PRIVATE, "back.outer"), [Did(PRIVATE, "back.inner")], DIDType.CONTAINER)
    atlas.work()
    for name in ("back.suspended", "back.outer"):
        atlas.set_open_data(PRIVATE, name, OpenDataDIDState.SUSPENDED)
    taking_back.withdraw(atlas, Did(SCOPE, "back.withdrawn"))
    said = refusal(site, f"{PRIVATE}:back.*", f"{SCOPE}:back.*", suspended)
    assert f"{suspended}\n- it is SUSPENDED" in said
    assert f"{inner}\n- it is in the SUSPENDED {PRIVATE}:back.outer" in said
    assert "withdrawn" in said.partition(f"{withdrawn}\n")[2].replace(withdrawn, "")
    refusal_of_both(site, inner)


def test_what_the_node_would_withhold_is_refused_until_the_operator_allows_it(site, cms, request, tmp_path):
    atlas = site.atlas

    def limit(files_max: int) -> None:
        atlas.bridge.publisher.options.publish_max = files_max
        atlas.bridge.share([SCOPE])

    request.addfinalizer(lambda: limit(0))
    limit(2)  # only the node has this option; the server's rucio.cfg does not
    small, large, odd = draft(site, "held.small", 2), draft(site, "held.large", 3), draft(site, "held.odd")
    shared = draft(site, "held.shared", scope=SCOPE)
    atlas.edit("UPDATE dids SET bytes = NULL WHERE name IN ('held.odd.f0', 'held.shared.f0')")
    settle([atlas, cms])
    said = refusal(site, small, large, odd, shared)
    assert "3 of 4 records" in said
    assert f"nsync bridge allow {large}" in said
    assert said.count("its size is not known") == 2
    assert "publish_max" in refusal_of_both(site, large)
    site.dav.requests.clear()
    command = ("--publish", "--yes", f"{PRIVATE}:coming", planted(tmp_path, dict.fromkeys("abc", "held")))
    assert ("publish_max" in str(upload(*command).exception), site.dav.requests) == (True, [])
    with atlas.bridge.database.writing_rucio() as tx:
        for name in ("held.large", "coming"):
            publish_limit.allow(tx, Did(PRIVATE, name))
    assert upload("--dry-run", *command).exit_code == 0
    assert run("--yes", small, large).exit_code == 0
    assert first_changeset(site, cms, "held.") == ["held.large", "held.small"]


def test_both_commands_refuse_a_doubtful_value(site):
    did = draft(site, "personal")
    Client().set_metadata(PRIVATE, "personal", "contact", "ada@example.org")
    assert "the node would withhold" in refusal_of_both(site, did)


def test_a_container_is_judged_and_published_with_all_that_it_makes_public(site, cms):
    atlas, earlier = site.atlas, draft(site, "earlier", 2)
    NsyncClient().publish([earlier])
    record, part = draft(site, "box.record", embargo=True), plain_dataset(site, "box.part", "box.f", "box.d/.notes")
    inner = container(site, "box.inner", record, part, earlier, is_draft=False)
    outer = container(site, "box.all", inner, distribution={"number_files": 9, "size": 900})
    Client().set_metadata(PRIVATE, "box.part", "embargo_until", "2999-01-01")
    Client().set_metadata(PRIVATE, "box.f", "lifetime", 9999)
    settle([atlas, cms])
    said = refusal(site, outer)
    for cause in (f"{record}\n- the document declares an embargo", f"in {part}, a key of", "box.f expires"):
        assert cause in said
    assert "is hidden" in said
    assert "5 of 9 files" in said

    Client().set_metadata(PRIVATE, "box.part", "embargo_until", "2001-01-01")
    Client().set_metadata(PRIVATE, "box.f", "lifetime", None)
    Client().update_opendata_did(scope=PRIVATE, name="box.record", meta=DOCUMENT)
    Client().update_opendata_did(scope=PRIVATE, name="box.all", meta={"distribution": {"number_files": 5, "size": 50}})
    with pytest.raises(UnsupportedOperation, match=f"{outer}: it has changed since its review"):
        NsyncClient().publish([outer], lambda _: atlas.detach(PRIVATE, "box.part", [(PRIVATE, "box.f")]), include=["*"])
    atlas.attach(PRIVATE, "box.part", [(PRIVATE, "box.f")])
    atlas.work()
    send = NsyncClient._ask_release
    with Patch.context() as patch:  # each answer is lost once
        patch.setattr(NsyncClient, "_ask_release", lambda *given, **body: [send(*given, **body) for _ in "12"][-1])
        done = run("--yes", "--include=*", outer)
    assert "2 records with 3 files" in done.stdout
    assert "container of 4 collections" in done.stderr
    assert first_changeset(site, cms, "box.") == ["box.all", "box.record"]
    assert cms.children(PRIVATE, "box.part") == {"box.f", "box.d/.notes"}

    atlas.set_open_data(PRIVATE, "earlier", OpenDataDIDState.SUSPENDED)
    assert f"it contains the SUSPENDED {earlier}" in refusal(site, container(site, "box.next", earlier))


def test_what_replaces_or_takes_back_a_record_names_its_public_containers(site, tmp_path):
    atlas, old, new = site.atlas, Did(PRIVATE, "swap.v1"), Did(PRIVATE, "swap.v2")
    NsyncClient().upload_record(RSE, *old.names, [planted(tmp_path, {"a": "swap"})], DOCUMENT)
    whole, private = container(site, "swap.all", str(old)), container(site, "swap.mine", str(old), is_draft=False)
    NsyncClient().publish([whole])
    atlas.work()
    record = NsyncClient().upload_record(RSE, *new.names, [tmp_path], DOCUMENT, publish=True, predecessor=str(old))
    (swap,) = record.warnings
    assert [shlex.split(command) for command in swap.partition("run: ")[2].split("&&")] == [
        ["rucio", "did", "update", "--open", whole],
        ["rucio", "did", "content", "add", "--to-did", whole, str(new)],
        ["rucio", "did", "content", "remove", "--from-did", whole, str(old)],
        ["rucio", "did", "update", "--close", whole],
    ]

    atlas.set_open_data(*old.names, OpenDataDIDState.SUSPENDED)
    atlas.work()
    with atlas.bridge.database.reading() as tx:
        status = did_report._status(tx, old, provenance.did_history(tx.catalogue, old, 200))
    assert status.as_json()["public_containers"] == [whole]
    (line,) = (line for line in texts.did_lines(status) if f"remove --from-did {whole} {old}" in line)
    notes, dialogue = [], Dialogue()
    dialogue.note = notes.append
    taking_back.taking(atlas, old, dialogue=dialogue).withdraw("", with_content=False)
    assert f"add --to-did {whole} {new}" in line
    assert line in notes
    assert private not in swap + line


@pytest.mark.parametrize("is_record", [True, False], ids=["record", "plain"])
def test_a_draft_waits_for_an_upload_that_has_begun(site, tmp_path, is_record):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    if is_record:
        did, folder = f"{PRIVATE}:begun.record", planted(tmp_path / "data", {"a": "wrong"})
        assert upload("--record", did, folder).exit_code == 0
        command = ("--record", "--replace", did, planted(folder, {"a": "right"}))
    else:
        did = draft(site, "begun.plain")
        command = (did, planted(tmp_path / "begun", {"a": "more"}))
    with Patch.context() as patch:
        patch.setattr(UploadRequests, "register", interrupt)
        assert upload(*command).exit_code == 1
    if is_record:
        site.atlas.edit("DELETE FROM nsync_upload")  # as after a day
        assert upload("--record", did).exit_code == 0
    else:
        assert upload(did, planted(tmp_path / "other", {"b": "another upload"})).exit_code == 0
    assert "has begun and not finished" in refusal_of_both(site, did)
    assert upload(*command).exit_code == 0
    assert run("--yes", did).exit_code == 0


def test_embargoed_data_wait_on_closed_storage_and_are_released_once_readers_can_fetch_them(site, tmp_path):
    atlas, did, folder = site.atlas, f"{PRIVATE}:blind", planted(tmp_path / "data", {"a": "blinded"})
    ends = datetime.now(timezone.utc) + timedelta(minutes=30)
    (tmp_path / "blind.json").write_text(json.dumps({**DOCUMENT, "embargo_until": ends.isoformat()}))
    command = (f"--document={tmp_path / 'blind.json'}", did, folder)
    site.dav.requests.clear()
    assert "give --rse one that is not shared" in str(upload(*command).exception)
    assert "no shared RSE has" in str(upload(f"--rse={CLOSED_RSE}", "--publish", "--yes", did, folder).exception)
    assert site.dav.requests == []
    assert upload(f"--rse={CLOSED_RSE}", *command).exit_code == 0
    for again in (command, (did, folder / "a")):  # as a record, and as a plain upload
        assert "give --rse one that is not shared" in str(upload(*again).exception)
    early = refusal_of_both(site, did)
    assert ("declares an embargo" in early, "no shared RSE has" in early, "rucio rule add" in early) == (
        True,
        True,
        False,
    )

    with Patch.context() as patch:
        for module in (checks, client_checks):
            patch.setattr(module, "wall_ms", lambda: int(ends.timestamp() * 1000) + 1)
        assert refusal_of_both(site, did).endswith(f"rucio rule add {did} --copies 1 --rses 'DISK|{RSE}'")
        Client().add_replication_rule([{"scope": PRIVATE, "name": "blind"}], 1, RSE)
        assert "no shared RSE has" in refusal(site, did), "the transfer has not ended"
        atlas.edit("UPDATE replicas SET state = 'T' WHERE name = 'blind--a' AND state = 'C'")  # and then a downtime
        assert run("--yes", did).exit_code == 0


def test_a_record_whose_files_exist_only_on_demand_is_no_doubt(site):
    stated = {"number_files": 5, "size": 5000}
    for name, distribution in (("demand.yes", {**stated, "availability": "ondemand"}), ("demand.no", stated)):
        draft(site, name, distribution=distribution)
        site.atlas.detach(PRIVATE, name, [(PRIVATE, f"{name}.f0")])
    assert "has no files" in refusal(site, f"{PRIVATE}:demand.no")
    assert upload("--dry-run", "--publish", f"{PRIVATE}:demand.yes").exit_code == 0
    assert run("--yes", f"{PRIVATE}:demand.yes").exit_code == 0


def test_what_the_node_would_split_is_refused(site, monkeypatch):
    monkeypatch.setattr(segment, "OPS_MAX", 2)
    monkeypatch.setattr(segment, "CHANGESET_SEGMENTS_MAX", 1)
    assert "in several data releases" in refusal(site, draft(site, "split.a"), draft(site, "split.b"))


@pytest.mark.long
def test_a_member_with_a_private_twin_parks_only_that_record(site, cms):
    dids = [draft(site, "twin.a"), draft(site, "twin.b")]
    NsyncClient().publish([draft(site, "scope.known")])
    settle([site.atlas, cms])
    cms.add_did(PRIVATE, "twin.b", DIDType.CONTAINER)
    NsyncClient().publish(dids)
    assert first_changeset(site, cms, "twin.") == ["twin.a"]
    assert Did(PRIVATE, "twin.b") in cms.parked()


def test_neither_a_guest_nor_an_account_without_the_permission_publishes(site, request):
    request.addfinalizer(lambda: site.log_in(SESSION))
    did = draft(site, "rights", scope=SCOPE)
    digest = NsyncClient()._ask_release("POST", names=[did])[-1]["records"][0]["digest"]
    Client().add_account("student", "USER", "student@example.org")
    with site.atlas.session() as session:
        until = datetime.now() + timedelta(days=2)
        session.add(
            models.Token(token="student-0123456789abcdef", account=InternalAccount("student"), expired_at=until)
        )
    for token, account, error in (
        (guest_token("cms", "atlas"), "guest-cms", AccessDenied),
        ("student-0123456789abcdef", "student", UnsupportedOperation),
    ):
        site.log_in(token, account)
        with pytest.raises(error, match=r"one record at a time|no permission"):
            NsyncClient()._ask_release("PUT", digests={did: digest})
        assert "Muons" not in str(run("--dry-run", did).output)
    assert ask(application().test_client(), "", "POST", "/nsync/release", {"names": [did]}).status_code in (400, 401)
    assert public(site.atlas, "rights") == []


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_forty_records_with_20_000_files_take_two_requests_and_one_changeset(site, cms, monkeypatch):
    names = [draft(site, f"forty.{number:02}", 500).partition(":")[2] for number in range(40)]
    settle([site.atlas, cms])
    requests, send = [], NsyncClient._send_request
    monkeypatch.setattr(
        NsyncClient, "_send_request", lambda *given, **more: requests.append(given) or send(*given, **more)
    )
    done = run("--yes", f"{PRIVATE}:forty.*")
    assert "40 records with 20000 files" in done.stdout
    assert len(requests) == 2
    assert first_changeset(site, cms, "forty.") == names
    assert cms.query("SELECT count(*) FROM contents WHERE name LIKE 'forty.%'") == [(20_000,)]
