"""Tests that the upload of a folder does not publish a withdrawn file under a new DID."""

from __future__ import annotations

import json
import re
import shlex
from itertools import count

import pytest
from rucio.core.rule import delete_rule

from nsync.client import NsyncClient
from nsync.client.upload.files import UploadRefused
from nsync.common.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.curation.taking_back import TakingBack
from nsync.instance.dialogue import Dialogue
from tests.support.bridge.kept_copies import deleted, found
from tests.support.plugins.repetitions import sampled
from tests.support.web.uploaded_records import PRIVATE, RSE, SCOPE, planted, run, site

__all__ = ["site"]  # a fixture
pytestmark = [pytest.mark.postgres, pytest.mark.filterwarnings("ignore:Unverified HTTPS request")]

NUMBERS = count()


class Record:
    """A record with a harmless file and a secret one. No other test has the same secret."""

    def __init__(self, site, folder, scope=PRIVATE, option="--publish"):
        self.site, self.did = site, Did(scope, f"muons{next(NUMBERS)}")
        self.secret, self.text = Did(scope, f"{self.did.name}--patients"), f"the secret of {self.did.name}"
        self.harmless = f"harmless in {self.did.name}"
        self.folder = planted(folder, {"README": self.harmless, "patients": self.text})
        assert run(option, "--yes", self.did, self.folder).exit_code == 0

    def withdraw(self, *dids):
        atlas = self.site.atlas
        atlas.now_ms = wall_ms()
        atlas.work()
        taking_back = TakingBack(atlas.bridge, dids, Dialogue())
        taking_back.withdraw("", with_content=True)

    def detach_secret(self):
        self.site.atlas.set_open(*self.did.names, True)
        self.site.atlas.detach(*self.did.names, [self.secret.names])

    def upload(self, *options, name=None):
        return run("--publish", "--yes", *options, Did(self.did.scope, name or self.did.name), self.folder)

    def texts(self, name=None):
        """Returns what the storage has for the files of a dataset."""
        storage = self.site.dav.directory / RSE / self.did.scope
        children = self.site.atlas.children(self.did.scope, name or self.did.name)
        return sorted((storage / child).read_text() for child in children)


@pytest.mark.parametrize("scope", [SCOPE, pytest.param(PRIVATE, marks=pytest.mark.long)])
@pytest.mark.parametrize("version", ["", "-v2"], ids=["the same record", "its next version"])
@pytest.mark.parametrize("path", [pytest.param("patients", marks=pytest.mark.long), "sub/renamed"])
def test_a_withdrawn_file_that_stays_in_the_folder_is_refused_or_skipped(site, tmp_path, scope, version, path):
    record = Record(site, tmp_path, scope)
    record.withdraw(record.secret)
    record.detach_secret()
    (tmp_path / "patients").unlink()
    planted(tmp_path, {path: record.text, "new": "x" * len(record.text)})
    name = record.did.name + version

    refused = record.upload(name=name)
    assert f"{path}' (withdrawn file) has the bytes of the withdrawn {record.secret}" in str(refused.exception)
    assert record.texts(name) == ([] if version else [record.harmless])

    done = record.upload("--skip", "--json", name=name)
    assert json.loads(done.stdout)["skipped"] == [{"path": str(tmp_path / path), "kind": "withdrawn file"}]
    assert record.texts(name) == [record.harmless, "x" * len(record.text)]


@pytest.mark.long
def test_a_corrected_file_passes_and_so_does_one_that_the_curator_includes(site, tmp_path):
    record = Record(site, tmp_path)
    record.withdraw(record.secret)
    record.detach_secret()
    planted(tmp_path, {"patients": record.text.upper(), "renamed": record.text})
    assert record.upload("--include", "renamed").exit_code == 0
    assert record.upload().exit_code == 0
    assert record.texts() == [record.text.upper(), record.harmless, record.text]


@pytest.mark.parametrize("scope", [SCOPE, pytest.param(PRIVATE, marks=pytest.mark.long)])
def test_the_successor_of_a_withdrawn_record_keeps_only_the_files_that_the_curator_includes(site, tmp_path, scope):
    record = Record(site, tmp_path, scope)
    name = f"{record.did.name}-clean"
    record.withdraw(record.did)
    refusal = str(record.upload(name=name).exception)
    assert f"has the bytes of {record.secret}, which was withdrawn with {record.did}" in refusal
    assert "withdrawn file" in str(run("--create", Did(PRIVATE, f"{name}-plain"), tmp_path / "patients").exception)

    advised = shlex.split(re.search("'README' .* add (.*)", refusal)[1])
    assert record.upload("--skip", *advised, name=name).exit_code == 0
    assert record.texts(name) == [record.harmless]
    assert record.upload("--skip", f"--predecessor={scope}:{name}", name=f"{name}-v3").exit_code == 0
    assert record.texts(f"{name}-v3") == [record.harmless]


