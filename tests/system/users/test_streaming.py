"""Tests `nsync://` and `nsync files` on produced data, with real servers. One fails."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator, Mapping

import pytest

from nsync.testbed import control, layout
from nsync.testbed.instance import client_environment, reader_environment
from nsync.testbed.layout import Layout
from tests.support.testbeds import NSYNC, open_directory, run, running
from tests.support.waiting import wait_until
from tests.support.web.released_server import await_server

pytestmark = [pytest.mark.servers, pytest.mark.postgres, pytest.mark.long, pytest.mark.timeout(900)]

RECORD, DOI = "cms:opendata-cms-1000001", "10.5072/CMS.OPENDATA-CMS-1000001"
FILES, EVENTS = 2, 50_000
ANALYSIS = f"""
import json, fsspec, uproot
first = fsspec.filesystem("nsync").ls({DOI!r})[0]
with uproot.open("nsync://" + first["name"]) as file:
    assert len(file["Events"]["nMuon"].array()) == {EVENTS}
    share = file.file.source.num_requested_bytes / first["size"]
print(json.dumps([share, sum(map(len, uproot.iterate("nsync://{DOI}/*.root:Events", ["nMuon"])))]))
"""


@pytest.fixture(scope="module")
def bed() -> Iterator[Layout]:
    with open_directory() as directory, running(layout.plan(directory / "bed", 2, "postgresql", "https")) as made:
        sizes = ("--count=1", f"--files={FILES}", f"--events={EVENTS}", "--workers=1")
        subprocess.run([sys.executable, "-m", "nsync", "produce", "--testbed", made.directory, *sizes], check=True)
        alice = client_environment(made.instance("atlas"), "alice")
        wait_until(lambda: run(alice, *NSYNC, "files", DOI).returncode == 0, lambda: "the record is not at atlas")
        yield made


def analyse(environment: Mapping[str, str]) -> str:
    """Reads one branch of each file. Returns the warnings."""
    done = subprocess.run([sys.executable, "-c", ANALYSIS], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    share, events = json.loads(done.stdout)
    assert share < 0.25
    assert events == FILES * EVENTS
    return done.stderr


def test_an_analysis_reads_with_an_account_and_without_one_while_the_home_is_down(bed: Layout, tmp_path) -> None:
    cms = bed.instance("cms")
    analyse(client_environment(bed.instance("atlas"), "alice"))
    assert "continuing with" not in analyse(reader_environment(cms, tmp_path))
    control.kill(bed, "cms", "server")
    await_server(cms, is_up=False)
    assert f"continuing with {bed.instance('atlas').server_url}" in analyse(reader_environment(cms, tmp_path))
