"""Tests what readers and mirrors at a peer get of imported records. One web server stands for the
portal's storage and for its API, which the portal's own client reads.

With NSYNC_PICTURES=FOLDER, the pages that the browser visits are saved there.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
import zlib
from contextlib import closing
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import requests
from bs4 import BeautifulSoup
from playwright.sync_api import expect, sync_playwright

from nsync.testbed import control, layout
from nsync.testbed.instance import client_environment, reader_environment, server_environment
from nsync.testbed.layout import LOOPBACK, free_ports
from nsync.testbed.site import lent_rse
from tests.support.idle_nodes import wait_until_idle
from tests.support.plugins import left_out
from tests.support.programs.storage_servers import xrootd
from tests.support.testbeds import NSYNC, open_directory, running, succeed
from tests.support.waiting import wait_until
from tests.system.sites import servers

pytestmark = [pytest.mark.servers, pytest.mark.postgres, pytest.mark.timeout(900)]

CONTAIN = """
import sys
from rucio.client import Client
client, (name, *children) = Client(), sys.argv[1:]
client.add_container("atlas.portal", name)
client.attach_dids("atlas.portal", name, [{"scope": "atlas.portal", "name": child} for child in children])
client.close("atlas.portal", name)
client.add_opendata_did(scope="atlas.portal", name=name)
client.update_opendata_did(scope="atlas.portal", name=name, state="public")
"""
ADD_RULE = """
import sys
from rucio.client import Client
Client().add_replication_rule([{"scope": "atlas.portal", "name": "record-1"}], 1, sys.argv[1])
"""


class Portal:
    def __init__(self, bed, folder, url):
        (self.atlas, self.cms), self.folder, self.url = bed.instances, folder, url
        self.other_url = url.replace(LOOPBACK, "localhost")
        """The same server by another name, at which an RSE does not overlap the portal's."""
        self.reader, self.operator = reader_environment(self.cms, folder), server_environment(self.cms)

    def store(self, path, content=None, **more):
        content = path.encode() * 100 if content is None else json.dumps(content).encode()
        (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / path).write_bytes(content)
        return {
            "uri": f"{self.url}/{path}",
            "size": len(content),
            "checksum": f"adler32:{zlib.adler32(content):08x}",
            **more,
        }

    def run(self, environment, *words, code=0):
        command = [*NSYNC, *map(str, words)]
        done = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        assert code in (None, done.returncode), done.stdout + done.stderr
        assert "Traceback" not in done.stderr, done.stdout + done.stderr
        return json.loads(done.stdout) if {"--json", "--fileset"} & set(words) else done.stdout + done.stderr

    def publish(self, records, *options, code=0):
        self.store("records.json", records)
        # The second address is for transfers, which need https.
        options += (f"--storage={self.url}/", f"--storage={self.atlas.urls['storage']}/PORTAL/")
        words = ("import", "records", self.folder / "records.json", "--scope=atlas.portal", "--publish", *options)
        said = self.run(server_environment(self.atlas), *words, code=code)
        wait_until_idle(self.atlas, self.cms)
        return said

    def contain(self, *names):
        succeed(client_environment(self.atlas), sys.executable, "-c", CONTAIN, *names)
        wait_until_idle(self.atlas, self.cms)

    def page(self, name, **more):
        url = f"{self.reader['NSYNC_FROM']}/nsync/public/page"
        answer = requests.get(url, {"scope": "atlas.portal", "name": name, **more}, timeout=60)
        assert answer.ok, answer.text
        return answer.text


@pytest.fixture(scope="module")
def portal(tmp_path_factory):
    folder = tmp_path_factory.mktemp("portal")
    with (
        ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=folder)) as server,
        open_directory() as directory,
        running(layout.plan(directory / "testbed", 2, "postgresql", "https").with_daemons()) as bed,
    ):
        for at in bed.instances:  # mirrors need only their configuration here
            control.kill(bed, at.name, "daemons")
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield Portal(bed, folder, f"http://127.0.0.1:{server.server_port}")
        server.shutdown()


