"""Tests with coffea itself that it can read what a record's page and `--fileset` give it."""

import json
import shlex
import sys
from urllib.request import ProxyHandler, build_opener

import numpy as np
import pytest
import uproot
from bs4 import BeautifulSoup

from nsync.testbed import layout
from nsync.testbed.federation import storage_tls
from nsync.testbed.instance import client_environment, reader_environment
from tests.support.idle_nodes import wait_until_idle
from tests.support.programs import venvs
from tests.support.testbeds import NSYNC, open_directory, rucio, run, running, succeed
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.servers, pytest.mark.postgres, pytest.mark.installation, pytest.mark.timeout(1500)]

RECORD = "cms.open:muons-v1"
EVENTS = {"a.root": 10, "run 2/b.pool.root.1": 200}
ANALYSIS = """
import json, sys
from coffea import dataset_tools, nanoevents, processor

fileset = json.loads(sys.argv[1])
available, _ = dataset_tools.preprocess(fileset, scheduler="synchronous")
entries = [file["num_entries"] for dataset in available.values() for file in dataset["files"].values()]
runner = processor.Runner(processor.IterativeExecutor(status=False), schema=nanoevents.BaseSchema)
total = runner(fileset, lambda events: {"sum": int(sum(events.nMuon))})
print(json.dumps([sorted(entries), total["sum"]]))
"""


def write_folder(folder):
    for path, count in EVENTS.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        with uproot.recreate(folder / path) as file:
            file.mktree("Events", {"nMuon": "int64"}).extend({"nMuon": np.full(count, 2)})
    for path in ("README.md", "a.root.md5"):
        (folder / path).write_text(f"{path} has no events")
    return folder


def command_on_the_page(instance):
    address = f"{instance.server_url}/nsync/public/page?scope=cms.open&name=muons-v1"
    with build_opener(ProxyHandler({})).open(address) as answer:
        shown = BeautifulSoup(answer.read(), "html.parser")
    (command,) = (label.find_next("pre").text for label in shown.select("#client p") if "coffea" in label.text)
    return shlex.split(command)[1:]


def test_coffea_reads_all_events_of_a_foreign_record_with_a_readme(tmp_path, monkeypatch):
    python = venvs.fresh(sys.executable, tmp_path / "venv", "coffea[dask-awkward]")
    document = tmp_path / "record.json"
    document.write_text(json.dumps({"title": "Muons"}))

    def analysed(fileset):
        return json.loads(venvs.run(python, "-c", ANALYSIS, fileset, cwd=tmp_path).splitlines()[-1])

    with open_directory() as directory, running(layout.plan(directory / "bed", 2, "postgresql", "https")) as bed:
        atlas, cms = bed.instances
        monkeypatch.setenv("SSL_CERT_FILE", str(storage_tls(cms) / "tls.pem"))
        rucio(cms, "scope", "add", "cms.open", "--account", "prod")
        options = ("--rse", "T2_CH_CERN", "--document", str(document), "--publish", "--yes")
        succeed(
            client_environment(cms, "prod"), *NSYNC, "upload", *options, RECORD, str(write_folder(tmp_path / "muons"))
        )
        reader = reader_environment(atlas, tmp_path)
        wait_until(lambda: run(reader, *NSYNC, "files", RECORD).returncode == 0, atlas.log("node").read_text)
        wait_until_idle(*bed.instances)
        all_events = [sorted(EVENTS.values()), 2 * sum(EVENTS.values())]

        listed = succeed(reader, *NSYNC, *command_on_the_page(atlas)).splitlines()
        assert analysed(json.dumps({RECORD: {"files": dict.fromkeys(listed, "Events")}})) == all_events

        warning = run(reader, *NSYNC, "files", RECORD, "--fileset", "Events").stderr
        assert "README.md" in warning
        fileset = succeed(reader, *NSYNC, "files", RECORD, "--fileset", "Events", *shlex.split(warning)[-2:])
        assert analysed(fileset) == all_events
