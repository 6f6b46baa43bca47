"""Tests new versions of a record that share its unchanged files (R9.11), against Rucio's server on
PostgreSQL and the bytes at a WebDAV storage."""

from __future__ import annotations

import json
import re
import shlex
from contextlib import closing
from hashlib import md5
from itertools import count
from zlib import adler32

import pytest
from click.testing import CliRunner
from rucio.client import Client
from rucio.common.config import config_get
from rucio.common.exception import AccessDenied, DataIdentifierNotFound, UnsupportedOperation
from rucio.common.types import InternalAccount
from rucio.core import permission
from rucio.core.account import add_account_attribute
from rucio.core.account_limit import set_local_account_limit
from rucio.core.rse import get_rse_id
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.cli import texts
from nsync.cli.publish import publish
from nsync.client import NsyncClient, Reader
from nsync.client.upload import record_files
from nsync.client.upload.files import UploadRefused
from nsync.client.upload.requests import UploadRequests
from nsync.client.upload.sender import Sender
from nsync.common.clocks import wall_ms
from nsync.core.namespace.keys import Did
from nsync.curation import did_report, provenance, withdrawn_data
from nsync.errors import ConfigError
from nsync.instance.dialogue import Dialogue
from nsync.records.true_names import TrueNames
from nsync.web.auth.rights import DidName
from nsync.web.uploads.missing import Missing
from nsync.web.uploads.request import Upload
from nsync.web.uploads.rows import UploadRows
from tests.support import released
from tests.support.bridge.curating import set_open_data, settle_and_compare
from tests.support.bridge.taking_back import publish as publish_collection
from tests.support.bridge.taking_back import taking, withdraw
from tests.support.databases.instances import settle
from tests.support.databases.rucio_postgres import PostgresInstance
from tests.support.plugins.repetitions import sampled, times
from tests.support.web.guest_server import application, ask, guest_token
from tests.support.web.storage_site import SCOPE, SESSION
from tests.support.web.uploaded_records import CLOSED_RSE, PRIVATE, RSE, planted, run, site

__all__ = ["site"]  # a fixture
pytestmark = [pytest.mark.postgres, pytest.mark.filterwarnings("ignore:Unverified HTTPS request")]

NUMBERS = count()
NEWER, OLDER = "IsPreviousVersionOf", "IsNewVersionOf"


