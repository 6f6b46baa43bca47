"""Tests close hits, excerpts, several values of a facet, and the list of the newest records."""

from __future__ import annotations

import json
from contextlib import closing

import pytest
from benchmarks.web.readers import add_records
from bs4 import BeautifulSoup
from rucio.common.types import InternalScope
from rucio.core.opendata import update_opendata_did
from rucio.db.sqla.constants import OpenDataDIDState
from sqlalchemy import event, text

from nsync.core.catalogue.entries import DidEntry
from nsync.core.namespace.fields import Identity
from nsync.core.namespace.keys import Did
from nsync.rucio_access.host.engine import server_engine
from nsync.store.records.rows import row_of
from nsync.store.sql import time_budget
from nsync.web.public import records
from tests.support import cli
from tests.support.databases.instances import Instance, settle
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.web.guest_server import listening, serving

pytestmark = pytest.mark.postgres

SENTENCE = "J/psi muons for my lab report"
DOCUMENTS = {
    "jpsi": {
        "title": "J/psi to two muons",
        "abstract": "Muon &lt;b&gt;pairs&lt;/b&gt; for schools. " * 20,
        "year": 2010,
    },
    "machine": {"title": "LHCb Virtual Machine", "year": 2016},
    "report": {"title": "Validation report", "date_published": "2016-02-03"},
    "mueg": {"title": "/MuEG/Run2012B/AOD", "abstract": "It has HLT_DoubleMu5.", "year": 2012},
    "hidden": {"title": "Pentaquark muons of the lab"},
}


@pytest.fixture(scope="module")
def members(template_database, postgres_server, rucio_on_postgres, tmp_path_factory):
    with (
        postgres_server.database(template=rucio_on_postgres) as url,
        closing(PostgresInstance(url, "atlas")) as atlas,
        closing(Instance(template_database, tmp_path_factory.mktemp("cms"), "cms", durable=False)) as cms,
    ):
        cms.move_disk()
        atlas.add_scope("atlas")
        for name, document in DOCUMENTS.items():
            atlas.publish_dataset("atlas", name, files=1)
            with atlas.session() as session:
                update_opendata_did(scope=InternalScope("atlas"), name=name, meta=document, session=session)
        settle([atlas, cms])
        atlas.set_open_data("atlas", "hidden", OpenDataDIDState.SUSPENDED)
        settle([atlas, cms])
        yield {"postgresql": atlas, "sqlite": cms}


@pytest.fixture(params=["postgresql", "sqlite"])
def client(request, members, monkeypatch):
    monkeypatch.setattr(records, "CLOSE_S_MAX", 60)
    with serving(members[request.param]) as made:
        yield made


def search(client, **args):
    answer = client.get("/nsync/public/records", query_string=args)
    assert answer.status_code == 200, answer.text
    return answer.json


def lacking(hits):
    return {hit["name"]: hit.get("lacks") for hit in hits}


@pytest.mark.long
def test_close_hits_come_on_request_and_say_what_they_lack(client):
    for asked, exact, close, corrected in (
        ({"text": SENTENCE}, {}, {"jpsi": ["lab", "report"]}, {}),
        ({"text": "LHCb vitual"}, {}, {"machine": []}, {"vitual": "virtual"}),
        ({"text": "muons schools"}, {"jpsi": None}, {"jpsi": None, "mueg": ["schools"]}, {}),
        ({"text": "/DoubleMu/Run2012B/AOD"}, {"mueg": []}, {"mueg": []}, {}),
        ({"text": f"{SENTENCE} -schools"}, {}, {}, {}),
        ({"text": 'J/psi muons "lab"'}, {}, {}, {}),
        ({"text": '"vitual"'}, {}, {}, {}),
        ({"text": SENTENCE, "facet.year": "2016"}, {}, {}, {}),
        ({"text": SENTENCE, "filters": "year=2016"}, {}, {}, {}),
        ({"text": "what's a virtual box?"}, {}, {"machine": ["box"]}, {}),
        ({"text": "vitual OR zzzz"}, {}, {"machine": ["zzzz"]}, {"vitual": "virtual"}),
        ({"text": "2016TeV"}, {}, {}, {}),
        ({"text": "pentaqark"}, {}, {}, {}),
        ({"text": "pentaquark homework"}, {}, {}, {}),
    ):
        assert lacking(search(client, **asked)["records"]) == exact, asked
        answer = search(client, **asked, closest="true")
        assert (lacking(answer["records"]), answer["corrected"]) == (close, corrected), asked


