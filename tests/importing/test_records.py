"""Tests `nsync import records` by what Rucio's own functions show at a peer.

No address here is https: an import would ask that server about its folder.
"""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from random import Random

import pytest
from rucio.core import opendata, replica, rse
from rucio.db.sqla import models
from rucio.db.sqla import session as rucio_session

from nsync.core.namespace.keys import Did
from nsync.monitoring.checks.storage import overlapping_rses
from tests.compatibility.observed import json_lines
from tests.support import json_page
from tests.support.bridge import storage
from tests.support.bridge.curating import causes, key, record_of
from tests.support.databases.instances import everything, settle
from tests.support.importing import record_sources
from tests.support.importing.record_sources import listed, rse_of
from tests.support.network.postgres_nodes import PostgresSite, places
from tests.support.nodes import Federation, nsync
from tests.support.plugins.repetitions import seeds
from tests.support.waiting import wait_until

pytestmark = pytest.mark.postgres

EOS = "root://eos.example.org//eos/open/"
LONG = "mc/" + "very_long_name_of_a_sample/" * 10 + "events.root"
PEER_SERVERS = ("root://peer.{}:1094/", "http://peer.{}:80")


def file(path, checksum="adler32:0a1b2c3d", size=7):
    return {"uri": EOS + path, "size": size, "checksum": checksum}


def located(uri, checksum="adler32:0a1b2c3d", **more):
    return {"uri": uri, "size": 7, "checksum": checksum, **more}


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


def advised(said):
    return shlex.split(said.partition("Use these options instead: ")[2])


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


