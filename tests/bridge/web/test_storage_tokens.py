"""Tests which credentials a storage gets from nsync's uploads and downloads.

Rucio's server, its download client and its protocol classes are the real ones. The storages note
what they get (tests.support.web.recording_storage).
"""

from __future__ import annotations

import io
import os
import warnings
import zipfile
import zlib
from collections.abc import Iterator
from configparser import ConfigParser
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from dogpile.cache import make_region
from rucio.client import Client, downloadclient
from rucio.common.config import get_config
from rucio.common.types import InternalAccount, InternalScope
from rucio.common.utils import wlcg_token_discovery
from rucio.core import did as core_did
from rucio.core import replica
from rucio.core.account_limit import set_local_account_limit
from rucio.core.rse import add_protocol, add_rse, add_rse_attribute, get_rse_id
from rucio.db.sqla import models
from rucio.rse import rsemanager

from nsync.cli.user.download import download
from nsync.cli.user.login import log_in
from nsync.cli.user.upload import upload
from nsync.rucio_bridge.tables.rse_names import ORIGIN
from nsync.web import guests, tokens
from nsync.web import login as web_login
from nsync.web.storage import token_forms
from tests.support.databases.instances import ROOT, Instance
from tests.support.fixed_keys import CHARTER, GRANTS
from tests.support.programs.identity_provider import Provider
from tests.support.web.guest_server import guest_token, listening, serving
from tests.support.web.recording_storage import WebDav, XRootD, webdav

Patch = pytest.MonkeyPatch

SCOPE = "atlas.shared"
SESSION, OIDC = "root-ddmlab-unknown-0123456789abcdef", Provider("http://127.0.0.1").token()
"""Two tokens of root at atlas: one of Rucio's own, and one of an identity provider."""
X509 = {("gsi", "")}


class Site:
    """Holds atlas with a running server, two storages, and the configuration of one user."""

    def __init__(self, atlas: Instance, dav: WebDav, directory: Path, patch: Patch) -> None:
        self.atlas, self.dav, self.directory, self.patch = atlas, dav, directory, patch
        self.xrootd = XRootD(directory / "xrootd")
        patch.setenv("PATH", self.xrootd.path)
        patch.setenv("X509_USER_PROXY", str(dav.proxy))
        for name in ("BEARER_TOKEN", "BEARER_TOKEN_FILE", "RUCIO_ACCOUNT"):
            patch.delenv(name, raising=False)

    def configure(self, **options: str) -> None:
        for name, value in options.items():
            self.patch.setitem(get_config()["client"], name, value)

    def log_in(self, token: str, account: str = "root") -> None:
        """Gives the user a token. One of an identity provider is in her environment."""
        file = self.directory / "token"
        self.configure(account=account, auth_token_file_path=str(file))
        self.configure(auth_type="oidc" if token == OIDC else "userpass")
        file.write_text("stale" if token == OIDC else token)
        self.patch.setenv("BEARER_TOKEN", token if token == OIDC else "")

    def add_rse(self, name: str, protocol: dict[str, Any], origin: str = "") -> None:
        with self.atlas.session() as session:
            id_ = add_rse(name, session=session)
            add_rse_attribute(id_, "lfn2pfn_algorithm", "identity", session=session)
            add_protocol(id_, protocol, session=session)
            if origin:
                add_rse_attribute(id_, ORIGIN, origin, session=session)

    def store(self, rse: str, name: str, content: bytes, is_lost: bool = False) -> None:
        """Registers a replica, and puts its bytes on both storages."""
        with self.atlas.session() as session:
            replica.add_replicas(get_rse_id(rse, session=session), [described(name, content)], ROOT, session=session)
        for storage in () if is_lost else (self.dav, self.xrootd):
            (storage.directory / rse / SCOPE).mkdir(parents=True, exist_ok=True)
            (storage.directory / rse / SCOPE / name).write_bytes(content)

    def upload(self, rse: str, name: str) -> None:
        (self.directory / name).write_text(name)
        done = CliRunner().invoke(upload, ["--rse", rse, f"{SCOPE}:d", str(self.directory / name)])
        assert name in self.atlas.children(SCOPE, "d"), (done.output, done.exception)

    def download(self, *names: str) -> dict[str, bytes]:
        """Runs `nsync download`, and returns the files that it has stored."""
        target = self.directory / "fetched"
        done = CliRunner().invoke(download, [*(f"{SCOPE}:{name}" for name in names), "--dir", str(target), "--json"])
        assert done.exit_code == 0, (done.output, done.exception)
        return {path.name: path.read_bytes() for path in target.rglob("*") if path.is_file()}


