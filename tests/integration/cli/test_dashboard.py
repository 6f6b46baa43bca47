"""Tests `nsync dashboard` in a real browser, on the databases of real nodes. The page must say what
`nsync status` says, and ask nobody but the dashboard.

With NSYNC_PICTURE=docs/operator/dashboard.png, the picture for the README is made too.
"""

from __future__ import annotations

import json
import os
import re
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, sync_playwright

from nsync.peer_record import PeerRecord
from nsync.store.peers.peer_table import PeerTable
from nsync.testbed.layout import free_ports
from tests.support.databases.instances import settle
from tests.support.fixed_keys import NAMES
from tests.support.network.fake_peer import Behaviour, played
from tests.support.nodes import LOOPBACK, Federation, Site, nsync, wait_until
from tests.support.plugins import left_out

HOSTILE = "<img src=x onerror=alert(1)>"
SENTENCE_S_MAX = 20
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
    pattern = re.compile(re.escape(sentence).replace("N", r"\d+") + "$")
    shown = page.locator("#summary")

    def holds() -> bool:
        page.clock.fast_forward(1000)
        time.sleep(0.2)
        return pattern.match(shown.inner_text()) is not None

    wait_until(holds, lambda: shown.inner_text(), SENTENCE_S_MAX)


@pytest.fixture(scope="module")
def hostile(template_database: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Site, int]]:
    """Provides cms, and the port of its dashboard. It has a hostile name from atlas, and lacks what
    atlas said last."""
    bed = Federation(template_database, tmp_path_factory.mktemp("hostile"))
    atlas, cms = bed.site("atlas", ["atlas"]), bed.site("cms")
    atlas.add_scope("atlas")
    atlas.publish_dataset("atlas", HOSTILE)
    settle([atlas, cms])
    atlas.publish_dataset("atlas", "newer")
    atlas.work()
    PeerTable(cms.engine).save([PeerRecord("atlas", contact_ms=1, heads=tuple(atlas.bridge.peer_log.heads()))])
    yield cms, serve(cms)
    bed.close()


def test_the_answers_are_those_of_the_commands(hostile: tuple[Site, int]) -> None:
    cms, port = hostile
    status, headers, text = get(port, "/state")
    state = json.loads(text)
    assert status == 200 and state["status"] == json.loads(nsync(cms, "status", "--json").stdout)
    ops = state["status"]["homes"]["atlas"]["here"]["ops"]
    assert ops > 0 and state["homes"] == {
        "columns": ["home of", "cms", "atlas"],
        "rows": [["atlas: atlas", f"{ops} ops behind", f"{ops} ops ahead"]],
    }
    assert "default-src 'self'" in headers["Content-Security-Policy"]
    assert (headers["X-Content-Type-Options"], headers["Referrer-Policy"]) == ("nosniff", "no-referrer")
    status, headers, text = get(port, "/did?name=atlas:nothing")
    assert status == 404 and json.loads(text)["error"] in nsync(cms, "log", "atlas:nothing").stderr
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
    assert second.returncode == 1 and "address already in use" in second.stderr, second.stderr
    assert len(second.stderr.splitlines()) == 1, second.stderr


def test_nothing_can_be_written(hostile: tuple[Site, int]) -> None:
    assert {get(hostile[1], "/state", method)[0] for method in ("POST", "PUT", "DELETE", "PATCH")} == {405}


def test_names_are_only_text_and_a_phone_and_a_keyboard_are_enough(hostile: tuple[Site, int], page: Page) -> None:
    page.set_viewport_size({"width": 360, "height": 740})
    page.goto(f"http://{LOOPBACK}:{hostile[1]}")
    says(page, "the node does not run (it has never run here): start it with 'nsync serve' · to do: N facts are parked")
    assert f"nsync conflict show 'atlas:{HOSTILE}'" in page.locator("#decisions code").all_inner_texts()

    for _ in range(3):
        page.keyboard.press("Tab")
        assert page.evaluate("getComputedStyle(document.activeElement).outlineStyle") == "solid", "the focus is visible"
    assert page.evaluate("document.activeElement.labels[0].textContent") == "DID, as SCOPE:NAME"
    page.keyboard.type(f"atlas:{HOSTILE}")
    page.keyboard.press("Enter")
    found = page.locator("#found")
    found.locator("table").first.wait_for()
    assert f"atlas:{HOSTILE}.f0 in atlas:{HOSTILE}" in found.inner_text() and "row in Rucio: no" in found.inner_text()
    assert page.locator("img").count() == 0
    assert page.evaluate("document.documentElement.scrollWidth") == 360, "nothing is wider than the screen"


def test_the_sentence_is_true_whatever_happens(template_database: Path, tmp_path: Path, page: Page) -> None:
    """One real node has two peers, which this process plays."""
    with closing(Federation(template_database, tmp_path)) as bed, ExitStack() as peers:
        sites = atlas, cms, belle2 = [bed.site(name, [f"{name}.opendata"]) for name in NAMES]
        for site, name in zip(
            sites, ("data16_13TeV.periodK.2to4lep", "Run2016H.DoubleMuon.NANOAOD", "mc15.BBbar.udst")
        ):
            site.add_scope(f"{site.name}.opendata")
            site.publish_dataset(f"{site.name}.opendata", name)
        settle(sites)
        cms.options["gossip_interval"] = "0.5"
        node = cms.serve()
        peers.enter_context(played(atlas, Behaviour(works=True)))
        belle2_answers = peers.enter_context(ExitStack())
        belle2_answers.enter_context(played(belle2, Behaviour(works=True)))
        page.goto(f"http://{LOOPBACK}:{serve(cms)}")
        says(page, "running · 2 of 2 peers answer · 3 public datasets, all complete everywhere · nothing to do")

        node.send(signal.SIGSTOP)
        cms.publish_dataset("cms.opendata", "Run2016H.JetHT.NANOAOD")
        says(page, "running · 2 of 2 peers answer · 4 public datasets, still catching up (N changes wait)")
        node.send(signal.SIGCONT)

        for site in (atlas, belle2):
            site.publish_dataset(f"{site.name}.opendata", "paper-2026", doi="10.7483/OPENDATA.2026")
        to_do = "to do: 1 conflict, 1 public collection is incomplete"  # it has lost its DOI
        both = "running · 2 of 2 peers answer · 6 public datasets, not all complete"
        says(page, f"{both} · {to_do}, data are incomplete at 2 peers")
        assert ".opendata:paper-2026 (conflict): " in page.locator("#decisions").inner_text()

        belle2_answers.close()
        silent = "running · 1 of 2 peers answers, belle2 has been silent for N s · 6 public datasets, not all complete"
        says(page, f"{silent} · {to_do}, data are incomplete at 1 peer")
        if PICTURE:
            says(page, f"{silent} · {to_do}, data are incomplete at 1 peer".replace("N", "12"))
            page.screenshot(path=PICTURE, full_page=True)
        peers.close()
        says(page, f"cut off from atlas and belle2 for N s; not all complete as of then · {to_do}")
        node.kill()
        says(page, "the node does not run (last seen N s ago): start it with 'nsync serve' · " + to_do)
        bed.processes[-1].stop()
        says(page, "the dashboard has ended: start it with 'nsync dashboard'")
