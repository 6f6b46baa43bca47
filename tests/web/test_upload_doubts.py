"""Tests that each doubt refuses an upload before anything is stored, and that the advice of the
refusal works (R9.9)."""

from __future__ import annotations

import json
import re
import shlex
import subprocess

import pytest
from rucio.client import Client
from rucio.common.exception import UnsupportedOperation
from rucio.common.types import InternalAccount
from rucio.core import rule as core_rule
from rucio.core.account import add_account_attribute
from rucio.core.account_limit import set_local_account_limit
from rucio.core.rse import get_rse_id
from rucio.db.sqla.constants import DIDType

from nsync.client import NsyncClient
from nsync.client.upload.checks import Doubted
from nsync.core.namespace.keys import Did
from nsync.records.doubts import Kind
from nsync.records.file_lists import UNKNOWN_LENGTH
from tests.support.bridge.backups import suspected
from tests.support.bridge.taking_back import publish, withdraw
from tests.support.databases.instances import everything
from tests.support.databases.sent_statements import statements_of
from tests.support.web.guest_server import guest_token
from tests.support.web.storage_site import SCOPE, SESSION
from tests.support.web.uploaded_records import CLOSED_RSE, PRIVATE, RSE, planted, run
from tests.support.web.uploaded_records import site as site

pytestmark = [pytest.mark.postgres, pytest.mark.filterwarnings("ignore:Unverified HTTPS request")]

EMBARGOED = {"title": "Muons", "access_right": "embargoed", "embargo_date": "2099-01-01"}
LARGER = {"title": "Muons", "distribution": {"number_files": 9, "size": 900}}
DAY_S = 86400


def refused(site, *arguments):
    """Returns the refusal of a command, which must have stored and written nothing."""
    before, site.dav.requests[:] = everything(site.atlas), []
    refusal = run("--yes", *arguments).exception
    assert isinstance(refusal, Doubted), refusal
    assert (everything(site.atlas), site.dav.requests) == (before, [])
    return refusal


def kinds(refusal):
    return [doubt.kind for doubt in refusal.doubts]


def files_of(*arguments):
    """Runs a command that must succeed, and returns the number of its files."""
    done = run("--yes", "--json", *arguments)
    assert done.exit_code == 0, done.exception
    return json.loads(done.stdout)["files"]


def document(folder, content):
    (folder / "record.json").write_text(json.dumps(content))
    return f"--document={folder / 'record.json'}"


def test_one_refusal_lists_all_causes_and_its_advice_lets_none_through(site, tmp_path):
    folder = planted(tmp_path / "data", {"a": "a", ".env": "", ".notes": "", "Private/b": "b"})
    stating = document(tmp_path, EMBARGOED | LARGER)
    (folder / "link").symlink_to(tmp_path / "record.json")
    (folder / "empty").mkdir()
    Client().add_dataset(PRIVATE, "all", lifetime=DAY_S)
    command = (stating, "--publish", f"{PRIVATE}:all", folder)
    refusal = refused(site, "--exclude=private/", *command)
    assert kinds(refusal) == list(Kind)
    assert "empty folder" in str(refusal)
    assert str(refused(site, "--exclude=private/", "--dry-run", *command)) == str(refusal)

    advised = shlex.split(" ".join(re.findall(r"--(?:skip|exclude|include)(?: \S+)?$", str(refusal), re.MULTILINE)))
    assert kinds(refused(site, *advised, *command)) == [Kind.RESTRICTED, Kind.LIFETIME, Kind.INCOMPLETE]
    assert f"{PRIVATE}:all --key lifetime --value none" in str(refusal)
    Client().set_metadata(PRIVATE, "all", "lifetime", None)
    document(tmp_path, {"title": "Muons"})
    assert files_of(*advised, *command) == 1
    assert site.atlas.children(PRIVATE, "all") == {"all--a"}


def test_a_folder_without_any_fit_file_gets_all_causes_and_no_advice_to_skip(site, tmp_path):
    folder = planted(tmp_path / "data", {".notes": ""})
    refusal = refused(site, document(tmp_path, EMBARGOED), "--exclude=old/", "--publish", f"{PRIVATE}:none", folder)
    assert kinds(refusal) == [Kind.HIDDEN, Kind.EXCLUDE, Kind.RESTRICTED]
    assert "--skip" not in str(refusal)