def described(name: str, content: bytes) -> dict[str, Any]:
    return {
        "scope": InternalScope(SCOPE),
        "name": name,
        "bytes": len(content),
        "adler32": f"{zlib.adler32(content):08x}",
    }


@contextmanager
def running(template: Path, directory: Path, patch: Patch) -> Iterator[Site]:
    warnings.filterwarnings("ignore", "Unverified HTTPS request")  # the habit of Rucio's WebDAV protocol
    (directory := directory / "site").mkdir()
    atlas = Instance(template, directory, "atlas", [SCOPE], durable=False)
    atlas.add_scope(SCOPE)
    atlas.add_did(SCOPE, "d")
    atlas.bridge.publish_ops(GRANTS[:1], atlas.now_ms)  # to cms
    atlas.work()
    with atlas.session() as session:
        for token in (SESSION, OIDC):  # as Rucio stores them after a login
            session.add(models.Token(token=token, account=ROOT, expired_at=datetime.now() + timedelta(days=2)))
    patch.setattr(rsemanager, "RSE_REGION", make_region().configure("dogpile.cache.memory"))  # as a client has it
    with ExitStack() as stack:
        stack.callback(atlas.close)
        stack.enter_context(serving(atlas))
        url = stack.enter_context(listening())
        site = Site(atlas, stack.enter_context(webdav(directory / "dav")), directory, patch)
        site.configure(rucio_host=url, auth_host=url)
        yield site


def test_an_upload_gives_storage_only_a_token_of_an_identity_provider(
    template_database: Path, tmp_path: Path, monkeypatch: Patch
) -> None:
    """A guest's token is a JWT here, as it is towards a server of release 0.2.0."""
    users = {
        "OWN": (SESSION, "root", ""),
        "GUEST": (guest_token("cms", "atlas"), "guest-cms", ""),
        "OIDC": (OIDC, "root", OIDC),
    }
    with running(template_database, tmp_path, monkeypatch) as site:
        for name, (token, account, handed) in users.items():
            site.log_in(token, account)
            Client().whoami()  # a guest's first request makes her account
            for rse, storage in ((f"{name}_DAV", site.dav), (f"{name}_ROOT", site.xrootd)):
                site.add_rse(rse, storage.protocol(rse))
                with site.atlas.session() as session:
                    id_ = get_rse_id(rse, session=session)
                    set_local_account_limit(InternalAccount(account), id_, 1000, session=session)
                site.upload(rse, rse.lower())
            assert site.dav.tokens(f"{name}_DAV") == {handed}
            assert site.xrootd.logins(f"{name}_ROOT") == ({("ztn", handed)} if handed else X509)


def test_a_home_token_reaches_only_the_storage_of_its_organisation(
    template_database: Path, tmp_path: Path, monkeypatch: Patch
) -> None:
    """One file is lost at home, so its download goes on at another instance. One is in a foreign
    archive."""
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        archive.writestr("inner", b"inner")
    with running(template_database, tmp_path, monkeypatch) as site:
        for rse, origin in {"HOME": "", "SISTER": "atlas-tier1", "CMS_DAV": "cms", "LEFT": "lhcb"}.items():
            site.add_rse(rse, site.dav.protocol(rse), origin)
            site.store(rse, rse, rse.encode())
        site.add_rse("CMS_ROOT", site.xrootd.protocol("CMS_ROOT"), "cms")
        site.store("HOME", "both", b"both", is_lost=True)
        site.store("CMS_ROOT", "both", b"both")
        site.store("CMS_DAV", "all.zip", packed.getvalue())
        with site.atlas.session() as session:
            core_did.attach_dids(InternalScope(SCOPE), "all.zip", [described("inner", b"inner")], ROOT, session=session)
        site.log_in(OIDC)
        names = ("HOME", "SISTER", "CMS_DAV", "LEFT", "both", "inner")
        assert site.download(*names) == {name: name.encode() for name in names}
        assert ("GET", f"/HOME/{SCOPE}/both", f"Bearer {OIDC}") in site.dav.requests
        assert site.dav.tokens("HOME") == site.dav.tokens("SISTER") == {OIDC}
        assert site.dav.tokens("CMS_DAV") == site.dav.tokens("LEFT") == {""}
        assert site.xrootd.logins("CMS_ROOT") == X509
        assert os.environ["BEARER_TOKEN"] == OIDC and Client().whoami()["account"] == "root"