def on_disk(folder):
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.long
def test_a_record_without_its_data_says_so_to_everybody_until_it_is_expanded(portal, tmp_path):
    data = [portal.store(f"open/run/{number}/AO2D.root") for number in range(3)]
    index = portal.store("open/run/file-indexes/a.json", data, type="index.json")
    stated = {"number_files": 3, "size": sum(file["size"] for file in data)}
    record = {"recid": "1", "files": [index], "distribution": stated}
    (tmp_path / "a.json").write_text(json.dumps(data[::-1]))
    assert "its adler32 is" in portal.publish(record, "--indexes", tmp_path, code=4)
    portal.contain("with-1", "record-1")

    for name in ("record-1", "with-1"):
        assert "1 of 3 files" in (page := portal.page(name))
        assert "all files" not in page
    assert "1 of 3 files" in portal.run(portal.reader, "download", "1", "--dry-run", code=1)
    wait_until(lambda: "2 public collections are incomplete" in portal.run(portal.operator, "status", code=None), str)
    assert "1 of 3 files" in portal.run(portal.operator, "copies", "1", code=3)
    mirror = ("mirror", "add", "1", "--budget=2kB", "--yes", "--rse")
    assert "1 of 3 files" in portal.run(portal.operator, *mirror, lent_rse(portal.cms), code=4)
    succeed(client_environment(portal.atlas), sys.executable, "-c", ADD_RULE, lent_rse(portal.atlas))

    assert "only with --expand-indexes" in portal.publish(record, code=4)
    said = portal.publish(record, "--expand-indexes", code=1)
    assert "gains 3 files, 5.9 KiB; mirrored by a local rule" in said
    assert "add --yes" in said
    assert "3 files added" in portal.publish(record, "--expand-indexes", "--yes")
    wait_until(lambda: "more than its budget" in portal.run(portal.operator, "status", code=None), str)
    assert "not in" in portal.publish(record, "--allow-removals", "--indexes", portal.folder / "open/run/0", code=4)
    assert "1 unchanged" in portal.publish(record, "--indexes", portal.folder)

    portal.run(portal.reader, "download", "1", "--true-names", "--dir", tmp_path)
    assert on_disk(tmp_path / "record-1") == on_disk(portal.folder / "open/run")
    url = "nsync://tree/atlas.portal:record-1/0/AO2D.root"
    assert url in portal.page("record-1")
    stream = f"import fsspec; print(fsspec.open({url!r}).open().read(20))"
    assert "open/run/0/AO2D.root" in succeed(portal.reader, sys.executable, "-c", stream)
    fileset = portal.run(portal.reader, "files", "1", "atlas.portal:with-1", "--fileset", "Events")
    assert [list(sample["files"]) for sample in fileset.values()] == [[file["uri"] for file in data]] * 2


@pytest.mark.long
def test_an_answer_of_the_api_gives_the_files_that_the_portals_client_lists(portal):
    data = [portal.store(f"open/api/{number}.root", availability="online") for number in range(3)]
    indices = [{"key": "a.json", "files": data[:2]}, {"key": "b.json", "files": data[2:]}]
    answer = {"id": 2, "metadata": {"recid": "2", "files": [portal.store("open/api/README")], "_file_indices": indices}}
    portal.store("api/records/2", answer)
    portal.store("record/2")
    portal.publish(answer)
    client = (sys.executable, "-c", "from cernopendata_client.cli import cernopendata_client as main; main()")
    theirs = succeed(portal.reader, *client, "get-file-locations", "--recid=2", "--verbose", f"--server={portal.url}")
    ours = portal.run(portal.reader, "files", "2", "--json")["files"]
    assert [f"{file['address']}\t{file['bytes']}\tadler32:{file['adler32']}" for file in ours] == sorted(
        theirs.splitlines()
    )
    assert len(ours) == 4

    data[0]["availability"] = "on demand"
    portal.publish(answer)
    listed = portal.run(portal.reader, "files", "2", "--json", code=1)["files"]
    assert [(file["path"], file["problem"]) for file in listed if not file["address"]] == [("0.root", "tape")]


