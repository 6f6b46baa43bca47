"""Tests that a SUSPENDED record shows its citation and a reason only if its document asks for
it."""

from __future__ import annotations

from datetime import datetime, timedelta
from types import SimpleNamespace

import pytest
from rucio.db.sqla import models
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.client import Reader, cite
from nsync.client.reader import shapes, suspension
from nsync.core.namespace.keys import Did
from nsync.curation.taking_back import TakingBack
from nsync.records.tombstones import tombstone_of
from tests.support import cli
from tests.support.bridge.backlogs import announce, lacking_frames, receive
from tests.support.bridge.curating import set_open_data
from tests.support.bridge.kept_copies import mirror
from tests.support.bridge.taking_back import change, withdraw
from tests.support.databases.instances import ROOT, settle
from tests.support.web.guest_server import listening, serving

pytestmark = pytest.mark.postgres

RUN, DOI = Did("atlas.private", "run"), "10.5072/ATLAS.RUN"
NAMED = "scope=atlas.private&name=run"
REASON = "Wrong <script>alert(1)</script> calibration"
DOCUMENT = {
    "title": "Two muons",
    "collaboration": "ATLAS Collaboration",
    "authors": ["Curie, Marie"],
    "year": 2026,
    "publisher": "CERN",
    "tombstone": REASON,
    "files": [{"uri": "root://secret/a.root"}],
    **dict.fromkeys(("abstract", "keywords", "subtitle", "license", "other"), "secret"),
}
CITED = f"ATLAS Collaboration; Curie, Marie (2026). Two muons. CERN. https://doi.org/{DOI} [SUSPENDED"


