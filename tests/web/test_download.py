"""Tests `nsync download` with a real Rucio, for a user with an account and for a reader."""

from __future__ import annotations

import hashlib
import io
import json
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

import pytest
from requests.utils import DEFAULT_CA_BUNDLE_PATH
from rucio.common.config import get_config
from rucio.common.exception import MissingDependency
from rucio.common.types import InternalScope
from rucio.core import did as core_did
from rucio.core import opendata, replica
from rucio.core.rse import add_rse_attribute, get_rse_id, update_rse
from rucio.db.sqla.constants import DIDType, OpenDataDIDState
from rucio.rse import rsemanager

from nsync.client.download import account
from nsync.client.download.account import TraceSender
from nsync.common import net
from tests.support import cli
from tests.support.databases.instances import ROOT
from tests.support.web.recording_storage import protocol
from tests.support.web.storage_site import SCOPE, SESSION, Site, described, running

DOI, OTHER = "10.5072/OPENDATA.LHCb.E7EJ", "atlas.other"
DATASETS = {
    "whole": ["a.root", "b.root"],
    "partly": ["good", "bad", "tape"],
    "nested": ["MC/a.root", "Data/a.root", "a.root"],
    "empty": [],
    "gone": ["old"],
}
BOTH = pytest.mark.parametrize("who", ["account", "reader"])


@pytest.fixture(scope="module")
def site(template_database: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with pytest.MonkeyPatch.context() as patch, running(template_database, tmp_path_factory.mktemp("d"), patch) as made:
        _fill(made)
        made.log_in(SESSION)
        yield made


def _fill(site: Site) -> None:
    atlas = site.atlas
    atlas.add_scope(OTHER)
    for rse in ("DAV", "TAPE"):
        site.add_rse(rse, site.dav.protocol(rse))
        with atlas.session() as session:
            add_rse_attribute(get_rse_id(rse, session=session), "OpenData", True, session=session)
    with atlas.session() as session:
        update_rse(get_rse_id("TAPE", session=session), {"rse_type": "TAPE"}, session=session)
        foreign = {**described("a.root", b"other"), "scope": InternalScope(OTHER)}
        replica.add_replicas(get_rse_id("DAV", session=session), [foreign], ROOT, session=session)
    (site.dav.directory / "DAV" / OTHER).mkdir()
    (site.dav.directory / "DAV" / OTHER / "a.root").write_bytes(b"other")
    for name in {name for names in DATASETS.values() for name in names}:
        site.store("TAPE" if name == "tape" else "DAV", name, name.encode())
    for number, (dataset, names) in enumerate(DATASETS.items(), 6004):
        atlas.add_did(SCOPE, dataset)
        if names:
            atlas.attach(
                SCOPE, dataset, [(SCOPE, name) for name in names] + [(OTHER, "a.root")] * (dataset == "nested")
            )
        atlas.set_open(SCOPE, dataset, False)
        atlas.add_open_data(SCOPE, dataset)
        atlas.set_open_data(
            SCOPE, dataset, OpenDataDIDState.PUBLIC, DOI if dataset == "whole" else f"10.5072/{dataset}"
        )
        with atlas.session() as session:
            opendata.update_opendata_did(scope=InternalScope(SCOPE), name=dataset, record_id=number, session=session)
    atlas.add_did(SCOPE, "all", DIDType.CONTAINER)
    atlas.attach(SCOPE, "all", [(SCOPE, "whole"), (SCOPE, "gone")])
    atlas.work()
    atlas.set_open_data(SCOPE, "gone", OpenDataDIDState.SUSPENDED)
    atlas.edit("UPDATE replicas SET state = 'D' WHERE name = 'bad'")
    atlas.work()


@pytest.fixture(autouse=True)
def _in_a_folder(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))


def download(who: str, *words: str) -> CompletedProcess[str]:
    """Runs the command. What the server in this process prints is left out."""
    done = cli.run("download", *words, *["--from", get_config()["client"]["rucio_host"]] * (who == "reader"))
    done.stdout = "".join(line for line in done.stdout.splitlines(keepends=True) if "GeoLite2" not in line)
    return done


def here() -> dict[str, str]:
    return {str(path): path.read_text() for path in Path().rglob("*") if path.is_file()}


