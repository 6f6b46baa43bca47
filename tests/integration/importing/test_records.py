"""Tests `nsync import records` by what Rucio's own functions show at a peer.

No address here is https: an import would ask that server about its folder.
"""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
from rucio.core import opendata, replica
from rucio.db.sqla import session as rucio_session

from nsync.core.namespace.keys import Did
from tests.compatibility.observed import json_lines
from tests.support import json_page
from tests.support.bridge import storage
from tests.support.bridge.curating import causes, key, record_of
from tests.support.databases.instances import everything, settle
from tests.support.network.postgres_nodes import PostgresSite, places
from tests.support.nodes import Federation, nsync

pytestmark = pytest.mark.postgres

EOS = "root://eos.example.org//eos/open/"
LONG = "mc/" + "very_long_name_of_a_sample/" * 10 + "events.root"


def file(path, checksum="adler32:0a1b2c3d", size=7):
    return {"uri": EOS + path, "size": size, "checksum": checksum}


def record(recid, *files, **more):
    return {"recid": str(recid), "title": f"Dimuon μ⁺μ⁻ {recid}", "files": list(files), **more}


@pytest.fixture(scope="module")
def sites(template_database, postgres_server, rucio_on_postgres, tmp_path_factory) -> Iterator[list[PostgresSite]]:
    federation = Federation(template_database, tmp_path_factory.mktemp("records"))
    with (
        postgres_server.database(template=rucio_on_postgres) as one,
        postgres_server.database(template=rucio_on_postgres) as other,
    ):
        made = [places(federation, url, name, (), 1)[0] for url, name in ((one, "atlas"), (other, "cms"))]
        yield made
        for site in made:
            site.close()


def imported(at, records, *options, code=0):
    (path := at.home / "records.json").write_text(json.dumps(records), encoding="utf-8")
    done = nsync(at, "import", "records", path, "--scope", f"{at.name}.open", *options)
    assert done.returncode == code, done.stdout + done.stderr
    return json.loads(done.stdout) if "--json" in options else done.stdout + done.stderr


def replicas(at, did):
    """Returns the size, the checksum and the addresses of each file, as Rucio lists them."""
    with pytest.MonkeyPatch.context() as patch, at.session() as session:
        patch.setattr(rucio_session, "_ENGINE", at.engine)  # Rucio reads protocols in a session of its own
        patch.setattr(rucio_session, "_MAKER", None)
        found = replica.list_replicas([key(did)], domain="wan", schemes=["root", "http"], session=session)
        return sorted((one["bytes"], one["adler32"], sorted(one["pfns"])) for one in found)


def state_of(at, did):
    with at.session() as session:
        return opendata.get_opendata_did(**key(did), include_files=False, session=session)["state"].name


def test_records_are_drafts_until_they_are_published_and_then_equal_at_a_peer(sites):
    atlas, cms = sites
    odd = (file("a.root"), file(LONG, "adler32:1b2c3d", 8), file("notes.txt~", "sha1:" + "0f" * 20, 9))
    records, did = [record(1, *odd, doi="10.5072/ATLAS.1"), record(2)], Did("atlas.open", "record-1")
    settle(sites)
    before = everything(atlas)
    said = imported(atlas, records, "--dry-run")
    assert "atlas.open:record-1  would be created  3 files" in said
    assert "ROOT_EOS-EXAMPLE-ORG would be made" in said
    assert everything(atlas) == before

    made = imported(atlas, records, "--json")
    assert json_page.undocumented(json_lines("nsync import records", made)) == []
    assert (made["created"], made["files"], made["bytes"]) == (2, 3, 24)
    assert made["rules"] == {"renamed": 2, "short-checksum": 1, "no-checksum": 1, "no-files": 1}
    settle(sites)
    assert state_of(atlas, did) == "DRAFT"
    assert cms.names("atlas.open") == set()

    assert "2 changed" in imported(atlas, records, "--publish")
    assert causes(sites, did) == ["", ""]
    assert record_of(cms, did) == {"meta": records[0], "doi": "10.5072/ATLAS.1", "record_id": 1}
    addresses = [[one["uri"].replace(".org/", ".org:1094/")] for one in odd]
    assert replicas(cms, did) == list(zip((7, 8, 9), ("0a1b2c3d", "001b2c3d", None), addresses))

    before = everything(atlas)
    assert "2 unchanged" in imported(atlas, records)
    assert everything(atlas) == before

    assert "DOI changed" in imported(atlas, [{**records[0], "doi": "10.5072/ATLAS.2"}], code=4)
    records[0] = record(1, odd[0], file("b.root", size=11), doi="10.5072/ATLAS.1")
    for options in ((), ("--dry-run",)):
        assert "2 files removed" in imported(atlas, records, *options, code=4)
    assert everything(atlas) == before
    assert "1 changed, 1 unchanged" in imported(atlas, records, "--allow-removals")
    assert causes(sites, did) == ["", ""]
    assert state_of(cms, did) == "PUBLIC"
    assert [one[0] for one in replicas(cms, did)] == [7, 11]

    for options, state in ((["--suspend"], "SUSPENDED"), ([], "SUSPENDED"), (["--publish"], "PUBLIC")):
        imported(atlas, records[0], *options)
        settle(sites)
        assert state_of(cms, did) == state
    slip = nsync(atlas, "import", "records", atlas.home / "records.json", "--scope", "atlas.opne")
    assert slip.returncode == 1
    assert "Did you mean 'atlas.open'?" in slip.stderr