def test_a_plain_upload_is_judged_by_who_gets_its_files(site, tmp_path):
    inner, folder = Did(PRIVATE, "runs"), planted(tmp_path / "run1", {"a": "a", ".notes": ""})
    assert files_of("--create", "--exclude=old/", inner, folder) == 2
    later = planted(tmp_path / "run2", {"a": "a", ".notes": "", ".env": ""})
    assert kinds(refused(site, inner, later)) == [Kind.SECRET]
    publish(site.atlas, Did(PRIVATE, "all-runs"), [inner], DIDType.CONTAINER)
    for did in (inner, f"{SCOPE}:d"):
        assert kinds(refused(site, "--exclude=old/", did, later)) == [Kind.SECRET, Kind.HIDDEN, Kind.EXCLUDE]
    assert files_of("--skip", "--include=.notes", inner, later) == 2


def test_a_plain_upload_does_not_bring_withdrawn_bytes_back(site, tmp_path):
    files_of(f"{SCOPE}:d", planted(tmp_path / "slip", {"a": "a slip"}))
    site.atlas.work()
    withdraw(site.atlas, Did(SCOPE, "slip/a"))
    refusal = refused(site, f"{SCOPE}:d", planted(tmp_path / "again", {"b": "a slip"}))
    assert [doubt.label for doubt in refusal.doubts] == ["withdrawn file"]


def test_after_a_restore_an_upload_only_takes_back(site, tmp_path):
    did, record = f"{PRIVATE}:restored", document(tmp_path, {"title": "Muons"})
    files_of(record, did, planted(tmp_path / "both" / "restored", {"a": "a", "b": "b"}))
    with suspected(site.atlas):
        for arguments in ([f"{SCOPE}:d", planted(tmp_path / "unknown", {"c": "c"})], ["--publish", did]):
            assert "may have been restored" in str(run("--yes", *arguments).exception)
        assert files_of(record, "--replace", did, planted(tmp_path / "one" / "restored", {"a": "a"})) == 1
    assert files_of("--publish", did) == 1


def test_a_draft_is_judged_again_when_it_is_published_without_its_folder(site, tmp_path):
    did, folder = f"{PRIVATE}:later", planted(tmp_path / "data", {"a": "a", ".notes": "", "Private/b": "b"})
    (folder / "link").symlink_to(planted(tmp_path, {"outside": "c"}) / "outside")
    for _ in range(2):
        assert files_of("--record", "--exclude=private/", did, folder) == 4
    assert "anybody can read" in run(document(tmp_path, EMBARGOED), "--exclude=private/", did, folder).stderr
    assert kinds(refused(site, "--publish", did)) == [Kind.HIDDEN, Kind.LINK, Kind.EXCLUDE, Kind.RESTRICTED]
    files_of(document(tmp_path, {}), "--exclude=Private/", "--include=link", "--replace", did, folder)
    assert files_of("--publish", "--include=.notes", did) == 3


def test_a_file_that_a_pattern_misses_by_its_capitals_is_refused_or_skipped(site, tmp_path):
    command = ["--publish", "--exclude=*.csv", f"{PRIVATE}:capitals", planted(tmp_path, {"a": "a", "b.CSV": "b"})]
    assert kinds(refused(site, *command)) == [Kind.EXCLUDE]
    assert files_of("--skip", *command) == 1


def test_an_embargo_in_the_metadata_counts_like_one_in_the_document(site, tmp_path):
    did = f"{PRIVATE}:by-key"
    files_of("--record", did, planted(tmp_path, {"a": "a"}))
    Client().set_metadata(PRIVATE, "by-key", "embargo_until", "2099-01-01")
    assert kinds(refused(site, "--publish", did)) == [Kind.RESTRICTED]
    Client().set_metadata(PRIVATE, "by-key", "embargo_until", "2001-01-01")
    assert files_of("--publish", did) == 1


def test_the_advice_takes_a_hidden_file_out_of_a_plain_dataset(site, tmp_path):
    did, folder = f"{PRIVATE}:plain-first", planted(tmp_path / "first", {"a": "a", ".notes": "b"})
    files_of("--create", did, folder)
    assert "its folder" in str(refused(site, "--publish", did))
    assert files_of("--publish", "--skip", "--replace", did, folder) == 1


@pytest.mark.parametrize("ending", ["file", "rule", "rule of a container"])
def test_nothing_is_published_that_will_expire(site, tmp_path, ending):
    name, client = ending.replace(" ", "-"), Client()
    folder, did, file = planted(tmp_path, {"a": "a"}), f"{PRIVATE}:{name}", f"{name}--a"
    files_of("--record", did, folder)
    (rule,) = client.list_associated_rules_for_file(PRIVATE, file)
    if ending == "file":
        client.set_metadata(PRIVATE, file, "lifetime", DAY_S)
    else:
        client.update_replication_rule(rule["id"], {"lifetime": 60})
    if ending == "rule of a container":
        client.add_container(PRIVATE, "brief", lifetime=DAY_S)
        client.attach_dids(PRIVATE, "brief", [{"scope": PRIVATE, "name": name}])
        client.add_replication_rule([{"scope": PRIVATE, "name": "brief"}], 1, RSE)
    for files in ([folder], []):
        refusal = refused(site, "--publish", did, *files)
        assert set(kinds(refusal)) == {Kind.LIFETIME}

    for command in set(re.findall(r"run: (.*)", str(refusal))):
        words = shlex.split(command)
        if words[1] == "rule":
            client.update_replication_rule(words[3], {"lifetime": None})
        else:
            client.set_metadata(*words[4].split(":"), "lifetime", None)
    assert files_of("--publish", did) == 1


