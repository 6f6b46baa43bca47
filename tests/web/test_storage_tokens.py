"""Tests which credentials a storage gets from nsync's uploads and downloads.

Rucio's server, its download client and its protocol classes are the real ones. The storages note
what they get (tests.support.web.recording_storage).
"""

from __future__ import annotations

import io
import os
import zipfile
from configparser import ConfigParser
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from rucio.client import Client, downloadclient
from rucio.common.config import get_config
from rucio.common.types import InternalAccount, InternalScope
from rucio.common.utils import wlcg_token_discovery
from rucio.core import did as core_did
from rucio.core.account_limit import set_local_account_limit
from rucio.core.rse import add_rse_attribute, get_rse_id

from nsync.cli.login import log_in
from nsync.client.download import account as account_sources
from nsync.web.auth import accounts, tokens
from nsync.web.guests import login as web_login
from tests.support.databases.instances import ROOT
from tests.support.fixed_keys import CHARTER
from tests.support.web.guest_server import guest_token
from tests.support.web.storage_site import OIDC, SCOPE, SESSION, Patch, described, running

X509 = {("gsi", "")}


def test_an_upload_gives_storage_only_a_token_of_an_identity_provider(
    template_database: Path, tmp_path: Path, monkeypatch: Patch
) -> None:
    """A guest's token is a JWT here, which looks like one of an identity provider."""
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
        assert os.environ["BEARER_TOKEN"] == OIDC
        assert Client().whoami()["account"] == "root"


def test_a_user_without_a_proxy_reads_foreign_storage_anonymously(
    template_database: Path, tmp_path: Path, monkeypatch: Patch
) -> None:
    """With a preferred implementation, it is Rucio's protocol that reads."""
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
            account_sources, "config_get", lambda *option, **_: {("download", "preferred_impl"): "webdav"}[option]
        )
        assert site.download("f") == {"f": b"f"}
        assert [(method, said) for method, _, said in site.dav.requests] == [("HEAD", ""), ("GET", "")]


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
        assert site.download("f") == {"f": b"f"}
        assert site.dav.tokens("LENT") == {""}


def test_after_a_login_no_library_discovers_a_token(
    template_database: Path, tmp_path: Path, monkeypatch: Patch
) -> None:
    """Rucio's client must then use the token in its own file, and not the one for home. The one
    server also answers for cms which tokens it reads."""

    def with_addresses(connection: Any) -> Any:
        here, url = accounts.host(connection), get_config()["client"]["rucio_host"]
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
        assert wlcg_token_discovery() is None
        assert downloadclient.DownloadClient().auth_token is None
        assert tokens.check(CHARTER, CHARTER.by_name("cms"), token).name == "root@atlas"
