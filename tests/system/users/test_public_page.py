"""Tests the page for readers in a real browser, below a prefix that the server does not know.

With NSYNC_PICTURE=docs/user/public_page.png, the picture for the manual is made too.
With NSYNC_RECORDS=FOLDER, the records in its JSON files are shown too, such as those of a portal.
"""

from __future__ import annotations

import html
import json
import os
import re
import shlex
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlencode
from xml.etree import ElementTree

import extruct
import pytest
from bs4 import BeautifulSoup
from flask.testing import FlaskClient
from hypothesis import given, settings
from hypothesis import strategies as st
from playwright.sync_api import Browser, Page, Route, expect, sync_playwright
from rucio.db.sqla.constants import RSEType
from sqlalchemy import select
from werkzeug.serving import make_server

from nsync.importing.records import reading
from nsync.instance.server_limits import ServerLimits
from nsync.records import pasted, root_files
from nsync.rucio_access.host.engine import searching_schema
from nsync.store import schema
from nsync.web.limits import turns
from nsync.web.limits.shares import READERS, GuestName, ThreadShares
from nsync.web.public import named_files, records
from nsync.web.public.pages import file_list, file_table, snippets
from tests.support.bridge import held_copies, storage
from tests.support.databases.instances import Instance, settle
from tests.support.plugins import left_out
from tests.support.plugins.repetitions import times
from tests.support.web.described_records import DOCUMENT, DOCUMENTS, DOI, TEXTS, record
from tests.support.web.described_site import HOSTILE, ODD_FILES, ODD_NAME, PLAIN, SCOPE, SERIES, SERVER, publish_address
from tests.support.web.described_site import cms as cms
from tests.support.web.guest_server import serving

PREFIX = "/some/prefix"
PICTURE = os.environ.get("NSYNC_PICTURE")
TITLE = DOCUMENT["title"]