class Versions:
    """The versions of one record. Their files have other bytes than those of any other test."""

    def __init__(self, site, folder, scope=SCOPE):
        self.site, self.atlas, self.folder, self.scope = site, site.atlas, folder, scope
        self.name, self.folders = f"r{next(NUMBERS)}", count()

    def __getitem__(self, number):
        return DidName(self.scope, f"{self.name}-v{number}")

    def file(self, number, path):
        return DidName(self.scope, f"{self[number].name}--{path}")

    def planted(self, files):
        return planted(self.folder / str(next(self.folders)), {path: self.name + text for path, text in files.items()})

    def upload(self, number, files, after=None, publish=True, **more):
        paths = None if files is None else [self.planted(files)]
        older = str(self[after]) if isinstance(after, int) else after
        return NsyncClient().upload_record(RSE, *self[number], paths, publish=publish, predecessor=older, **more)

    def stored(self, number):
        """Returns the true names of the files that this version has put on the disk."""
        names, start = TrueNames(self.document(number)), f"{self[number].name}--"
        return {names.of(path.name) for path in (self.site.dav.directory / RSE / self.scope).glob(f"*{start}*")}

    def read(self, number):
        """Returns the content at each true name that a reader gets."""
        self.atlas.work()
        with Reader() as reader:
            files = list(reader.files(str(self[number])))
        disk = self.site.dav.directory / RSE
        return {
            file["path"]: (disk / file["scope"] / file["name"]).read_text().removeprefix(self.name) for file in files
        }

    def document(self, number):
        rows = self.atlas.query("SELECT meta FROM dids_opendata_meta WHERE name = :name", name=self[number].name)
        return rows[0][0]

    def related(self, number):
        """Returns the links that a reader gets."""
        self.atlas.work()
        record = application().test_client().get("/nsync/public/record", query_string=self[number]._asdict()).json
        return [(other["relation"], other["did"]) for other in record["related"]]

    def predecessor(self, number):
        return self.document(number)["_nsync"].get("predecessor")

    def on_disk(self, number, path, rse=RSE):
        return self.site.dav.directory / rse / self.scope / self.file(number, path).name

    def made(self, number, files, publish=True, is_stored=True):
        """Writes the rows and bytes of a first version as its upload does, without the requests."""
        atlas, did, rows = self.atlas, self[number], []
        for path, text in files.items():
            rows.append(described(self, number, path.replace("/", "--"), text))
            if is_stored:
                planted(self.on_disk(number, "").parent, {rows[-1]["name"]: self.name + text})
        atlas.add_did(*did)
        with atlas.session() as session:
            upload = UploadRows(session, Upload(RSE, *did, False, rows, "root", "root"))
            upload.store(Missing(get_rse_id(RSE, session=session), rows, rows, rows, []), is_trial=False)
            upload.attach(rows)
        atlas.add_open_data(*did)
        set_open_data(atlas, Did(*did), meta={"_nsync": {"folder": f"{did.name}/"}})
        if publish:
            atlas.set_open(*did, False)
            atlas.set_open_data(*did, state=OpenDataDIDState.PUBLIC)

    def drafted(self, number, after, text):
        """Writes a draft that shares the file "a" of its predecessor, and has `text` in "b"."""
        self.made(number, {"b": text}, publish=False)
        self.atlas.attach(*self[number], [self.file(after, "a")])
        paths = {self.file(number, "b").name: "b"}
        added = {"folder": f"{self[after].name}/", "paths": paths, "predecessor": str(self[after])}
        set_open_data(self.atlas, Did(*self[number]), meta={"_nsync": added})

    def state(self, number):
        return Client().get_opendata_did(scope=self.scope, name=self[number].name)["state"]


@pytest.fixture
def versions(site, tmp_path):
    yield Versions(site, tmp_path)
    site.log_in(SESSION)


def test_a_version_stores_only_what_has_changed_and_both_lead_to_each_other(versions):
    first = {"same": "1", "raw/changed": "2", "old name": "3", "removed": "4"}
    second = {"same": "1", "raw/changed": "5", "raw/new name": "3", "added": "6", "copy": "1"}
    versions.made(1, first)
    before = versions.document(1)
    shown = run("--predecessor", versions[1], "--publish", "--dry-run", versions[2], versions.planted(second)).stderr
    assert re.sub("  [0-9]+ B", "", shown).splitlines()[1:8] == [
        "  added  added",
        "  copy  added",
        "  raw/changed  changed",
        "  raw/new name  shared, renamed from old name",
        "  same  shared",
        "  removed  removed",
        f"It shares 2 files with its predecessor {versions[1]}.",
    ]
    done = run("--predecessor", versions[1], "--publish", "--yes", "--json", versions[2], versions.planted(second))
    assert (json.loads(done.stdout)["files"], json.loads(done.stdout)["unchanged"]) == (5, 2), done.exception
    assert versions.stored(2) == {"raw/changed", "added", "copy"}
    assert (versions.read(2), versions.document(1)) == (second, before)
    assert (versions.related(1), versions.related(2)) == ([(NEWER, str(versions[2]))], [(OLDER, str(versions[1]))])

    versions.made(3, {"other": "7"})
    Client().update_opendata_did(**versions[3]._asdict(), meta=versions.document(2))  # as a template
    Client().update_opendata_did(**versions[2]._asdict(), meta={"_nsync": {"folder": f"{versions[1].name}/"}})
    assert (versions.predecessor(2), versions.predecessor(3)) == (str(versions[1]), None)
    assert "is a later version" in str(run("--predecessor", versions[2], "--publish", "--yes", versions[1]).exception)
    assert run("--predecessor", "none", "--publish", "--yes", versions[2]).exit_code == 0
    assert versions.related(1) == []


