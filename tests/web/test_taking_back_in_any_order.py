"""Plays the steps of taking back in all orders on an uploaded record (R7.10).

The curator types the command that she knows, and pastes the advice if it is refused. A reader at a
peer gets the record only while it is neither suspended nor withdrawn, and then as she has left it.
"""

from __future__ import annotations

import json
import re
import shlex
from contextlib import closing
from itertools import count, permutations

import pytest
from click.testing import CliRunner
from rucio.client import Client

from nsync.cli import record_review
from nsync.cli.download import download
from nsync.cli.query import query
from nsync.common.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.curation.taking_back import TakingBack
from nsync.errors import ConfigError
from nsync.instance.dialogue import Dialogue
from nsync.rucio_bridge.withdrawal import undone_state
from tests.support.bridge.curating import record_of
from tests.support.bridge.taking_back import change
from tests.support.databases.instances import settle
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.plugins.repetitions import sampled
from tests.support.web.guest_server import serving, tell_of_node
from tests.support.web.storage_site import SCOPE
from tests.support.web.uploaded_records import PRIVATE, RSE, planted, run
from tests.support.web.uploaded_records import site as site

pytestmark = [pytest.mark.postgres, pytest.mark.filterwarnings("ignore:Unverified HTTPS request")]

ORDERS = [" ".join(order) for order in permutations(("suspend", "correct", "detach", "withdraw", "undo"))]
ORDERS = [order for order in ORDERS if order.index("withdraw") < order.index("undo")]
SAMPLE = (
    "suspend correct detach withdraw undo",
    "withdraw correct undo detach suspend",
    "detach suspend withdraw correct undo",
)
SECRET, STAYING = "salary of a person", ("Figure 1.csv", "raw/a.root")
NUMBERS = count()


@pytest.fixture(scope="module")
def cms(postgres_server, rucio_on_postgres):
    with postgres_server.database(template=rucio_on_postgres) as url, closing(PostgresInstance(url, "cms")) as made:
        made.move_disk()
        yield made


class Record:
    def __init__(self, site, cms, folder, scope=PRIVATE, paths=(SECRET, *STAYING)):
        self.atlas, self.cms, self.did = site.atlas, cms, Did(scope, f"taken{next(NUMBERS)}")
        self.document, self.title, self.paths = folder / "record.json", "Wrong", set(paths)
        self.state, self.is_withdrawn = "PUBLIC", False
        self.document.write_text(json.dumps({"title": self.title}))
        files = planted(folder / "data", {path: f"{self.did} {path}" for path in paths})
        self.upload("--publish", "--document", self.document, "--doi", f"10.5072/{self.did.name}", self.did, files)
        self.check()

    def upload(self, *arguments):
        done = run("--yes", *arguments)
        if advice := re.search("nsync upload (.*)$", str(done.exception)):
            done = run("--yes", *(self.document if word == "FILE" else word for word in shlex.split(advice[1])))
        assert done.exit_code == 0, done.exception
        assert self.state in done.stdout
        assert ("only if the withdrawal" in done.stderr) == self.is_withdrawn

    def set_state(self, state):
        Client().update_opendata_did(scope=self.did.scope, name=self.did.name, state=state.lower())
        self.state = state

    def suspend(self):
        self.set_state("SUSPENDED")

    def correct(self):
        self.title = "Right"
        self.document.write_text(json.dumps({"title": self.title}))
        self.upload("--publish", "--document", self.document, self.did)

    def detach(self):
        (name,) = (name for name in self.atlas.children(*self.did.names) if "salary" in name)
        change(self.atlas, self.did, detach=[Did(self.did.scope, name)])
        self.paths.remove(SECRET)
        self.upload("--publish", self.did)
        assert "salary" not in str(record_of(self.atlas, self.did))

    def withdraw(self):
        TakingBack(self.atlas.bridge, [self.did], Dialogue()).withdraw("", with_content=True)
        self.is_withdrawn = True

    def undo(self):
        TakingBack(self.atlas.bridge, [self.did], Dialogue()).undo()
        self.is_withdrawn = False

    def check(self):
        self.atlas.now_ms = self.cms.now_ms = wall_ms()
        settle([self.atlas, self.cms])
        named = {"scope": self.did.scope, "name": self.did.name}
        assert Client().get_opendata_did(**named)["state"] == self.state
        with serving(self.cms) as reader:
            tell_of_node()
            record, listed = (reader.get(f"/nsync/public/{path}", query_string=named) for path in ("record", "files"))
        if self.state == "PUBLIC" and not self.is_withdrawn:
            assert (record.json["title"], record.json["doi"]) == (self.title, f"10.5072/{self.did.name}")
            assert {file["path"] for file in listed.json["files"]} == self.paths
        else:
            assert (record.status_code, listed.status_code) == (404, 404)
        if self.did.name in self.cms.names(self.did.scope):
            assert record_of(self.cms, self.did)["meta"] == record_of(self.atlas, self.did)["meta"]


