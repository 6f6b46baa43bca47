"""Tests that only the storage which a site vouches for gets a token, or has one made for it (R9.6).

The storages and EOS note what arrives. Rucio's server and its functions are the real ones.
"""

from __future__ import annotations

from types import SimpleNamespace

import fsspec
import pytest
from rucio.common.config import get_config
from rucio.core import credential, opendata
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.client.download import account as account_sources
from nsync.core.namespace.keys import Did, Rse
from nsync.instance import rucio_server
from nsync.instance.checks import Subject
from nsync.monitoring.checks.table import CHECKS
from nsync.preservation.verify import local_copies
from nsync.rucio_access.host import release
from nsync.rucio_access.tables import rse_rows
from nsync.rucio_bridge.node.bridge import Bridge
from nsync.signing import verify
from tests.support.bridge import storage
from tests.support.bridge.held_copies import settings_of
from tests.support.databases.instances import EXPRESSION, settle
from tests.support.fixed_keys import CHARTER, KEYS
from tests.support.web.guest_server import ask, serving
from tests.support.web.recording_storage import protocol, webdav
from tests.support.web.storage_site import OIDC, SCOPE, SESSION, running

IMPORTED = {"nsync_source": "import records", "nsync_foreign": True}
RSES = {
    "OWN": ({}, True),
    "SISTER": ({"nsync_origin": "atlas-tier1", "nsync_foreign": True}, True),
    "OTHER": ({"nsync_origin": "cms", "nsync_foreign": True}, False),
    "IMPORTED": (IMPORTED, False),
    "EARLY": ({"nsync_source": "import records"}, False),
    "RELAYED": ({"nsync_origin": "atlas-tier1", "nsync_imported": True}, False),
    "TRANSFERS": ({**IMPORTED, "oidc_support": True}, False),
    "TRUSTED": ({**IMPORTED, "nsync_vouched": True}, True),
    "FRIEND": ({"nsync_origin": "cms", "nsync_vouched": True}, True),
    "DOUBTED": ({"nsync_origin": "atlas-tier1", "nsync_vouched": False}, False),
}
"""The attributes of RSEs at atlas, and whether atlas vouches for each."""
VOUCHED = {name for name, (_, is_vouched) in RSES.items() if is_vouched}


@pytest.fixture
def site(template_database, tmp_path, monkeypatch):
    """Has one file at each of RSES, with the name of the RSE."""
    with running(template_database, tmp_path, monkeypatch) as site:
        for rse, (attributes, _) in RSES.items():
            site.add_rse(rse, site.dav.protocol(rse))
            site.store(rse, rse, rse.encode())
            for key, value in attributes.items():
                storage.set_attribute(site.atlas, key, value, rse)
        yield site


def with_token(site):
    """Returns the RSEs that have got the user's token. All must have been asked."""
    assert all(site.dav.tokens(rse) in ({""}, {OIDC}) for rse in RSES)
    return {rse for rse in RSES if site.dav.tokens(rse) == {OIDC}}


def test_only_storage_that_is_vouched_for_gets_the_token_of_a_user(site):
    site.log_in(OIDC)
    assert site.download(*RSES) == {rse: rse.encode() for rse in RSES}
    assert with_token(site) == VOUCHED


def test_the_file_system_decides_alike(site):
    site.atlas.attach(SCOPE, "d", [(SCOPE, rse) for rse in RSES])
    site.atlas.work()
    site.log_in(OIDC)
    files = fsspec.filesystem("nsync", skip_instance_cache=True)
    assert [files.cat_file(f"{SCOPE}:{rse}") for rse in RSES] == [rse.encode() for rse in RSES]
    assert with_token(site) == VOUCHED


def test_no_token_follows_a_redirect_to_another_host(site, tmp_path, monkeypatch):
    """The user prefers Rucio's protocol, whose libraries would follow the redirect themselves."""
    monkeypatch.setattr(account_sources, "config_get", lambda *option, **_: "webdav")
    monkeypatch.setattr(account_sources.AccountSources, "_by_rucio", None)
    with webdav(tmp_path / "elsewhere") as elsewhere:
        (elsewhere.directory / "moved").write_text("OWN")
        site.dav.redirects[f"/OWN/{SCOPE}/OWN"] = f"https://127.0.0.1:{elsewhere.port}/moved"
        site.log_in(OIDC)
        assert site.download("OWN") == {"OWN": b"OWN"}
    assert (site.dav.tokens("OWN"), elsewhere.tokens("moved")) == ({OIDC}, {""})