def test_an_rse_whose_rules_all_end_takes_nothing_that_is_shared(site, tmp_path, monkeypatch):
    monkeypatch.setattr(core_rule, "get_scratch_policy", lambda *arguments, **options: DAY_S)
    folder = planted(tmp_path / "scratch", {"a": "a", "b": "b"})
    for command in ([f"{SCOPE}:d"], ["--publish", f"{PRIVATE}:scratch"]):
        refusal = refused(site, *command, folder)
        assert (kinds(refusal), "another RSE" in str(refusal)) == ([Kind.LIFETIME] * 2, True)
    sent = statements_of(lambda: files_of("--create", f"{PRIVATE}:scratch", folder))
    inserts = sum(count for sql, count in sent.items() if re.match(r"INSERT INTO (\w+\.)?replicas ", sql))
    assert len(site.atlas.children(PRIVATE, "scratch")) == 2
    assert inserts == 3 + 1, "two trials and the registration write the first file, and only the last one copies it"


def test_a_correction_is_refused_only_for_what_it_adds_and_never_while_suspended(site, tmp_path):
    did, client, folder = f"{PRIVATE}:corrected", Client(), planted(tmp_path / "data", {".notes": "a"})
    files_of("--publish", "--include=.notes", did, folder)
    refusal = refused(site, document(tmp_path, EMBARGOED | LARGER), "--publish", did)
    assert kinds(refusal) == [Kind.RESTRICTED, Kind.INCOMPLETE]
    stored = json.dumps(EMBARGOED | LARGER)
    site.atlas.edit(f"UPDATE dids_opendata_meta SET meta = meta || '{stored}' WHERE name = 'corrected'")
    client.set_metadata(PRIVATE, "corrected", "lifetime", DAY_S)
    retitled = document(tmp_path, EMBARGOED | LARGER | {"title": "Taus"})
    assert files_of(retitled, "--publish", "--exclude=old/", did, folder) == 1

    client.update_opendata_did(scope=PRIVATE, name="corrected", state="suspended")
    for files in ([], ["--exclude=old/", folder]):
        assert files_of(document(tmp_path, {"access_right": "closed"}), did, *files) == 1


def test_a_shared_draft_gains_files_only_with_an_open_document(site, tmp_path):
    did, folder = f"{SCOPE}:shared-draft", planted(tmp_path / "data", {"a": "a"})
    assert kinds(refused(site, document(tmp_path, EMBARGOED), did, folder)) == [Kind.RESTRICTED]
    files_of("--record", did, folder)
    files_of(document(tmp_path, EMBARGOED), did)
    planted(folder, {"b": "b"})
    assert kinds(refused(site, did, folder / "b")) == [Kind.RESTRICTED]
    assert files_of(document(tmp_path, {"title": "Open"}), did, folder) == 2


def test_the_server_refuses_a_client_that_judges_nothing(site, tmp_path):
    files_of("--record", f"{PRIVATE}:unjudged", planted(tmp_path, {"a": "a"}))
    server = NsyncClient()._upload_target(RSE, PRIVATE, "unjudged", create=False).server
    for send in (server.try_record, server.write_record):
        for stated, cause in ((EMBARGOED, "embargo"), (LARGER, "incomplete")):
            with pytest.raises(UnsupportedOperation, match=cause):
                send({"publish": True, "keeps_files": True, "length": 1, "document": json.dumps(stated)})

    Client().add_dataset(SCOPE, "brief")
    server = NsyncClient()._upload_target(RSE, SCOPE, "brief", create=False).server
    files = [{"scope": SCOPE, "name": "unjudged", "bytes": 1, "adler32": "0" * 8, "md5": "0" * 32}]
    server.reserve(files, lambda count: None)
    Client().set_metadata(SCOPE, "brief", "lifetime", DAY_S)
    with pytest.raises(UnsupportedOperation, match="expires"):
        server.reserve(files, lambda count: None)
    with pytest.raises(UnsupportedOperation, match="expires"):
        server.register()
    assert not site.atlas.children(SCOPE, "brief")