@pytest.fixture(scope="module")
def client(cms: Instance, template_database: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[FlaskClient]:
    """Provides the server of cms, which has checked the plain record. atlas has that on tape."""
    with closing(Instance(template_database, tmp_path_factory.mktemp("atlas"), "atlas", durable=False)) as atlas:
        cms.bridge.grants.option = ("atlas",)
        for one in (cms, atlas):
            one.bridge.update_grants([], one.now_ms)
            settle([cms, atlas])
        storage.add_rse(atlas, storage.protocol("davs"), name="TAPE", rse_type=RSEType.TAPE)
        held_copies.hold(atlas, "TAPE", [f"muons_{n}.root" for n in (1, 2, 3)], SCOPE, 2_200_000_000)
        held_copies.sign_check(cms, PLAIN, 3, scope=SCOPE, size=2_200_000_000)
        settle([cms, atlas])
    publish_address(cms)
    with serving(cms) as made:
        yield made


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    program = left_out.program("chromium", "chromium")
    with sync_playwright() as playwright, closing(playwright.chromium.launch(executable_path=program)) as started:
        yield started


@pytest.fixture(scope="module")
def home(client: FlaskClient) -> Iterator[str]:
    """Provides the address of the search behind a proxy, which serves only PREFIX and hides it."""

    def proxy(environ: dict[str, Any], start_response: Any) -> Any:
        path = environ["PATH_INFO"].removeprefix(PREFIX) if environ["PATH_INFO"].startswith(PREFIX) else "/none"
        return client.application({**environ, "PATH_INFO": path}, start_response)

    http = make_server("127.0.0.1", 0, proxy, threaded=True)
    thread = threading.Thread(target=http.serve_forever, args=(0.02,))
    thread.start()
    yield f"http://127.0.0.1:{http.port}{PREFIX}/nsync/public/"
    http.shutdown()
    thread.join()
    http.server_close()


@pytest.fixture
def page(browser: Browser, home: str) -> Iterator[Page]:
    """Provides a page of a phone. It fails the test if it opens a dialog, breaks its own policy, or
    asks for anything but a page of nsync."""
    wrong: list[str] = []

    def check(route: Route) -> None:
        if route.request.url.startswith(home) and route.request.is_navigation_request():
            return route.continue_()
        wrong.append(route.request.url)
        return route.abort()

    with closing(browser.new_context(viewport={"width": 375, "height": 740}, base_url=home)) as context:
        context.route("**/*", check)
        page = context.new_page()
        page.on("dialog", lambda dialog: (wrong.append(dialog.message), dialog.dismiss()))
        page.on("console", lambda said: wrong.append(said.text) if "Content Security" in said.text else None)
        yield page
    assert wrong == []


def path_of(name: str, **args: str) -> str:
    return f"/nsync/public/page?{urlencode({'scope': SCOPE, 'name': name, **args})}"


def found(page: Page, **args: str) -> list[str]:
    page.goto(f"./?{urlencode(args)}")
    return page.locator(".results h3").all_inner_texts()


@pytest.mark.long
def test_a_keyboard_is_enough_to_find_and_cite_a_record(page: Page) -> None:
    page.goto("./")
    page.keyboard.press("Tab")
    expect(page.get_by_role("link", name="Skip to the content")).to_be_in_viewport()
    assert page.evaluate("getComputedStyle(document.activeElement).outlineStyle") == "solid"
    page.keyboard.press("Enter")
    page.keyboard.press("Tab")
    expect(page.get_by_label("Words, DOI or record id")).to_be_focused()
    page.keyboard.type("double MU 2012\n")
    expect(page.locator(".results h3")).to_have_text([TITLE, "all"])  # its container has its name
    for key in ("Tab", "Enter", *["Tab"] * 4, "Enter"):  # skip, the field, the button, the facets, the result
        page.keyboard.press(key)
    expect(page.get_by_role("heading", level=1)).to_have_text(TITLE)
    expect(page.get_by_role("link", name="CC0-1.0")).to_be_visible()
    expect(page.locator(".holder-count")).to_have_text("2 organisations hold all files.")
    expect(page.locator(".copies li")).to_have_text(
        [
            "atlas all files, on tape assumed to be protected from deletion not verified",
            "cms all files, on disk verified on 2023-11-14, all bytes read",
        ]
    )
    expect(page.locator(".prose li")).to_contain_text(["|η| < 2.4", "validated runs"])
    expect(page.get_by_role("link", name="Record 1002")).to_have_attribute("href", "./?text=1002")
    expect(page.locator(".prose p").first).to_contain_text("measurements of Z → μ+μ−.")
    page.locator("#cite summary").press("Enter")
    expect(page.locator("#cite pre")).to_be_visible()
    expect(page.locator("#cite pre")).to_contain_text(f"@misc{{{DOI},")
    if PICTURE:
        page.set_viewport_size({"width": 1060, "height": 800})
        page.goto("../.." + path_of(PLAIN))
        page.screenshot(path=PICTURE, full_page=True)


@pytest.mark.long
def test_the_one_field_takes_a_doi_an_id_and_a_did(page: Page) -> None:
    assert found(page, text=f" https://doi.org/{DOI.lower()} ") == found(page, text=f"{SCOPE}:Double*") == [TITLE]
    assert found(page, text="6004") == [TITLE, "Series, part 6004"]
    assert found(page, filters="collision_information.energy=8TeV") == [TITLE]
    assert found(page, text="muon", filters="collision_information.energy=7TeV") == []
    page.get_by_role("link", name="Search without the filter").click()
    expect(page.locator(".results h3")).to_have_text([TITLE, "all"])
    page.goto(f"page?doi=doi:{DOI}")
    expect(page.get_by_role("heading", level=1)).to_have_text(TITLE)


@pytest.mark.long
def test_the_pages_of_a_search_have_each_record_once(page: Page) -> None:
    first = found(page, text="series")
    page.get_by_role("link", name="Next page").click()
    expect(page.get_by_role("link", name="First page")).to_be_visible()
    both = first + page.locator(".results h3").all_inner_texts()
    assert sorted(both) == [f"Series, part {6000 + number}" for number in range(SERIES)]


def test_hostile_texts_stay_text_and_fit_a_phone(page: Page) -> None:
    assert found(page, text=HOSTILE, filters="") == [HOSTILE]
    expect(page.get_by_role("searchbox")).to_have_value(HOSTILE)
    assert page.evaluate("document.documentElement.scrollWidth") == 375
    page.locator(".results a").click()
    expect(page.get_by_role("heading", level=1)).to_have_text(HOSTILE)
    assert page.title().startswith(HOSTILE)
    assert page.locator("img, b, script:not([type$=json], #back)").count() == 0
    assert page.evaluate("[...new Set([...document.links].map(link => link.protocol))].sort()") == ["http:", "https:"]
    expect(page.locator(".all-authors")).to_be_hidden()
    page.evaluate("document.querySelectorAll('details').forEach(one => one.open = true)")
    assert page.locator(".all-authors li").count() == 300
    assert page.evaluate("document.documentElement.scrollWidth") == 375
    assert json.loads(page.locator("script[type$=json]").text_content() or "")["name"] == HOSTILE
    command = page.locator("#client pre").first.inner_text()
    said = subprocess.run(["sh", "-c", f"printf '%s\\n' {command}"], capture_output=True, text=True, check=True)
    *words, what = said.stdout.splitlines()
    assert words == ["nsync", "download", "--true-names", "--from", SERVER]
    assert pasted.parse(what).text == f"{SCOPE}:{ODD_NAME}"


def test_the_lines_for_windows_have_nothing_that_cmd_exe_reads_otherwise(client):
    shown = BeautifulSoup(client.get(path_of(ODD_NAME)).text, "html.parser")
    lines = [line.text for line in shown.select("#windows, #client pre")]
    assert len(lines) == 5
    for line in lines[:-1]:  # the last one is Python
        assert re.fullmatch(r'(?:[\w ./:-]|&&|"[\w./:?&=%*,[\]-]*")*', line), line


@pytest.mark.long
@pytest.mark.parametrize("width", [375, 1280])
def test_facets_narrow_a_search_and_stay_text(page, width):
    page.set_viewport_size({"width": width, "height": 740})
    page.goto("./")
    expect(page.locator("#hits")).to_have_text(re.compile("^[0-9]{2} records, newest first$"))
    expect(page.get_by_role("link", name="Narrow the search")).to_be_visible(visible=width == 375)
    page.locator("#facets").get_by_role("link", name=HOSTILE).click()
    expect(page.locator("#hits")).to_have_text("1 record")
    expect(page.locator(".values")).to_have_text(HOSTILE)
    expect(page.locator("#facets li:has([aria-current])")).to_have_text([f"{HOSTILE} 1"])
    assert page.locator("img, script:not(#back)").count() == 0
    assert page.evaluate("document.documentElement.scrollWidth") == width
    page.get_by_role("searchbox").fill("the series")
    page.get_by_role("button", name="Search").click()
    expect(page.get_by_role("heading", name="No public record matches")).to_be_visible()
    page.get_by_role("link", name="Remove Experiment").click()
    expect(page.locator("#hits")).to_have_text(f"{SERIES} records")
    expect(page.get_by_role("note")).to_have_count(0)
    assert page.locator(".results h3").first.bounding_box()["y"] < 740 / 2


def test_the_sitemap_has_the_canonical_address_of_a_hostile_name(client, page):
    root = ElementTree.fromstring(client.get("/nsync/public/sitemap.xml?part=0").data)
    assert SERVER + path_of(ODD_NAME) in [link.text for link in root.iterfind("{*}url/{*}loc")]
    page.goto("../.." + path_of(ODD_NAME, after=f"{SCOPE}:taped"))
    expect(page.locator("link[rel=canonical]")).to_have_attribute("href", SERVER + path_of(ODD_NAME))


@pytest.mark.long
def test_each_file_is_listed_with_a_link_or_a_reason(page: Page) -> None:
    page.goto("../.." + path_of(ODD_NAME))
    rows = page.locator("#files tbody td:first-child")
    first = rows.all_inner_texts()
    link = rows.first.get_by_role("link").get_attribute("href") or ""
    assert link.startswith("https://disk.example.org:443/")
    assert unquote(link).endswith("/a#?%.root")
    assert "#" not in link
    expect(rows).to_contain_text(["root://xrootd.example.org", "only on tape", "no public copy"])
    page.get_by_role("link", name="Next page").click()
    expect(page.get_by_role("link", name="First page")).to_be_visible()
    assert [text.split("\n")[0] for text in first + rows.all_inner_texts()] == list(ODD_FILES)


def test_search_engines_read_a_dataset(client: FlaskClient) -> None:
    (plain,), (hostile,), of_file = (
        extruct.extract(client.get(path_of(name)).text, syntaxes=["json-ld"])["json-ld"]
        for name in (PLAIN, ODD_NAME, "muons_1.root")
    )
    assert (plain["@type"], plain["name"], plain["identifier"][0]) == ("Dataset", TITLE, f"https://doi.org/{DOI}")
    assert plain["creator"] == [{"@type": "Organization", "name": "CMS Collaboration"}]
    assert plain["url"] == SERVER + path_of(PLAIN)
    assert len(plain["distribution"]) == 3
    assert (hostile["name"], hostile["keywords"], of_file) == (HOSTILE, [HOSTILE], [])


def tags_in(shown, name):
    return [tag["content"] for tag in shown.select(f'head meta[name="{name}"]')]


def links_in(shown, relation):
    return [link["href"] for link in shown.select(f"head link[rel={relation}]")]


def documents():
    yield from (DOCUMENT, {}, {"title": HOSTILE, "authors": [HOSTILE], "abstract": "Short.", "keywords": [HOSTILE]})
    authors = [{"name": f"Doe, J{number}", "orcid": f"0000-0002-1825-009{number}"} for number in range(7)]
    for kind in ("Software", "Documentation"):
        yield {**DOCUMENT, "type": {"primary": kind}, "abstract": None, "authors": authors}
    if folder := os.environ.get("NSYNC_RECORDS"):
        for path in sorted(Path(folder).glob("*.json")):
            yield from reading.records_in(path)


@pytest.mark.parametrize("document", list(documents()))
def test_machines_are_told_what_people_see(client, monkeypatch, document):
    shown = shown_with(client, monkeypatch, document)
    (script,) = shown.select("script:not(#back)")
    described, cited = json.loads(script.text), shown.select_one("#cite blockquote").text
    facts = {term.text: term.find_next("dd").text.strip() for term in shown.select("aside dt")}
    assert not shown.select("img")

    assert tags_in(shown, "DC.title") == [described["name"]]
    assert described["name"] in cited
    people = shown.select(".all-authors li") or shown.select(".authors")
    names = "; ".join("".join(part.text for part in one.children if part.name != "small").strip() for one in people)
    assert "; ".join(name.removesuffix(",") for name in tags_in(shown, "citation_author")) == names
    assert "; ".join(creator["name"] for creator in described.get("creator", ())) == names
    assert set(links_in(shown, "author")) == {link["href"] for link in shown.select("a[title=ORCID]")}
    assert ", ".join(tags_in(shown, "DC.date") + tags_in(shown, "DC.publisher")) == facts.get("Published", "")
    assert tags_in(shown, "citation_doi") == [facts["DOI"]]
    assert links_in(shown, "cite-as") == [shown.select_one(".doi a")["href"]] == described["identifier"][:1]
    assert links_in(shown, "license") == [link["href"] for link in shown.select("a[rel~=license]")]
    assert links_in(shown, "describedby")[::-1] == [link["href"] for link in shown.select("#cite a")]

    kind = facts.get("Type", "Dataset").split(", ")[0]
    assert tags_in(shown, "DC.type") == [kind]
    assert described["@type"] == {"Dataset": "Dataset", "Software": "SoftwareSourceCode"}.get(kind, "CreativeWork")
    assert f"https://schema.org/{described['@type']}" in links_in(shown, "type")
    assert tags_in(shown, "DC.description") == [described["description"]]
    assert 50 <= len(described["description"]) <= 5000


@pytest.mark.parametrize(
    ("name", "args", "count"),
    [(PLAIN, {}, 3), (PLAIN, {"after": f"{SCOPE}:muons_1.root"}, 0), (ODD_NAME, {}, 0), ("all", {}, 0)],
    ids=["whole", "last page", "first page", "incomplete"],
)
def test_machines_get_all_files_or_none(client, name, args, count):
    shown = BeautifulSoup(client.get(path_of(name, **args)).text, "html.parser")
    visible = [(link.text, link["href"]) for link in shown.select("#files td a")]
    assert visible
    files = json.loads(shown.script.text).get("distribution", ())
    assert [(file["name"], file["contentUrl"]) for file in files] == visible[:count]
    assert links_in(shown, "item") == [url for _, url in visible[:count]]


def test_the_command_for_root_selects_its_files(client):
    shown = BeautifulSoup(client.get(path_of(PLAIN)).text, "html.parser")
    (command,) = (label.find_next("pre").text for label in shown.select("#client p") if "coffea" in label.text)
    assert shlex.split(command)[-2:] == ["--filter-name", root_files.PATTERNS]


@pytest.mark.parametrize("odd", ["._a.root", "sub/._a.root", "a.root:b.root", "a::b.root"])
def test_the_example_for_uproot_names_a_file_that_it_can_open(odd):
    rows = [
        {"scope": "cms.open", "name": f"f{number}", "path": path, "replicas": [{}]}
        for number, path in enumerate([odd, "z.root"])
    ]
    *_, example = snippets.commands("https://127.0.0.1", record(), rows).values()
    assert example.endswith("/z.root')")


def test_a_record_shows_its_events_formats_and_software(client, monkeypatch):
    document = {
        "distribution": {"formats": ["aod", "root"], "number_events": 29308627},
        "system_details": {"release": "CMSSW_5_3_32", "container_images": [{"name": "example.org/cmssw"}]},
    }
    monkeypatch.setattr(records, "record", lambda *_: record(document, name=PLAIN))
    shown = client.get(path_of(PLAIN)).text
    for value in ("29\u202f308\u202f627", "aod, root", "CMSSW_5_3_32", "example.org/cmssw"):
        assert f"<dd>{value}</dd>" in shown


def shown_with(client, monkeypatch, document):
    monkeypatch.setattr(records, "record", lambda *_: record(document, name=PLAIN))
    return BeautifulSoup(client.get(path_of(PLAIN)).text, "html.parser")


HERE = path_of(PLAIN).removeprefix("/nsync/public/")
AT_A_SOURCE, OF_THE_PORTAL = {"url": "https://data.example.org/record/7"}, {"publisher": "CERN Open Data Portal"}


@pytest.mark.parametrize(
    ("source", "address", "link"),
    [
        ({}, "/record/6004", HERE),
        ({}, "/record/1", "./?text=1"),
        (AT_A_SOURCE, "https://data.example.org/record/6004?ln=en", HERE),
        (AT_A_SOURCE, "https://other.example.org/record/6004", "https://other.example.org/record/6004"),
        (AT_A_SOURCE, "/record/1", "https://data.example.org/record/1"),
        (AT_A_SOURCE, "/record/6004/files/a.txt", "https://data.example.org/record/6004/files/a.txt"),
        (AT_A_SOURCE, "#top", "https://data.example.org/record/7#top"),
        (OF_THE_PORTAL, "/search?q=a b", "https://opendata.cern.ch/search?q=a%20b"),
        *((AT_A_SOURCE, odd, None) for odd in ("javascript:alert(1)", " JavaScript:alert(1)", "//[", "\\\\a.example")),
        ({"url": "javascript:alert(1)"}, "#a", None),
        ({}, "/rucio/accounts", None),
    ],
)
def test_a_link_leads_to_the_page_of_its_record_or_to_the_source(client, monkeypatch, source, address, link):
    usage = {"description": f'<a href="{html.escape(address)}">guide</a>', "links": [{"url": address}]}
    text = shown_with(client, monkeypatch, {**source, "usage": usage}).select_one(".prose")
    assert [found["href"] for found in text.select("a")] == ([link, link] if link else [])
    assert "guide" in text.text


def test_a_link_without_a_known_source_shows_its_address(client, monkeypatch):
    shown = shown_with(client, monkeypatch, {"usage": '<a href="/docs/start">guide</a>'})
    assert shown.select_one(".prose p").text == "guide (/docs/start)"


def test_a_page_shows_columns_and_funders_as_text_and_links_to_the_whole_document(client, monkeypatch):
    columns = [{"variable": f"Q{n}", "description": "Charge, if |η| < 2"} for n in range(30)]
    columns.append({"variable": HOSTILE, "type": "Float_t", "unit": "GeV", "description": HOSTILE})
    funding = [{"funderName": HOSTILE, "awardNumber": "101", "awardUri": "javascript:alert(1)"}]
    document = {"dataset_semantics": columns, "fundingReferences": funding, "validation": "Compared with 2011"}
    shown = shown_with(client, monkeypatch, document)
    rows = [[cell.text.strip() for cell in row.select("td")] for row in shown.select("#columns tbody tr")]
    assert (len(rows), rows[0], rows[-1][0]) == (31, ["Q0", "Charge, if |η| < 2"], f"{HOSTILE} Float_t, GeV")
    funder = shown.find("dt", string="Funding").find_next("dd")
    assert " ".join(funder.text.split()) == f"{HOSTILE} 101"
    assert not funder.select("a")
    assert not shown.select("img")
    whole = shown.find("a", string="the whole document")["href"]
    assert client.get(f"/nsync/public/{whole}").json["document"] == document


def listed(client, path):
    return [shlex.split(line) for line in client.get(path).text.splitlines()]


def test_a_list_has_a_line_for_each_file_and_for_what_it_lacks(client, monkeypatch):
    whole = listed(client, path_of(ODD_NAME, list="wget"))
    lacking = [line[0].removeprefix("unavailable://") for line in whole if not line[0].startswith("https://")]
    assert (len(whole), sorted(lacking)) == (len(ODD_FILES), ["no-replica", "not-for-wget", "tape"])
    assert {(line[2], line[3][:8]) for line in whole} == {("2200000000", "adler32:")}
    assert listed(client, path_of("all", list="wget"))[-1][0].startswith("incomplete://")

    monkeypatch.setattr(file_list, "FILES_MAX", 30)
    *first, (following, _) = listed(client, path_of(ODD_NAME, list="wget"))
    assert first + listed(client, following.removeprefix(f"next-list+{SERVER}")) == whole
    assert "One list has 30 files" in client.get(path_of(ODD_NAME)).text


def test_a_search_of_an_index_from_an_earlier_release_says_what_it_may_lack(cms, client):
    with cms.engine.begin() as connection, searching_schema(connection):
        kept = connection.execute(select(schema.record.c.name, schema.record.c.facets)).all()
        connection.execute(schema.record.update().values(facets='{"experiment":["CMS"]}'))
    try:
        shown = client.get("/nsync/public/?facet.experiment=cms").text
        assert TITLE in shown
        assert "Records may be missing" in shown
    finally:
        with cms.engine.begin() as connection, searching_schema(connection):
            for name, facets in kept:
                connection.execute(schema.record.update().where(schema.record.c.name == name).values(facets=facets))
    assert "may be missing" not in client.get("/nsync/public/?facet.experiment=cms").text


def test_a_file_has_the_citation_of_its_record(client: FlaskClient) -> None:
    assert f"CMS Collaboration (2017). {TITLE}." in client.get(path_of("muons_1.root")).text
    assert client.get(path_of("muons_1.root", cite="datacite")).json["doi"] == DOI
    assert client.get(path_of(PLAIN, cite="bibtex")).text.startswith(f"@misc{{{DOI},")


def test_an_incomplete_record_says_so(client: FlaskClient) -> None:
    assert ["is incomplete here" in client.get(path_of(name)).text for name in ("all", PLAIN)] == [True, False]


@pytest.mark.parametrize(
    ("path", "status", "said"),
    [
        *((path_of(name), 404, "no such public record") for name in ("withdrawn", "private", "<b>")),
        ("/nsync/public/page?doi=10.5072/none", 404, "has the DOI 10.5072/none"),
        ("/nsync/public/page", 400, "scope and name"),
        (path_of(PLAIN, cite="ris"), 400, "bibtex or datacite"),
        (path_of(PLAIN, list="ftp"), 400, "one of curl, wget, xrdcp"),
        (path_of("withdrawn", list="wget"), 404, "no such public record"),
        ("/nsync/public/?text=muon&filters=energy", 400, 'value="energy"'),
        ("/nsync/public/?text=wrong", 200, "No public record matches"),
    ],
)
def test_a_failure_is_a_page_with_its_cause(client: FlaskClient, path: str, status: int, said: str) -> None:
    answer = client.get(path)
    assert (answer.status_code, answer.mimetype, said in answer.text) == (status, "text/html", True), answer.text
    assert "default-src 'none'" in answer.headers["Content-Security-Policy"]
    assert "<b>" not in answer.text


def test_too_many_requests_get_a_page(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    full = ThreadShares(ServerLimits(4, 1000, 2, 1000, 1))
    full.enter(GuestName(READERS, "another"), 0, can_wait=False)
    monkeypatch.setattr(turns, "shares", lambda: full)
    answer = page.goto("./?text=muon")
    assert answer is not None
    assert (answer.status, "retry-after" in answer.headers) == (429, True)
    expect(page.get_by_role("alert")).to_contain_text("load this page again")
    expect(page.get_by_role("searchbox")).to_have_value("muon")


@settings(max_examples=times(10, 500))
@given(DOCUMENTS, st.sampled_from(["text", "filters", "after", "facet.type"]), TEXTS)
def test_any_document_and_any_input_give_a_page(client: FlaskClient, document: object, key: str, text: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(records, "record", lambda *_: record(document, name=PLAIN))
        answer = client.get(path_of(PLAIN))
    assert answer.status_code == 200
    assert answer.text.count("<script") == 2  # the description for machines, and the reload after Back
    answer = client.get("/nsync/public/", query_string={key: text.encode(errors="replace")})
    assert answer.status_code in (200, 400)
    assert answer.mimetype == "text/html"
    assert "<script" not in answer.text.replace('<script id="back">', "", 1)


def test_a_reader_gets_to_one_file_by_a_filter_and_by_pages_both_ways(browser, home, monkeypatch):
    monkeypatch.setattr(file_table, "FILES_PER_PAGE", 4)
    with closing(browser.new_context(java_script_enabled=False, base_url=home)) as context:
        page = context.new_page()

        def click(link, position, names):
            page.get_by_role("link", name=link).click()
            expect(page.locator("#position")).to_have_text(f"Files {position}")
            expect(page.locator("#files td:first-child")).to_contain_text(names)

        page.goto("../.." + path_of(ODD_NAME, after=f"{SCOPE}:{'y' * 250}", at="4"))
        click("Next page", "9 to 12 of 54", ["z04", "z05", "z06", "z07"])
        click("Previous page", "5 to 8 of 54", ["z00", "z01", "z02", "z03"])
        click("Previous page", "1 to 4 of 54", list(ODD_FILES)[:4])
        expect(page.get_by_role("link", name="Previous page")).to_have_count(0)
        click("Last page", "51 to 54 of 54", ["z46", "z47", "z48", "z49"])
        expect(page.get_by_role("link", name="Next page")).to_have_count(0)

        page.get_by_label("Part of a file's name").fill("Z3")
        page.get_by_role("button", name="Filter").click()
        expect(page.locator("#position")).to_contain_text("1 to 4 of those that match")
        expect(page.locator("#fetch")).to_contain_text("The filter does not apply")
        click("Next page", "5 to 8 of those that match. Show all", ["z34", "z35", "z36", "z37"])
        click("Previous page", "1 to 4 of those that match. Show all", ["z30", "z31", "z32", "z33"])


@pytest.mark.parametrize(
    ("name", "text", "names"),
    [
        *((ODD_NAME, "%", ["a#?%.root"]), (ODD_NAME, "_", []), ("all", "s_2", ["muons_2.root"])),
        *(("all", "*2.ROOT", ["muons_2.root"]), ("all", "*2.roo", []), ("all", "*[2].roo?", [])),
    ],
)
def test_a_filter_takes_its_text_as_it_is_except_for_a_star(client, name, text, names):
    shown = BeautifulSoup(client.get(path_of(name, file=text)).text, "html.parser")
    assert [link.text for link in shown.select("#files td a")] == names
    assert ("No file has this in its name" in shown.text) == (not names)
    assert shown.find("a", string="Show all")


def test_a_collection_that_is_too_large_has_no_filter(client, monkeypatch):
    monkeypatch.setattr(named_files, "FILES_MAX", len(ODD_FILES) - 1)
    assert 'name="file"' not in client.get(path_of(ODD_NAME)).text
    assert client.get(path_of(ODD_NAME, file="z")).status_code == 400


def test_the_did_of_a_file_leads_to_its_page(client):
    shown = BeautifulSoup(client.get(f"/nsync/public/?text={SCOPE}:muons_1.root").text, "html.parser")
    assert f"/nsync/public/{shown.select_one('.note a')['href']}" == path_of("muons_1.root")
    unknown = client.get(f"/nsync/public/?text={SCOPE}:private").text
    assert ("No public record has the DID" in unknown, 'class="results"' in unknown) == (True, False)


LINK = ["url", "description"], ["title", "recid"]
FOR_READERS = {
    **dict.fromkeys(("title", "title_additional", "publisher", "accelerator", "cms_confdb_id", "date_reprocessed")),
    **dict.fromkeys(("language", "magnet_polarity")),
    **{key: [None] for key in ("date_created", "experiment", "keywords", "run_numbers", "run_period", "signature")},
    **{
        key: {"description": None, "links": [dict.fromkeys(keys) for keys in LINK]}
        for key in ("abstract", "usage", "use_with", "note", "pileup", "validation")
    },
    "links": [dict.fromkeys(keys) for keys in LINK],
    "source_code_repository": dict.fromkeys(("description", "url")),
    "authors": [dict.fromkeys(("name", "affiliation"))],
    "collaboration": dict.fromkeys(("name", "group", "recid")),
    "categories": {"primary": None, "secondary": [None]},
    "type": {"primary": None, "secondary": [None]},
    "collision_information": dict.fromkeys(("energy", "type")),
    "cross_section": dict.fromkeys(("total_value", "total_value_uncertainty", "filter_efficiency")),
    "dataset_semantics": [dict.fromkeys(("variable", "type", "unit", "description"))],
    "dataset_semantics_files": {"url": None},
    "distribution": {"formats": [None], "number_events": None, "number_entries": None},
    "files": [dict.fromkeys(("uri", "description"))],
    "license": {"attribution": None},
    "methodology": {
        "description": None,
        "links": [{"recid": None}],
        "steps": [
            {
                **dict.fromkeys(("type", "release", "global_tag", "output_dataset", "note")),
                "generators": [None],
                "configuration_files": [dict.fromkeys(("title", "process", "cms_confdb_id", "script", "url"))],
            }
        ],
    },
    "prepublication": dict.fromkeys(("date", "place", "publisher", "report_number")),
    "stripping": dict.fromkeys(("stream", "version")),
    "system_details": {
        **dict.fromkeys(("description", "global_tag", "release", "recid")),
        "container_images": [dict.fromkeys(("name", "description"))],
    },
}
"""Has the keys of the CERN Open Data portal's records that the page must show."""
TESTED_ELSEWHERE = {"date_published", "relations"}
LEFT_OUT = {
    "collections": "the portal's own grouping",
    "doi": "the federation decides who bears one",
    "recid": "the record id is that of Rucio's entry",
}


def test_the_page_shows_each_key_that_the_portal_has_for_readers(client, monkeypatch):
    places = {}

    def filled(shape, path):
        if isinstance(shape, dict):
            return {key: filled(inner, f"{path}.{key}") for key, inner in shape.items()}
        if isinstance(shape, list):
            return [filled(inner, path) for inner in shape]
        word = f"w{len(places):03}w"
        places[word] = path
        return f"https://example.org/{word}" if path.endswith(".url") else word

    shown = str(shown_with(client, monkeypatch, filled(FOR_READERS, "")).body)
    assert [path for word, path in places.items() if word not in shown] == []
    stated = {key for document in list(documents())[5:] for key in document}  # those of NSYNC_RECORDS
    assert stated <= {*FOR_READERS, *TESTED_ELSEWHERE, *LEFT_OUT}


def test_a_link_that_is_a_records_whole_content_is_not_folded_away(client, monkeypatch):
    document = {"abstract": "See the page.", "links": [{"url": "https://example.org/class"}], "note": "Old."}
    assert shown_with(client, monkeypatch, document).select_one("section.prose a")["href"].endswith("/class")