@pytest.mark.skipif(not release.makes_eos_tokens(), reason="this Rucio has no download_urls")
def test_eos_is_asked_only_for_the_paths_of_storage_that_is_vouched_for(site, monkeypatch):
    """The files lie below an own container. Some of the RSEs are shared, as imported ones are."""
    asked = []

    def eos(url, json, **_):
        asked.append(json.get("path"))
        answer = {"retc": "0", "stdOut": "zteos64:secret" if json else "EOS_SERVER_VERSION=5"}
        return SimpleNamespace(status_code=200, json=lambda: answer, raise_for_status=lambda: None)

    monkeypatch.setattr(opendata.requests, "post", eos)
    monkeypatch.setitem(get_config()["opendata"], "rse_expression", "|".join(RSES))
    atlas = site.atlas
    atlas.attach(SCOPE, "d", [(SCOPE, rse) for rse in RSES])
    atlas.add_did(SCOPE, "all", DIDType.CONTAINER)
    atlas.attach(SCOPE, "all", [(SCOPE, "d")])
    for name in ("d", "all"):
        atlas.set_open(SCOPE, name, False)
    atlas.add_open_data(SCOPE, "all")
    atlas.set_open_data(SCOPE, "all", OpenDataDIDState.PUBLIC)
    atlas.work()
    with serving(atlas) as client:
        for token, route in (("", "public/dids"), (SESSION, "public/dids"), (SESSION, "dids")):
            asked.clear()
            files = ask(client, token, "GET", f"/opendata/{route}/{SCOPE}/all?files=1&download_urls=1").json["files"]
            assert {file["name"] for file in files if file["uris"]} == set(RSES)
            assert {file["name"] for file in files if file["download_urls"]} == VOUCHED
            assert set(filter(None, asked)) == {f"/{rse}/{SCOPE}/{rse}" for rse in VOUCHED}


def test_only_the_addresses_of_storage_that_is_vouched_for_are_signed(site, monkeypatch):
    signer = SimpleNamespace(sign=lambda text: b"signature")
    monkeypatch.setattr(credential, "CREDS_GCS", SimpleNamespace(signer=signer, sign_bytes=signer.sign))
    monkeypatch.setattr(credential.CREDS_GCS, "service_account_email", "rucio@example.org", raising=False)
    for rse in RSES:
        storage.set_attribute(site.atlas, "sign_url", "gcs", rse)
    with serving(site.atlas) as client:
        body = {"dids": [{"scope": SCOPE, "name": rse} for rse in RSES], "sort": "random"}  # not by GeoIP
        lines = ask(client, SESSION, "POST", "/replicas/list", body).get_data(as_text=True).splitlines()
        assert len(lines) == len(RSES)
        assert {rse for rse in RSES for line in lines if f"/{SCOPE}/{rse}?" in line} == VOUCHED
        for rse, code in (("OWN", 200), ("OTHER", 403)):
            path = f"/credentials/signurl?rse={rse}&svc=gcs&op=read&url=https://host.invalid/f"
            assert ask(client, SESSION, "GET", path).status_code == code
    with site.atlas.session() as session:
        copies = local_copies.of_files(session, [Did(SCOPE, rse) for rse in RSES]).values()
        addressed = local_copies.with_addresses(session, list(copies))
    assert {copy.did.name for copy in addressed if "Signature" in copy.pfns[0]} == VOUCHED


def restart(at):
    at.bridge = Bridge(at.engine, CHARTER, at.bridge.me, KEYS[at.name].sign, verify, EXPRESSION)
    at.bridge.share([at.name])


def test_peers_learn_that_an_rse_is_imported_and_never_that_it_is_vouched_for(instances, monkeypatch):
    """First the home, and then the peer, has what release 0.7.0 leaves."""
    atlas, cms = instances[:2]
    storage.add_rse(atlas, protocol("https", 443, "/records/", "webdav", hostname="portal.example.org"))
    for key, value in {"nsync_source": "import records", "nsync_vouched": True}.items():
        storage.set_attribute(atlas, key, value)
    atlas.add_scope("atlas")
    atlas.publish_dataset("atlas", "d")
    storage.copy(atlas)
    with monkeypatch.context() as patch:
        patch.setattr(rse_rows, "SOURCE", "unknown")
        settle([atlas, cms])
    restart(atlas)
    settle([atlas, cms])
    marks = "SELECT key FROM rse_attr_map WHERE key IN ('nsync_imported', 'nsync_vouched')"
    assert cms.query(marks) == [("nsync_imported",)]
    assert ("nsync_imported", "True") not in cms.catalogue()[Rse("atlas", "DISK")].attributes

    cms.edit("DELETE FROM rse_attr_map WHERE key = 'nsync_imported'", unheard=True)
    cms.edit("DELETE FROM nsync_kept WHERE name = 'shared RSE attributes'")
    restart(cms)
    cms.work()
    assert cms.query(marks) == [("nsync_imported",)]


def test_doctor_says_what_a_server_without_nsync_lets_through(instances, monkeypatch):
    atlas, cms = instances[:2]
    atlas.add_scope("atlas")
    atlas.publish_dataset("atlas", "d")
    settle([atlas, cms])

    def found(**options):
        monkeypatch.setattr("nsync.instance.config.rucio_option", lambda _section, name: options.get(name))
        with cms.engine.connect() as connection:
            subject = Subject(connection, 0, settings_of(cms))
            return [problem.text for problem in CHECKS["unguarded-server"].run(subject)]

    tokens, grants = found(eos_proxy_path="/proxy")
    assert "ATLAS_DISK" in tokens
    assert "atlas.shared" in grants
    assert found() == [grants]
    with cms.bridge.database.writing() as tx:
        rucio_server.note_seen(tx.connection, 0)
    assert found(eos_proxy_path="/proxy") == []