@pytest.fixture
def retracted(pair, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    pair[0].publish_dataset(RUN.scope, RUN.name, files=1, doi=DOI)
    settle(pair)
    set_open_data(pair[0], RUN, meta=DOCUMENT, state=OpenDataDIDState.SUSPENDED)
    settle(pair)
    return pair


def statuses(members):
    found = set()
    for member in members:
        with serving(member) as server:
            found.update(
                server.get(f"/nsync/public/{path}").status_code for path in (f"page?doi={DOI}", f"record?{NAMED}")
            )
    return found


def test_each_member_shows_the_citation_and_the_reason_and_nothing_else(retracted):
    for member in retracted:
        with serving(member) as server:
            for path in (
                f"page?doi={DOI.lower()}",
                *(f"{route}?{NAMED}" for route in ("page", "record", "files", "content")),
            ):
                answer = server.get(f"/nsync/public/{path}")
                assert (answer.status_code, answer.headers["Cache-Control"]) == (410, "no-store")
                assert CITED in answer.text
                assert "secret" not in answer.text
                assert "run.f0" not in answer.text
                if path.startswith("page"):
                    assert "Wrong &lt;script&gt;" in answer.text
                    assert "<script" not in answer.text
                else:
                    assert answer.json["tombstone"]["reason"] == REASON
            assert server.get(f"/nsync/public/record?{NAMED}.f0").status_code == 404
            assert server.get(f"/nsync/public/records?doi={DOI}").json["records"] == []
            assert "retracted the record" in server.get(f"/nsync/public/?text={DOI}").text
            assert server.get(f"/nsync/public/lookup?{NAMED}").json == {}
            for path in ("records", "records?text=muons", f"records?{NAMED}", "?text=muons", "sitemap.xml?part=0"):
                answer = server.get(f"/nsync/public/{path}")
                assert answer.status_code == 200
                assert RUN.scope not in answer.text


def test_a_tombstone_needs_the_key_the_suspension_and_a_shared_record(retracted):
    atlas, cms = retracted
    for values, status in [
        ({"meta": {"title": "Two muons"}}, 404),
        ({"meta": DOCUMENT, "state": OpenDataDIDState.PUBLIC}, 200),
        ({"state": OpenDataDIDState.SUSPENDED}, 410),
    ]:
        set_open_data(atlas, RUN, **values)
        settle(retracted)
        assert statuses(retracted) == {status}
    mirror(cms, RUN)
    withdraw(atlas, RUN)
    settle(retracted)
    assert statuses(retracted) == {404}

    # The mirror keeps the file, which its users must not open as if it were a private one.
    with cms.session() as session:
        session.add(models.Token(token="root-1", account=ROOT, expired_at=datetime.now() + timedelta(days=2)))
    with serving(cms) as server:
        answer = server.get(f"/nsync/lookup?{NAMED}.f0", headers={"X-Rucio-Auth-Token": "root-1"})
    assert "run.f0" in cms.names(RUN.scope)
    assert answer.json == {}


def test_an_undo_brings_the_tombstone_back_and_shares_nothing_new(retracted):
    atlas, cms = retracted
    new = Did(RUN.scope, "new")
    atlas.add_files(new.scope, [new.name])
    withdraw(atlas, RUN)
    change(atlas, RUN, attach=[new])
    assert not withdraw(atlas, RUN, undo=True).shared
    settle(retracted)
    assert cms.names(RUN.scope) == set()

    change(atlas, RUN, detach=[new])
    withdraw(atlas, RUN)
    withdraw(atlas, RUN, undo=True)
    settle(retracted)
    assert statuses(retracted) == {410}
    set_open_data(atlas, RUN, state=OpenDataDIDState.PUBLIC)
    settle(retracted)
    assert statuses(retracted) == {200}
    assert cms.names(RUN.scope) == {"run", "run.f0"}


@pytest.mark.parametrize("value", [None, True, 1, " ", ["why"], {"title": "as in InvenioRDM"}])
def test_only_a_text_is_a_reason(value):
    assert tombstone_of({"scope": "s", "name": "n", "state": "SUSPENDED", "document": {"tombstone": value}}) is None


def test_an_account_is_told_the_reason_as_printable_text():
    said = suspension({"scope": "s", "name": "n", "state": "SUSPENDED", "document": {"tombstone": "Wrong\x1b[2J"}})
    assert "Wrong" in said
    assert said.isprintable()


def test_commands_give_the_reason(retracted, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with serving(retracted[1]), listening() as url, Reader(url) as reader:
        for what in (DOI, str(RUN)):
            cited = cli.run("cite", "--from", url, what)
            assert cited.returncode == 0
            assert cited.stdout.startswith(CITED)
            assert REASON in cited.stderr
            for command in ("download", "files"):
                refused = cli.run(command, "--from", url, what)
                assert refused.returncode == 1
                assert REASON in refused.stderr
            found = cli.run("query", "--from", url, what)
            assert (found.returncode, found.stdout) == (0, "")
            assert REASON in found.stderr
        assert cite(DOI, reader)[0].tombstone == REASON
        assert list(reader.search(doi=DOI)) == []


def test_one_request_describes_a_private_file(pair):
    atlas = pair[0]
    atlas.add_files(RUN.scope, [RUN.name])
    with atlas.session() as session:
        session.add(models.Token(token="root-1", account=ROOT, expired_at=datetime.now() + timedelta(days=2)))
    with serving(atlas) as server:
        record = server.get(f"/nsync/lookup?{NAMED}", headers={"X-Rucio-Auth-Token": "root-1"}).json["record"]
    shapes.check({"record": record}, shapes.ANSWERS["lookup"])
    assert record["home"] is None
    assert record["files"][0]["replicas"][0]["rse"] == "DISK"


def test_a_member_that_catches_up_shows_no_tombstone_of_what_is_withdrawn_later(pair):
    atlas, cms = pair
    atlas.publish_dataset(RUN.scope, RUN.name, files=1, doi=DOI)
    atlas.work()
    set_open_data(atlas, RUN, meta=DOCUMENT, state=OpenDataDIDState.SUSPENDED)
    atlas.work()
    withdraw(atlas, RUN)
    announce(cms, atlas)
    for frame in lacking_frames(cms, atlas):
        receive(cms, [frame])
        cms.work()
        assert statuses([cms]) == {404}


def test_each_form_of_a_tombstone_leads_to_the_newer_version(retracted, tmp_path, monkeypatch):
    atlas, cms = retracted
    new_doi, elsewhere = f"{DOI}.2", "10.5072/ELSEWHERE"
    atlas.publish_dataset(RUN.scope, "second", files=1, doi=new_doi)
    atlas.publish_dataset(RUN.scope, "record-7", files=1)
    relations = [
        {"type": "isPreviousVersionOf", "doi": new_doi, "title": "secret"},
        {"type": "isReplacedBy", "recid": "7"},
        {"type": "isPreviousVersionOf", "doi": elsewhere},
        {"type": "isPreviousVersionOf", "recid": "secret"},
        {"type": "isPartOf", "doi": "10.5072/secret"},
    ]
    set_open_data(atlas, RUN, meta={**DOCUMENT, "relations": relations}, record_id=41)
    settle(retracted)
    newer = f"newer version: {new_doi}, {RUN.scope}:record-7, {elsewhere}"
    monkeypatch.chdir(tmp_path)
    with serving(cms) as server, listening() as url:
        page, tombstone = server.get(f"/nsync/public/page?{NAMED}").text, server.get(f"/nsync/public/record?{NAMED}")
        assert "secret" not in page + tombstone.text
        for link in ("name=second", "name=record-7", f"https://doi.org/{elsewhere}"):
            assert f'{link}"' in page
        stated = tombstone.json["tombstone"]["datacite"]["relatedIdentifiers"]
        assert [entry["relatedIdentifier"] for entry in stated] == [new_doi, elsewhere]
        for typed in (DOI, RUN, 41):
            assert "retracted the record" in server.get(f"/nsync/public/?text={typed}").text
        for command in ("download", "query", "cite"):
            assert newer in cli.run(command, "--from", url, DOI).stderr
        assert newer in cli.run("cite", "--from", url, "--format", "bibtex", "41").stdout


def test_a_withdrawal_says_that_the_doi_loses_its_page(retracted):
    told = []
    dialogue = SimpleNamespace(note=told.append, warn=told.append, confirm=told.append)
    taking_back = TakingBack(retracted[0].bridge, [RUN], dialogue)
    taking_back.confirm_deletion()
    assert f"the DOI {DOI} of {RUN} loses its page" in told[0]
    told.clear()
    for _ in range(2):
        TakingBack(retracted[0].bridge, [RUN], dialogue).withdraw("", with_content=False)
    assert sum("loses its page" in sentence for sentence in told) == 1
