"""Tests that the public routes show all that is PUBLIC and nothing else, at the home on PostgreSQL
and at a member on SQLite that has another name for a scope."""

from __future__ import annotations

import json
import re
from urllib.parse import parse_qsl, urlsplit
from xml.etree import ElementTree

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sqlalchemy import select

from nsync.core.namespace.keys import Did
from nsync.rucio_access.host.engine import searching_schema
from nsync.rucio_bridge.node.upkeep import Upkeep
from nsync.store import schema
from nsync.store.records import index
from nsync.store.sql import named_values
from nsync.store.transaction import Transaction
from tests.support.databases.instances import Instance
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.fixed_keys import CHARTER
from tests.support.plugins.repetitions import seeds, times
from tests.support.web.guest_server import guest_token, serving
from tests.support.web.public_world import FAR, OPEN, RSES, SECRET, SHARED, WORDS, World


@pytest.fixture(scope="module", params=seeds(1, 5))  # the world of each of these seeds has each case
def members(request, template_database, postgres_server, rucio_on_postgres, tmp_path_factory):
    world, cms = World(request.param), Instance(template_database, tmp_path_factory.mktemp("cms"), "cms", durable=False)
    with postgres_server.database(template=rucio_on_postgres) as url:
        atlas = PostgresInstance(url, "atlas")
        world.build(atlas, cms)
        yield world, {"atlas": atlas, "cms": cms}
        atlas.close()
    cms.close()


@pytest.fixture(scope="module")
def world(members):
    return members[0]


@pytest.fixture(scope="module", params=["atlas", "cms"])
def client(request, members):
    with serving(members[1][request.param]) as made:
        made.name = request.param
        yield made


def get(client, path, headers=None, **args):
    answer = client.get(f"/nsync/{path}", query_string=args, headers=headers)
    answer.get_data()
    return answer


def about(did):
    return {"scope": did.scope, "name": did.name}


def listed(client, path, headers=None, **args):
    """Returns the lines of all pages."""
    found, after = [], ""
    while after is not None:
        answer = get(client, path, headers, **args, after=after)
        assert answer.status_code == 200, answer.text
        lines, after = answer.json[path.rpartition("/")[2]], answer.json["next"]
        assert len(lines) == args.get("limit", len(lines)) or after is None
        found += lines
    return found


def dids(lines):
    return [Did(line["scope"], line["name"]) for line in lines]


def test_the_world_has_each_case(world):
    private = world.dids.keys() - world.public
    assert {did.scope for did in private} == {OPEN, SHARED} == {did.scope for did in world.public}
    assert {world.is_cut(did) for did in world.records} == {True, False}
    assert {name for did in world.public for name in world.dids[did].rses} == RSES.keys()


@pytest.mark.parametrize("name", ["atlas", "cms"])
def test_the_index_that_is_filled_after_an_upgrade_equals_the_one_that_was_kept(members, name):
    rows = select(schema.record).order_by("scope", "name")
    with members[1][name].engine.connect() as connection, searching_schema(connection):  # it is not committed
        kept = connection.execute(rows).all()
        index.clear(connection)
        named_values.write(connection, "unindexed", b"")
        index.catch_up(Transaction(connection, CHARTER).catalogue)
        assert connection.execute(rows).all() == kept != []
        assert not index.is_behind(connection)


def test_a_node_that_starts_gives_the_rows_of_an_earlier_release_all_facets(members):
    at, rows = members[1]["cms"], select(schema.record).order_by("scope", "name")
    as_in_0_4 = json.dumps({facet: [] for facet in ("energy", "experiment", "format", "type", "year")})
    with at.engine.connect() as connection, searching_schema(connection):  # it is not committed
        kept, upkeep = connection.execute(rows).all(), Upkeep(writer=None)
        assert not index.lacks_facets(connection)
        assert not Upkeep(writer=None).is_due(connection)
        connection.execute(schema.record.update().values(facets=as_in_0_4))
        assert index.lacks_facets(connection)
        assert upkeep.is_due(connection)
        assert not index.is_behind(connection), "readers are served meanwhile"
        Transaction(connection, CHARTER).upgrade()
        assert connection.execute(rows).all() == kept
        assert not upkeep.is_due(connection)


