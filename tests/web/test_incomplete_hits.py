"""Tests that a search marks the records whose own answers say that they are incomplete."""

import pytest
from bs4 import BeautifulSoup

from nsync.cli.query_text import print_close
from nsync.core.namespace.keys import Did
from nsync.node import follow_up
from nsync.rucio_bridge.copies.count import Counting
from nsync.web.public import hits, holdings
from nsync.wiring import EXTENSIONS
from tests.support.bridge.curating import set_open_data, settle_and_compare, status
from tests.support.bridge.foreign_links import answer_to, audit, collection, container, files, make_public, suspend
from tests.support.bridge.taking_back import withdraw
from tests.support.databases.instances import settle
from tests.support.web.guest_server import serving

# Rucio cannot write a document on SQLite.
pytestmark = [pytest.mark.postgres, pytest.mark.parametrize("either_pair", ["postgresql"], indirect=True)]

SCOPE = "atlas.private"
WITH_PARTS = (True, None, None)
INCOMPLETE = {"short", "with-short", "with-suspended", "with-suspended-file", "skim", "with-with-suspended-file"}


def publish(atlas, cms):
    names = ("whole", "short", "suspended", "with-suspended-file")
    whole, short, suspended, with_file = (
        make_public(atlas, collection(atlas, Did(SCOPE, name), files(atlas, SCOPE, f"{name}.f"))) for name in names
    )
    set_open_data(atlas, short, meta={"distribution": {"number_files": 9, "size": 9000}})
    for part in (whole, short, suspended, with_file):
        make_public(atlas, container(atlas, Did(SCOPE, f"with-{part.name}"), [part]))
    file = Did(SCOPE, "with-suspended-file.f")
    atlas.add_open_data(*file.names)
    atlas.edit(f"UPDATE dids_opendata SET state = 'S' WHERE name = '{file.name}'")
    not_public = files(atlas, "atlas", "shared")
    settle_and_compare([atlas, cms])
    suspend(atlas, suspended)
    make_public(cms, collection(cms, Did("cms", "skim"), not_public))
    settle_and_compare([atlas, cms])


def marks(client):
    return {hit["name"]: hit["is_incomplete"] for hit in answer_to(client, "records")["records"]}


def sizes(client):
    found = answer_to(client, "records")["records"]
    return {hit["name"]: (hit["has_parts"], hit["length"], hit["bytes"]) for hit in found}


def test_a_hit_agrees_with_its_record(either_pair, monkeypatch):
    atlas, cms = either_pair
    publish(atlas, cms)
    monkeypatch.setattr(hits, "COUNTING_S_MAX", 600)
    with serving(cms) as client:
        for hit in answer_to(client, "records")["records"]:
            record = answer_to(client, "record", Did(hit["scope"], hit["name"]))
            assert hit["is_incomplete"] is bool(record["incomplete"]) is (hit["name"] in INCOMPLETE), hit["name"]
            assert "incomplete" not in hit, "released clients would take it for the record"
        for name, size in (("with-whole", 10), ("with-with-suspended-file", None)):
            assert [part["bytes"] for part in answer_to(client, "content", Did(SCOPE, name))["content"]] == [size]
        shown = BeautifulSoup(client.get("/nsync/public/").text, "html.parser")
    assert {hit.h3.text for hit in shown.select(".results li:has(.problem)")} == INCOMPLETE


def test_people_and_machines_are_told_of_a_file_without_a_copy(either_pair):
    atlas, cms = either_pair
    atlas.publish_dataset(SCOPE, "lost")
    atlas.edit("DELETE FROM replicas WHERE name = 'lost.f1'")
    settle_and_compare([atlas, cms])
    with serving(cms) as client:
        assert [hit["is_incomplete"] for hit in answer_to(client, "records")["records"]] == [True]
        page = client.get(f"/nsync/public/page?scope={SCOPE}&name=lost").text
    assert "This record is incomplete here" in page
    assert '"creativeWorkStatus": "Incomplete"' in page


def test_a_hit_is_not_marked_by_an_outdated_result(either_pair, monkeypatch, capsys):
    atlas, cms = either_pair
    for name in ("lost", "short", "whole"):
        atlas.publish_dataset(SCOPE, name)
    set_open_data(atlas, Did(SCOPE, "short"), meta={"distribution": {"number_files": 9, "size": 9000}})
    atlas.edit("DELETE FROM replicas WHERE name = 'lost.f1'")
    settle_and_compare([atlas, cms])
    cms.edit("UPDATE nsync_comparison SET state = 'complete', cause = '', due = 1")  # as before the comparison
    with serving(cms) as client:
        monkeypatch.setattr(hits, "COUNTING_S_MAX", 600)
        assert marks(client) == {"lost": None, "short": True, "whole": False}
        print_close(answer_to(client, "records")["records"])
        assert "Completeness not checked" in client.get("/nsync/public/").text
    assert f"{SCOPE}:lost  unchecked" in capsys.readouterr().err


