"""Tests `nsync upload` for records, against Rucio's server on PostgreSQL and a WebDAV storage."""

from __future__ import annotations

import json
import os
import shlex
from hashlib import md5
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from rucio.client import Client
from rucio.client.downloadclient import DownloadClient
from rucio.common.types import InternalAccount
from rucio.core.account import add_account_attribute
from rucio.core.account_limit import set_local_account_limit
from rucio.core.rse import get_rse_id
from rucio.db.sqla.constants import DIDType

from nsync.cli.download import download
from nsync.cli.output import Terminal
from nsync.client import NsyncClient, Reader
from nsync.client.upload.files import FileToUpload
from nsync.client.upload.requests import UploadRequests
from nsync.core.charter.verbs import VERB_SETS
from nsync.core.namespace.keys import Did
from nsync.core.namespace.ops import Grant, encode_grant
from nsync.rucio_access.host.release import set_command
from nsync.rucio_access.tables import private_values
from tests.support.bridge.taking_back import change, publish, taking, withdraw
from tests.support.databases.instances import everything
from tests.support.web.guest_server import application, ask, guest_token
from tests.support.web.storage_site import SCOPE, SESSION, Patch, Site
from tests.support.web.uploaded_records import DOCUMENT, PRIVATE, RSE, contents_of, planted, run
from tests.support.web.uploaded_records import site as site

pytestmark = [pytest.mark.postgres, pytest.mark.filterwarnings("ignore:Unverified HTTPS request")]

NAMES = ("README.md", "raw/2012/a.root", "Figure 1.csv", "a+b/été.txt", "a--b", "a/b", ".hidden", "x" * 235)


def state_of(name: str) -> tuple[str, bool]:
    client = Client()
    return client.get_opendata_did(scope=SCOPE, name=name)["state"], client.get_did(SCOPE, name)["open"]


@pytest.mark.long
def test_each_version_of_a_folder_is_a_record_with_true_names(site: Site, tmp_path: Path) -> None:
    (tmp_path / "record.json").write_text(json.dumps(DOCUMENT), encoding="utf-8-sig")
    versions = {f"paper-v{number}": {name: f"{name} {number}" for name in NAMES} for number in (1, 2)}
    for name, contents in versions.items():
        options = ("--document", tmp_path / "record.json", "--doi", f"https://doi.org/10.5072/{name}", "--publish")
        done = run(
            *options, "--include=.hidden", "--yes", "--json", f"{SCOPE}:{name}", planted(tmp_path / "data", contents)
        )
        assert json.loads(done.stdout) == {
            **{"dataset": f"{SCOPE}:{name}", "rse": RSE, "files": len(NAMES), "skipped": []},
            **{"state": "PUBLIC", "doi": f"10.5072/{name}"},
        }
    site.atlas.work()
    for name, contents in versions.items():
        assert state_of(name) == ("PUBLIC", False)
        done = CliRunner().invoke(download, [f"10.5072/{name}", "--dir", str(tmp_path / "back")])
        assert contents_of(tmp_path / "back" / name) == contents, (done.output, done.exception)
    DownloadClient().download_dids([{"did": f"{SCOPE}:paper-v1", "base_dir": str(tmp_path / "stock")}], num_threads=1)
    fetched = contents_of(tmp_path / "stock" / "paper-v1")
    assert sorted(fetched.values()) == sorted(versions["paper-v1"].values())
    assert "paper-v1--README.md" in fetched

    Client().add_container(SCOPE, "papers")
    Client().attach_dids(SCOPE, "papers", [{"scope": SCOPE, "name": name} for name in versions])
    with Reader() as reader:
        paths = {file["path"] for file in reader.files(f"{SCOPE}:papers")}
    assert paths == {f"{version}/{name}" for version in versions for name in NAMES}


