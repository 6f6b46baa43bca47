"""Tests that Rucio's own client sends no token to storage that the site does not vouch for (R9.6).

The server, the client and its protocols are Rucio's. The storages note what they get.
"""

from __future__ import annotations

import io
import json
import re
import socket
import sys
import zipfile

import pytest
from rucio.client import Client
from rucio.client.downloadclient import DownloadClient
from rucio.common.exception import NoFilesDownloaded, NotAllFilesDownloaded
from rucio.common.types import InternalScope
from rucio.core import did as core_did
from rucio.core.rse import add_protocol, get_rse_id
from rucio.rse import get_rse_client, rsemanager

from nsync.client.client import NsyncClient
from nsync.client.reader.own_server import OwnServer
from tests.support.bridge import storage
from tests.support.databases.instances import ROOT
from tests.support.web.guest_server import guest_token
from tests.support.web.recording_storage import webdav
from tests.support.web.storage_site import OIDC, SCOPE, SESSION, described, running

FOREIGN = ("DAV", "GFAL", "BOTH", "XROOTD")


@pytest.fixture
def site(template_database, tmp_path, monkeypatch):
    """Has one file at each RSE, with the name of the RSE. BOTH prefers XRootD to WebDAV."""
    with running(template_database, tmp_path, monkeypatch) as site:
        site.add_rse("OWN", site.dav.protocol("OWN"))
        site.add_rse("IMPORTED", site.dav.protocol("IMPORTED"))
        storage.set_attribute(site.atlas, "nsync_source", "import records", "IMPORTED")
        site.add_rse("DAV", site.dav.protocol("DAV"), "cms")
        gfal = {"scheme": "davs", "impl": "rucio.rse.protocols.gfal.Default"}
        site.add_rse("GFAL", {**site.dav.protocol("GFAL"), **gfal}, "cms")
        site.add_rse("XROOTD", site.xrootd.protocol("XROOTD"), "cms")
        add_rse_with(site, "BOTH", site.xrootd.protocol("BOTH"), site.dav.protocol("BOTH"), "cms")
        for rse in ("OWN", "IMPORTED", *FOREIGN):
            site.store(rse, rse, rse.encode())
        site.log_in(OIDC)
        from_database = getattr(rsemanager, "__request_rse_info")

        def settings(rse, rse_id, **options):
            """The client asks its server by name, as it does in a process of its own."""
            return from_database(rse, rse_id=rse_id, **options) if rse_id else get_rse_client(rse)

        monkeypatch.setattr(rsemanager, "__request_rse_info", settings)
        yield site


def add_rse_with(site, name, first, second, origin=""):
    """Adds an RSE with two protocols, in this order of preference."""
    first["domains"]["wan"]["read"], second["domains"]["wan"]["read"] = 1, 2
    site.add_rse(name, first, origin)
    with site.atlas.session() as session:
        add_protocol(get_rse_id(name, session=session), second, session=session)


def download(site, *names, client=None, **options):
    """Downloads with Rucio's client, and returns the files that it has stored."""
    target = site.directory / "stock"
    items = [{"did": f"{SCOPE}:{name}", "base_dir": str(target), **options} for name in names]
    DownloadClient(client, tracing=False).download_dids(items, num_threads=1, sort="random")  # not by GeoIP
    return {path.name: path.read_bytes() for path in target.rglob("*") if path.is_file()}


def with_token(site):
    """Returns the RSEs that have got any token."""
    by_webdav = {path.split("/")[1] for _, path, said in site.dav.requests if said}
    return by_webdav | {rse for rse in ("BOTH", "XROOTD") if any(token for _, token in site.xrootd.logins(rse))}


def test_rucios_client_downloads_from_other_storage_without_its_token(site, monkeypatch):
    """The user has no proxy. One file is lost at home, and one lies in a foreign archive."""
    monkeypatch.delenv("X509_USER_PROXY")
    site.store("OWN", "lost", b"lost", is_lost=True)
    site.store("DAV", "lost", b"lost")
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        archive.writestr("inner", b"inner")
    site.store("BOTH", "all.zip", packed.getvalue())
    with site.atlas.session() as session:
        core_did.attach_dids(InternalScope(SCOPE), "all.zip", [described("inner", b"inner")], ROOT, session=session)
    names = ("OWN", "IMPORTED", "DAV", "GFAL", "BOTH", "lost", "inner")
    assert download(site, *names) == {name: name.encode() for name in names}
    assert with_token(site) == {"OWN"}


def test_a_file_without_a_safe_address_fails_alone_and_says_why(site, monkeypatch, caplog):
    """XROOTD is also on a tape at home."""
    site.store("OWN", "XROOTD", b"XROOTD")
    for rse in ("OWN", "DAV"):
        storage.set_attribute(site.atlas, "istape", True, rse)
    with pytest.raises(NotAllFilesDownloaded):
        download(site, "XROOTD", "DAV", "GFAL")
    assert [path.name for path in (site.directory / "stock" / SCOPE).iterdir()] == ["GFAL"]
    assert re.search(f"{SCOPE}/XROOTD .*your token; use 'nsync download'", caplog.text)
    assert re.search(f"{SCOPE}/DAV .*on tape", caplog.text)
    with pytest.raises(NoFilesDownloaded):
        download(site, "BOTH", force_scheme="root")
    monkeypatch.setattr("rucio.client.downloadclient.config_get", lambda *option: "xrootd")  # preferred_impl
    with pytest.raises(NoFilesDownloaded):
        download(site, "XROOTD", "DAV")
    assert not any(method == "GET" and path.startswith("/DAV/") for method, path, _ in site.dav.requests)
    assert site.download("XROOTD") == {"XROOTD": b"XROOTD"}
    assert with_token(site) == set()

    storage.set_attribute(site.atlas, "nsync_vouched", True, "XROOTD")
    assert download(site, "XROOTD")["XROOTD"] == b"XROOTD"
    assert with_token(site) == {"XROOTD"}