@pytest.mark.long
def test_a_release_leads_to_its_parts_and_their_files_keep_their_names(portal, tmp_path):
    paths, of_release = ("BuildFile.xml", "year=2012/a.root"), [{"type": "isChildOf", "recid": "10"}]
    parts = [
        {"recid": recid, "title": f"Part {recid}", "relations": of_release}
        | {"files": [portal.store(f"parts/record-{recid}/{path}") for path in paths]}
        for recid in ("11", "12")
    ]
    relations = [{"type": "isParentOf", "recid": recid} for recid in ("11", "12")]
    relations.append({"type": "isPreviousVersionOf", "doi": "10.5072/ATLAS.NEW"})
    release = {"recid": "10", "doi": "10.5072/ATLAS.10", "relations": relations}
    portal.publish([release, parts[0]])
    assert "its part 12 is not public" in portal.run(portal.reader, "files", "10", "--with-parts", code=1)
    portal.publish(parts)

    page = portal.page("record-10")
    assert 'name=record-12">Part 12</a>' in page
    assert "--true-names --with-parts" in page
    assert "Newer version" in page
    assert ">BuildFile.xml</a>" in portal.page("record-11")
    assert json.loads(portal.page("record-11", cite="datacite"))["relatedIdentifiers"] == [
        {"relationType": "IsPartOf", "relatedIdentifierType": "DOI", "relatedIdentifier": "10.5072/ATLAS.10"}
    ]
    assert "add --with-parts" in portal.run(portal.reader, "download", "10", "--dir", tmp_path, code=1)
    portal.run(portal.reader, "download", "10", "--with-parts", "--true-names", "--dir", tmp_path / "all")
    assert on_disk(tmp_path / "all") == on_disk(portal.folder / "parts")
    old = tmp_path / "old"
    portal.run(portal.reader, "download", "11", "--filter-name", "BuildFile.xml", "--did-names", "--dir", old)
    assert list(on_disk(old)) == ["record-11/parts--record-11--BuildFile.xml"]

    mirror = ("mirror", "add", "10", "--rse", lent_rse(portal.cms))
    assert "leaves out 2 parts" in portal.run(portal.operator, *mirror, "--yes", code=1)
    assert "1 dataset, 0 files" in portal.run(portal.operator, *mirror, "--without-parts", code=1)
    assert "record-12" in portal.run(portal.operator, "copies", "10", code=None)
    assert "leaves out" not in portal.run(portal.operator, "verify", "10", code=None)
    assert "3 datasets, 4 files" in portal.run(portal.operator, *mirror, "--with-parts", code=1)

    portal.contain("both", "record-11", "record-12")
    assert ">atlas.portal:record-12</a>" in portal.page("both")
    samples = portal.run(portal.reader, "files", "atlas.portal:both", "--by-dataset", "--fileset", "Events")
    assert list(samples) == ["atlas.portal:record-11", "atlas.portal:record-12"]
    for user in (portal.reader, client_environment(portal.cms)):
        listed = portal.run(user, "files", "atlas.portal:both", "--json")["files"]
        assert {file["path"] for file in listed} == set(on_disk(portal.folder / "parts"))