@pytest.mark.parametrize("answer", [None, False], ids=["no terminal", "no"])
def test_it_shows_what_becomes_public_and_writes_nothing_without_a_yes(
    site: Site, tmp_path: Path, monkeypatch: Patch, answer: Any
) -> None:
    monkeypatch.setattr(Terminal, "offer", lambda self, question: answer)
    (tmp_path / "record.json").write_text(json.dumps({"title": "Red \x9b31m", "doi": "doi:10.5072/shown"}))
    folder = planted(tmp_path / "data", {"a\x1b[2J.csv": "a", "notes": "public"})
    before, site.dav.requests[:] = everything(site.atlas), []
    done = run("--document", tmp_path / "record.json", "--publish", f"{SCOPE}:shown", folder)
    assert done.exit_code == 1
    assert (everything(site.atlas), site.dav.requests) == (before, [])
    for said in (
        *("with 2 files (7 B)", "  a\\x1b[2J.csv  1 B", '"title": "Red \\x9b31m"', "for ever"),
        "https://doi.org/10.5072/shown",
        "has no authors, year, publisher",
    ):
        assert said in done.stderr


@pytest.mark.long
def test_a_draft_is_published_later_and_corrected_without_losing_its_true_names(site: Site, tmp_path: Path) -> None:
    folder, asked = planted(tmp_path, {"a b": "a"}), []

    def again(document: Any = None) -> None:
        NsyncClient().upload_record(RSE, SCOPE, "draft", [folder], document, None, True, asked.append)

    NsyncClient().upload_record(RSE, SCOPE, "draft", [folder], DOCUMENT, "10.5072/draft", on_publish=asked.append)
    assert state_of("draft") == ("DRAFT", True)
    assert not asked
    planted(folder, {"c d": "c"})
    again()
    assert [(one.document["title"], one.doi, list(one.files)) for one in asked] == [
        ("Muons", "10.5072/draft", ["a b", "c d"])
    ]
    before = everything(site.atlas)
    again(DOCUMENT)
    assert len(asked) == 1
    assert everything(site.atlas) == before, "a second run changes nothing"
    again({"title": "Corrected"})
    stored = Client().get_opendata_did(scope=SCOPE, name="draft", include_metadata=True)["meta"]
    assert len(asked) == 2
    assert stored["title"] == "Corrected"
    assert sorted(stored["_nsync"]["paths"].values()) == ["a b", "c d"]


@pytest.mark.parametrize("step", ["reserve", "register", "write_record"])
def test_running_it_again_completes_it(site: Site, tmp_path: Path, step: str) -> None:
    def interrupt(*arguments: Any) -> None:
        raise KeyboardInterrupt

    command = ("--doi", f"10.5072/{step}", "--publish", "--yes", f"{SCOPE}:{step}", planted(tmp_path, {"a b": "a"}))
    with Patch.context() as patch:
        patch.setattr(UploadRequests, step, interrupt)
        assert run(*command).exit_code == 1
    assert not site.atlas.query(f"SELECT 1 FROM dids_opendata WHERE name = '{step}'")
    assert (
        run(*command).stdout == f"{SCOPE}:{step} is PUBLIC in this Rucio, with 1 file (1 B) and the DOI {command[1]}\n"
    )
    assert state_of(step) == ("PUBLIC", False)