@pytest.mark.parametrize("scope", sampled([PRIVATE], [PRIVATE, SCOPE]))
@pytest.mark.parametrize("order", sampled(SAMPLE, ORDERS))
def test_each_step_works_or_its_advice_does(site, cms, tmp_path, order, scope):
    record = Record(site, cms, tmp_path, scope)
    with pytest.raises(ConfigError, match="is not withdrawn here"):
        record.undo()
    for step in order.split():
        getattr(record, step)()
        record.check()
    record.set_state("PUBLIC")
    record.check()


def test_the_name_of_the_only_file_leaves_the_document(site, cms, tmp_path):
    record = Record(site, cms, tmp_path, paths=[SECRET])
    record.suspend()
    record.detach()
    record.check()


def test_a_correction_changes_neither_the_files_nor_the_doi_of_a_suspended_record(site, cms, tmp_path):
    record = Record(site, cms, tmp_path)
    record.suspend()
    before = record_of(site.atlas, record.did)
    assert "is SUSPENDED" in str(run("--record", record.did, planted(tmp_path / "data", {"new": "1"})).exception)
    assert "is cited by the DOI" in str(run("--doi", "10.5072/another", record.did).exception)
    assert json.loads(run("--record", "--json", record.did).stdout)["state"] == "SUSPENDED"
    assert record_of(site.atlas, record.did) == before
    assert len(site.atlas.children(*record.did.names)) == 3


def restore_names(record, folder):
    """Pastes the command with which an upload warns of lost names."""
    option = "--publish" if record.state == "PUBLIC" else "--record"
    (advice,) = re.findall(
        "true names .* are lost.* nsync upload --rse RSE (.*) FOLDER", run(option, record.did).stderr
    )
    record.upload(*shlex.split(advice), folder)
    assert "are lost" not in run(option, record.did).stderr


def test_the_true_name_of_a_file_that_is_attached_again_is_missed_and_restored(site, cms, tmp_path):
    record = Record(site, cms, tmp_path)
    (name,) = (name for name in site.atlas.children(*record.did.names) if "salary" in name)
    record.detach()
    change(site.atlas, record.did, attach=[Did(record.did.scope, name)])
    record.paths.add(SECRET)
    restore_names(record, tmp_path / "data")
    record.check()


def test_a_suspended_record_gets_its_true_names_back_from_its_folder(site, cms, tmp_path):
    record = Record(site, cms, tmp_path)
    record.suspend()
    before = record_of(site.atlas, record.did)["meta"]
    Client().update_opendata_did(
        scope=record.did.scope, name=record.did.name, meta={"title": record.title, "_nsync": {}}
    )
    restore_names(record, tmp_path / "data")
    assert record_of(site.atlas, record.did)["meta"] == before
    record.check()


def test_a_document_from_rucios_client_keeps_the_true_names_of_the_files_that_are_there(site, cms, tmp_path):
    record = Record(site, cms, tmp_path)

    def replaced(title):
        Client().update_opendata_did(scope=record.did.scope, name=record.did.name, meta={"title": title})
        return record_of(site.atlas, record.did)["meta"]

    before = record_of(site.atlas, record.did)["meta"]["_nsync"]
    assert replaced("Corrected") == {"title": "Corrected", "_nsync": before}
    (name,) = (name for name in before["paths"] if "salary" in name)
    change(site.atlas, record.did, detach=[Did(record.did.scope, name)])
    assert "salary" not in str(replaced("Cleaned"))


def test_the_undo_advises_to_close_an_open_record_before_it_is_published(site, cms, tmp_path):
    record, notes = Record(site, cms, tmp_path), []
    record.suspend()
    record.withdraw()
    site.atlas.set_open(*record.did.names, True)
    with site.atlas.bridge.database.reading() as tx:
        undone_state.restore(tx, record.did, False, notes.append)
    assert notes[0].endswith(f"--close {record.did} && rucio opendata did update --state public {record.did}")


def test_an_upload_that_asks_nobody_names_only_the_first_files(site, tmp_path, monkeypatch):
    monkeypatch.setattr(record_review, "FILES_SHOWN", 1, raising=False)
    arguments = ("--publish", "--yes", f"{PRIVATE}:many", planted(tmp_path, {"first": "1", "second": "2"}))
    assert "  second  " in run("--dry-run", *arguments).stderr
    assert "  first  1 B\n  and 1 more" in run(*arguments).stderr


def test_listings_have_the_true_names(site, cms, tmp_path):
    did = Record(site, cms, tmp_path).did
    listed = CliRunner().invoke(query, [str(did), "--show", "files"]).stdout
    planned = CliRunner().invoke(download, [str(did), "--dry-run", "--true-names", "--dir", "got"]).stdout
    for path in STAYING:
        assert f"  {path}" in listed
        assert f"  got/{did.name}/{path}\n" in planned


def test_an_upload_publishes_a_record_that_has_the_rule_for_open_data_already(site, cms, tmp_path, monkeypatch):
    options = {"rse_expression": RSE}
    monkeypatch.setattr("rucio.core.opendata.config_get_bool", lambda _, name, **__: name == "rule_enable")
    monkeypatch.setattr(
        "rucio.core.opendata.config_get", lambda _, name, default=None, **__: options.get(name, default)
    )
    record = Record(site, cms, tmp_path)
    assert site.atlas.query(f"SELECT account FROM rules WHERE name = '{record.did.name}'") == [("root",)]
