"""Tests `nsync publish`, against Rucio's server on PostgreSQL and the database of a peer."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import datetime, timedelta
from typing import Any

import pytest
from click.testing import CliRunner, Result
from rucio.client import Client
from rucio.common.exception import AccessDenied, UnsupportedOperation
from rucio.common.types import InternalAccount
from rucio.db.sqla import models
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.cli.output import Terminal
from nsync.cli.publish import publish
from nsync.client import NsyncClient
from nsync.core.log import segment
from nsync.core.namespace.keys import Did
from nsync.rucio_bridge.outgoing import publish_limit
from nsync.web.uploads.record import RecordWriter
from tests.support.bridge import taking_back
from tests.support.databases.instances import Instance, everything, settle
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.plugins.repetitions import sampled
from tests.support.web.guest_server import application, ask, guest_token
from tests.support.web.storage_site import SCOPE, SESSION, Patch, Site
from tests.support.web.uploaded_records import DOCUMENT, PRIVATE, RSE, planted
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
    assert "PUBLIC already: all_a, all_b" in refusal(site, f"{PRIVATE}:allxc", f"{PRIVATE}:all_*")


def test_one_refusal_has_the_doubts_of_all_drafts(site, tmp_path):
    draft(site, "doubt.none")
    draft(site, "doubt.embargo", access_right="embargoed", embargo_date="2999-01-01")
    draft(site, "doubt.short", distribution={"number_files": 5, "size": 5000})
    NsyncClient().upload_record(RSE, PRIVATE, "doubt.hidden", [planted(tmp_path, {".notes": "a"})], DOCUMENT)
    said = refusal(site, f"{PRIVATE}:doubt.*", f"{PRIVATE}:mistyped")
    for cause in ("4 of 5 records", "states an embargo", "fail as incomplete", "'.notes' is hidden", "no such draft"):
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


def test_both_versions_lead_to_each_other_in_the_transaction_of_the_release(site, cms, tmp_path, monkeypatch):
    old, new, write = f"{PRIVATE}:led.v1", f"{PRIVATE}:led.v2", RecordWriter.write
    NsyncClient().upload_record(RSE, PRIVATE, "led.v1", [planted(tmp_path, {"a": "led"})], DOCUMENT, publish=True)
    NsyncClient().upload_record(RSE, PRIVATE, "led.v2", [planted(tmp_path, {"b": "b"})], DOCUMENT, predecessor=old)
    last = draft(site, "led.z")
    settle([site.atlas, cms])

    def fail_at_the_last(self, is_trial):
        if not is_trial and str(self._did) == last:
            raise OSError("the server ends")
        return write(self, is_trial)

    with monkeypatch.context() as patch:
        patch.setattr(RecordWriter, "write", fail_at_the_last)
        refusal(site, new, last)  # so the old document has not changed either
    assert run("--yes", new, last).exit_code == 0
    assert first_changeset(site, cms, "led.") == ["led.v1", "led.v2", "led.z"]
    for at in (site.atlas, cms):
        rows = at.query("SELECT meta -> 'relations' FROM dids_opendata_meta WHERE name LIKE 'led.v%' ORDER BY name")
        related = [[(entry["type"], entry["did"]) for entry in relations] for (relations,) in rows]
        assert related == [[("IsPreviousVersionOf", new)], [("IsNewVersionOf", old)]]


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
    dids, write, send = [draft(site, "cut.a"), draft(site, "cut.b")], RecordWriter.write, NsyncClient._ask_release

    written = []

    def fail_at_the_second(self, is_trial):
        if not is_trial and self._did.name == "cut.b":
            raise OSError("the server ends")
        written.extend([] if is_trial else [self._did.name])
        return write(self, is_trial)

    with Patch.context() as patch:
        patch.setattr(RecordWriter, "write", fail_at_the_second)
        refusal(site, *dids)
    assert written == ["cut.a"]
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


def test_what_the_node_would_withhold_is_refused_until_the_operator_allows_it(site, cms, request):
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
    with atlas.bridge.database.writing_rucio() as tx:
        publish_limit.allow(tx, Did(PRIVATE, "held.large"))
    assert run("--yes", small, large).exit_code == 0
    assert first_changeset(site, cms, "held.") == ["held.large", "held.small"]


def test_what_the_node_would_split_is_refused(site, monkeypatch):
    monkeypatch.setattr(segment, "OPS_MAX", 2)
    monkeypatch.setattr(segment, "CHANGESET_SEGMENTS_MAX", 1)
    assert "in several releases" in refusal(site, draft(site, "split.a"), draft(site, "split.b"))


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