REFUSED = {
    "no JSON": ("new", '{"title": "a",}', (), "is not valid JSON"),
    "XML": ("new", "<resource/>", (), "JSON of Zenodo, DataCite"),
    "no scope": ("atlas.privat:new", "{}", (), "no scope 'atlas.privat'. Did you mean 'atlas.private'?"),
    "a list": ("new", "[]", (), "should be one JSON object"),
    "a key twice": ("new", '{"year": 1, "year": 2}', (), "'year' occurs twice"),
    "NaN": ("new", '{"year": NaN}', (), "NaN is not a JSON value"),
    "U+0000": ("new", '{"a": "\\u0000"}', (), "U+0000"),
    "half a character": ("new", '{"a": "\\ud800"}', (), "cannot be shared"),
    "too deep": ("new", '{"a":' * 250 + "1" + "}" * 250, (), "more than 200 levels"),
    "too large": ("new", json.dumps({"a": "a" * (4 << 20)}), (), "at most 4,194,304 are shared"),
    "no DOI": ("new", "{}", ("--doi", "5072/a"), "is not a DOI"),
    "a sentence": ("new", "{}", ("--doi", "10.5072/a."), "ends with '.'"),
    "not Rucio's DOI": ("new", "{}", ("--doi", "10.5072/a#b"), "Rucio does not take the DOI"),
    "two DOIs": (
        "new",
        '{"doi": "10.5072/a"}',
        ("--doi", "10.5072/b"),
        "but the document has 10.5072/a",
    ),
    "DataCite's DOI": (
        "new",
        '{"data": {"attributes": {"doi": "10.5072/a"}}}',
        ("--doi", "10.5072/b"),
        "has 10.5072/a",
    ),
    "InvenioRDM's DOI": (
        "new",
        '{"pids": {"doi": {"identifier": "10.5072/a"}}}',
        ("--doi", "10.5072/b"),
        "has 10.5072/a",
    ),
    "a taken DOI": ("new", "{}", ("--doi", "10.5072/CITED"), f"{SCOPE}:cited has the DOI 10.5072/CITED already"),
    "another DOI": ("cited", "{}", ("--doi", "10.5072/v2"), "is cited by the DOI 10.5072/Cited"),
    "other files": ("cited", "{}", (), "has files that are not in this upload: 'a'"),
    "no home": ("nobody:new", "{}", (), "belongs to no member"),
}


@pytest.mark.parametrize(("name", "document", "options", "said"), REFUSED.values(), ids=REFUSED)
def test_a_wrong_record_is_refused_before_a_file_is_read(
    site: Site, tmp_path: Path, monkeypatch: Patch, name: str, document: str, options: tuple[str, ...], said: str
) -> None:
    monkeypatch.setattr(FileToUpload, "checksums", lambda self: pytest.fail("a file was read"))
    (tmp_path / "record.json").write_text(document)
    did, folder = name if ":" in name else f"{SCOPE}:{name}", planted(tmp_path / "data", {"b": "b"})
    done = run("--document", tmp_path / "record.json", *options, "--publish", "--yes", did, folder)
    assert said in str(done.exception)
    assert not site.atlas.query("SELECT 1 FROM dids WHERE name = 'new'")


def test_what_is_public_is_not_changed_in_passing(site: Site, tmp_path: Path) -> None:
    folder, did = planted(tmp_path, {"a": "1"}), f"{SCOPE}:fixed"
    assert run("--publish", "--yes", did, folder).exit_code == 0
    assert "is PUBLIC, so each change is published; add --publish" in str(run("--record", did, folder).exception)
    changed = run("--publish", "--yes", did, planted(folder, {"a": "2"}))
    assert "exists with other content in 'a'. It is or was published" in str(changed.exception)
    grown = run("--publish", "--yes", did, planted(folder, {"a": "1", "b": "2"}))
    assert "is closed. It is or was published, so give this version" in str(grown.exception)
    Client().update_opendata_did(scope=SCOPE, name="fixed", state="suspended")
    assert "is SUSPENDED" in str(run("--publish", "--yes", did, planted(folder, {"a": "1"})).exception)
    assert state_of("fixed") == ("SUSPENDED", False)


def test_the_advice_for_other_files_of_a_public_record_makes_a_new_version(site: Site, tmp_path: Path) -> None:
    folder = planted(tmp_path, {"a": "a", "b": "2"})
    refusals = [str(run(option, f"{SCOPE}:cited", folder).exception) for option in ("--record", "--publish")]
    (advice,) = {refusal.partition("another name, and add ")[2] for refusal in refusals}
    assert "shares 1 file with its predecessor" in run(*shlex.split(advice), f"{SCOPE}:cited-v2", folder).stdout