def test_an_audit_lets_no_reader_count_until_it_has_found_a_change(either_pair, monkeypatch):
    atlas, cms = either_pair
    box = Did(SCOPE, "box")
    for name in ("damaged", "whole"):
        atlas.publish_dataset(SCOPE, name)
    make_public(atlas, container(atlas, box, [Did(SCOPE, "damaged")]))
    settle_and_compare([atlas, cms])
    cms.edit("DELETE FROM contents WHERE child_name = 'damaged.f1'", unheard=True)
    audit(cms)
    assert status(cms, [cms]).tally.due == 3
    monkeypatch.setattr(holdings, "_is_current", lambda _: True)  # as if a node ran
    with serving(cms) as client, monkeypatch.context() as without_counting:
        without_counting.setattr(hits, "extent", None)
        without_counting.setattr(Counting, "count", None)
        assert marks(client) == {"box": False, "damaged": False, "whole": False}
        assert len(answer_to(client, "record", Did(SCOPE, "whole"))["holders"]) == 1

    # The node stores the sums, and has not come to the comparisons yet.
    follow_up.record(cms.bridge, EXTENSIONS, follow_up.read(cms.bridge, EXTENSIONS)._replace(compared=()), cms.now_ms)
    monkeypatch.setattr(hits, "COUNTING_S_MAX", 600)
    with serving(cms) as client:
        assert marks(client) == {"box": True, "damaged": True, "whole": False}
        atlas.edit("DELETE FROM replicas WHERE name = 'whole.f1'")
        settle([atlas, cms])
        assert marks(client)["whole"] is None


def test_no_page_list_or_hit_passes_off_a_record_without_its_parts_as_whole(either_pair, monkeypatch):
    atlas, cms = either_pair
    for name, parts in (("record-1", []), ("record-2", ["1"]), ("record-3", ["1", "999"])):
        atlas.publish_dataset(SCOPE, name, 1)
        relations = [{"type": "isParentOf", "recid": recid} for recid in parts]
        set_open_data(atlas, Did(SCOPE, name), meta={"relations": relations})
    settle_and_compare([atlas, cms])
    with serving(cms) as client:
        paths = [f"/nsync/public/page?scope={SCOPE}&name=record-{recid}" for recid in "123"]
        pages = [client.get(path).text for path in paths]
        lists = [client.get(f"{path}&list=wget").text for path in paths]
        monkeypatch.setattr(hits, "COUNTING_S_MAX", 600)
        assert marks(client) == {"record-1": False, "record-2": False, "record-3": True}
        assert sizes(client) == {"record-1": (False, 1, 10), "record-2": WITH_PARTS, "record-3": WITH_PARTS}
        cited = [client.get(f"{path}&cite=datacite").json for path in paths]
        monkeypatch.setattr(hits, "COUNTING_S_MAX", 0)
        assert marks(client) == {"record-1": False, "record-2": None, "record-3": None}
        assert sizes(client)["record-2"] == (None, None, None)
    assert ["10 bytes" in str(citation) for citation in cited] == [True, False, False]
    assert ["<dd>1 file" in page for page in pages] == [True, False, False]
    assert ["\nparts://" in text for text in lists] == [False, True, True]
    assert ["lacks 1 of its parts" in page for page in pages] == [False, False, True]
    assert ['"creativeWorkStatus": "Incomplete"' in page for page in pages] == [False, False, True]


def test_a_container_names_the_parts_of_its_records_that_are_not_in_it(either_pair, monkeypatch):
    atlas, cms = either_pair
    monkeypatch.setattr(hits, "COUNTING_S_MAX", 600)
    part, parent = Did(SCOPE, "record-1"), Did(SCOPE, "record-2")
    for did in (part, parent):
        atlas.publish_dataset(SCOPE, did.name, 1)
    set_open_data(atlas, parent, meta={"relations": [{"type": "isParentOf", "recid": "1"}]})
    lacking, whole = container(atlas, Did(SCOPE, "one"), [parent]), container(atlas, Did(SCOPE, "both"), [parent, part])
    mixed = container(atlas, Did("atlas", "mixed"), [part])
    for did in (lacking, whole, mixed):
        make_public(atlas, did)
    settle_and_compare([atlas, cms])
    with serving(cms) as client:
        assert [inner["name"] for inner in answer_to(client, "record", lacking)["inner_parts"]] == ["record-1"]
        assert answer_to(client, "record", whole)["inner_parts"] == []
        assert answer_to(client, "record", whole)["inner_scopes"] == []
        assert answer_to(client, "record", mixed)["inner_scopes"] == [SCOPE]
        assert "--with-parts" in client.get(f"/nsync/public/page?scope={SCOPE}&name=one").text
        assert (sizes(client)["one"], sizes(client)["both"]) == (WITH_PARTS, (False, 2, 20))
        page = BeautifulSoup(client.get(f"/nsync/public/page?scope={SCOPE}&name=both").text, "html.parser")
        assert [size.text.strip() for size in page.select("#datasets small")] == ["10 B", ""]