def test_each_did_is_shown_whole_or_answers_as_an_absent_one(client, world, monkeypatch):
    monkeypatch.setattr("nsync.web.public.files.PAGE_MAX", 2)  # so that hidden files fill whole reads
    public = world.public
    for path in ("public/record", "public/files", "public/content"):
        absent = get(client, path, scope=OPEN, name="none")
        for did in world.dids.keys() - public:
            answer = get(client, path, **about(did))
            assert answer.status_code == absent.status_code == 404
            assert answer.headers["ExceptionMessage"].endswith(f"open data at {client.name}")
    for did in sorted(public)[:: times(5, 1)]:
        one, files = world.dids[did], world.files(did)
        record = get(client, "public/record", **about(did)).json
        assert dids(listed(client, "public/files", **about(did), limit=2)) == files
        assert dids(listed(client, "public/content", **about(did), limit=2)) == world.content(did)
        assert (record["length"], record["bytes"]) == (len(files), sum(world.dids[file].number for file in files))
        assert (record["state"], record["home"], record["did_type"]) == ("PUBLIC", "atlas", one.did_type)
        said = (one.document, one.doi, one.number) if one.state == "PUBLIC" else ({}, None, None)
        assert (record["document"], record["doi"], record["record_id"]) == said
        assert record["metadata"] == ({} if one.did_type == "FILE" else {"run_number": one.number, "energy": "8TeV"})
        assert bool(record["within"]) == (one.state != "PUBLIC")
        assert all(holder in world.records and did in world.below(holder) for holder in dids(record["within"]))
        if one.state == "PUBLIC" or world.is_cut(did):
            assert (record["incomplete"] is not None) == world.is_cut(did), (did, record["incomplete"])


@pytest.mark.long
def test_a_file_has_its_open_replicas_or_the_reason_why_not(client, world):
    for did in world.records:
        for line in listed(client, "public/files", **about(did)):
            at = [name for name in RSES if name in world.dids[dids([line])[0]].rses]
            hosts = {one["rse"]: urlsplit(one["pfn"]).hostname for one in line["replicas"]}
            assert hosts == {name: f"{name.lower()}.invalid" for name in at if RSES[name] is None}
            assert line["problem"] == (RSES[at[0]] if at else "no-replica"), (at, line)
        held = [name for file in world.files(did) for name in ("DISK", *world.dids[file].rses)]
        copies = {one["rse"]: one["files"] for one in get(client, "public/record", **about(did)).json["copies"]}
        assert copies == {name: held.count(name) for name in set(held) - {"SECRET", "BAD"}}


@pytest.mark.sample("atlas-0")
@settings(max_examples=times(15, 400), deadline=None)
@given(words=st.sets(st.sampled_from(WORDS), max_size=3), limit=st.integers(1, 8), spell=st.sampled_from("lut"))
def test_a_search_finds_the_records_with_all_words_in_the_order_of_their_ranks(client, world, words, limit, spell):
    text = " ".join(
        {"l": word, "u": word.upper(), "t": f"{word.title()}s" * (word != "higgs") or word}[spell] for word in words
    )
    ranks = {did: rank for did in world.records if (rank := world.rank(did, words)) is not None}
    order = sorted(ranks, key=lambda did: (ranks[did], len(world.dids[did].document["title"]) * bool(words), did))
    assert dids(listed(client, "public/records", text=text, limit=limit)) == order
    assert get(client, "public/records", text=text, limit=limit, counts="true").json["counts"]["hits"] == len(order)


def test_the_second_try_finds_beginnings_on_all_pages_and_says_so(client):
    whole = listed(client, "public/records", text="electron")
    assert listed(client, "public/records", text="electr", limit=1) == [{**hit, "lacks": []} for hit in whole]
    assert len(whole) > 1
    answer = get(client, "public/records", text="electr", counts="true").json
    assert "words that begin with them" in answer["notes"][0]
    assert answer["counts"]["hits"] == len(whole)
    assert listed(client, "public/records", text='"electr"') == []


def test_the_parts_of_the_sitemap_have_each_public_record_once(client, world, monkeypatch):
    def linked(**args):
        root = ElementTree.fromstring(get(client, "public/sitemap.xml", **args).data)
        return [dict(parse_qsl(urlsplit(link.text).query)) for link in root.iterfind("*/{*}loc")]

    monkeypatch.setattr("nsync.web.public.pages.sitemap.PART_RECORDS", 3)
    parts = linked()
    assert sorted(did for part in parts for did in dids(linked(**part))) == world.records
    assert len(parts) > 1
    assert get(client, "public/sitemap.xml", part=len(parts)).status_code == 400


def test_a_record_is_found_by_its_doi_and_its_id_only_if_it_is_public(client, world):
    for did, one in world.dids.items():
        asked = [{"doi": f"https://doi.org/{one.doi.lower()} "}, {"text": f"DOI:{one.doi}."}, {"record_id": one.number}]
        for args in asked if one.state else ():
            assert dids(listed(client, "public/records", **args)) == [did] * (one.state == "PUBLIC")