def test_own_storage_gets_no_token_in_clear_text(site, monkeypatch, caplog):
    """MIXED prefers plain HTTP to HTTPS."""
    with webdav(site.directory / "plain", has_tls=False) as plain:
        site.add_rse("PLAIN", {**plain.protocol("PLAIN"), "scheme": "http"})
        add_rse_with(site, "MIXED", {**plain.protocol("MIXED"), "scheme": "dav"}, site.dav.protocol("MIXED"))
        for rse in ("PLAIN", "MIXED"):
            site.store(rse, rse, rse.encode())
        with pytest.raises(NotAllFilesDownloaded):
            download(site, "PLAIN", "MIXED")
        assert plain.requests == []
        assert re.search(f"{SCOPE}/PLAIN .*your token; use 'nsync download'", caplog.text)
        assert with_token(site) == {"MIXED"}

        monkeypatch.setattr(sys, "argv", ["/usr/bin/rucio", "download"])
        item = {"did": f"{SCOPE}:PLAIN", "rse": "PLAIN", "pfn": f"http://127.0.0.1:{plain.port}/PLAIN/{SCOPE}/PLAIN"}
        with pytest.raises(NoFilesDownloaded):
            DownloadClient(tracing=False).download_pfns([{**item, "base_dir": str(site.directory)}])
        assert plain.requests == []


@pytest.mark.parametrize(("down", "up"), [("https", "davs"), ("davs", "https")])
def test_the_second_web_protocol_is_used_while_the_first_is_down(site, down, up):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        first = {**site.dav.protocol("TWO"), "scheme": down, "port": closed.getsockname()[1]}
        add_rse_with(site, "TWO", first, {**site.dav.protocol("TWO"), "scheme": up}, "cms")
        site.store("TWO", "TWO", b"TWO")
        assert download(site, "TWO") == {"TWO": b"TWO"}
    assert with_token(site) == set()


def test_neither_a_chosen_implementation_nor_a_second_login_brings_the_token_back(site, monkeypatch):
    """As with `rucio --auth-strategy oidc`, the configuration has another login. The client has
    cached the true settings."""
    client = Client()
    site.log_in(SESSION)
    assert rsemanager.get_rse_info("BOTH")["sign_url"] is None
    with pytest.raises(NoFilesDownloaded):
        download(site, "BOTH", client=client, impl="xrootd")
    monkeypatch.setattr("rucio.client.downloadclient.config_get", lambda *option: "xrootd")  # preferred_impl
    assert download(site, "BOTH", client=client) == {"BOTH": b"BOTH"}
    assert with_token(site) == set()


def test_the_command_sends_no_token_to_addresses_that_the_user_has_listed_before(site, monkeypatch):
    dids = [{"scope": SCOPE, "name": name} for name in ("OWN", "DAV", "BOTH")]
    (metalink := site.directory / "list.meta4").write_text(Client().list_replicas(dids, metalink=True, sort="random"))
    monkeypatch.setattr(sys, "argv", ["/usr/bin/rucio", "download"])
    done = DownloadClient(tracing=False).download_from_metalink_file({"base_dir": str(site.directory)}, str(metalink))
    assert [file["clientState"] for file in done] == ["DONE"] * 3
    assert with_token(site) == {"OWN"}


def test_a_guest_with_a_jwt_sends_it_to_no_other_member(site):
    storage.set_attribute(site.atlas, "OpenData", True, "IMPORTED")
    site.atlas.work()
    site.log_in(guest_token("cms", "atlas"), "guest-cms")
    assert download(site, "IMPORTED") == {"IMPORTED": b"IMPORTED"}
    assert with_token(site) == set()


def test_nothing_changes_for_other_logins_or_for_programs_that_only_ask(site):
    def answers():
        client, dids = Client(), [{"scope": SCOPE, "name": name} for name in FOREIGN]
        lines = client.list_replicas(dids, schemes=["root", "davs"], resolve_parents=True, sort="random")
        metalink = client.list_replicas(dids, schemes=["root", "davs"], metalink=True, sort="random")
        of_nsync = OwnServer(NsyncClient()).read(f"{client.host}/rses/BOTH").json()
        return json.dumps([list(lines), metalink, of_nsync, [client.get_rse(rse) for rse in FOREIGN]])

    with_jwt = answers()
    site.log_in(SESSION)
    assert answers() == with_jwt
    assert "anonymous" not in with_jwt
    assert download(site, "XROOTD") == {"XROOTD": b"XROOTD"}
    assert site.xrootd.logins("XROOTD") == {("gsi", "")}