def test_the_upload_of_a_draft_warns_of_a_mistyped_key(site: Site, tmp_path: Path) -> None:
    (tmp_path / "record.json").write_text(json.dumps({"titel": "Muons", "year": 2026}))
    done = run("--document", tmp_path / "record.json", f"{PRIVATE}:titel", planted(tmp_path / "data", {"a": "a"}))
    assert "the citation has no title, authors" in done.stderr
    assert "the key 'titel'. Did you mean 'title'?" in done.stderr


def test_a_withdrawn_record_is_not_called_published(site: Site, tmp_path: Path) -> None:
    folder, did, client = planted(tmp_path, {"a": "1"}), f"{SCOPE}:retracted", Client()
    assert run("--publish", "--yes", did, folder).exit_code == 0
    site.atlas.work()
    client.update_opendata_did(scope=SCOPE, name="retracted", state="suspended")
    site.atlas.work()
    withdraw(site.atlas, Did(SCOPE, "retracted"))
    client.update_opendata_did(scope=SCOPE, name="retracted", state="public")
    assert f"nsync did withdraw --undo {did}" in str(run("--publish", "--yes", did, folder).exception)


def test_a_file_that_somebody_attaches_meanwhile_is_not_published(site: Site, tmp_path: Path) -> None:
    def attach(step: str, done: int, total: int) -> None:
        if (step, done) == ("registering", 1):
            site.atlas.add_files(PRIVATE, ["secret"])
            site.atlas.attach(SCOPE, "raced", [(PRIVATE, "secret")])

    with pytest.raises(Exception, match="somebody else has changed the content"):
        NsyncClient().upload_record(RSE, SCOPE, "raced", [planted(tmp_path, {"a": "a"})], publish=True, progress=attach)
    assert not site.atlas.query("SELECT 1 FROM dids_opendata WHERE name = 'raced'")


def test_a_name_that_is_no_text_is_refused(site: Site, tmp_path: Path) -> None:
    odd = planted(tmp_path / "odd", {os.fsdecode(b"caf\xe9"): "a"})
    assert "is not valid UTF-8" in str(run("--record", f"{SCOPE}:new", odd).exception)
    assert "new" not in site.atlas.names(SCOPE)


def test_a_dry_run_shows_each_file_and_changes_nothing(site, tmp_path):
    folder = planted(tmp_path, {**{f"raw/{number}": "" for number in range(120)}, "a.tmp": ""})
    before = everything(site.atlas)
    done = run("--record", "--exclude", "*.tmp", "--dry-run", f"{SCOPE}:dry", folder)
    assert (done.exit_code, everything(site.atlas)) == (0, before)
    assert done.stderr.count("\n  raw/") == 120
    for said in ("shared at once", "no licence", "a.tmp' (excluded)"):
        assert said in done.stderr


def test_a_program_has_the_same_guards(site, tmp_path, caplog):
    arguments = (RSE, PRIVATE, "guarded", [planted(tmp_path, {"job": "harmless", "private/a": "a"})])
    record = NsyncClient().upload_record(*arguments, exclude=[f"{tmp_path}/private", "*.tmp", "old/"])
    (warning,) = record.warnings
    assert (list(record.files), "'old/' leaves nothing out" in warning, warning in caplog.text) == (["job"], True, True)
    planted(tmp_path, {"job": "-----BEGIN PRIVATE KEY-----"})
    with pytest.raises(Exception, match=r"job' \(private key\)"):
        NsyncClient().upload_record(*arguments, publish=True, replace=True)