def test_a_doi_that_other_terms_hide_is_not_called_absent(client, world):
    for state in {one.state for one in world.dids.values()} - {None}:
        one = next(one for one in world.dids.values() if one.state == state)
        for terms in ({"facet.experiment": "none"}, {"filters": "energy=none"}):
            answer = get(client, "public/records", doi=one.doi, **terms).json
            assert (answer["records"], "doi_exists" in answer) == ([], state == "PUBLIC")
            page = get(client, "public/", text=one.doi, **terms).text
            assert ("No member has published" in page) == (state != "PUBLIC")


@pytest.mark.parametrize("text", [f"hush={SECRET}", f"campaign={SECRET}", f"note={SECRET}", "hush=s*", "campaign=s*"])
def test_no_filter_reveals_a_private_value(client, world, text):
    assert dids(listed(client, "public/records", filters="energy=8TeV")) == world.records
    assert listed(client, "public/records", filters=text) == []


@settings(max_examples=times(80, 3000), deadline=None)
@given(data=st.data())
def test_no_answer_to_any_request_tells_anything_private(client, world, data):
    did = data.draw(st.sampled_from(sorted(world.dids)))
    number = world.dids[did].number
    likely = {
        "scope": [did.scope, did.scope, FAR, "*"],
        "name": [did.name, did.name, "*", f"*{number}*"],
        "text": [*WORDS, SECRET, "mu*", str(number), "the", "'a' | b:* & (", '"'],
        "filters": [f"run_number>={number}", "hush!=x", "account=root", "length>0;name=*", "title=*"],
        "doi": [world.dids[did].doi],
        "record_id": [str(number), "9" * 19],
        "type": ["all", "file", "container"],
        "counts": ["true"],
        "facet.energy": ["8 tev"],
        "limit": ["1", "1000", "0"],
        "after": [":", str(did), f"0.0.{did}", f"2.9.{did}"],
        "before": ["z:", str(did)],
        "file": ["-", str(number), SECRET],
    }
    paths = ["records", "record", "files", "content", "lookup", "sums", "small_records", "instances", "", "page"]
    path = data.draw(st.sampled_from(paths))
    keys = ["scope", "name"] if path not in ("records", "instances", "") else []
    keys += data.draw(st.lists(st.sampled_from(list(likely)), max_size=3 - len(keys)))
    values = {key: st.sampled_from(likely[key]) for key in keys}
    args = {key: data.draw(st.one_of(usual, usual, usual, st.text())) for key, usual in values.items()}
    answer = get(client, f"public/{path}", **args)
    assert answer.status_code in (200, 302, 400, 404), answer.text
    told, sent = answer.text + str(answer.headers), " ".join(args.values())
    marks = set(re.findall("-([0-9]+)-", told)) - set(re.findall("[0-9]+", sent))
    assert marks <= {str(world.dids[one].number) for one in world.public}
    assert not [word for word in (SECRET, FAR, "file:/", '"root"') if word in told.lower() and word not in sent.lower()]


@pytest.mark.sample("cms-0")
def test_small_records_are_those_of_the_single_requests(client, world):
    whole, together = {}, {}
    for did in sorted(world.dids):
        record = get(client, "public/record", scope=did.scope, name=did.name).json
        if (
            did in world.public
            and record["did_type"] == "DATASET"
            and not record["within"]
            and not record["incomplete"]
        ):
            files = get(client, "public/files", scope=did.scope, name=did.name).json["files"]
            whole[did] = {key: record[key] for key in record.keys() - {"copies", "holders"}} | {"files": files}
    for scope in (OPEN, SHARED):
        names = [did.name for did in sorted(world.dids) if did.scope == scope]
        while names:
            answer = get(client, "public/small_records", scope=scope, name=names).json
            together.update((Did(scope, record["name"]), record) for record in answer["records"])
            names = names[answer["read"] :]
    assert together
    assert together == whole


def test_users_with_an_account_see_suspended_data_as_such_under_their_own_names_of_scopes(client, world):
    token = {"X-Rucio-Auth-Token": guest_token("belle2", client.name)}
    local = {OPEN: FAR if client.name == "cms" else OPEN, SHARED: SHARED}
    named = {Did(local[did.scope], did.name): one for did, one in world.dids.items()}
    states = {did: one.state for did, one in named.items() if one.state in ("PUBLIC", "SUSPENDED")}
    lines = listed(client, "records", token)
    assert dict(zip(dids(lines), (line["state"] for line in lines))) == states
    for did, state in states.items():
        record = get(client, "record", token, **about(did)).json
        inside = {Did(local[child.scope], child.name) for child in named[did].children}
        assert record["state"] == state
        assert set(dids(record["suspended"])) >= {one for one in inside if states.get(one) == "SUSPENDED"}
    assert get(client, "records").status_code == get(client, "record", **about(did)).status_code == 401