def test_wrong_records_get_a_short_answer_with_their_true_cause(sites):
    atlas, _ = sites
    wrong = [{"recid": number, "files": 1} for number in range(9001, 12_000)]

    said = imported(atlas, [record(9000, numbers=[1e300] * 15_000), *wrong], code=4)

    assert "4,500,000 more digits" in said
    assert said.count(" is refused") == 100
    assert "is not read from record number 1001 on" in said
    assert "900 more are refused" in said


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

    for options, state in ((["--suspend"], "SUSPENDED"), ([], "SUSPENDED"), (["--republish"], "PUBLIC")):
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
    eos = "root://more.example.org//eos/more/"
    folders = ("--storage", "http://www.example.org/data/", "--storage", eos)
    imported(atlas, [record(30, located(eos + "d.root"))], "--publish", "--rse", "MORE", *folders)
    settle(sites)
    both = ["http://www.example.org:80/data/d.root", "root://more.example.org:1094//eos/more/d.root"]
    assert replicas(cms, Did("atlas.open", "record-30")) == [(7, "0a1b2c3d", both)]

    assert "would lose that address" in imported(
        atlas, [record(31, located(eos + "e"))], "--rse", "MORE", *folders[2:], code=1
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
    assert "old size or checksum in atlas.open:record-51" in imported(atlas, second, "--allow-corrections", code=4)
    assert atlas.query("SELECT name FROM nsync_withdrawn") == []
    assert "1 changed, 1 unchanged" in imported(atlas, [second, {**second, "recid": "51"}], "--allow-corrections")
    assert atlas.query("SELECT name FROM nsync_withdrawn") == [("eos--open--fix--a.txt",)]
    assert causes(sites, did) == ["", ""]
    assert replicas(cms, did) == [(7, "0000000b", address)]
    assert {name for name in cms.names("atlas.open") if "fix" in name} == {"7-0000000b.eos--open--fix--a.txt"}
    assert "1 unchanged" in imported(atlas, second)

    assert "--allow-corrections" in imported(atlas, first, "--allow-removals", code=4)
    assert "1 file replaced" in imported(atlas, first, "--allow-corrections", code=4)  # record 51 stays
    assert causes(sites, did) == ["", ""]
    assert replicas(cms, did) == [(7, "0000000a", address)]
    assert "eos--open--fix--a.txt" in cms.names("atlas.open")
    assert record_of(cms, did)["meta"] == first


def test_a_suspension_waits_for_no_right_record_and_ends_only_on_purpose(sites):
    atlas, _ = sites
    records = [record(number, file(f"s/{number}")) for number in (60, 61)]

    def states():
        return {state_of(atlas, Did("atlas.open", f"record-{number}")) for number in (60, 61)}

    assert "--republish had no effect" in imported(atlas, records, "--republish")
    said = imported(atlas, [record(60), record(61, file("s/61", size=-1))], "--suspend", code=4)
    assert said.count("is refused, and only set to SUSPENDED") == 2
    assert states() == {"SUSPENDED"}
    assert "record-60  stays SUSPENDED" in imported(atlas, records, "--publish")
    assert "record-60  stays SUSPENDED" in imported(atlas, records[0], "--publish")
    assert states() == {"SUSPENDED"}
    assert "2 changed" in imported(atlas, records, "--republish")
    assert states() == {"PUBLIC"}


@pytest.mark.long
def test_a_record_that_has_rucios_rule_for_open_data_can_be_published_again(sites):
    atlas, _ = sites
    ruled = record(62, file("s/62"))
    add_disk(atlas, "OPEN_COPIES", "copies.example.org", "/copies/")
    options = {"rule_enable": "true", "rse_expression": "OPEN_COPIES"}
    with atlas.session() as session:
        session.add_all(models.Config(section="opendata", opt=name, value=value) for name, value in options.items())
    try:
        for flags in (["--publish"], ["--suspend"], ["--publish", "--republish"]):
            imported(atlas, ruled, *flags)
    finally:
        with atlas.session() as session:
            session.query(models.Config).filter_by(section="opendata").delete()
    assert state_of(atlas, Did("atlas.open", "record-62")) == "PUBLIC"
    assert atlas.query("SELECT rse_expression FROM rules WHERE name = 'record-62'") == [("OPEN_COPIES",)]


def test_a_doubtful_record_is_refused_and_can_still_be_taken_back(sites):
    atlas, _ = sites
    clean, embargo = record(170, file("doubt/a")), {"embargo_date": "2099-01-01"}
    records = [record(171, file("doubt/b"), file("doubt/sub/.env"), **embargo), clean]
    for options in (["--dry-run"], []):
        refused, created = imported(atlas, records, "--publish", "--yes", "--json", *options, code=4)["records"]
        ((code, text),) = (problem.values() for problem in refused["problems"])
        assert (code, created["result"]) == ("doubt", "created")
        assert "sub/.env" in text
        assert "(embargo_date)" in text
    assert not {"record-171", "eos--open--doubt--b"} & atlas.names("atlas.open")

    did = Did("atlas.open", "record-170")
    assert "(embargo_date)" in imported(atlas, {**clean, **embargo}, code=4)
    assert (state_of(atlas, did), record_of(atlas, did)["meta"]) == ("PUBLIC", clean)
    imported(atlas, {**clean, **embargo}, "--suspend")
    imported(atlas, {**clean, **embargo}, "--republish", code=4)
    assert (state_of(atlas, did), record_of(atlas, did)["meta"]) == ("SUSPENDED", {**clean, **embargo})


@pytest.mark.long
def test_an_rse_that_the_expression_does_not_select_is_not_called_shared(sites, monkeypatch):
    atlas, _ = sites
    records, name = [record(80, {**file("x"), "uri": "http://other.example.org/x"})], "HTTP_OTHER-EXAMPLE-ORG"
    warning, advised = f"the RSE {name} is not shared, so others cannot read its files", f"(tier=7)|{name}"
    assert warning not in imported(atlas, records, "--dry-run")
    monkeypatch.setitem(atlas.options, "rse_expression", "tier=7")
    for options in (["--dry-run"], ["--publish"], []):
        said = imported(atlas, records, *options, code=4 if "--publish" in options else 0)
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


# ---- beside other RSEs, other imports and the operator


def add_disk(site, name, host, folder):
    """Adds a shared RSE of the site. Returns the addresses of a file there."""
    root = storage.protocol("root", hostname=host, port=1094, prefix=f"//{folder}")
    storage.add_rse(site, root, storage.protocol("http", 2, hostname=host, port=80, prefix=f"/{folder}"), name=name)
    return [f"root://{host}:1094//{folder}f", f"http://{host}:80/{folder}f"]


@contextmanager
def overtaken(site, pipe, text, *options):
    """Starts an import that has read the RSEs, and gets its records only after the block. Yields
    the future of its process."""
    os.mkfifo(pipe)
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(nsync, site, "import", "records", pipe, *options)
        opened = []

        def is_reading():
            try:
                opened.append(os.open(pipe, os.O_WRONLY | os.O_NONBLOCK))
            except OSError:
                assert not done.done(), done.result().stderr
            return bool(opened)

        wait_until(is_reading, lambda: "the import does not read its records")
        os.set_blocking(opened[0], True)
        with os.fdopen(opened[0], "w") as writer:
            yield done
            writer.write(text)


@pytest.mark.parametrize("seed", seeds(1, 12))
def test_generated_sources_arrive_as_they_are_or_are_named_and_no_address_changes(sites, seed, tmp_path):
    atlas, cms = sites
    rng, domain, scope = Random(seed), f"g{seed}.invalid", f"atlas.g{seed}"
    own = add_disk(atlas, f"OWN{seed}", f"disk.{domain}", record_sources.SITE_FOLDER)
    folders = [f"{server.format(domain)}/{record_sources.SITE_FOLDER}" for server in PEER_SERVERS]
    foreign, addresses = [f"{folder}{seed}" for folder in folders], [f"--storage={folder}" for folder in folders]
    imported(cms, record(500 + seed, located(foreign[0])), "--publish", f"--rse=FAR{seed}", *addresses)
    settle(sites)
    first, second = (record_sources.generated(rng, domain, 1000 * (seed + 1) + start, 12) for start in (0, 100))
    saved = record_sources.save_pages(rng, tmp_path / "pages", first)

    options = ("--scope", scope, "--new-scope", "--publish", "--json")
    with overtaken(atlas, tmp_path / "slow.json", json.dumps(second), *options) as slow:
        fast = nsync(atlas, "import", "records", tmp_path / "pages", *options)
    settle(sites)
    assert ("is one page of a search result with 12 records" in fast.stderr) == (saved != first)
    for done, records in ((fast, saved), (slow.result(), second)):
        assert done.returncode in (0, 4), done.stderr
        outcomes = {outcome["recid"]: outcome for outcome in json.loads(done.stdout)["records"]}
        for in_source in records:
            record_sources.check(sites, scope, in_source, outcomes[in_source["recid"]])
    assert [rse_of(atlas, pfn) for pfn in own + foreign] == [[f"OWN{seed}"]] * 2 + [[f"CMS_FAR{seed}"]] * 2
    assert [rse_of(cms, pfn) for pfn in foreign] == [[f"FAR{seed}"]] * 2

    before = everything(atlas)
    (tmp_path / "pages/second.json").write_text(json.dumps(second))
    again = json.loads(nsync(atlas, "import", "records", tmp_path / "pages", *options).stdout)
    assert {outcome["result"] for outcome in again["records"]} <= {"unchanged", "refused"}
    assert everything(atlas) == before


def test_of_two_imports_at_once_the_second_moves_no_file_of_the_first(sites, tmp_path):
    atlas, _ = sites
    one, other = (f"root://race.example.org:1094//eos/run{number}/" for number in (1, 2))
    late = json.dumps(record(101, located(other + "b")))
    with overtaken(atlas, tmp_path / "slow.json", late, "--scope", "atlas.open", "--storage", other) as slow:
        imported(atlas, record(100, located(one + "a")), "--storage", one)
    assert slow.result().returncode == 1
    imported(atlas, json.loads(late), *advised(slow.result().stderr))
    assert listed(atlas, "atlas.open", "record-100") == [[one + "a"]]
    assert listed(atlas, "atlas.open", "record-101") == [[other + "b"]]


def one_after_the_other(site, folder, *imports):
    """Lets all imports read before the first one writes. Returns the process of the last."""
    waiting = (
        "SELECT pid FROM pg_locks JOIN pg_database d ON d.oid = database"
        " WHERE NOT granted AND datname = current_database()"
    )
    started = []
    with ThreadPoolExecutor(len(imports)) as pool, site.bridge.database.importing():
        for number, (records, *options) in enumerate(imports):
            (path := folder / f"{number}.json").write_text(json.dumps(records), encoding="utf-8")
            started.append(pool.submit(nsync, site, "import", "records", path, "--scope", "atlas.open", *options))
            wait_until(lambda: len(site.query(waiting)) == len(started), lambda: "an import does not wait")
    return started[-1].result()


def test_an_import_removes_no_file_that_another_has_just_published(sites, tmp_path):
    atlas, _ = sites
    old, new = record(102, file("102/a")), record(102, file("102/a"), file("102/b"))
    imported(atlas, old, "--publish")
    late = one_after_the_other(atlas, tmp_path, (new, "--publish"), (old, "--publish"))
    assert late.returncode == 4
    assert "this would mean 1 file removed" in late.stdout + late.stderr
    assert len(listed(atlas, "atlas.open", "record-102")) == 2


@pytest.mark.long
def test_an_import_ends_no_suspension_that_another_has_just_made(sites, tmp_path):
    atlas, _ = sites
    both = [record(103, file("103/a")), record(104)]
    imported(atlas, both, "--publish")
    assert one_after_the_other(atlas, tmp_path, (both[0], "--suspend"), (both, "--publish")).returncode == 0
    assert atlas.query("SELECT CAST(state AS text) FROM dids_opendata WHERE name = 'record-103'") == [("S",)]


def test_a_storage_above_that_of_an_earlier_import_is_refused_with_options_that_work(sites):
    atlas, _ = sites
    data = "root://above.example.org:1094//data/"
    imported(atlas, record(105, located(data + "x/a")), "--storage", data + "x")
    beside = record(106, located(data + "y/b"))
    said = imported(atlas, beside, "--storage", data, code=1)
    assert "--storage too" not in said
    imported(atlas, beside, *advised(said))
    assert listed(atlas, "atlas.open", "record-106") == [[data + "y/b"]]

    apart = [record(107, located(data + "z/c")), record(108, located(data + "w/d"))]
    assert "Leave out --storage and --rse" in imported(atlas, apart, "--storage", data, code=1)
    imported(atlas, apart)
    said = imported(atlas, record(109, located(data + "top")), "--storage", data, code=1)
    assert "Leave out" not in said
    assert "allow_storage" in said


def test_a_storage_that_contains_another_rse_is_refused_with_options_that_work(sites, monkeypatch):
    atlas, _ = sites
    own, _ = add_disk(atlas, "INNER", "inner.example.org", "eos/site/")
    server = "root://inner.example.org:1094//"
    records = record(110, located(server + "eos/open/2012/a"))
    said = imported(atlas, records, "--storage", server + "eos/", code=1)
    imported(atlas, records, *advised(said))
    assert rse_of(atlas, own) == ["INNER"]
    assert rse_of(atlas, server + "eos/open/2013/b") == ["ROOT_INNER-EXAMPLE-ORG"]

    within = record(111, located(server + "eos/site/open/c"))
    assert "allow_storage" in imported(atlas, within, code=4)
    monkeypatch.setitem(atlas.options, "allow_storage", "root://inner.example.org/eos/site/open/")
    assert "overlaps root://inner.example.org:1094//eos/site/ of INNER" in imported(atlas, within)
    assert rse_of(atlas, own) == ["INNER"]


def test_doctor_notes_an_overlap_until_the_imported_rse_is_narrowed(sites):
    def notes():
        with storage.subject_of(atlas) as subject:
            return [fault for fault in overlapping_rses(subject) if "of LATER" in str(fault)]

    atlas, cms = sites
    pfn = "root://wide.example.org:1094//open/w"
    imported(atlas, record(120, located(pfn)), "--publish")
    own, _ = add_disk(atlas, "LATER", "wide.example.org", "site/")
    assert len(notes()) == 1

    with storage.changing(atlas, "ROOT_WIDE-EXAMPLE-ORG") as its:
        rse.del_protocols(scheme="root", **its)
    imported(atlas, record(120, located(pfn)), "--allow-removals")
    settle(sites)
    assert notes() == []
    assert rse_of(atlas, own) == ["LATER"]
    assert listed(cms, "atlas.open", "record-120") == [[pfn]]


def test_files_of_two_servers_are_one_only_with_an_equal_checksum(sites):
    def table(recid, host, checksum):
        return record(recid, located(f"root://{host}.example.org:1094//same/t.csv", checksum))

    atlas, _ = sites
    imported(atlas, table(130, "one", "sha256:aa"))
    others = [table(131, "two", "sha256:bb"), table(132, "two", None), table(133, "two", "sha1:aa")]
    others += [table(134, "two", "adler32:1"), table(135, "three", "SHA-256:AA"), table(136, "one", None)]
    said = imported(atlas, others, code=4)
    assert "2 created, 4 refused" in said
    assert said.count("import this record into another --scope") == 4
    assert listed(atlas, "atlas.open", "record-130") == [
        [f"root://{host}.example.org:1094//same/t.csv" for host in ("one", "three")]
    ]
    assert "1 created" in imported(atlas, others[0], "--scope", "atlas.second")
    imported(atlas, record(135))
    assert listed(atlas, "atlas.open", "record-130") == [["root://one.example.org:1094//same/t.csv"]]


def test_a_repeated_import_names_the_files_that_were_joined_without_a_checksum(sites):
    """Release 0.7.0 joined them by their path and size alone."""

    def tables(checksum):
        return [record(137 + n, located(f"root://s{n}.example.org:1094//joined/t.csv", checksum)) for n in (0, 1)]

    atlas, _ = sites
    imported(atlas, tables("sha256:aa"))
    assert imported(atlas, tables(None), code=4).count("an earlier import has joined its file") == 2
    assert "an earlier import" not in imported(atlas, tables("sha256:aa"))


def test_a_repeated_import_leaves_and_reports_what_the_operator_has_done_to_its_protocols(sites):
    atlas, _ = sites
    folder = "root://hand.example.org:1094//eos/"
    nightly = (atlas, record(140, located(folder + "h")), "--rse", "HAND", "--storage", folder)
    imported(*nightly)
    with storage.changing(atlas, "HAND") as its:
        changed = {"impl": "rucio.rse.protocols.gfal.Default", "domains": {"lan": {"read": 1}}}
        rse.update_protocols(scheme="root", hostname="hand.example.org", port=1094, data=changed, **its)
        rse.add_protocol(parameter=storage.protocol("davs", 2, hostname="hand.example.org"), **its)
    before = everything(atlas)
    said = imported(*nightly)
    assert f"davs://hand.example.org:443/data/ is added; {folder} has another impl and read_lan" in said
    assert everything(atlas) == before


def test_a_prefix_that_was_changed_by_hand_stays_and_is_reported(sites):
    atlas, _ = sites
    server, name = "root://moved.example.org:1094//", "ROOT_MOVED-EXAMPLE-ORG"
    first = record(141, located(server + "pg/a"))
    imported(atlas, first, "--publish")
    with storage.changing(atlas, name) as its:
        rse.update_protocols(scheme="root", hostname="moved.example.org", port=1094, data={"prefix": "//pg2/"}, **its)
    before = everything(atlas)
    assert f"{server} has another prefix, so its files are at {server}pg2/" in imported(atlas, first, "--publish")
    assert everything(atlas) == before
    imported(atlas, record(142, located(server + "pg/b")), "--publish")
    assert listed(atlas, "atlas.open", "record-142") == [[server + "pg2/pg/b"]]


def test_a_dry_run_would_publish_nothing_of_a_refused_record(sites):
    atlas, _ = sites
    imported(atlas, record(143, file("dry/a")), "--publish")
    settle(sites)
    other = record(143, located("root://dry.example.org:1094//b"))
    assert imported(atlas, other, "--publish", "--dry-run", "--json", code=4)["preview"]["rses"] == []


def test_a_dry_run_names_the_keys_and_a_refused_record_gets_its_corrected_document(sites):
    atlas, cms = sites
    first = record(95, file("m/a"), file("m/b"), contact="someone@example.org")
    assert imported(atlas, first, "--dry-run", "--json")["preview"]["keys"] == []
    said = imported(atlas, first, "--dry-run", "--publish")
    assert '! contact (document, 1 DID): "someone@example.org"' in said
    assert "root://eos.example.org:1094" in said
    imported(atlas, first, "--publish")
    said = imported(atlas, record(95, file("m/a"), file("m/waits")), code=4)
    assert "is refused, and only document changed" in said
    settle(sites)
    assert record_of(cms, Did("atlas.open", "record-95"))["meta"] == record(95, file("m/a"), file("m/b"))


def test_an_import_that_lacks_pages_ends_with_4(sites):
    answer = {"hits": {"hits": [{"metadata": record(5701)}], "total": 57}}
    report = imported(sites[0], answer, "--dry-run", "--json", code=4)
    assert (report["created"], len(report["undone"])) == (1, 1)
    assert "57 records" in report["undone"][0]


def test_an_index_file_without_a_size_is_measured(sites, tmp_path):
    atlas, _ = sites
    index = json.dumps([file("measured/a.root")])
    (tmp_path / "list.json").write_text(index)
    stated = record(5801, {"uri": f"{EOS}measured/list.json", "type": "index.json"})
    imported(atlas, stated, "--indexes", tmp_path)
    assert [size for size, _, _ in replicas(atlas, Did("atlas.open", "record-5801"))] == [7, len(index)]