def test_a_draft_that_is_or_was_below_open_data_loses_no_file(site, tmp_path):
    inner, outer = Did(PRIVATE, "part"), Did(PRIVATE, "whole")
    assert run("--record", inner, planted(tmp_path, {"a": "1"})).exit_code == 0
    publish(site.atlas, outer, [inner], DIDType.CONTAINER)
    command = ("--record", "--replace", inner, planted(tmp_path, {"a": "2"}))
    assert "is or was published" in str(run(*command).exception)
    site.atlas.work()
    change(site.atlas, outer, detach=[inner])
    site.atlas.work()
    assert "is or was published" in str(run(*command).exception)
    server = NsyncClient()._upload_target(RSE, *inner.names, create=False).server
    with pytest.raises(Exception, match="cannot lose files"):
        server.try_record({"length": 1, "detach": [f"{inner}--a"]})


def test_a_program_replaces_no_file_unless_it_says_so(site, tmp_path):
    NsyncClient().upload_record(RSE, PRIVATE, "program", [planted(tmp_path, {"a": "1"})])
    with pytest.raises(Exception, match="With replace=True"):
        NsyncClient().upload_record(RSE, PRIVATE, "program", [planted(tmp_path, {"a": "2"})])
    with pytest.raises(Exception, match="no file to upload"):
        NsyncClient().upload_record(RSE, PRIVATE, "program", [], replace=True)
    assert NsyncClient().upload_record(RSE, PRIVATE, "program", [tmp_path], replace=True).replaced == ("a",)
    assert "program--a" in site.atlas.names(PRIVATE) - site.atlas.children(PRIVATE, "program")


def test_a_record_with_a_taken_name_gets_advice_that_fits(site, tmp_path):
    Client().add_dataset(PRIVATE, "taken--a")
    assert "this version of the record" in str(
        run("--record", f"{PRIVATE}:taken", planted(tmp_path, {"a": "1"})).exception
    )


def test_a_mistyped_record_gets_a_suggestion(site):
    assert "Did you mean 'cited'? To create a new record" in str(run("--publish", f"{SCOPE}:citde").exception)


# ---- guests


def as_guest(method: str, name: str, scope: str = SCOPE, **more: Any) -> str:
    body = {"rse": RSE, "dataset": {"scope": scope, "name": name}, "create": True, "length": 1, "publish": True}
    answer = ask(application().test_client(), guest_token("cms", "atlas"), method, "/nsync/uploads/record", body | more)
    return f"{answer.status_code} {answer.text}"


@pytest.fixture(scope="module")
def first_answer(site: Site) -> str:
    """Lets the guests of cms make records. Provides what they were told before."""
    answer, account = as_guest("POST", "hers"), InternalAccount("guest-cms")  # the first visit makes the account
    with site.atlas.session() as session:
        add_account_attribute(account, "nsync_publish", "True", session=session)
        set_local_account_limit(account, get_rse_id(RSE, session=session), 100, session=session)
    return answer


def test_a_guest_learns_all_that_is_missing_at_once(site: Site, tmp_path: Path, request: Any) -> None:
    request.addfinalizer(lambda: site.log_in(SESSION))
    site.log_in(guest_token("belle2", "atlas"), "guest-belle2")

    def commands(option: str) -> list[str]:
        refusal = run(option, f"{PRIVATE}:theirs", planted(tmp_path, {"a": "a", "b": "b"})).exception
        return [line.partition("ask for: ")[2] for line in refusal.args[0].splitlines()]

    write, publish = (f"nsync grant add belle2 {PRIVATE} {permission}" for permission in ("write", "publish"))
    attribute = f"{set_command('account attribute')} guest-belle2 --key nsync_publish --value True"
    quota = f"{set_command('account limit')} guest-belle2 --rse {RSE} --bytes N"
    assert commands("--publish") == [write, publish, attribute, quota]
    assert commands("--create") == [write, quota]


@pytest.mark.usefixtures("first_answer")
def test_a_guest_gets_no_suggestion_since_names_can_be_private() -> None:
    assert f"no record {SCOPE}:citde. Check the spelling." in as_guest("POST", "citde", create=False)