@pytest.mark.long
def test_a_file_in_two_records_of_a_container_is_in_both_folders(portal, tmp_path):
    portal.publish([{"recid": recid, "files": [portal.store("twice/a.csv")]} for recid in ("21", "22")])
    portal.contain("twice", "record-21", "record-22")
    portal.run(portal.reader, "download", "atlas.portal:twice", "--true-names", "--dir", tmp_path)
    assert sorted(on_disk(tmp_path)) == ["twice/record-21/a.csv", "twice/record-22/a.csv"]
    find = "import fsspec; print(*fsspec.filesystem('nsync').find('tree/atlas.portal:twice'))"
    found = succeed(client_environment(portal.cms), sys.executable, "-c", find).split()
    assert found == [f"tree/atlas.portal:{path}" for path in sorted(on_disk(tmp_path))]


SCHOOL_FILES = {"diphoton.csv": b"E1,E2\n60,65\n", "-a b/é $(touch x) `touch y` 'q\" #;*.csv": b"odd"}


def pasted(portal, name, program, folder):
    """Runs the line of a record's page in a shell. Returns its exit code and all files it made."""
    line = BeautifulSoup(portal.page(name), "html.parser").select_one(f"pre#{program}").text
    folder.mkdir()
    done = subprocess.run(["sh", "-c", line], cwd=folder, capture_output=True, text=True)
    print(line, done.stderr)
    (folder / f"atlas.portal_{name}.txt").unlink()
    return done.returncode, {path.removeprefix(f"atlas.portal_{name}/"): data for path, data in on_disk(folder).items()}


def click_to_the_file(browser, portal, width):
    """Goes from the search to the file of record 31 with the mouse. Returns what is saved."""
    with closing(browser.new_context(viewport={"width": width, "height": 800})) as context:
        page = context.new_page()

        def look(name):
            assert page.evaluate("document.documentElement.scrollWidth") == width
            if folder := os.environ.get("NSYNC_PICTURES"):
                page.screenshot(path=f"{folder}/{name}-{width}.png", full_page=True)

        page.goto(f"{portal.reader['NSYNC_FROM']}/nsync/public/")
        for value in ("pp", "Higgs Physics"):
            page.locator("#facets").get_by_role("link", name=value, exact=True).click()
        look("search")
        page.get_by_role("link", name="Events for schools").click()
        expect(page.locator("#columns")).to_contain_text("Energy of the first photon")
        look("record")
        page.get_by_role("link", name="Get the files").click()
        with page.expect_download() as in_the_table:
            page.get_by_role("link", name="diphoton.csv").click()
        page.get_by_role("link", name="the good runs").click()
        look("one-file")
        with page.expect_download() as by_the_button:
            page.get_by_role("link", name="Download runs.csv").click()
        saved = (in_the_table.value, by_the_button.value)
        return {file.suggested_filename: file.path().read_bytes() for file in saved}


