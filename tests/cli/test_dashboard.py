"""Tests `nsync dashboard` in a real browser, on the databases of real nodes. The page must say what
`nsync status` says, and ask nobody but the dashboard.

With NSYNC_PICTURE=docs/operator/dashboard.png, the picture for the manual is made too.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import quote

import psutil
import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.common import metrics
from nsync.common.clocks import wall_ms
from nsync.instance.checks import Subject
from nsync.monitoring.checks import outputs
from nsync.store.peers import running_nodes
from nsync.store.peers.peer_record import PeerRecord
from nsync.store.peers.peer_table import PeerTable
from nsync.store.sql.transactions import writing
from nsync.testbed.layout import free_ports
from tests.compatibility.observed import json_lines
from tests.support import json_page
from tests.support.bridge import held_copies, mirrors
from tests.support.bridge.curating import settle_and_compare
from tests.support.databases.instances import settle
from tests.support.fixed_keys import NAMES
from tests.support.idle_nodes import wait_until_idle
from tests.support.merge_rules import DOI_RULE
from tests.support.network.fake_peer import Behaviour, played
from tests.support.network.postgres_nodes import places
from tests.support.nodes import LOOPBACK, Federation, Process, Site, nsync
from tests.support.plugins import left_out
from tests.support.waiting import WAIT_S_MAX, wait_until

HOSTILE = "<img src=x onerror=alert(1)>"
CONTAINERS = 25
"""Fills more than one page."""
PICTURE = os.environ.get("NSYNC_PICTURE")


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    program = left_out.program("chromium", "chromium")
    with sync_playwright() as playwright, closing(playwright.chromium.launch(executable_path=program)) as started:
        yield started


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """Provides a page that fails the test if it opens a dialog, has an error, or asks another
    host."""
    wrong: list[str] = []
    expect.set_options(timeout=WAIT_S_MAX * 1000)
    with closing(browser.new_context(viewport={"width": 900, "height": 800})) as context:
        page = context.new_page()
        page.clock.install()
        page.on("dialog", lambda dialog: (wrong.append(dialog.message), dialog.dismiss()))
        page.on("pageerror", lambda error: wrong.append(str(error)))
        page.on("request", lambda it: None if it.url.startswith(f"http://{LOOPBACK}:") else wrong.append(it.url))
        yield page
    assert wrong == []


def serve(site: Site) -> int:
    """Starts the dashboard of `site`. Returns its port."""
    (port,) = free_ports(1)
    process = site.start("--listen", f"{LOOPBACK}:{port}", program=("nsync", "dashboard"))
    wait_until(lambda: process.printed() == f"open http://{LOOPBACK}:{port}\n", process.said)
    return port


def get(port: int, path: str, method: str = "GET", host: str = "localhost") -> tuple[int, Any, str]:
    with closing(HTTPConnection(LOOPBACK, port, timeout=20)) as connection:
        connection.request(method, path, headers={"Host": host})
        answer = connection.getresponse()
        return answer.status, answer.headers, answer.read().decode()


def says(page: Page, sentence: str) -> None:
    """Waits until the page shows this sentence, in which `N` stands for any number. The clock of
    the page goes five times as fast."""
    pattern = re.compile(re.escape(sentence).replace("N", r"\d+").replace(r"changes\ wait", "changes? waits?") + "$")
    shown = page.locator("#summary")

    def holds() -> bool:
        page.clock.fast_forward(1000)
        time.sleep(0.2)
        return pattern.match(shown.inner_text()) is not None

    wait_until(holds, lambda: shown.inner_text())


def rows(page: Page, within: str = "#instances") -> list[str]:
    """Returns the rows of a table, with `N` for each time in seconds."""
    found = page.locator(f"{within} tbody tr").evaluate_all(
        "rows => rows.map(r => [...r.cells].map(c => c.textContent))"
    )
    texts = [" | ".join(filter(None, cells)) for cells in found]
    return [re.sub(r"\d+ s\b", "N s", re.sub(r"\d+ \w+ ago", "T ago", text)) for text in texts]


def shows_rows(page: Page, within: str, wanted: list[str]) -> None:
    def holds() -> bool:
        page.clock.fast_forward(500)
        return rows(page, within) == wanted

    wait_until(holds, lambda: rows(page, within), pause_s=0.2)


def freeze(node: Process, site: Site) -> None:
    """Stops a node at a moment when it does not hold the write lock."""
    with writing(site.engine):
        node.send(signal.SIGSTOP)
        wait_until(lambda: psutil.Process(node.pid).status() == psutil.STATUS_STOPPED, "the node is stopped")


def problems(page: Page) -> list[str]:
    """Returns who must act, and the codes below each heading."""
    return page.locator("#problems h2, #problems h3 small").all_text_contents()


def find(page: Page, part: str) -> None:
    page.get_by_role("searchbox").fill(part)
    page.keyboard.press("Enter")
    expect(page.locator("#found h2 q")).to_have_text(part)
    expect(page.locator("#found")).not_to_contain_text("searching")


@pytest.fixture(scope="module")
def hostile(template_database: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Site, int]]:
    """Provides cms, and the port of its dashboard. It has a hostile name and a suspended dataset
    from atlas, and lacks what atlas published last."""
    bed = Federation(template_database, tmp_path_factory.mktemp("hostile"))
    atlas, cms = bed.site("atlas", ["atlas"]), bed.site("cms")
    atlas.add_scope("atlas")
    atlas.publish_dataset("atlas", "embargoed", files=1, doi="10.5072/ATLAS.E")
    atlas.set_open_data("atlas", "embargoed", OpenDataDIDState.SUSPENDED)
    for number in range(CONTAINERS):
        atlas.add_did("atlas", f"run_{number:02}", DIDType.CONTAINER)
    settle([atlas, cms])
    atlas.publish_dataset("atlas", HOSTILE)
    settle([atlas, cms])
    atlas.publish_dataset("atlas", "newer")
    atlas.work()
    PeerTable(cms.engine).save([PeerRecord("atlas", contact_ms=1, heads=tuple(atlas.bridge.peer_log.heads()))])
    yield cms, serve(cms)
    bed.close()


@pytest.mark.long
def test_the_first_requests_import_nothing(hostile: tuple[Site, int]) -> None:
    """The page sends them together, and two threads that import one package can both fail."""
    (port,) = free_ports(1)
    environment = {**hostile[0].environment(), "PYTHONPROFILEIMPORTTIME": "1", "PYTHONUNBUFFERED": "1"}
    command = [sys.executable, "-m", "nsync", "dashboard", "--listen", f"{LOOPBACK}:{port}"]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as it:
        try:
            assert any(line.startswith("open http") for line in it.stdout)
            with ThreadPoolExecutor() as pool:
                paths = ("/state", "/holdings", "/dids?part=emb", "/did?name=atlas:embargoed")
                statuses = [answer[0] for answer in pool.map(partial(get, port), paths)]
        finally:
            it.terminate()
        imported = re.findall(r"\| +((?:nsync|rucio)\S*)$", it.stdout.read(), re.MULTILINE)
    assert (statuses, imported) == ([200] * 4, [])


def test_a_pasted_doi_finds_its_record_and_a_suspension_is_marked(hostile: tuple[Site, int]) -> None:
    cms, port = hostile
    for pasted in ("10.5072/atlas.e", "doi:10.5072/ATLAS.E", "https://doi.org/10.5072%2FATLAS.E"):
        (row,) = json.loads(get(port, f"/dids?part={quote(pasted, safe='')}")[2])["rows"]
        assert (row[0], row[2][0]) == ({"did": "atlas:embargoed"}, "SUSPENDED")
    assert "atlas:embargoed" in json.loads(get(port, "/did?name=doi:10.5072/atlas.e")[2])["here"]
    assert nsync(cms, "did", "list", "--doi", pasted).stdout.startswith("atlas:embargoed  dataset  SUSPENDED  atlas")
    assert nsync(cms, "did", "list", "--doi", pasted, "--state", "public").stdout == ""
    assert nsync(cms, "explain", pasted).stdout.startswith("atlas:embargoed is SUSPENDED")
    assert "has the DOI 10.5072/ATLAS.X here" in nsync(cms, "did", "status", "10.5072/ATLAS.X").stderr


def test_the_answers_are_those_of_the_commands(hostile: tuple[Site, int]) -> None:
    cms, port = hostile
    status, headers, text = get(port, "/state")
    state = json.loads(text)
    assert status == 200
    assert state["status"] == json.loads(nsync(cms, "status", "--json").stdout)
    shown = [cause["code"] for section in state["sections"] for cause in section["causes"]]
    assert set(shown) == {one["code"] for one in (*state["status"]["problems"], *state["status"]["notes"])} != set()
    ops = state["status"]["homes"]["atlas"]["here"]["ops"]
    assert ops > 0
    assert state["homes"] == {
        "columns": ["organisation: scopes", "cms", "atlas"],
        "rows": [["atlas: atlas", f"{ops} log entries behind", f"{ops} log entries ahead"]],
    }
    assert "default-src 'self'" in headers["Content-Security-Policy"]
    assert (headers["X-Content-Type-Options"], headers["Referrer-Policy"]) == ("nosniff", "no-referrer")
    assert [get(port, f"/did?name={name}")[0] for name in ("", "nocolon", "atlas:%00")] == [404] * 3
    status, headers, text = get(port, "/did?name=atlas:nothing")
    assert status == 404
    assert json.loads(text)["error"] in nsync(cms, "log", "atlas:nothing").stderr
    assert "default-src 'self'" in headers["Content-Security-Policy"], "errors have the headers too"


@pytest.mark.parametrize(
    ("host", "status"),
    [
        ("localhost:80", 200),
        ("[::1]:8480", 200),
        ("10.0.0.1", 200),
        ("evil.example", 421),
        ("127.0.0.1.evil.example", 421),
        ("[", 421),
        ("", 421),
    ],
)
def test_only_own_names_are_answered(hostile: tuple[Site, int], host: str, status: int) -> None:
    assert [get(hostile[1], path, host=host)[0] for path in ("/", "/script.js")] == [status, status]


def test_a_taken_port_is_told_in_one_line(hostile: tuple[Site, int]) -> None:
    cms, port = hostile
    second = nsync(cms, "dashboard", "--listen", f"{LOOPBACK}:{port}")
    assert second.returncode == 1, second.stderr
    assert "address already in use" in second.stderr, second.stderr
    assert len(second.stderr.splitlines()) == 1, second.stderr


def test_nothing_can_be_written(hostile: tuple[Site, int]) -> None:
    assert {get(hostile[1], "/state", method)[0] for method in ("POST", "PUT", "DELETE", "PATCH")} == {405}


@pytest.mark.long
def test_names_are_only_text_and_a_phone_and_a_keyboard_are_enough(hostile: tuple[Site, int], page: Page) -> None:
    page.set_viewport_size({"width": 360, "height": 740})
    page.goto(f"http://{LOOPBACK}:{hostile[1]}")
    down = "the node is not running (it has never run here): start it with 'nsync serve'"
    says(page, f"{down} · to do: N shared entries are blocked")
    assert problems(page)[:3] == ["This instance, cms, must act", "node-down", "parked"]
    expect(page.locator("#problems")).to_contain_text(HOSTILE)
    assert page.title() == "PROBLEM · nsync at cms"
    assert re.fullmatch(
        r"cms \(here\) \| not running \| \d+ wait \| .*\d+ entries blocked \| 2 problems", rows(page)[0]
    )

    page.keyboard.press("Tab")
    assert page.evaluate("getComputedStyle(document.activeElement).outlineStyle") == "solid", "the focus is visible"
    assert page.evaluate("document.activeElement.ariaLabel") == "Find a DID by a part of its name, or by its DOI"
    assert page.evaluate("document.activeElement.getBoundingClientRect().bottom") < 100, "the search is at the top"
    page.keyboard.type(HOSTILE)
    page.keyboard.press("Enter")
    found = page.locator("#found")
    expect(found.locator("tbody tr")).to_have_count(4)
    for _ in range(3):  # the button, Close, the first result
        page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(found).to_contain_text("it is blocked from this Rucio")
    expect(found).to_contain_text(f"attached atlas:{HOSTILE}.f0 to atlas:{HOSTILE}")
    assert page.locator("img").count() == 0
    assert page.evaluate("document.documentElement.scrollWidth") == 360, "nothing is wider than the screen"


@pytest.mark.long
def test_datasets_are_listed_and_found_by_a_part_of_their_name(hostile: tuple[Site, int], page: Page) -> None:
    page.goto(f"http://{LOOPBACK}:{hostile[1]}")
    listed = page.locator("#datasets tbody tr")
    expect(listed).to_have_count(20)
    assert rows(page, "#datasets")[:2] == [
        f"atlas:{HOSTILE} | dataset | public | atlas | parked",
        "atlas:embargoed | dataset | SUSPENDED | atlas | not compared",
    ]
    page.get_by_role("button", name="Next").click()
    expect(listed).to_have_count(2 + CONTAINERS - 20)
    page.get_by_role("button", name="Previous").click()
    expect(listed).to_have_count(20)

    find(page, "RUN_")
    page.get_by_role("button", name="More").click()
    expect(page.locator("#found tbody tr")).to_have_count(CONTAINERS)
    find(page, "%")
    expect(page.locator("#found")).to_contain_text("No shared DID here has this in its name")
    find(page, "bargo")
    page.locator("#found").get_by_role("link", name="atlas:embargoed", exact=True).click()
    expect(page.locator("#found h2")).to_have_text("atlas:embargoed SUSPENDED")
    assert "is a SUSPENDED dataset" in nsync(hostile[0], "did", "status", "atlas:embargoed").stdout


@pytest.mark.long
def test_the_picture_of_copies_has_the_sums_of_the_command(template_database: Path, tmp_path: Path, page: Page) -> None:
    with closing(Federation(template_database, tmp_path)) as bed:
        sites = atlas, _, belle2 = [bed.site(name) for name in NAMES]
        held_copies.spread(*sites)
        held_copies.play_node(atlas)
        atlas.options["copies_min"] = "2"
        done = nsync(atlas, "copies", "--json", "atlas.open:*")
        found = json.loads(done.stdout)
        assert done.returncode == 0
        assert json_page.undocumented(json_lines("nsync copies", found)) == []
        assert [(one["copies"], one["datasets"]) for one in found["summary"]["by_copies"]] == [(0, 1), (1, 1), (2, 1)]
        down = nsync(belle2, "copies", held_copies.DOI)
        assert down.returncode == 3
        assert down.stdout.startswith("atlas.open:whole  not settled, last count: 3 copies")

        page.set_viewport_size({"width": 360, "height": 740})
        page.goto(f"http://{LOOPBACK}:{serve(atlas)}")
        bar, each = page.locator("#copies").get_by_role("img"), "1 dataset, 30 B"
        expect(bar).to_have_accessible_name(f"no copy: {each}; 1 copy: {each}; 2 copies: {each}; no files: 1 dataset")
        expect(page.locator("#summary")).to_contain_text("4 public datasets")
        expect(page.locator("#copies .total")).to_have_text("4 datasets, 90 B")
        held = [
            "atlas (here) | 80 B | 0 B | 62 % | T ago | 1",
            "cms | 50 B | 50 B | 40 % | T ago | none known",
        ]
        shows_rows(page, "#holders", held)
        expect(page.locator("#problems")).to_contain_text("atlas.open:damaged has no copy, and should have 2")
        assert bar.locator("span").evaluate_all("all => all.map(one => one.clientWidth > 70)") == [True] * 4
        assert page.evaluate("document.documentElement.scrollWidth") == 360

        atlas.delete_replicas(held_copies.SCOPE, ["whole.f0"])
        page.clock.fast_forward(2000)
        expect(bar).to_have_accessible_name(
            f"no copy: {each}; 1 copy: {each}; no files: 1 dataset; not settled: {each}"
        )
        held_copies.play_node(atlas, runs=False)
        page.clock.fast_forward(2000)
        expect(page.locator("#copies")).to_contain_text(
            "Not settled, these are the last counts: the node is not running"
        )


def test_public_datasets_are_one_number_everywhere(template_database: Path, tmp_path: Path) -> None:
    """One is PUBLIC and has no files, and two are public only by their container."""
    with closing(Federation(template_database, tmp_path)) as bed:
        atlas = bed.site("atlas")
        atlas.add_scope("atlas")
        mirrors.publish(atlas, "empty", [])
        for name in ("a", "b"):
            atlas.add_files("atlas", [f"{name}.f0"])
            atlas.add_did("atlas", name)
            atlas.attach("atlas", name, [("atlas", f"{name}.f0")])
        mirrors.publish(atlas, "both", ["a", "b"], DIDType.CONTAINER)
        settle_and_compare([atlas])
        held_copies.play_node(atlas)

        for command in ("status", "copies"):
            assert "3 public datasets" in nsync(atlas, command).stdout
        (bar,) = json.loads(get(serve(atlas), "/state")[2])["copies"]["bars"]
        assert bar["total"] == "3 datasets, 20 B"
        with atlas.engine.connect() as connection:
            outputs.set_gauges(Subject(connection, wall_ms(), held_copies.settings_of(atlas)))
        assert metrics.FOUND.datasets == {("atlas", "1"): 2, ("atlas", "empty"): 1}


@pytest.mark.long
def test_the_sentence_is_true_whatever_happens(
    template_database: Path, tmp_path: Path, page: Page, monkeypatch
) -> None:
    """One real node has two peers, which this process plays."""
    with closing(Federation(template_database, tmp_path)) as bed, ExitStack() as peers:
        sites = atlas, cms, belle2 = [bed.site(name, [f"{name}.opendata"]) for name in NAMES]
        for site, name in zip(
            sites, ("data16_13TeV.periodK.2to4lep", "Run2016H.DoubleMuon.NANOAOD", "mc15.BBbar.udst")
        ):
            site.add_scope(f"{site.name}.opendata")
            site.publish_dataset(f"{site.name}.opendata", name)
        atlas.bridge.grants.option = belle2.bridge.grants.option = ("all",)
        for site in (atlas, belle2, cms, atlas):
            settle(sites)
            site.bridge.update_grants([f"{site.name}.opendata"], site.now_ms)
        for site, home, name in (
            (cms, "atlas", "data16_13TeV.periodK.2to4lep"),
            (belle2, "atlas", "data16_13TeV.periodK.2to4lep"),
            (atlas, "belle2", "mc15.BBbar.udst"),
        ):
            held_copies.hold(site, "DISK", [f"{name}.f{number}" for number in range(3)], f"{home}.opendata")
        settle(sites)
        monkeypatch.setattr(held_copies, "CHECKED_MS", wall_ms() - 3 * 86_400_000)
        for site in (atlas, cms):
            held_copies.sign_check(site, "data16_13TeV.periodK.2to4lep", 3, scope="atlas.opendata")
        settle_and_compare(sites)
        mirrors.add(cms, "atlas.opendata:data16_13TeV.periodK.2to4lep", name="atlas-2016", budget=1 << 40)
        cms.options["gossip_interval"] = "0.5"
        node = cms.serve()
        peers.enter_context(played(atlas, Behaviour(works=True)))
        belle2_answers = peers.enter_context(ExitStack())
        belle2_answers.enter_context(played(belle2, Behaviour(works=True)))
        page.goto(f"http://{LOOPBACK}:{serve(cms)}")
        wait_until_idle(*sites)
        complete = "running · 2 of 2 peers answer · 3 public datasets, all complete everywhere"
        says(page, f"{complete} · nothing to do (server and storage not checked)")
        assert problems(page) == []
        expect(page.locator("#copies .sums strong")).to_have_text(["0", "1", "1", "1"])
        answering = [f"{name} | answers | up to date | complete | nothing | T ago" for name in ("atlas", "belle2")]
        shows_rows(page, "#instances", ["cms (here) | running | up to date | complete | nothing", *answering])
        shows_rows(page, "#mirrors", ["atlas-2016 | DISK | done | 100 % | 30 B of 30 B | 1 of 1 | 1.0 TiB"])

        freeze(node, cms)
        cms.publish_dataset("cms.opendata", "Run2016H.JetHT.NANOAOD")
        says(page, "running · 2 of 2 peers answer · 3 public datasets, still catching up (N changes wait)")
        assert re.fullmatch(r"cms \(here\) \| running \| \d+ wait \| catching up \| nothing", rows(page)[0])
        node.send(signal.SIGCONT)

        for site in (atlas, belle2):
            site.publish_dataset(f"{site.name}.opendata", "paper-2026", doi="10.7483/OPENDATA.2026")
        wait_until_idle(*sites)
        both = "running · 2 of 2 peers answer · 6 public datasets, not all complete"  # one has lost its DOI
        well = "nothing to do (server and storage not checked)"
        says(page, f"{both} · {well}")
        loser = json.loads(nsync(cms, "conflict", "list", "--json").stdout)["conflicts"][0]["loser"].partition(":")[0]
        assert (problems(page)[0], "conflict" in problems(page)) == ("Notes", True)
        expect(page.locator("#problems")).to_contain_text(f"To do at {loser}, for {loser}.opendata:paper-2026")
        for number in (1, 2, 3):
            shows(page, f"#instances tbody tr:nth-child({number})", " incomplete")
        for name, row in zip(("cms", "atlas", "belle2"), rows(page)):
            assert (" | nothing" in row) == (name != loser), row
        listed = nsync(cms, "conflict", "list").stdout
        assert listed.splitlines()[1:3] == [f"conflict: {DOI_RULE}", f"  who must act: {loser}"]

        checked = [f"{name} | 90 B | 30 B | 33 % | T ago | none known" for name in ("cms (here)", "atlas")]
        shows_rows(page, "#holders", [*checked, "belle2 | 90 B | 30 B | 0 % | none yet | none known"])

        belle2_answers.close()
        silent = "running · 1 of 2 peers answers, belle2 has been silent for N s · 6 public datasets, not all complete"
        says(page, f"{silent} · {well}")
        assert rows(page)[2].startswith("belle2 | silent for N s | not known | not known | ")
        assert "peer-silent" in problems(page)
        assert "This instance, cms, must act" not in problems(page)
        if PICTURE:
            expect(page.locator("#summary")).to_contain_text(re.compile(r"silent for \d\d s"))
            page.screenshot(path=PICTURE, full_page=True)
        peers.close()
        says(page, "cut off from atlas and belle2 for N s; not all complete as of then")
        assert page.title() == "Waiting · nsync at cms"
        node.kill()
        says(page, "the node is not running (last seen N s ago): start it with 'nsync serve'")
        assert [row.split(" | ")[1] for row in rows(page)] == [
            "not running",
            "not known",
            "not known",
        ]
        bed.processes[-1].stop()
        says(page, "the dashboard has stopped: start it with 'nsync dashboard'")
        expect(page.locator("#state")).to_have_class("old")


def report_node(site: Site, seconds_ago: int) -> None:
    """Writes the record of a node that lives, as this process does."""
    record = running_nodes.NodeRecord(running_nodes.this_process(), wall_ms() - 1000 * seconds_ago)
    running_nodes.write(site.engine, record)


def shows(page: Page, where: str, text: str) -> None:
    def holds() -> bool:
        page.clock.fast_forward(1000)
        return text in page.locator(where).inner_text()

    wait_until(holds, page.locator("main").inner_text, pause_s=0.2)


def says_nothing_is_well(page: Page) -> bool:
    shown = " ".join(page.locator("#found, #summary, #state").all_inner_texts())
    return not re.search(r"\b(running|up to date|complete|nothing|Nobody must act)\b", shown)


@pytest.mark.long
def test_a_late_node_and_a_missing_answer_make_the_values_old(template_database: Path, tmp_path: Path, page: Page):
    with closing(Federation(template_database, tmp_path, ["atlas"])) as bed:
        atlas = bed.site("atlas")
        atlas.add_scope("atlas")
        atlas.publish_dataset("atlas", "d")
        settle_and_compare([atlas])
        report_node(atlas, seconds_ago=20)
        page.goto(f"http://{LOOPBACK}:{serve(atlas)}/#did=atlas:d")
        says(page, "the node has not reported for N s, so the values below are old")
        assert rows(page)[0].startswith("atlas (here) | no report for N s | not known | complete as of the last run")

        report_node(atlas, seconds_ago=-60)  # so it stays in time, however slow this test is
        shows(page, "#summary", "nothing to do")
        assert re.fullmatch(r"read \d+ s ago · the node reported \d+ s ago", page.locator("#age").inner_text())

        bed.processes[-1].send(signal.SIGSTOP)  # as if its database were frozen
        shows(page, "#age", "The values below are old. They were read at ")
        expect(page.locator("#summary")).to_have_class("bad")
        assert says_nothing_is_well(page), page.locator("main").inner_text()
        bed.processes[-1].send(signal.SIGCONT)
        shows(page, "#summary", "nothing to do")

        shows(page, "#found h2", "atlas:d public")
        page.locator("#found summary").click()
        atlas.set_open_data("atlas", "d", OpenDataDIDState.SUSPENDED)
        atlas.work()
        shows(page, "#found h2", "atlas:d SUSPENDED")
        expect(page.locator("#found li").first).to_be_visible()

        find(page, "atlas:d")
        atlas.set_open_data("atlas", "d", OpenDataDIDState.PUBLIC)
        atlas.work()
        shows(page, "#found tbody tr:first-child", "public")  # an open hit follows its record
        expect(page.locator("#found h2 q")).to_have_text("atlas:d")


@pytest.mark.long
def test_the_page_recovers_from_a_stopped_database(
    template_database, postgres_server, rucio_on_postgres, tmp_path, page
):
    bed = Federation(template_database, tmp_path, ["atlas"])
    with postgres_server.database(template=rucio_on_postgres) as url:
        (atlas,) = places(bed, url, "atlas", ["atlas"], 1)
        name = atlas.engine.url.database
        with closing(atlas), closing(bed):
            atlas.add_scope("atlas")
            atlas.publish_dataset("atlas", "muons")
            settle_and_compare([atlas])
            report_node(atlas, seconds_ago=-300)
            postgres_server.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
            page.goto(f"http://{LOOPBACK}:{serve(atlas)}")
            says(page, "the database cannot be read: 'nsync doctor' says why")
            postgres_server.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")
            shows(page, "#datasets", "complete")

            postgres_server.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
            postgres_server.execute(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'")
            says(page, "the database cannot be read: 'nsync doctor' says why")
            shows(page, "#age", "not currently accepting connections")
            page.get_by_role("searchbox").fill("muon")
            page.keyboard.press("Enter")
            shows(page, "#found", "the database cannot be read")
            assert says_nothing_is_well(page), page.locator("main").inner_text()

            postgres_server.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")
            shows(page, "#found", "atlas:muons.f0")
            shows(page, "#instances", "running")


@pytest.mark.long
def test_no_odd_value_is_a_failure_of_the_dashboard(template_database, postgres_server, rucio_on_postgres, tmp_path):
    bed = Federation(template_database, tmp_path)
    with postgres_server.database(template=rucio_on_postgres) as url:
        (atlas,) = places(bed, url, "atlas", ["atlas"], 1)
        with closing(atlas), closing(bed):
            atlas.add_scope("atlas")
            atlas.publish_dataset("atlas", "d")
            atlas.work()
            port = serve(atlas)
            odd = ("", "%00", "%1B", "%ED%A0%80", "%FF", "%25", "%5C", "9" * 30, "9" * 5000, "%5B" * 2000)
            asked = ("/dids?part=", "/dids?scope=", "/dids?scope=atlas&after=", "/dids?files=yes&part=d&after=")
            asked += ("/dids?part=atlas:", "/dids?part=10.5072/", "/did?name=", "/did?name=atlas:")
            asked += ("/did?name=10.5072/", "/")
            paths = [start + value for start in asked for value in odd]
            assert [path[:40] for path in paths if get(port, path)[0] == 500] == []
