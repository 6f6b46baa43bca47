"""Tests that an upload writes only what its user has given, and publishes only what was reviewed
(R9.10), against Rucio's server on PostgreSQL."""

from __future__ import annotations

import json
from itertools import count

import pytest
from rucio.client import Client
from rucio.common.exception import UnsupportedOperation
from rucio.common.types import InternalAccount
from rucio.core.account import add_account_attribute
from rucio.core.account_limit import set_local_account_limit
from rucio.core.rse import get_rse_id

from nsync.cli.output import Terminal
from nsync.client import NsyncClient
from nsync.client.upload.requests import UploadRequests
from nsync.client.upload.sender import Sender
from nsync.records.file_lists import UNKNOWN_LENGTH
from nsync.rucio_access.tables import private_values
from tests.support.databases.instances import everything
from tests.support.plugins.repetitions import sampled
from tests.support.web.guest_server import guest_token
from tests.support.web.storage_site import SCOPE, SESSION
from tests.support.web.uploaded_records import DOCUMENT, RSE, planted, run
from tests.support.web.uploaded_records import site as site

pytestmark = [pytest.mark.postgres, pytest.mark.filterwarnings("ignore:Unverified HTTPS request")]

NUMBERS = count()
EMBARGOED = {"title": "Muons", "access_right": "embargoed", "embargo_date": "2099-01-01"}


class Record:
    """Holds a record with the file `a`, which a colleague changes."""

    def __init__(self, site, folder):
        self.site, self.name, self.folder = site, f"r{next(NUMBERS)}", planted(folder / "mine", {"a": "1"})
        self.did = f"{SCOPE}:{self.name}"

    def upload(self, files=None, **more):
        paths = None if files is None else [planted(self.folder, files)]
        return NsyncClient().upload_record(RSE, SCOPE, self.name, paths, **more)

    def add_key(self, key, value):
        update = "UPDATE dids_opendata_meta SET meta = meta || CAST(:more AS jsonb) WHERE name = :name"
        self.site.atlas.edit(update, name=self.name, more=json.dumps({key: value}))

    def change(self, what):
        atlas = self.site.atlas
        if what == "document":
            self.add_key("title", "Corrected")
        elif what == "DOI":
            atlas.set_open_data(SCOPE, self.name, doi=f"10.5072/{self.name}")
        elif what == "metadata":
            Client().set_metadata(SCOPE, self.name, "version", "internal")
        elif what == "metadata of a file":
            Client().set_metadata(SCOPE, f"{self.name}--a", "remark", "internal")
        else:
            paths = [planted(self.folder.parent / "theirs", {"a": "2"})]
            NsyncClient().upload_record(RSE, SCOPE, self.name, paths, replace=True)
        self.changed = everything(atlas)

    def refuses(self, what, **door):
        """Changes the record during the review of an upload, which must then write nothing."""
        part = "content" if "file" in what else what
        with pytest.raises(UnsupportedOperation, match=f"somebody else has changed the {part} of {self.did} "):
            self.upload(**door, on_review=lambda record: self.change(what))
        assert everything(self.site.atlas) == self.changed


@pytest.fixture
def record(site, tmp_path):
    yield Record(site, tmp_path)
    site.log_in(SESSION)


def test_an_embargo_that_comes_during_the_question_stays(site, record, monkeypatch):
    record.upload({}, document=DOCUMENT)
    monkeypatch.setattr(Terminal, "offer", lambda self, question: record.upload(document=EMBARGOED) and True)
    assert "somebody else has changed the document" in str(run("--publish", record.did).exception)
    stored = Client().get_opendata_did(scope=SCOPE, name=record.name, include_metadata=True)
    assert (stored["state"], stored["meta"]["embargo_date"]) == ("DRAFT", "2099-01-01")