@pytest.mark.parametrize("is_named", [False, True])
def test_a_draft_is_not_published_with_a_copy_of_what_was_withdrawn_since(site, tmp_path, is_named):
    record = Record(site, tmp_path)
    draft = Did(PRIVATE, f"{record.did.name}-v2")
    assert run("--record", "--yes", draft, tmp_path).exit_code == 0
    record.withdraw(record.secret if is_named else record.did)
    for refused in (record.upload(name=draft.name), run("--publish", "--yes", draft)):
        assert "'patients' (withdrawn file)" in str(refused.exception)
    with pytest.raises(UploadRefused, match=re.escape(str(record.secret))):
        NsyncClient().publish([str(draft)])
    assert NsyncClient().publish([str(draft)], include=["/README", "/patients"]).records


def test_the_content_of_a_deleted_record_is_refused_and_told_only_by_size(site, tmp_path):
    record = Record(site, tmp_path, option="--record")
    taking_back = TakingBack(site.atlas.bridge, [record.did], Dialogue())
    confirmed = taking_back.confirm_deletion()
    taking_back.withdraw("", with_content=True)
    taking_back.delete_files(confirmed)
    site.atlas.detach(*record.did.names, [record.secret.names])  # as the reaper does
    assert "'patients' (withdrawn file)" in str(record.upload(name="again").exception)
    told = NsyncClient()._upload_target(RSE, PRIVATE, "again", create=True).server.withdrawn([len(record.text)])
    assert {file["bytes"] for file in told} == {len(record.text)}


def test_a_file_of_a_private_draft_is_refused_after_its_row_is_deleted(site, tmp_path):
    record = Record(site, tmp_path, option="--record")
    site.atlas.detach(*record.did.names, [record.secret.names])
    taking_back = TakingBack(site.atlas.bridge, [record.secret], Dialogue())
    confirmed = taking_back.confirm_deletion()
    taking_back.withdraw("", with_content=True)
    taking_back.delete_files(confirmed)
    assert record.secret.name in deleted(site.atlas)
    for name in (record.did.name, f"{record.did.name}-v2"):
        assert "patients' (withdrawn file)" in str(record.upload(name=name).exception)
    assert record.texts() == [record.harmless]


@pytest.mark.parametrize("scope", [SCOPE, PRIVATE])
def test_a_withdrawn_draft_takes_no_files(site, tmp_path, scope):
    record = Record(site, tmp_path, scope, "--record")
    site.atlas.now_ms = wall_ms()
    site.atlas.work()
    taking_back = TakingBack(site.atlas.bridge, [record.did], Dialogue())
    taking_back.confirm_deletion()
    taking_back.withdraw("", with_content=True)
    site.atlas.detach(*record.did.names, [record.secret.names])  # as the reaper does
    assert f"--undo {record.did}" in str(run("--record", "--yes", record.did, tmp_path).exception)
    if scope == SCOPE:
        assert f"--undo {record.did}" in str(run(record.did, tmp_path / "README").exception)
    assert record.texts() == [record.harmless]


@pytest.mark.parametrize("scope", [pytest.param(SCOPE, marks=pytest.mark.long), PRIVATE])
def test_the_deletion_of_a_file_names_the_version_that_it_has_replaced(site, tmp_path, scope, caplog):
    record = Record(site, tmp_path, scope, "--record")
    assert run("--record", "--replace", "--yes", record.did, planted(tmp_path, {"patients": "more"})).exit_code == 0
    (newest,) = (Did(scope, name) for name in site.atlas.children(*record.did.names) if "patients" in name)
    site.atlas.detach(*record.did.names, [newest.names])
    assert TakingBack(site.atlas.bridge, [newest], Dialogue()).confirm_deletion().choice.going == {newest}
    assert f"{record.secret} is not deleted, since it is another version of {newest}" in caplog.text


def test_an_instance_that_knows_the_withdrawal_only_from_the_log_refuses_the_file(site, tmp_path):
    record = Record(site, tmp_path)
    record.withdraw(record.secret)
    record.detach_secret()
    site.atlas.edit(f"DELETE FROM nsync_withdrawn WHERE name = '{record.secret.name}'")  # as at a grantee
    assert "patients' (withdrawn file)" in str(record.upload().exception)


def test_an_upload_warns_of_a_withdrawn_file_that_is_still_attached(site, tmp_path):
    record = Record(site, tmp_path)
    record.withdraw(record.secret)
    for paths in ([tmp_path], None):
        uploaded = NsyncClient().upload_record(RSE, *record.did.names, paths, publish=True)
        assert len([warning for warning in uploaded.warnings if str(record.secret) in warning]) == 1
    assert site.atlas.children(*record.did.names) == {f"{record.did.name}--README", record.secret.name}