def test_what_cannot_be_imported_is_named_with_its_record_and_the_rest_goes_on(sites):
    atlas, cms = sites
    imported(cms, [record(20)], "--publish")
    settle(sites)
    records = [record(20), record(21, file("c.root", size=-1)), record(22), record(22, title="other"), {}, record(23)]
    said = imported(atlas, records, "--publish", code=4)
    for part in (
        "record 20: ",
        "record 21 is refused",
        "record 22 is refused",
        "record number 5",
        "3 created, 3 refused",
    ):
        assert part in said
    settle(sites)
    assert [record_of(cms, Did(scope, "record-20"))["record_id"] for scope in ("cms.open", "atlas.open")] == [20, None]
    assert {"record-22", "record-23"} <= cms.names("atlas.open")
    assert "record-21" not in atlas.names("atlas.open")


def test_a_doi_in_other_letters_and_a_late_checksum_are_not_dropped_silently(sites):
    atlas, _ = sites
    first = record(40, file("late", None), doi="10.5072/ATLAS.40")
    said = imported(atlas, [first, record(41, doi="10.5072/atlas.40")], "--publish", code=4)
    assert "record 41: its DOI 10.5072/atlas.40 was left out" in said
    settle(sites)
    said = imported(atlas, [{**first, "files": [file("late")]}, record(42, doi="10.5072/Atlas.40")], code=4)
    assert "does not get its new checksum" in said
    assert "record 42: its DOI" in said
    assert "would mean DOI removed" in imported(atlas, [{**first, "doi": None}], code=4)
    assert "would mean DOI changed" in imported(atlas, [{**first, "doi": "10.5072/ATLAS.4"}], code=4)
    elsewhere = {**file("late", None), "uri": EOS.replace(".org", ".org:1095") + "late"}
    assert "replica removed" in imported(atlas, [{**first, "files": [elsewhere]}], code=4)


def test_a_folder_can_have_several_addresses_and_loses_none_by_accident(sites):
    atlas, cms = sites
    folders = ("--storage", "http://www.example.org/data/", "--storage", EOS + "more")
    imported(atlas, [record(30, file("more/d.root"))], "--publish", "--rse", "MORE", *folders)
    settle(sites)
    both = ["http://www.example.org:80/data/d.root", "root://eos.example.org:1094//eos/open/more/d.root"]
    assert replicas(cms, Did("atlas.open", "record-30")) == [(7, "0a1b2c3d", both)]

    assert "would lose that address" in imported(
        atlas, [record(31, file("more/e"))], "--rse", "MORE", *folders[2:], code=1
    )
    assert "is not stored at the RSE MORE" in imported(atlas, [record(31, file("e"))], "--rse", "MORE", code=4)


