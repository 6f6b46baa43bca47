"""Tests the whole way of a reader who has an empty home directory and the address of one member:
find, list, cite, download and stream what another member has produced."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from nsync.producer.profiles import release
from nsync.testbed import layout, stock
from nsync.testbed.instance import client_environment, reader_environment
from nsync.testbed.layout import Layout
from tests.support.idle_nodes import wait_until_idle
from tests.support.programs import venvs
from tests.support.programs.postgres import Server
from tests.support.testbed_commands import query
from tests.support.testbeds import NSYNC, running, succeed
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.servers, pytest.mark.postgres, pytest.mark.timeout(900)]

FILES, EVENTS = 2, 100_000
RECORD = release("cms", "cms", 1, 1, FILES)
LINK = f"https://doi.org/{RECORD.doi.lower()}"

LIST = f"import fsspec; print(*fsspec.filesystem('nsync').glob('{RECORD.doi}/*.root'))"
BRANCH = f"""
import uproot
with uproot.open("nsync://cms:{RECORD.files[0]}") as file:
    print(file["Events"]["event"].array()[-1])
"""


@pytest.fixture(scope="module")
def bed(tmp_path_factory: pytest.TempPathFactory, postgres_server: Server) -> Iterator[Layout]:
    """Provides cms with one release, and atlas. That is on SQLite, whose Rucio has no titles."""
    planned = layout.plan(tmp_path_factory.mktemp("readers"), 2, storage="https")
    atlas, cms = planned.instances
    with (
        postgres_server.database() as url,
        running(replace(planned, instances=(atlas, replace(cms, database=url)))) as made,
    ):
        order = ("--count", "1", "--files", str(FILES), "--events", str(EVENTS), "--workers", "1")
        succeed(client_environment(cms, "prod"), *NSYNC, "produce", f"--site=cms={cms.account_config('prod')}", *order)
        wait_until(lambda: query(atlas, "SELECT 1 FROM dids_opendata"), atlas.log("node").read_text)
        wait_until_idle(*made.instances)
        yield made


def fetched_bytes(log: str, size: int) -> int:
    """Returns how many bytes of a file of `size` the requests in a storage's log asked for."""
    ranges = re.findall(r"GET /T2_CH_CERN/\S+ \S+ 20\d (?:bytes=(\d+)-(\d*))?", log)
    return sum(min(int(last or size) + 1, size) - int(first or 0) for first, last in ranges)


@pytest.mark.long
@pytest.mark.parametrize(
    "is_new", [False, pytest.param(True, marks=pytest.mark.installation)], ids=["here", "new venv"]
)
def test_a_reader_finds_lists_cites_downloads_and_streams(bed: Layout, is_new: bool, tmp_path: Path) -> None:
    atlas, cms = bed.instances
    python = venvs.fresh(sys.executable, tmp_path / "venv", f"{venvs.ROOT}[client]") if is_new else sys.executable
    (home := tmp_path / "home").mkdir()
    environment = {name: value for name, value in reader_environment(atlas, home).items() if name[:6] != "PYTHON"}

    def read(*arguments: str) -> str:
        done = subprocess.run([python, *arguments], env=environment, cwd=home, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        assert "Traceback" not in done.stderr, done.stdout + done.stderr
        return done.stdout

    def nsync(*arguments: str) -> str:
        return read("-m", "nsync", *arguments)

    (found,) = json.loads(nsync("query", "--text", "DOUBLE muons 2016", "--filter", "energy=13TeV", "--json"))["dids"]
    assert (found["name"], found["title"], found["home"]) == (RECORD.record, RECORD.document["title"], "cms")
    assert (found["doi"], found["length"]) == (RECORD.doi, FILES)
    assert [one.rpartition("/")[2] for one in nsync("files", LINK).split()] == sorted(stock.stored(cms, RECORD))
    citation = nsync("cite", LINK)
    assert all(part in citation for part in ("CMS test collaboration", "2016", "2026", RECORD.doi))
    nsync("download", LINK, "--dir", "got")
    got = list((home / "got").rglob("*.root"))
    assert stock.digests(got) == stock.stored(cms, RECORD)
    assert len(got) == FILES
    assert read("-c", LIST).split() == sorted(f"cms:{name}" for name in RECORD.files)
    if is_new:
        venvs.run(python, "-m", "pip", "install", "--quiet", "--no-compile", "uproot")
    before, size = len(cms.log("storage").read_text()), got[0].stat().st_size
    assert int(read("-c", BRANCH)) == EVENTS
    assert 8 * EVENTS <= fetched_bytes(cms.log("storage").read_text()[before:], size) < size / 2