@pytest.mark.parametrize("path", sampled(["a b"], ["a/b", "a b", "x" * 225]), ids=["plain", "with a hash", "cut"])
def test_the_other_version_is_found_whatever_its_name_says_of_the_dataset(site, tmp_path, caplog, path):
    did = Did(PRIVATE, f"versions{next(NUMBERS)}")
    for text in ("first", "second"):
        assert run("--record", "--replace", "--yes", did, planted(tmp_path, {path: text})).exit_code == 0
    (newest,) = (Did(PRIVATE, name) for name in site.atlas.children(*did.names))
    site.atlas.detach(*did.names, [newest.names])
    TakingBack(site.atlas.bridge, [newest], Dialogue()).confirm_deletion()
    assert f"is another version of {newest}" in caplog.text


def test_files_that_wait_for_their_deletion_are_neither_published_nor_saved(site, tmp_path):
    record = Record(site, tmp_path, option="--record")
    taking_back = TakingBack(site.atlas.bridge, [record.did], Dialogue())
    confirmed = taking_back.confirm_deletion()
    taking_back.withdraw("", with_content=True)
    taking_back.delete_files(confirmed)
    taking_back.undo()
    assert "is being deleted" in str(record.upload().exception)
    assert "the record's folder" in str(run("--publish", "--yes", record.did).exception)
    assert record.secret.name in deleted(site.atlas)

    assert record.upload().exit_code == 0
    assert deleted(site.atlas) == set()
    assert record.texts() == [record.harmless, record.text]


def test_an_upload_protects_a_stored_file_whose_rule_has_ended(site, tmp_path):
    record = Record(site, tmp_path, option="--record")
    ((rule,),) = site.atlas.query(f"SELECT id FROM rules WHERE name = '{record.secret.name}'")
    with site.atlas.session() as session:
        delete_rule(rule.hex, session=session)
    assert str(record.secret) in str(run("--publish", "--yes", record.did).exception)
    for _ in range(2):
        assert record.upload().exit_code == 0
    assert deleted(site.atlas) == set()
    assert site.atlas.query(f"SELECT lock_cnt FROM replicas WHERE name LIKE '{record.did.name}--%'") == [(1,), (1,)]


def test_a_draft_is_published_only_without_its_withdrawn_file(site, tmp_path):
    record = Record(site, tmp_path, SCOPE, "--record")
    record.withdraw(record.secret)
    for refused in (record.upload(), run("--publish", "--yes", record.did)):
        assert f"not published with withdrawn files: {record.secret}" in str(refused.exception)
    (tmp_path / "patients").unlink()
    assert record.upload("--replace").exit_code == 0
    assert record.texts() == [record.harmless]


@pytest.mark.parametrize("is_detached", [False, True])
def test_the_document_with_the_name_of_a_file_that_never_left_is_named(site, tmp_path, caplog, is_detached):
    did, atlas = Did(PRIVATE, f"unsent{next(NUMBERS)}"), site.atlas
    assert run("--publish", "--yes", did, planted(tmp_path, {"README": "a", "a person": did.name})).exit_code == 0
    (file,) = (Did(PRIVATE, name) for name in atlas.children(*did.names) if "person" in name)
    taking_back = TakingBack(atlas.bridge, [file], Dialogue())
    if is_detached:
        atlas.detach(*did.names, [file.names])
        taking_back.confirm_deletion()
    taking_back.withdraw("", with_content=False)
    assert f"document of {did} still has the name of {file}" in caplog.text


def test_the_advice_of_status_takes_a_secret_name_out_of_the_document(site, tmp_path):
    def documents():
        atlas.work()
        return str(atlas.query("SELECT meta FROM dids_opendata_meta WHERE name = :name", name=did.name))

    did, atlas = Did(PRIVATE, f"zz{next(NUMBERS)}"), site.atlas  # `found` has the last record
    assert run("--publish", "--yes", did, planted(tmp_path, {"README": "a", "a person": did.name})).exit_code == 0
    (file,) = (Did(PRIVATE, name) for name in atlas.children(*did.names) if "person" in name)
    atlas.now_ms = wall_ms()
    atlas.work()
    atlas.detach(*did.names, [file.names])
    TakingBack(atlas.bridge, [file], Dialogue()).withdraw("", with_content=False)
    assert "a person" in documents()
    arguments = re.search(r"'nsync upload (.*)'", found(atlas, [atlas])["named-in-document"])[1]
    assert run("--yes", *arguments.split()).exit_code == 0
    assert "person" not in documents()
    assert str(did) not in found(atlas, [atlas]).get("named-in-document", "")