@pytest.mark.long
def test_a_corrected_file_gets_a_new_did_at_its_address_and_the_first_content_its_first_name(sites):
    atlas, cms = sites
    did, address = Did("atlas.open", "record-50"), [EOS.replace(".org/", ".org:1094/") + "fix/a.txt"]
    first, second = (record(50, file("fix/a.txt", f"adler32:{checksum}")) for checksum in ("0000000a", "0000000b"))
    imported(atlas, [first, {**first, "recid": "51"}], "--publish")
    settle(sites)
    assert "--allow-corrections" in imported(atlas, second, "--allow-removals", code=4)
    assert "old size or checksum in atlas.open:record-51" in imported(atlas, second, "--allow-corrections")
    assert atlas.query("SELECT name FROM nsync_withdrawn") == []
    assert "1 changed, 1 unchanged" in imported(atlas, [second, {**second, "recid": "51"}], "--allow-corrections")
    assert atlas.query("SELECT name FROM nsync_withdrawn") == [("eos--open--fix--a.txt",)]
    assert causes(sites, did) == ["", ""]
    assert replicas(cms, did) == [(7, "0000000b", address)]
    assert {name for name in cms.names("atlas.open") if "fix" in name} == {"7-0000000b.eos--open--fix--a.txt"}
    assert "1 unchanged" in imported(atlas, second)

    assert "--allow-corrections" in imported(atlas, first, "--allow-removals", code=4)
    assert "1 file replaced" in imported(atlas, first, "--allow-corrections")
    assert causes(sites, did) == ["", ""]
    assert replicas(cms, did) == [(7, "0000000a", address)]
    assert "eos--open--fix--a.txt" in cms.names("atlas.open")
    assert record_of(cms, did)["meta"] == first


def test_a_suspension_waits_for_no_right_record_and_ends_only_on_purpose(sites):
    atlas, _ = sites
    records = [record(number, file(f"s/{number}")) for number in (60, 61)]

    def states():
        return {state_of(atlas, Did("atlas.open", f"record-{number}")) for number in (60, 61)}

    assert "--republish matches nothing" in imported(atlas, records, "--republish")
    said = imported(atlas, [record(60), record(61, file("s/61", size=-1))], "--suspend", code=4)
    assert said.count("is refused, and only set to SUSPENDED") == 2
    assert states() == {"SUSPENDED"}
    assert "record-60  stays SUSPENDED" in imported(atlas, records, "--publish")
    assert states() == {"SUSPENDED"}
    assert "2 changed" in imported(atlas, records, "--republish")
    assert states() == {"PUBLIC"}


@pytest.mark.long
def test_an_rse_that_the_expression_does_not_select_is_not_called_shared(sites, monkeypatch):
    atlas, _ = sites
    records, name = [record(80, {**file("x"), "uri": "http://other.example.org/x"})], "HTTP_OTHER-EXAMPLE-ORG"
    warning, advised = f"the RSE {name} is not shared, so others cannot read its files", f"(tier=7)|{name}"
    assert warning not in imported(atlas, records, "--dry-run")
    monkeypatch.setitem(atlas.options, "rse_expression", "tier=7")
    for options in (["--dry-run"], ["--publish"], []):
        said = imported(atlas, records, *options)
        assert warning in said
        assert advised in said
        assert "and shared" not in said
    monkeypatch.setitem(atlas.options, "rse_expression", advised)
    assert warning not in imported(atlas, records)


def test_a_refused_record_leaves_no_rse_behind(sites):
    atlas, _ = sites
    kept = record(72, file("r/72"))
    imported(atlas, [record(70, file("r/70")), record(71, file("r/71")), kept], "--publish")
    settle(sites)
    before = everything(atlas)
    elsewhere = {**file("x"), "uri": "http://new.example.org/x"}
    said = imported(atlas, [record(70, elsewhere), record(71, file("r/71", size=8), elsewhere), kept], code=4)
    assert "1 unchanged, 2 refused" in said
    assert "is made" not in said
    assert everything(atlas) == before


def test_an_import_advises_istape_for_its_tape_until_it_is_set(sites):
    atlas, _ = sites
    records, tape = [record(90, {**file("cold"), "availability": "on demand"})], "ROOT_EOS-EXAMPLE-ORG_ON-DEMAND"
    assert f"'rucio rse attribute set {tape} --key istape --value True'" in imported(atlas, records)
    assert atlas.query("SELECT value FROM rse_attr_map WHERE key = 'istape'") == []
    storage.set_attribute(atlas, "istape", True, tape)
    assert "istape" not in imported(atlas, records)