@pytest.mark.long
@pytest.mark.parametrize("listed_max", [1000, 0], ids=["small", "large"])
def test_a_third_version_shares_with_both_and_a_large_one_lists_no_names(versions, monkeypatch, listed_max):
    monkeypatch.setattr(record_files, "LISTED_FILES_MAX", listed_max)
    third = {"a": "1", "b/b": "4", "c": "5"}
    versions.made(1, {"a": "1", "b/b": "2", "c": "3"})
    versions.upload(2, {"a": "1", "b/b": "4", "c": "3"}, after=1)
    versions.upload(3, {**third, "c": "typo"}, after=2, publish=False)
    assert versions.upload(3, third, after=2, replace=True).replaced == ("c",)
    assert versions.read(3) == third
    assert len(versions.atlas.children(*versions[3]) & versions.atlas.children(*versions[2])) == 2
    assert len(versions.document(3)["_nsync"]["paths"]) == (2 if listed_max else 1)  # the corrected one is listed
    assert versions.related(2) == [(OLDER, str(versions[1])), (NEWER, str(versions[3]))]


UNFIT = {
    "no-md5": ("UPDATE dids SET md5 = NULL WHERE name = :name", "has no MD5"),
    "bad": ("UPDATE replicas SET state = 'B' WHERE name = :name", "not available"),
    "lost": ("UPDATE dids SET availability = 'L' WHERE name = :name", "is lost"),
    "ending": ("UPDATE dids SET expired_at = '2999-01-01' WHERE name = :name", "has a lifetime"),
}


def described(versions, number, path, text):
    data = (versions.name + text).encode()
    content = {"bytes": len(data), "adler32": f"{adler32(data):08x}", "md5": md5(data).hexdigest()}
    return {**versions.file(number, path)._asdict(), **content, "predecessor": str(versions[1])}


def reserve(versions, file, token=SESSION, number=2):
    body = {"rse": RSE, "dataset": versions[number]._asdict(), "create": True, "files": [file]}
    answer = ask(application().test_client(), token, "POST", "/nsync/uploads", body)
    return answer.status_code, json.loads(answer.text).get("ExceptionMessage", "")


def test_an_upload_supplies_what_a_shared_file_lacks_and_stores_an_unfit_one_again(versions):
    shared, atlas = ("damaged", "elsewhere", "fit", "gone", "of-dataset"), versions.atlas
    files = {path: path for path in (*UNFIT, "suspended", *shared)}
    versions.made(1, files)
    versions.on_disk(1, "damaged").write_text("other bytes")
    for path in ("gone", "elsewhere"):
        versions.on_disk(1, path).unlink()
    written_ns, elsewhere = versions.on_disk(1, "fit").stat().st_mtime_ns, versions.file(1, "elsewhere").name
    for table in ("locks", "replicas"):
        to_other = "SET rse_id = (SELECT id FROM rses WHERE rse = :rse) WHERE name = :name"
        atlas.edit(f"UPDATE {table} {to_other}", rse=CLOSED_RSE, name=elsewhere)
    atlas.edit("UPDATE rules SET rse_expression = :rse WHERE name = :name", rse=CLOSED_RSE, name=elsewhere)
    moved = {"dataset": versions[1].name, "name": versions.file(1, "of-dataset").name}
    atlas.edit("UPDATE rules SET name = :dataset, did_type = 'D' WHERE name = :name", **moved)
    for path, (statement, _) in UNFIT.items():
        atlas.edit(statement, name=versions.file(1, path).name)
    atlas.add_open_data(*versions.file(1, "suspended"))
    for state in (OpenDataDIDState.PUBLIC, OpenDataDIDState.SUSPENDED):
        atlas.set_open_data(*versions.file(1, "suspended"), state=state)
    reasons = {"suspended": "is suspended", **{path: why for path, (_, why) in UNFIT.items()}}
    assert "is suspended" in reserve(versions, described(versions, 1, "suspended", "suspended"))[1]
    assert "would not send" in reserve(versions, described(versions, 1, "elsewhere", "elsewhere"))[1]
    assert "other content" in reserve(versions, {**described(versions, 1, "fit", "fit"), "md5": "0" * 32})[1]
    assert "not in that record" in reserve(versions, {**described(versions, 1, "fit", "fit"), "name": "cited--a"})[1]

    record = versions.upload(2, files, after=1)
    assert (record.unchanged, versions.stored(2)) == (shared, reasons.keys())
    assert (versions.read(2), versions.on_disk(1, "fit").stat().st_mtime_ns) == (files, written_ns)
    for path in shared:
        rules = "SELECT locks_ok_cnt FROM rules WHERE name = :name AND rse_expression = :rse"
        assert atlas.query(rules, name=versions.file(1, path).name, rse=RSE) == [(1,)]
    for path, why in reasons.items():
        assert any(why in warning and path in warning for warning in record.warnings)