def test_a_guest_publishes_her_own_upload_if_the_operator_allows_it(
    site: Site, first_answer: str, tmp_path: Path, request: Any
) -> None:
    assert first_answer.startswith("403")
    assert "guest-cms --key nsync_publish --value True" in first_answer
    request.addfinalizer(lambda: site.log_in(SESSION))
    site.log_in(guest_token("cms", "atlas"), "guest-cms")
    assert run("--record", f"{SCOPE}:hers", planted(tmp_path, {"a b": "typo"})).exit_code == 0
    for _ in range(2):
        done = run(
            "--doi", "10.5072/hers", "--replace", "--publish", "--yes", f"{SCOPE}:hers", planted(tmp_path, {"a b": "a"})
        )
        assert done.exit_code == 0, done.exception
    site.log_in(SESSION)
    assert state_of("hers") == ("PUBLIC", False)


@pytest.mark.usefixtures("first_answer")
@pytest.mark.parametrize(("name", "pattern"), [("slipped", "Review"), ("noted", "review")])
def test_a_guest_neither_reads_nor_replaces_a_private_key_of_her_record(
    site: Site, tmp_path: Path, request: Any, name: str, pattern: str
) -> None:
    request.addfinalizer(lambda: site.log_in(SESSION))
    site.log_in(guest_token("cms", "atlas"), "guest-cms")
    assert run("--record", f"{SCOPE}:{name}", planted(tmp_path, {"a": "a"})).exit_code == 0
    with site.atlas.bridge.database.writing() as tx:
        private_values.store(tx.connection, [pattern])
    site.atlas.edit(
        """UPDATE dids_opendata_meta SET meta = meta || '{"review": "SECRET"}' WHERE name = :name""", name=name
    )
    for document in (None, '{"title": "Muons", "review": "hers"}'):
        answer = as_guest("PUT", name, create=False, publish=False, keeps_files=True, document=document)
        assert answer.startswith("200")
        assert "SECRET" not in answer
    stored = site.atlas.query(
        "SELECT meta ->> 'title', meta ->> 'review' FROM dids_opendata_meta WHERE name = :name", name=name
    )
    assert stored == [("Muons", "SECRET")]


@pytest.mark.usefixtures("first_answer")
def test_a_guest_learns_of_withdrawn_files_only_in_her_own_dataset(site: Site, tmp_path: Path, request: Any) -> None:
    request.addfinalizer(lambda: site.log_in(SESSION))
    assert run("--record", f"{SCOPE}:our-slip", planted(tmp_path, {"a": "our secret"})).exit_code == 0
    site.log_in(guest_token("cms", "atlas"), "guest-cms")
    assert run("--record", f"{SCOPE}:her-slip", planted(tmp_path, {"a": "her secret"})).exit_code == 0
    site.atlas.work()
    for name in ("our-slip--a", "her-slip--a"):
        withdraw(site.atlas, Did(SCOPE, name))

    answer = as_guest("POST", "her-slip", publish=False)
    (told,) = json.loads(answer.partition(" ")[2])["withdrawn"]
    assert told["md5"] == md5(b"her secret").hexdigest()
    refused = run("--record", f"{SCOPE}:her-slip", planted(tmp_path, {"copy": "her secret"}))
    assert "copy' (withdrawn file)" in str(refused.exception)