DOORS = {
    "no folder": {"publish": True},
    "same folder": {"files": {}, "publish": True},
    "new file": {"files": {"b": "2"}, "publish": True},
    "draft": {"files": {"b": "2"}, "document": {"title": "Mine"}},
    "correction": {"document": {"title": "Mine"}, "publish": True},
}
CHANGES = ("document", "DOI", "metadata", "metadata of a file", "files")
CASES = [f"{door}: {what}" for door in DOORS for what in CHANGES if (door, what) != ("correction", "files")]


@pytest.mark.parametrize("case", sampled(["new file: files", "correction: metadata"], CASES))
def test_a_change_after_the_review_refuses_the_upload(record, case):
    door, what = case.split(": ")
    record.upload({}, document=DOCUMENT, publish=door == "correction")
    record.refuses(what, **DOORS[door])


@pytest.mark.parametrize("step", sampled(["write_record"], ["write_record", "send"]))
def test_a_later_change_refuses_it_too_and_a_second_run_keeps_that_change(site, record, monkeypatch, step):
    record.upload({}, document=DOCUMENT)
    owner = Sender if step == "send" else UploadRequests
    do = getattr(owner, step)
    with monkeypatch.context() as patch:
        patch.setattr(owner, step, lambda *given: record.change("document") or do(*given))
        with pytest.raises(UnsupportedOperation, match="has changed the document"):
            record.upload({"b": "2"}, publish=True)
    assert everything(site.atlas) == record.changed
    assert record.upload({}, publish=True).document["title"] == "Corrected"


def test_the_old_files_are_still_compared_after_the_upload_has_added_its_own(site, record, monkeypatch):
    record.upload({}, document=DOCUMENT)
    write = UploadRequests.write_record
    with monkeypatch.context() as patch:
        patch.setattr(
            UploadRequests, "write_record", lambda *given: record.change("metadata of a file") or write(*given)
        )
        with pytest.raises(UnsupportedOperation, match="has changed the content"):
            record.upload({"b": "2"}, publish=True)
    assert everything(site.atlas) == record.changed


def test_a_request_whose_answer_was_lost_can_be_repeated(record, monkeypatch):
    write = UploadRequests.write_record
    monkeypatch.setattr(UploadRequests, "write_record", lambda *given: [write(*given) for _ in "12"])
    record.upload({}, document=DOCUMENT)
    record.upload({"a": "2"}, document={"title": "New"}, doi=f"10.5072/{record.name}", publish=True, replace=True)
    stored = Client().get_opendata_did(scope=SCOPE, name=record.name, include_metadata=True)
    assert (stored["state"], stored["meta"]["title"]) == ("PUBLIC", "New")


def test_a_guest_is_refused_alike_and_her_digests_tell_of_no_private_value(site, record, monkeypatch):
    site.log_in(guest_token("cms", "atlas"), "guest-cms")
    Client().whoami()  # the first visit makes the account
    with site.atlas.session() as session:
        add_account_attribute(InternalAccount("guest-cms"), "nsync_publish", "True", session=session)
        set_local_account_limit(InternalAccount("guest-cms"), get_rse_id(RSE, session=session), 100, session=session)
    with site.atlas.bridge.database.writing() as tx:
        private_values.store(tx.connection, ["referee"])
    record.upload({}, document=DOCUMENT)
    record.refuses("document", publish=True)

    def digests():
        server = NsyncClient()._upload_target(RSE, SCOPE, record.name, create=False).server
        return server.try_record({"length": UNKNOWN_LENGTH})["digests"]

    before = digests()
    record.add_key("referee", "SECRET")
    for name in (record.name, f"{record.name}--a"):
        site.atlas.edit(
            "INSERT INTO did_meta (scope, name, meta, created_at, updated_at)"
            " VALUES (:scope, :name, CAST(:meta AS jsonb), now(), now())",
            scope=SCOPE,
            name=name,
            meta=json.dumps({"referee": "SECRET"}),
        )
    assert digests() == before
    write = UploadRequests.write_record
    monkeypatch.setattr(UploadRequests, "write_record", lambda *given: [write(*given) for _ in "12"])
    assert record.upload(document={"title": "Hers", "referee": "hers"}, publish=True).state == "PUBLIC"