def test_a_spent_budget_leaves_the_exact_hits_and_the_counts(client, monkeypatch):
    endless = text("WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT 1 FROM n) SELECT count(*) FROM n")
    rows = time_budget.TimeBudget.rows
    monkeypatch.setattr(time_budget.TimeBudget, "rows", lambda budget, _: rows(budget, endless))
    monkeypatch.setattr(records, "CLOSE_S_MAX", 0.1)
    answer = search(client, text="virtual", closest="true", counts="true")
    assert (lacking(answer["records"]), answer["counts"]["hits"]) == ({"machine": None}, 1)
    assert "took too long" in answer["notes"][0]


def test_the_newest_come_first_only_on_request(client):
    first = search(client, order="newest", limit=3)
    rest = search(client, order="newest", after=first["next"])
    assert list(lacking(first["records"] + rest["records"])) == ["machine", "report", "mueg", "jpsi"]
    assert list(lacking(search(client)["records"])) == ["jpsi", "machine", "mueg", "report"]
    future = DidEntry(Identity("D"), "atlas", True, "PUBLIC", None, opendata_meta='{"year": 2999}')
    assert row_of(Did("s", "d"), future, [], 77, True)["published_s"] == 77


def test_the_page_marks_words_and_offers_further_values_of_a_chosen_facet(client):
    def page(query):
        return BeautifulSoup(client.get(f"/nsync/public/{query}").text, "html.parser")

    shown = page(f"?text={SENTENCE}")
    assert ({mark.text for mark in shown("mark")}, shown.select("b, #filters, [role=note]")) == ({"Muon"}, [])
    assert shown.select_one(".excerpt").text.startswith("Muon <b>pairs</b> for")
    assert shown.select_one(".lacks").text == "Without: lab, report"
    link = page("?facet.year=2010").select_one("#facets").find("a", string="2016")["href"]
    assert [title.text for title in page(link.removeprefix("./"))("h3")] == [
        "LHCb Virtual Machine",
        "J/psi to two muons",
    ]


def test_the_command_keeps_guesses_from_programs(client):
    with listening() as url:
        command = ("query", "--from", url, "--json", "--text", SENTENCE, "--facet", "year=2010", "--facet", "year=2016")
        done = cli.run(*command)
        assert json.loads(done.stdout)["dids"] == []
        assert "atlas:jpsi  (without lab, report)" in done.stderr
        assert lacking(json.loads(cli.run(*command, "--closest").stdout)["dids"]) == {"jpsi": ["lab", "report"]}


def scans_in(plan):
    yield plan
    for inner in plan.get("Plans", ()):
        yield from scans_in(inner)


@pytest.mark.long
def test_few_records_are_checked_for_their_visibility_however_many_have_a_word(
    postgres_server, rucio_on_postgres, monkeypatch
):
    monkeypatch.setattr(records, "CLOSE_S_MAX", 60)
    scans = []

    def explain(connection, cursor, statement, values, *_):
        if "@@" in statement and "dids_opendata" in statement and connection.in_nested_transaction():
            ((plan,),) = cursor.connection.execute(f"EXPLAIN (ANALYZE, FORMAT JSON) {statement}", values).fetchone()
            scans.extend(scan for scan in scans_in(plan["Plan"]) if "Relation Name" in scan)

    with postgres_server.database(template=rucio_on_postgres) as url, closing(PostgresInstance(url, "atlas")) as atlas:
        add_records(atlas, ((f"r{number}", {"title": f"Muon events {number}"}) for number in range(3000)))
        with serving(atlas) as client:
            event.listen(server_engine(), "before_cursor_execute", explain)
            for asked in ("muon evnts homework", "muon events 77"):
                assert len(search(client, text=asked, closest="true")["records"]) >= 10
    # The search counts up to 200 visible records of a word, to tell whether it is rare.
    assert max(scan["Actual Loops"] for scan in scans if scan["Relation Name"] == "dids_opendata") <= 200
    assert max(scan.get("Rows Removed by Filter", 0) for scan in scans) < 100