@pytest.mark.usefixtures("first_answer")
@pytest.mark.parametrize("withdrawn", ["record", "file"])
def test_a_guest_publishes_no_copy_of_what_was_withdrawn_from_another_dataset(
    site: Site, tmp_path: Path, request: Any, withdrawn: str
) -> None:
    request.addfinalizer(lambda: site.log_in(SESSION))
    original, draft, new = (Did(SCOPE, f"{kind}-of-{withdrawn}") for kind in ("original", "draft", "new"))
    folder = planted(tmp_path / "copy", {"a": f"in {withdrawn}"})
    assert run("--record", original, folder).exit_code == 0
    site.log_in(guest_token("cms", "atlas"), "guest-cms")
    assert run("--record", draft, folder).exit_code == 0
    site.atlas.work()
    did = original if withdrawn == "record" else Did(SCOPE, f"{original.name}--a")
    taking(site.atlas, did).withdraw("", with_content=True)

    first = Did(SCOPE, f"first-of-{withdrawn}")
    assert run("--publish", "--yes", first, planted(tmp_path / "first", {"a": "harmless"})).exit_code == 0
    ways = [("--record", new, folder), ("--create", new, folder / "a"), ("--publish", "--yes", draft)]
    for arguments in (*ways, ("--publish", "--yes", "--predecessor", first, new, folder)):
        refusal = str(run(*arguments).exception)
        assert "has the bytes of a withdrawn file" in refusal
        assert original.name not in refusal
    assert new.name not in site.atlas.names(SCOPE)
    planted(folder, {"a": "corrected"})
    assert run("--publish", "--replace", "--yes", draft, folder).exit_code == 0


@pytest.mark.usefixtures("first_answer")
@pytest.mark.parametrize("method", ["POST", "PUT"])
def test_a_guest_publishes_nothing_else(site: Site, method: str) -> None:
    atlas, name = site.atlas, f"mixed.{method}"
    grants = [
        Grant("cms", PRIVATE, "", tuple(sorted(VERB_SETS["write"])), None),
        Grant("cms", PRIVATE, "paper", ("publish",), None),
    ]
    atlas.bridge.publish_ops(list(map(encode_grant, grants)), atlas.now_ms)
    atlas.work()
    assert "no grant to publish" in as_guest(method, "new", PRIVATE)
    assert "no grant to publish" in as_guest(method, "paper", PRIVATE, paths={"0123456789abcdef.paper--a_b": "a b"})
    assert "was not made by" in as_guest(method, "d")
    atlas.add_did(SCOPE, name)
    atlas.edit(f"UPDATE dids SET account = 'guest-cms' WHERE name = '{name}'")
    taken = as_guest("POST", name, doi="10.5072/cited")
    assert "another DID has the DOI" in taken
    assert ":cited" not in taken
    atlas.add_files(PRIVATE, [f"paper.{method}"])
    atlas.attach(SCOPE, name, [(PRIVATE, f"paper.{method}")])
    refused = as_guest(method, name)
    assert "private files of others" in refused
    assert "paper" not in refused
    assert not atlas.query(f"SELECT 1 FROM dids_opendata WHERE name IN ('new', 'paper', 'd', '{name}')")


@pytest.mark.usefixtures("first_answer")
def test_a_guest_who_may_not_publish_cannot_reopen_published_data(site: Site) -> None:
    atlas, scope = site.atlas, "atlas.written"
    atlas.add_scope(scope)
    grant = Grant("cms", scope, "", tuple(sorted(VERB_SETS["write"])), None)
    atlas.bridge.publish_ops([encode_grant(grant)], atlas.now_ms)
    for name in ("inner", "draft"):
        atlas.add_did(scope, name)
        atlas.set_open(scope, name, False)
    atlas.add_open_data(scope, "draft")
    publish(atlas, Did(scope, "outer"), [Did(scope, "inner")], DIDType.CONTAINER)
    atlas.work()

    def set_open(name: str, is_open: bool) -> int:
        path, token = f"/dids/{scope}/{name}/status", guest_token("cms", "atlas")
        return ask(application().test_client(), token, "PUT", path, {"open": is_open}).status_code

    assert [set_open(name, True) for name in ("outer", "inner")] == [403, 403]
    atlas.edit("UPDATE dids SET is_open = true WHERE name = 'outer'")  # a curator is at work
    assert set_open("outer", False) == 403
    assert not atlas.query("SELECT 1 FROM dids WHERE name = 'inner' AND is_open")
    assert set_open("draft", True) != 403