@BOTH
def test_files_without_a_readable_replica_are_named(who: str) -> None:
    for option in ((), ("--verify",), ("--dry-run",)):
        done = download(who, f"{SCOPE}:partly", *option)
        lines = {line.split()[0]: line for line in done.stdout.splitlines()}
        assert done.returncode == 1, done.stderr
        assert "2 missing" in done.stderr, done.stderr
        assert "only on tape" in lines[f"{SCOPE}:tape"]
        assert "are damaged" in lines[f"{SCOPE}:bad"]
    assert here() == {"partly/good": "good"}


def test_folders_are_kept_and_scopes_are_apart() -> None:
    assert download("account", f"{SCOPE}:nested").returncode == 0
    in_folders = {f"nested/{name}": name for name in ("MC/a.root", "Data/a.root")}
    assert here() == {**in_folders, f"nested/{SCOPE}/a.root": "a.root", f"nested/{OTHER}/a.root": "other"}


@pytest.mark.long
@BOTH
def test_a_record_is_found_as_people_name_it(who: str) -> None:
    forms = [DOI.upper(), DOI.lower(), f"https://doi.org/{DOI}", f"DOI:{DOI}", f"{DOI} "]
    for words in [*(["--doi", one] for one in forms[::2]), *([one] for one in (*forms, "6004", f"{SCOPE}:who*"))]:
        done = download(who, *words, "--dry-run")
        assert (done.returncode, done.stdout) == (0, f"{SCOPE}:a.root  6  DAV\n{SCOPE}:b.root  6  DAV\n"), words
    assert download(who, DOI, "--filter-name", "a.root,b.root").returncode == 0
    assert here() == {"whole/a.root": "a.root", "whole/b.root": "b.root"}


@pytest.mark.parametrize("words", [["--doi", "10.5072/gone"], [f"{SCOPE}:all"], [f"{SCOPE}:old"]], ids=str)
def test_suspended_data_need_the_flag(words: list[str]) -> None:
    done = download("account", *words)
    assert done.returncode == 1
    assert "SUSPENDED" in done.stderr
    assert "--allow-suspended" in done.stderr
    assert download("reader", *words, "--allow-suspended").returncode == 1
    assert here() == {}
    done = download("account", *words, "--allow-suspended")
    assert done.returncode == 0
    assert f"{SCOPE}:old  DONE  SUSPENDED" in done.stdout
    assert "old" in here().values()


@BOTH
def test_each_empty_or_wrong_request_gets_its_cause(who: str) -> None:
    whole = f"{SCOPE}:whole"
    causes = {
        (f"{SCOPE}:typo", "--dry-run"): f"{SCOPE}:typo",
        (whole, f"{SCOPE}:typo"): f"{SCOPE}:typo",
        (whole, "--filter-name", "*.ROOT"): "passes the filter; it has names like 'a.root', 'b.root'",
        (whole, "--filter-regexp", "^x", "--verify"): "passes the filter",
        (whole, "--filter-regexp", "("): "is not a regular expression",
        (whole, "--dir", "/dev/null/x"): "cannot be made",
        (f"{SCOPE}:x*",): f"matches {SCOPE}:x*",
        (f"{SCOPE}:empty",): "has no files",
        ("77",): "record id 77",
        ("10.5072/none", "--dry-run"): "DOI 10.5072/none",
        ("whole",): "SCOPE:NAME",
    }
    for words, cause in causes.items():
        done = download(who, *words)
        assert done.returncode, (words, done.stderr)
        assert cause in done.stderr.splitlines()[-1], (words, done.stderr)
        assert not done.stdout, (words, done.stderr)
    assert here() == {}