def test_a_hit_is_marked_once_its_part_is_suspended(either_pair, monkeypatch):
    atlas, cms = either_pair
    monkeypatch.setattr(hits, "COUNTING_S_MAX", 600)
    atlas.publish_dataset(SCOPE, "part", 1, doi="10.5072/atlas.part")
    atlas.publish_dataset(SCOPE, "whole", 1)
    relation = {"relationType": "HasPart", "relatedIdentifier": "10.5072/atlas.part"}
    set_open_data(atlas, Did(SCOPE, "whole"), meta={"relatedIdentifiers": [relation]})
    for expected in ({"part": False, "whole": False}, {"whole": True}):
        settle_and_compare([atlas, cms])
        with serving(cms) as client:
            assert marks(client) == expected
        if "part" in expected:
            suspend(atlas, Did(SCOPE, "part"))


def test_a_close_hit_is_marked_too(either_pair, capsys):
    atlas, cms = either_pair
    atlas.publish_dataset(SCOPE, "short", 1)
    document = {"title": "Muons of the run", "distribution": {"number_files": 9, "size": 9000}}
    set_open_data(atlas, Did(SCOPE, "short"), meta=document)
    settle_and_compare([atlas, cms])
    with serving(cms) as client:
        print_close(client.get("/nsync/public/records?text=muons+zebra&closest=true").json["records"])
    assert f"{SCOPE}:short  incomplete  (without zebra)" in capsys.readouterr().err


@pytest.mark.parametrize(
    "document", [{"files": [{"uri": "https://127.0.0.1/data/d.f1"}]}, {"_nsync": {"paths": {"d.f1": "it's.root"}}}]
)
@pytest.mark.sample("document1-postgresql")
def test_the_home_is_told_while_a_document_names_a_suspended_file(either_pair, document):
    atlas, cms = either_pair

    def told():
        settle_and_compare([atlas, cms])
        return [at.name for at in (atlas, cms) for one in status(at, [at]).problems if one.code == "named-in-document"]

    atlas.publish_dataset(SCOPE, "d")
    set_open_data(atlas, Did(SCOPE, "d"), meta=document)
    for name, expected in (("d.f0", []), ("d.f1", ["atlas"])):
        atlas.add_open_data(SCOPE, name)
        atlas.edit(f"UPDATE dids_opendata SET state = 'S' WHERE name = '{name}'")
        assert told() == expected
    set_open_data(atlas, Did(SCOPE, "d"), meta={"title": "d"})
    assert not told()


def test_a_part_that_is_not_public_keeps_the_did_that_the_document_states(either_pair):
    atlas, cms = either_pair
    atlas.publish_dataset(SCOPE, "d", 1)
    set_open_data(atlas, Did(SCOPE, "d"), meta={"relations": [{"type": "hasPart", "did": "atlas:gone"}]})
    settle_and_compare([atlas, cms])
    with serving(cms) as client:
        assert [part["did"] for part in answer_to(client, "record", Did(SCOPE, "d"))["related"]] == ["atlas:gone"]
        assert "atlas:gone <small>(not found here)" in client.get(f"/nsync/public/page?scope={SCOPE}&name=d").text


def test_the_route_of_rucio_marks_a_record_whose_home_has_withdrawn_an_attached_file(either_pair):
    atlas, cms = either_pair
    atlas.publish_dataset(SCOPE, "d")
    settle_and_compare([atlas, cms])
    withdraw(atlas, Did(SCOPE, "d.f0"))
    settle_and_compare([atlas, cms])
    with serving(cms) as client:
        answer = client.get(f"/opendata/public/dids/{SCOPE}/d?files=1").json
        assert answer_to(client, "record", Did(SCOPE, "d"))["incomplete"]
    assert (len(answer["files"]), "incomplete" in answer) == (2, True)


def test_the_route_of_rucio_marks_a_record_of_which_a_file_is_hidden(either_pair):
    atlas, cms = either_pair
    atlas.publish_dataset(SCOPE, "d")
    for files_left in (3, 2):
        settle_and_compare([atlas, cms])
        with serving(cms) as client:
            answer = client.get(f"/opendata/public/dids/{SCOPE}/d?files=1").json
        assert (len(answer["files"]), "incomplete" in answer) == (files_left, files_left < 3)
        cms.bridge.hide(Did(SCOPE, "d.f0"), cms.now_ms)


def count_too_slowly(view, *_):
    for statement in ("SET LOCAL statement_timeout = 1", "SELECT pg_sleep(60)"):
        view.session.connection().exec_driver_sql(statement)


@pytest.mark.long
@pytest.mark.parametrize("obstacle", [("COUNTING_S_MAX", 0), ("extent", count_too_slowly)])
def test_only_records_in_doubt_are_counted_and_a_search_answers_without_that(either_pair, monkeypatch, obstacle):
    atlas, cms = either_pair
    publish(atlas, cms)
    monkeypatch.setattr(hits, *obstacle)
    with serving(cms) as client:
        unknown = {hit["name"] for hit in answer_to(client, "records")["records"] if hit["is_incomplete"] is None}
    assert unknown == INCOMPLETE - {"short", "with-short"}