@pytest.mark.long
@pytest.mark.parametrize("step", ["register", "write_record"])
def test_an_interrupted_upload_continues_and_is_judged_again(versions, monkeypatch, step):
    files = {"a": "1", "b": "2", "c": "4"}
    versions.made(1, {**files, "c": "3"})
    with monkeypatch.context() as patch:
        patch.setattr(UploadRequests, step, lambda *arguments: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            versions.upload(2, files, after=1)
    assert versions.related(1) == []
    versions.atlas.edit(UNFIT["ending"][0], name=versions.file(1, "b").name)
    versions.upload(2, files, after=1, replace=True)
    assert (versions.read(2), versions.stored(2)) == (files, {"b", "c"})


@pytest.mark.long
def test_a_rule_that_ends_while_the_files_are_sent_stops_the_registration(versions, monkeypatch):
    register = UploadRequests.register

    def late(self):
        versions.atlas.edit(
            "UPDATE rules SET expires_at = '2999-01-01' WHERE name = :name", name=versions.file(1, "a").name
        )
        register(self)

    versions.made(1, {"a": "1"})
    monkeypatch.setattr(UploadRequests, "register", late)
    with pytest.raises(UnsupportedOperation, match="2999-01-01"):
        versions.upload(2, {"a": "1", "b": "2"}, after=1)
    assert versions[2].name not in versions.atlas.names(SCOPE)


@pytest.mark.long
@pytest.mark.parametrize("door", ["rucio", "folder", "no folder"])
def test_each_door_links_a_draft_when_it_becomes_public_and_a_correction_keeps_the_links(versions, door):
    files, rucio = {"a": "1", "b": "3"}, Client()
    versions.made(1, {"a": "1", "b": "2"})
    versions.upload(2, files, after=1, publish=False)
    assert versions.related(1) == []
    rucio.update_opendata_did(**versions[1]._asdict(), state="SUSPENDED")
    if door == "rucio":
        rucio.close(*versions[2])
        rucio.update_opendata_did(**versions[2]._asdict(), state="PUBLIC", meta={"title": "Second"})
        rucio.update_opendata_did(**versions[1]._asdict(), meta={"title": "First", "tombstone": "Wrong"})
    else:
        folder, after = (files, 1) if door == "folder" else (None, None)
        versions.upload(2, folder, after, document={"title": "Second"})
        versions.upload(1, None, publish=False, document={"title": "First", "tombstone": "Wrong"})
    assert (versions.state(1), versions.read(2), versions.stored(2)) == ("SUSPENDED", files, {"b"})
    assert versions.related(2) == [(OLDER, str(versions[1]))]
    gone = application().test_client().get("/nsync/public/record", query_string=versions[1]._asdict())
    assert (gone.status_code, versions[2].name in gone.text) == (410, True)
    page = application().test_client().get("/nsync/public/page", query_string=versions[2]._asdict()).text
    assert re.search(f'name={versions[1].name}">.*</a> <small>.retracted', page)
    assert "not found here" not in page


def refusals(versions, number):
    """Returns why each way to publish a draft without its folder is refused."""
    did, rucio = versions[number], Client()
    with pytest.raises(UnsupportedOperation) as by_upload:
        versions.upload(number, None)
    with pytest.raises(UploadRefused) as by_release:
        NsyncClient().publish([str(did)])
    rucio.close(*did)
    with pytest.raises(AccessDenied) as by_rucio:
        rucio.update_opendata_did(**did._asdict(), state="PUBLIC")
    versions.atlas.set_open(*did, True)
    assert versions.state(number) == "DRAFT"
    return [str(refusal.value) for refusal in (by_upload, by_release, by_rucio)]


def follow(advice, folder, *options):
    """Runs the upload at the end of a refusal, and publishes."""
    *arguments, _ = shlex.split(advice.rpartition("nsync upload --rse RSE")[2])
    arguments += options
    pasted, published = run(*arguments, folder), run(*arguments, folder, "--publish", "--yes")
    assert (pasted.exit_code, published.exit_code) == (0, 0), (pasted.exception, published.exception)
    return pasted


class Heard(Dialogue):
    def __init__(self):
        self.lines = []
        self.note = self.warn = self.lines.append


@pytest.mark.parametrize("deletes", sampled([False], [False, True]))
def test_a_draft_does_not_bring_back_the_files_of_a_withdrawn_predecessor(site, tmp_path, deletes):
    versions, files, heard = Versions(site, tmp_path, PRIVATE), {"a": "1", "b": "3"}, Heard()
    atlas, shared = versions.atlas, Did(*versions.file(1, "a"))
    versions.made(1, {"a": "1", "b": "2"})
    versions.drafted(2, after=1, text="3")
    atlas.work()
    if deletes:
        atlas.set_open_data(*versions[1], state=OpenDataDIDState.SUSPENDED)
    taking_back = taking(atlas, Did(*versions[1]), dialogue=heard)
    plan = taking_back.confirm_deletion() if deletes else None
    taking_back.withdraw("oops", with_content=True)
    if plan:
        taking_back.delete_files(plan)
    assert not any("to withdraw," in line or "content is not withdrawn" in line for line in heard.lines)
    with atlas.bridge.database.reading() as tx:
        assert not any(shared in report.spared for report in withdrawn_data.report(tx, atlas.now_ms))

    causes = refusals(versions, 2)
    assert all(f"has withdrawn {versions[1]} (reason: oops)" in cause for cause in causes), causes
    assert shared not in atlas.catalogue()
    if times(0, 1):
        assert "no longer its predecessor" in follow(causes[0], versions.planted(files), "--include=/a").stderr
        assert (versions.read(2), versions.stored(2)) == (files, {"a", "b"})
        assert shared not in atlas.catalogue()
        assert versions.document(2)["_nsync"] == {"folder": f"{versions[2].name}/"}


def test_a_container_does_not_bring_them_back_either(site, tmp_path):
    versions, rucio = Versions(site, tmp_path, PRIVATE), Client()
    atlas, top = versions.atlas, Did(*versions[3])
    versions.made(1, {"a": "1"})
    versions.drafted(2, after=1, text="2")
    atlas.work()
    taking(atlas, Did(*versions[1])).withdraw("oops", with_content=True)
    rucio.close(*versions[2])
    publish_collection(atlas, top, [Did(*versions[2])], DIDType.CONTAINER)
    atlas.work()
    assert Did(*versions.file(2, "b")) in atlas.catalogue()
    assert Did(*versions.file(1, "a")) not in atlas.catalogue()
    withdraw(atlas, Did(*versions[1]), undo=True)
    assert Did(*versions.file(1, "a")) in atlas.catalogue()


@pytest.mark.long
@pytest.mark.parametrize("why", ["it is suspended", "it is not in that record"])
def test_the_shared_files_are_judged_again_at_the_publication(versions, why):
    files = {"a": "1", "long" * 60: "2"}
    versions.made(1, {"a": "1"})
    if why == "it is suspended":
        versions.upload(2, files, after=1, publish=False)
        versions.atlas.add_open_data(*versions.file(1, "a"))
        for state in (OpenDataDIDState.PUBLIC, OpenDataDIDState.SUSPENDED):
            versions.atlas.set_open_data(*versions.file(1, "a"), state=state)
    else:
        versions.made(5, {"a": "1"}, publish=False)
        versions.upload(2, files, after=5, publish=False)
        assert why in versions.upload(2, None, after=1, publish=False).warnings[0]
    causes = refusals(versions, 2)
    assert all(f"--a ({why}) with {versions[1]}" in cause for cause in causes)
    follow(causes[0], versions.planted(files))
    assert (versions.read(2), versions.related(2)) == (files, [(OLDER, str(versions[1]))])


def test_a_draft_is_a_predecessor_only_in_the_same_release_whose_summary_names_it(versions):
    versions.made(9, {"a": "1"}, publish=False)
    versions.drafted(2, after=9, text="2")
    both = [str(versions[9]), str(versions[2])]
    assert all(f"'nsync publish {' '.join(both)}'" in cause for cause in refusals(versions, 2))
    with pytest.raises(UnsupportedOperation, match=f"Add --predecessor {versions[9]}"):
        versions.upload(2, {"a": "1", "b": "2"})
    with pytest.raises(UnsupportedOperation, match="shares files"):
        versions.upload(2, None, after="none")
    with pytest.raises(UnsupportedOperation, match="has never been PUBLIC"):
        NsyncClient().upload_record(RSE, SCOPE, "cited", None, publish=True, predecessor=both[0])
    done = CliRunner().invoke(publish, ["--yes", *both])
    assert f"shares 1 file with its predecessor {versions[9]}" in done.stderr, done.exception
    assert (versions.state(2), versions.predecessor(2)) == ("PUBLIC", both[0])


@pytest.mark.long
def test_a_draft_takes_another_predecessor_or_none_without_replace(versions):
    files = {"a": "1", "b": "2"}
    versions.made(1, {"a": "1"})
    versions.made(5, {"b": "2"})
    versions.made(6, {"c": "3"})
    for after, shared in ((1, 1), (5, 1), (6, 0), (1, 1), (None, 0)):
        named = ("--record",) if after is None else ("--predecessor", versions[after])
        done = run(*named, versions[2], versions.planted(files))
        assert (done.exit_code, "to replace" in done.stderr) == (0, False), done.exception
        assert versions.predecessor(2) == (after and str(versions[after]))
        said = re.findall("shares (.) files? with its predecessor ([^;]*)", done.stdout)
        assert said == ([] if after is None else [(str(shared), str(versions[after]))])
    versions.upload(2, None)
    assert versions.read(2) == files


def status_of(atlas, did):
    with atlas.bridge.database.reading() as tx:
        return did_report._status(tx, did, provenance.did_history(tx.catalogue, did, 200))


@pytest.mark.long
def test_a_suspended_version_names_its_readable_files_and_only_naming_them_takes_them_back(versions):
    atlas, shared = versions.atlas, versions.file(1, "a")
    versions.made(1, {"a": "1", "b": "2"})
    versions.upload(2, {"a": "1", "b": "3"}, after=1)
    atlas.set_open_data(*versions[1], state=OpenDataDIDState.SUSPENDED)
    assert versions.read(2) == {"a": "1", "b": "3"}
    status = status_of(atlas, Did(*versions[1]))
    assert status.as_json()["still_public"] == [{"did": str(shared), "within": [str(versions[2])]}]
    (line,) = (line for line in texts.did_lines(status) if "readers still get" in line)
    assert shlex.split(line.partition("their owner runs: ")[2]) == ["nsync", "did", "withdraw", str(shared)]

    taking_back = taking(atlas, Did(*versions[1]))
    plan = taking_back.confirm_deletion()
    taking_back.withdraw("", with_content=True)
    taking_back.delete_files(plan)
    doomed = atlas.query(
        "SELECT name FROM replicas WHERE tombstone IS NOT NULL AND name LIKE :like", like=f"{versions.name}-%"
    )
    assert (doomed, versions.read(2)) == ([(versions.file(1, "b").name,)], {"a": "1", "b": "3"})
    with pytest.raises(UnsupportedOperation, match="has withdrawn"):
        versions.upload(3, {"a": "1"}, after=1)

    with pytest.raises(ConfigError, match=f"out of the PUBLIC {versions[2]}"):
        taking(atlas, Did(*shared)).confirm_deletion()
    withdraw(atlas, Did(*shared))
    atlas.work()
    assert Did(*shared) not in atlas.catalogue()
    assert "withdrawn file" in str(
        run("--predecessor", versions[2], versions[3], versions.planted({"a": "1"})).exception
    )
    again = {**described(versions, 1, "a", "1"), "predecessor": str(versions[2])}
    assert "is withdrawn" in reserve(versions, again, number=3)[1]


@pytest.mark.long
def test_a_file_that_leaves_a_shared_draft_is_not_advised_for_withdrawal_from_the_predecessor(versions):
    versions.made(1, {"a": "1", "b": "2"})
    versions.upload(2, {"a": "1", "b": "2", "c": "3"}, after=1, publish=False)
    record = versions.upload(2, {"a": "1"}, after=1, publish=False, replace=True)
    (advice,) = (warning for warning in record.warnings if "nsync did withdraw" in warning)
    assert (record.removed, advice.partition("did withdraw ")[2]) == (("b", "c"), str(versions.file(2, "c")))


@pytest.mark.long
def test_a_version_in_another_scope_of_the_home_shares_too(versions):
    versions.made(1, {"a": "1", "b": "2"})
    older, versions.scope = str(versions[1]), PRIVATE
    versions.upload(2, {"a": "1", "b": "3"}, after=older)
    assert (versions.read(2), versions.stored(2)) == ({"a": "1", "b": "3"}, {"b"})


@pytest.mark.long
def test_without_the_right_nobody_supersedes_a_record_or_builds_on_one_that_is_not_public(versions, monkeypatch):
    versions.made(1, {"a": "1"})
    versions.made(5, {"a": "private"}, publish=False)
    policy = permission.permission_modules["def"]
    allows = policy.has_permission

    def only_second(issuer, action, kwargs, session):
        is_barred = action == "update_opendata_did" and kwargs["name"] != versions[2].name
        return not is_barred and allows(issuer, action, kwargs, session=session)

    monkeypatch.setattr(policy, "has_permission", only_second)
    for older in (str(versions[5]), str(versions[6]), f"{SCOPE}:d"):
        with pytest.raises(DataIdentifierNotFound, match="no PUBLIC record"):
            versions.upload(2, {"a": "private"}, after=older)
    private = {**described(versions, 5, "a", "private"), "predecessor": str(versions[5])}
    assert reserve(versions, private)[0] == 404
    record = versions.upload(2, {"a": "1"}, after=1)
    assert (record.unchanged, versions.related(1)) == (("a",), [])
    assert any("are not told of this version" in warning for warning in record.warnings)


@pytest.mark.long
def test_the_record_of_another_member_is_named_but_its_files_are_stored_again(
    versions, postgres_server, rucio_on_postgres
):
    atlas, content = versions.atlas, described(versions, 1, "a", "1")
    with (
        postgres_server.database(template=rucio_on_postgres) as url,
        closing(PostgresInstance(url, "cms", ["cms"])) as cms,
    ):
        cms.move_disk()
        cms.add_scope("cms")
        cms.add_files("cms", ["a"], content["bytes"], content["adler32"])
        cms.edit("UPDATE dids SET md5 = :md5 WHERE name = 'a'", md5=content["md5"])
        cms.add_did("cms", "theirs")
        cms.attach("cms", "theirs", [("cms", "a")])
        cms.set_open("cms", "theirs", False)
        cms.add_open_data("cms", "theirs")
        cms.set_open_data("cms", "theirs", state=OpenDataDIDState.PUBLIC)
        atlas.now_ms = cms.now_ms = wall_ms()
        settle([atlas, cms])
    record = versions.upload(2, {"a": "1"}, after="cms:theirs")
    assert (versions.stored(2), versions.related(2)) == ({"a"}, [(OLDER, "cms:theirs")])
    assert not atlas.query("SELECT 1 FROM dids_opendata_meta WHERE name = 'theirs'")
    for why in ("belongs to another member", "are not told of this version"):
        assert any(why in warning for warning in record.warnings)


def as_guest(versions, predecessor):
    body = {"rse": RSE, "dataset": versions[9]._asdict(), "create": True, "length": 100_000, "predecessor": predecessor}
    answer = ask(application().test_client(), guest_token("cms", "atlas"), "POST", "/nsync/uploads/version", body)
    return answer.status_code, answer.text.replace(predecessor, "")


def test_a_guest_learns_of_no_private_file_and_supersedes_only_what_her_instance_has_made(versions, site):
    atlas, account = versions.atlas, InternalAccount("guest-cms")
    assert as_guest(versions, str(versions[1]))[0] == 403  # the first visit makes the account
    with atlas.session() as session:
        add_account_attribute(account, "nsync_publish", "True", session=session)
        set_local_account_limit(account, get_rse_id(RSE, session=session), 1000, session=session)
    private = Versions(site, versions.folder / "private", PRIVATE)
    private.made(1, {"secret": "1"}, publish=False)
    versions.made(1, {"a": "1"})
    versions.made(5, {"a": "draft"}, publish=False)
    atlas.work()
    atlas.set_open(*versions[1], True)
    atlas.attach(*versions[1], [private.file(1, "secret")])  # the node has not published it yet

    assert "secret" not in as_guest(versions, str(versions[1]))[1]
    answers = {as_guest(versions, str(did)) for did in (private[1], private[2], versions[5])}
    assert [status for status, _ in answers] == [404]
    secret = {**described(private, 1, "secret", "1"), "predecessor": str(versions[1])}
    assert reserve(versions, secret, guest_token("cms", "atlas"))[0] == 404

    site.log_in(guest_token("cms", "atlas"), "guest-cms")
    causes = set()
    for did in (private[1], private[2]):  # her document can name any DID
        with pytest.raises(UnsupportedOperation) as refusal:
            versions.upload(7, {"a": "7"}, document={"relations": [{"type": OLDER, "did": str(did)}]})
        causes.add(str(refusal.value).replace(str(did), ""))
    assert len(causes) == 1
    assert versions.upload(2, {"a": "1", "b": "2"}, after=1).unchanged == ("a",)
    assert (versions.predecessor(2), versions.document(2)["_nsync"]["builds_on"]) == (None, str(versions[1]))
    if times(0, 1):
        assert versions.upload(3, {"a": "1", "b": "2", "c": "3"}, after=2).unchanged == ("a", "b")
        assert versions.predecessor(3) == str(versions[2])


RELEASED_CLIENT = """
import json, sys
from nsync.client import Reader
from nsync.records.true_names import TrueNames

with Reader(sys.argv[1]) as reader:
    names, files = TrueNames(reader.record(sys.argv[2])["document"]), list(reader.files(sys.argv[2]))
print(json.dumps([[file["md5"], file["path"], names.of(file["name"])] for file in files]))
"""
"""Prints each true name as the server lists it, and as the released code derives it for a user with
an account, and at a member that has not upgraded."""


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_the_released_client_gets_all_true_names_of_70000_files(versions, monkeypatch):
    monkeypatch.setattr(Sender, "send", lambda *arguments: None)  # only names and checksums matter
    first = {f"Run2012B/DoubleMuParked/AOD/22Jan2013-v1/{n // 1000}/events-{n}.root": f"{n}" for n in range(70_000)}
    second = {path: text if int(text) % 70 else f"corrected {text}" for path, text in first.items()}
    versions.made(1, first, is_stored=False)
    assert len(versions.upload(2, second, after=1).unchanged) == 69_000
    assert versions.document(2)["_nsync"] == {"folder": f"{versions[1].name}/"}  # so any number may change
    settle_and_compare([versions.atlas])  # readers get no answer for so many files before that
    listed = json.loads(
        released.python(released.LAST_RELEASE, RELEASED_CLIENT, config_get("client", "rucio_host"), versions[2])
    )
    assert sorted(listed) == sorted(
        [md5((versions.name + text).encode()).hexdigest(), path, path] for path, text in second.items()
    )
