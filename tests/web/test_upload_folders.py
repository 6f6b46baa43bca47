"""Tests `nsync upload` with folders, against Rucio's server and a WebDAV storage."""

from __future__ import annotations

import itertools
import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from rucio.common.exception import DataIdentifierNotFound, InsufficientAccountLimit, InvalidObject
from rucio.core.account_limit import set_local_account_limit
from rucio.core.rse import get_rse_id

from nsync.cli.download import download
from nsync.cli.upload import upload
from nsync.client import NsyncClient
from nsync.client.storage.failures import StorageDown
from nsync.client.upload import requests as upload_requests
from nsync.client.upload import steps as uploading
from nsync.client.upload.files import FileToUpload, UploadRefused
from nsync.client.upload.protocols import ByWebDav
from tests.support.databases.instances import ROOT
from tests.support.web.recording_storage import STRICT
from tests.support.web.socks_proxy import socks_proxy, use_only
from tests.support.web.storage_site import SCOPE, SESSION, Patch, Site, running

pytestmark = [pytest.mark.filterwarnings("ignore:Unverified HTTPS request")]

TREE = {"README": b"text", ".gitkeep": b"", "a/b/c/d/e/x.root": b"deep", "a/x.root": b"same name", "b/meta": b"m"}


@pytest.fixture(scope="module")
def site(template_database: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Patch.context() as patch, running(template_database, tmp_path_factory.mktemp("folders"), patch) as made:
        made.log_in(SESSION)
        made.add_rse(STRICT, made.dav.protocol(STRICT))
        with made.atlas.session() as session:
            set_local_account_limit(ROOT, get_rse_id(STRICT, session=session), 10**6, session=session)
        made.atlas.edit("DELETE FROM account_attr_map WHERE key = 'admin'")  # an admin has no quota
        yield made


def planted(folder: Path) -> Path:
    for name, content in TREE.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return folder


@pytest.mark.long
def test_a_download_gives_the_same_tree_back(site: Site, tmp_path: Path, monkeypatch: Patch) -> None:
    monkeypatch.setattr(upload_requests, "FILES_MAX", 2)
    (planted(tmp_path / "run1") / "empty").mkdir()
    command = ["--rse", STRICT, "--create", "--skip", f"{SCOPE}:tree", f"{tmp_path}/run1/"]
    done = CliRunner().invoke(upload, [*command, "--json"], catch_exceptions=False)
    skipped = [{"path": f"{tmp_path}/run1/empty", "kind": "empty folder"}]
    assert json.loads(done.stdout) == {"dataset": f"{SCOPE}:tree", "rse": STRICT, "files": 5, "skipped": skipped}
    assert "run1/empty' (empty folder)" in done.stderr
    assert CliRunner().invoke(upload, command).stdout == f"in {SCOPE}:tree now: run1/ (5 files)\n"
    assert CliRunner().invoke(download, [f"{SCOPE}:tree", "--dir", str(tmp_path / "back")]).exit_code == 0
    back = tmp_path / "back/tree/run1"
    assert {str(one.relative_to(back)): one.read_bytes() for one in back.rglob("*") if one.is_file()} == TREE


@pytest.mark.long
def test_it_goes_on_where_it_was_stopped(site: Site, tmp_path: Path) -> None:
    def stop(step: str, done: int, total: int) -> None:
        if step == "registering":
            raise KeyboardInterrupt

    folder = planted(tmp_path / "run2")
    with pytest.raises(KeyboardInterrupt):
        NsyncClient().upload(STRICT, SCOPE, "stopped", [folder], create=True, progress=stop)
    assert not {"stopped", "run2/README"} & site.atlas.names(SCOPE)
    (folder / "README").write_bytes(b"TEXT")
    site.dav.requests.clear()
    NsyncClient().upload(STRICT, SCOPE, "stopped", [folder], create=True)
    assert [path for method, path, _ in site.dav.requests if method == "PUT"] == [
        f"/{STRICT}/{SCOPE}/run2/README~rucio.upload"
    ]
    assert site.atlas.children(SCOPE, "stopped") == {f"run2/{name}" for name in TREE}
    assert (site.dav.directory / STRICT / SCOPE / "run2/README").read_bytes() == b"TEXT"


def test_a_long_upload_keeps_its_names(site: Site, tmp_path: Path, monkeypatch: Patch) -> None:
    def end_reservations(step: str, done: int, total: int) -> None:
        if (step, done) == ("reserving", 1):
            site.atlas.edit("DELETE FROM nsync_upload")

    (tmp_path / "slow").write_text("slow")
    monkeypatch.setattr(upload_requests, "RENEW_S", -1)
    NsyncClient().upload(STRICT, SCOPE, "d", [tmp_path / "slow"], progress=end_reservations)
    assert "slow" in site.atlas.children(SCOPE, "d")


def test_a_file_that_changes_meanwhile_is_not_registered(site: Site, tmp_path: Path) -> None:
    def write(step: str, done: int, total: int) -> None:
        if step == "reserving":
            (tmp_path / "growing").write_text("two")

    (tmp_path / "growing").write_text("one")
    with pytest.raises(UploadRefused, match="has changed during the upload"):
        NsyncClient().upload(STRICT, SCOPE, "d", [tmp_path / "growing"], progress=write)
    assert "growing" not in site.atlas.names(SCOPE)


def test_small_files_go_together_and_in_fewer_threads_if_the_storage_refuses(
    site: Site, tmp_path: Path, monkeypatch: Patch, caplog: pytest.LogCaptureFixture
) -> None:
    parts = uploading.AT_ONCE + 1
    count, all_there = parts * uploading.SMALL_PART_MIN, threading.Barrier(parts, timeout=60)
    turns, stock = itertools.count(), ByWebDav.exists

    def crowded(*arguments: Any, **options: Any) -> Any:
        if next(turns) < parts and all_there.wait() > 0:
            raise StorageDown("too many connections")
        return stock(*arguments, **options)

    monkeypatch.setattr(ByWebDav, "exists", crowded)
    for number in range(count):
        (tmp_path / f"small{number}").write_text("small")
    stored: list[int] = []
    NsyncClient().upload(STRICT, SCOPE, "small", list(tmp_path.iterdir()), stored.append, create=True)
    assert len(list((site.dav.directory / STRICT / SCOPE).glob("small*"))) == sum(stored) == count
    assert not [record for record in caplog.records if record.levelname == "WARNING" and "nsync" in record.name]


def test_uploads_and_downloads_use_one_proxy_or_say_that_they_cannot(
    site: Site, monkeypatch: Patch, caplog: pytest.LogCaptureFixture
) -> None:
    site.add_rse("ROOT", site.xrootd.protocol("ROOT"))
    with site.atlas.session() as session:
        set_local_account_limit(ROOT, get_rse_id("ROOT", session=session), 100, session=session)
    with socks_proxy() as proxy:
        use_only(monkeypatch, f"socks5h://{proxy.address}")
        for transfer in (lambda: site.upload(STRICT, "by.proxy"), lambda: site.download("by.proxy")):
            proxy.connections.clear()
            transfer()
            ports = {port for port, _ in proxy.connections}
            assert site.dav.port in ports
            assert len(ports) == 2, "the storage and the server"
        site.upload("ROOT", "direct")
        assert "root:// cannot use the proxy of ALL_PROXY" in caplog.text
        done = CliRunner().invoke(download, [f"{SCOPE}:direct", "--dir", str(site.directory / "back")])
        assert done.exit_code == 0
        assert done.stderr.count("root:// cannot use the proxy of ALL_PROXY") == 1


def test_a_record_is_refused_where_no_document_can_keep_its_true_names(site: Site, tmp_path: Path) -> None:
    done = CliRunner().invoke(upload, ["--rse", STRICT, "--record", f"{SCOPE}:record", str(planted(tmp_path))])
    assert "only a Rucio on PostgreSQL has documents" in str(done.exception)
    assert "record" not in site.atlas.names(SCOPE)


@pytest.mark.parametrize(
    ("dataset", "name", "size", "error", "said"),
    [
        ("none", "z", 1, DataIdentifierNotFound, "add --create"),
        ("d", "z (copy)", 1, InvalidObject, r"does not allow the name 'run3/z \(copy\)'"),
        ("d", "z\udcff", 1, InvalidObject, "does not allow the name 'run3/z"),
        ("d", "z", 10**6 - 10, InsufficientAccountLimit, "insufficient quota"),
    ],
    ids=["dataset", "name", "encoding", "quota"],
)
def test_no_file_is_read_for_an_upload_that_is_refused(
    site: Site, tmp_path: Path, monkeypatch: Patch, dataset: str, name: str, size: int, error: Any, said: str
) -> None:
    monkeypatch.setattr(upload_requests, "FILES_MAX", 5)
    monkeypatch.setattr(FileToUpload, "checksums", lambda self: pytest.fail("a file was read"))
    (planted(tmp_path / "run3") / name).write_bytes(bytes(size))
    with pytest.raises(error, match=said):
        NsyncClient().upload(STRICT, SCOPE, dataset, [tmp_path / "run3"])