@pytest.mark.long
def test_a_reader_gets_the_files_with_a_browser_wget_or_xrdcp(portal, tmp_path):
    for program in ("wget", "curl"):
        left_out.program(program, program)
    chromium = left_out.program("chromium", "chromium")
    (door := portal.folder / "door/school").mkdir(parents=True)
    with xrootd() as storage:

        def stored(path, data, **stated):
            storage.put(f"school/{path}", data)
            (door / path).write_bytes(data)
            checksum = f"adler32:{zlib.adler32(data):08x}"
            return {"uri": storage.url(f"school/{path}"), "size": len(data), "checksum": checksum, **stated}

        (plain, plain_data), (odd, odd_data) = SCHOOL_FILES.items()
        events = {
            "recid": "31",
            "title": "Events for schools",
            "abstract": {"description": '<p>Two photons. First read <a href="/record/32">the good runs</a>.</p>'},
            "categories": {"primary": "Higgs Physics"},
            "collision_information": {"energy": "7TeV", "type": "pp"},
            "dataset_semantics": [{"variable": "E1", "unit": "GeV", "description": "Energy of the first photon"}],
            "files": [stored(plain, plain_data), stored("4711", odd_data, filename=odd)],
        }
        portal.store("school.json", [events, {"recid": "32", "title": "Runs", "files": [stored("runs.csv", b"1\n")]}])

        def imported(*options):
            words = ("import", "records", portal.folder / "school.json", "--scope=atlas.portal", "--publish")
            said = portal.run(server_environment(portal.atlas), *words, *options)
            wait_until_idle(portal.atlas, portal.cms)
            return said

        (advice,) = re.findall("a browser cannot download its files.*options: (.*)", imported())
        assert "<td>" in (page := portal.page("record-31"))
        assert " download=" not in page
        assert 'id="wget"' not in page
        assert pasted(portal, "record-31", "xrdcp", tmp_path / "xrdcp") == (0, SCHOOL_FILES)

        options = shlex.split(advice.replace("https://SERVER/FOLDER/", f"{portal.other_url}/door/"))
        assert "browser" not in imported(*options)
        assert pasted(portal, "record-31", "wget", tmp_path / "wget") == (0, SCHOOL_FILES)
        with sync_playwright() as playwright, closing(playwright.chromium.launch(executable_path=chromium)) as browser:
            for width in (375, 1280):
                assert click_to_the_file(browser, portal, width) == {plain: plain_data, "runs.csv": b"1\n"}

        storage.rot(f"school/{plain}")
        assert pasted(portal, "record-31", "xrdcp", tmp_path / "rotten") == (123, {odd: odd_data})
        (door / plain).unlink()
        code, saved = pasted(portal, "record-31", "wget", tmp_path / "lost")
        assert code != 0
        assert plain not in saved
        assert saved[odd] == odd_data


@pytest.mark.long
def test_an_import_says_whether_the_client_of_rucio_can_read_from_nginx(portal, tmp_path):
    def imported(recid, url, *options):
        file = {**portal.store(f"web/{recid}.csv"), "uri": f"{url}/web/{recid}.csv"}
        portal.store("web.json", {"recid": recid, "files": [file]})
        words = ("import", "records", portal.folder / "web.json", "--scope=atlas.portal", "--publish")
        options = options or (f"--storage={url}/web/", f"--rse=WEB{recid}")
        said = portal.run(server_environment(portal.atlas), *words, *options)
        wait_until_idle(portal.atlas, portal.cms)
        return said

    def is_downloaded(recid):
        command = [
            Path(sys.executable).with_name("rucio"),
            "download",
            "--dir",
            tmp_path,
            f"atlas.portal:record-{recid}",
        ]
        subprocess.run(command, env=client_environment(portal.cms), capture_output=True)
        return any(tmp_path.rglob(f"*{recid}.csv"))

    with open_directory() as home:
        for name in ("etc", "log", "tmp"):
            (home / name).mkdir()
        (port,) = free_ports(1)
        url = f"https://{LOOPBACK}:{port}"
        assert "it is not known whether 'rucio download' can use" in imported("901", url)
        shutil.copytree(portal.folder / "web", home / "files/web")
        with servers.nginx_with(home, port, servers.certificates(home), f"root {home}/files;"):
            assert re.search("cannot use .* answers 403 .* an empty index.html", imported("901", url))
            assert not is_downloaded("901")
            (home / "files/web/index.html").touch()
            assert f"'rucio download' can use {url}/web/ of the RSE WEB901, if" in imported("901", url)
            assert is_downloaded("901")
            (warning,) = (line for line in imported("902", portal.other_url).splitlines() if "only at https://" in line)
            assert not is_downloaded("902")
            shutil.copytree(home / "files/web", home / "files/second")  # two RSEs cannot share a folder
            shutil.copy(portal.folder / "web/902.csv", home / "files/second")
            advised = warning.partition("these options: ")[2].replace("https://SERVER/FOLDER/", f"{url}/second/")
            assert "cannot use" not in imported("902", portal.other_url, *shlex.split(advised))
            assert is_downloaded("902")
    (described,) = re.findall(r'"DataDownload".*?"name": "(.*?)"', portal.page("record-901"))
    assert described == "901.csv", "machines get the true name"