def test_an_upload_with_as_many_files_as_a_first_look_states_is_judged(site):
    server = NsyncClient()._upload_target(RSE, PRIVATE, "largest", create=True).server
    request = {"publish": True, "length": UNKNOWN_LENGTH, "document": json.dumps(EMBARGOED)}
    assert "digests" in server.try_record(request)
    with pytest.raises(UnsupportedOperation, match="embargo"):
        server.try_record({**request, "keeps_files": False})


def test_a_guest_is_refused_alike_and_reads_no_draft_of_others(site, tmp_path, request):
    files_of("--record", f"{SCOPE}:ours", planted(tmp_path / "ours", {"a": "a"}))
    files_of(document(tmp_path, EMBARGOED), f"{SCOPE}:ours")
    request.addfinalizer(lambda: site.log_in(SESSION))
    site.log_in(token := guest_token("cms", "atlas"), "guest-cms")
    Client().whoami()  # the first visit makes the account
    with site.atlas.session() as session:
        account = InternalAccount("guest-cms")
        add_account_attribute(account, "nsync_publish", "True", session=session)
        set_local_account_limit(account, get_rse_id(RSE, session=session), 100, session=session)
    folder = planted(tmp_path / "hers", {"a": "a", ".notes": ""})
    own = refused(site, document(tmp_path, EMBARGOED), "--publish", f"{SCOPE}:hers", folder)
    ours = refused(site, f"{SCOPE}:ours", folder)
    assert kinds(own) == kinds(ours) == [Kind.HIDDEN, Kind.RESTRICTED]
    assert ("2099" in str(own), "2099" in str(ours)) == (True, False)

    files_of("--record", f"{SCOPE}:hers", folder / "a")
    site.log_in(SESSION)
    Client().set_metadata(SCOPE, "hers", "referee", "ada@example.org")
    site.log_in(token, "guest-cms")
    withheld = str(refused(site, "--publish", f"{SCOPE}:hers"))
    assert ("the node would withhold" in withheld, "referee" in withheld) == (True, False)


def test_zarr_stores_and_a_checkout_meet_no_refusal(site, tmp_path):
    zarr_2 = dict.fromkeys((".zgroup", ".zattrs", ".zmetadata", "pt/.zarray", "pt/0.0"), "{}")
    stores = planted(tmp_path / "stores", {**zarr_2, "v3/zarr.json": "{}", "v3/pt/c/0/0": "0"})
    assert files_of("--publish", f"{PRIVATE}:zarr", stores) == 7

    code = planted(tmp_path / "code", {"a.py": "", ".gitignore": "", ".github/workflows/a.yml": "", ".idea/b": ""})
    subprocess.run(["git", "init", "--quiet", code], check=True)
    for state in ("--record", "--publish"):
        assert files_of("--skip", state, f"{PRIVATE}:code", code) == 3


def test_an_embargo_covers_the_bytes_by_whichever_collection_they_are_reached(site, tmp_path):
    atlas, client, folder = site.atlas, Client(), planted(tmp_path / "data", {"a": "boxed"})
    inner, sample, file = (f"{PRIVATE}:{name}" for name in ("boxed", "sample", "boxed--a"))
    assert run(f"--rse={CLOSED_RSE}", "--record", inner, folder).exit_code == 0
    for name, did_type, child, document in (
        ("box", DIDType.CONTAINER, "boxed", EMBARGOED),
        ("sample", DIDType.DATASET, "boxed--a", {"title": "A sample"}),
    ):
        atlas.add_did(PRIVATE, name, did_type)
        atlas.attach(PRIVATE, name, [(PRIVATE, child)])
        atlas.add_open_data(PRIVATE, name)
        client.update_opendata_did(scope=PRIVATE, name=name, meta=document)
    for command in (("--record", inner, folder), ("--publish", inner), ("--publish", sample)):
        said = str(refused(site, *command))
        assert (f"the draft {PRIVATE}:box," in said, "rucio rule add" in said) == (True, False), command

    client.update_opendata_did(scope=PRIVATE, name="box", meta={"title": "Open"})
    assert run("--record", inner, folder).exit_code == 0
    client.set_metadata(PRIVATE, "boxed--a", "embargo_until", "2099-01-01")
    assert f"{file} declares an embargo" in str(refused(site, "--publish", sample))
    client.delete_metadata(PRIVATE, "boxed--a", "embargo_until")
    assert run("--yes", "--publish", inner).exit_code == 0

    atlas.work()
    client.update_opendata_did(scope=PRIVATE, name="box", meta=EMBARGOED)
    assert run("--yes", "--publish", sample).exit_code == 0, "its file is public already"