def test_a_user_without_a_proxy_reads_foreign_storage_anonymously(
    template_database: Path, tmp_path: Path, monkeypatch: Patch
) -> None:
    """With a preferred implementation, Rucio also connects before it downloads."""
    if Path(f"/tmp/x509up_u{os.geteuid()}").exists():
        pytest.skip("this user has a proxy, which Rucio would find")
    with running(template_database, tmp_path, monkeypatch) as site:
        protocol = site.dav.protocol("CMS_DAV")
        protocol["domains"]["wan"]["read"] = 1  # Rucio's client takes 0 for "off" when it prefers
        site.add_rse("CMS_DAV", protocol, "cms")
        site.store("CMS_DAV", "f", b"f")
        site.log_in(OIDC)
        monkeypatch.delenv("X509_USER_PROXY")
        monkeypatch.setattr(
            downloadclient, "config_get", lambda *option: {("download", "preferred_impl"): "webdav"}[option]
        )
        assert site.download("f") == {"f": b"f"}
        assert [(method, said) for method, _, said in site.dav.requests] == [("HEAD", ""), ("HEAD", ""), ("GET", "")]


def test_a_download_gives_no_storage_the_token_of_a_guest(
    template_database: Path, tmp_path: Path, monkeypatch: Patch
) -> None:
    with running(template_database, tmp_path, monkeypatch) as site:
        site.add_rse("LENT", site.dav.protocol("LENT"))
        with site.atlas.session() as session:
            add_rse_attribute(get_rse_id("LENT", session=session), "OpenData", True, session=session)
        site.store("LENT", "f", b"f")
        site.atlas.work()
        site.log_in(guest_token("cms", "atlas"), "guest-cms")
        assert site.download("f") == {"f": b"f"} and site.dav.tokens("LENT") == {""}


def test_after_a_login_no_library_discovers_a_token(
    template_database: Path, tmp_path: Path, monkeypatch: Patch
) -> None:
    """Rucio's client must then use the token in its own file, and not the one for home. The one
    server also answers for cms which tokens it reads."""

    def with_addresses(connection: Any) -> Any:
        here, url = guests.host(connection), get_config()["client"]["rucio_host"]
        members = [
            replace(one, instances=tuple(replace(its, rucio=url) for its in one.instances))
            for one in here.charter.organisations
        ]
        return here._replace(charter=replace(here.charter, organisations=tuple(members)))

    with running(template_database, tmp_path, monkeypatch) as site:
        monkeypatch.setattr(web_login, "host", with_addresses)
        (tmp_path / f"bt_u{os.geteuid()}").write_text(OIDC)
        for name in ("XDG_RUNTIME_DIR", "XDG_CONFIG_HOME"):
            monkeypatch.setenv(name, str(tmp_path))
        site.log_in(OIDC)
        for name, value in log_in("cms").items():
            monkeypatch.setenv(name, value or "")
        written = ConfigParser(interpolation=None)
        written.read(os.environ["RUCIO_CONFIG"])
        site.configure(**written["client"])
        token = Client().auth_token
        assert wlcg_token_discovery() is None and downloadclient.DownloadClient().auth_token is None
        assert tokens.check(CHARTER, CHARTER.by_name("cms"), token).name == "root@atlas"


def test_a_token_is_opaque_if_the_host_last_said_that_it_reads_it(
    template_database: Path, tmp_path: Path, monkeypatch: Patch
) -> None:
    """Rucio's /ping answers without the header, as a server of 0.2.0 does."""
    with running(template_database, tmp_path, monkeypatch):
        present = get_config()["client"]["rucio_host"]
        released, broken = f"{present}/ping?for=", f"{present}/broken"
        told = [
            token_forms.why_jwt(replace(CHARTER.by_name("cms"), rucio=url))
            for url in (broken, present, broken, released, broken)
        ]
    assert "cannot ask cms which tokens it reads (HTTP 404" in str(told[0])
    assert told[1:] == [None, None, *["cms runs nsync 0.2.0; ask its operator to update"] * 2]