@pytest.mark.long
def test_rucio_gets_valid_traces(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Rucio's module for traces wants a configuration, so it checks them in another process."""
    sent: list[dict[str, Any]] = []
    monkeypatch.setattr(TraceSender, "_send", lambda self, session, more: sent.extend(more))
    download("account", f"{SCOPE}:partly")
    states = {(one["dataset"], one["filename"], one["clientState"], one.get("remoteSite")) for one in sent}
    assert states == {
        ("partly", "good", "DONE", "DAV"),
        *(("partly", n, "FILE_NOT_FOUND", None) for n in ("bad", "tape")),
    }
    options = dict.fromkeys(("brokers", "topic", "username", "password"), "127.0.0.1")
    config = {"trace": {**options, "port": "1", "tracedir": str(tmp_path)}}
    code = (
        f"from rucio.common.config import get_config; import rucio.core.monitor; get_config().read_dict({config!r})\n"
        f"from rucio.core.trace import validate_schema; list(map(validate_schema, {list(map(json.dumps, sent))!r}))"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_traces_that_are_lost_are_told(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TraceSender, "_send", _to(f"https://127.0.0.1:{site.dav.port}/traces/"))
    done = download("account", f"{SCOPE}:whole")
    assert done.returncode == 0
    assert done.stderr.count("Rucio gets no more traces") == 1


def _to(url: str, send: Any = TraceSender._send) -> Any:
    def changed(self: TraceSender, *arguments: Any) -> None:
        self._url = url
        send(self, *arguments)

    return changed


def test_what_only_rucios_protocols_read_is_fetched(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """The second RSE needs a library that only the server has."""

    def create_protocol(*arguments: Any, **options: Any) -> Any:
        if "gsiftp" in arguments:  # the server names its arguments
            raise MissingDependency("gfal2")
        return original(*arguments, **options)

    original = rsemanager.create_protocol
    monkeypatch.setattr(rsemanager, "create_protocol", create_protocol)
    site.add_rse("POSIX", protocol("file", 0, f"{site.dav.directory}/POSIX/", "posix"))
    site.add_rse("GRID", protocol("gsiftp", 2811, "/GRID/", "mock"))
    site.store("POSIX", "local", b"local")
    site.store("GRID", "far", b"far")
    done = download("account", f"{SCOPE}:local", f"{SCOPE}:far")
    assert done.returncode == 1, done.stdout
    assert here() == {f"{SCOPE}/local": "local"}, done.stdout
    assert "its protocol is gsiftp, which Rucio's client cannot use here" in done.stdout
    assert [path.name for path in Path().iterdir()] == [SCOPE]


def test_an_archive_is_fetched_once_for_its_files(site: Site) -> None:
    packed, names = io.BytesIO(), ("in/1", "in/2", "in/lost")
    with zipfile.ZipFile(packed, "w") as archive:
        for name in (*names[:2], "../outside"):
            archive.writestr(name, name)
    site.store("DAV", "all.zip", packed.getvalue())
    with site.atlas.session() as session:
        inner = [described(name, name.encode()) for name in names]
        core_did.attach_dids(InternalScope(SCOPE), "all.zip", inner, ROOT, session=session)
    done = download("account", f"{SCOPE}:in/*")
    assert done.returncode == 1
    assert "in/lost  FAILED  DAV: the file cannot be extracted from the archive" in done.stdout
    assert here() == {f"{SCOPE}/{name}": name for name in names[:2]}
    assert sum(path.endswith("all.zip") for _, path, _ in site.dav.requests) == 1


def test_archives_make_room_and_a_wrong_file_in_one_is_dropped(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(account, "ARCHIVES_MAX", 1)
    for name, content in (("first", "right"), ("second", "right"), ("third", "wrong")):
        with zipfile.ZipFile(packed := io.BytesIO(), "w") as archive:
            archive.writestr(f"each/{name}", content)
        site.store("DAV", f"{name}.zip", packed.getvalue())
        with site.atlas.session() as session:
            core_did.attach_dids(
                InternalScope(SCOPE), f"{name}.zip", [described(f"each/{name}", b"right")], ROOT, session=session
            )
    done = download("account", f"{SCOPE}:each/*")
    assert done.returncode == 1
    assert "each/third  FAILED" in done.stdout
    assert here() == {f"{SCOPE}/each/first": "right", f"{SCOPE}/each/second": "right"}


def test_named_authorities_are_not_bypassed_by_rucios_protocol(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(net.STORAGE_CA, DEFAULT_CA_BUNDLE_PATH)
    before = len(site.dav.requests)
    done = download("account", f"{SCOPE}:a.root")
    assert done.returncode == 1
    assert "cannot be verified" in done.stdout
    assert len(site.dav.requests) == before


def test_an_account_compares_the_md5_also_of_a_file_without_a_replica(site: Site) -> None:
    site.store("DAV", "forged", b"cbc")  # it has the adler32 of b"bdb"
    assert download("account", f"{SCOPE}:forged").returncode == 0
    site.atlas.edit(f"UPDATE dids SET md5 = '{hashlib.md5(b'bdb').hexdigest()}' WHERE name = 'forged'")
    fetched = download("account", f"{SCOPE}:forged")
    site.atlas.edit("UPDATE replicas SET state = 'U' WHERE name = 'forged'")
    for done in (fetched, download("account", f"{SCOPE}:forged", "--verify")):
        assert done.returncode == 1
        assert "its md5 is" in done.stdout
