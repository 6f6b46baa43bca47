"""Tests that each client is told the addresses of all protocols, and goes on to the next one."""

from __future__ import annotations

import json
import shutil

import pytest
from click.testing import CliRunner
from rucio.common.config import get_config
from rucio.core.rse import add_protocol, get_rse_id
from rucio.db.sqla.constants import OpenDataDIDState

from nsync.cli.download import download
from nsync.cli.files import files
from nsync.client import NsyncClient
from nsync.client.filesystem import NsyncFileSystem
from tests.support import released
from tests.support.bridge import storage
from tests.support.web.guest_server import guest_token, tell_of_node
from tests.support.web.storage_site import SCOPE, SESSION, running

DATASET = f"{SCOPE}:d"


@pytest.fixture
def site(template_database, tmp_path, monkeypatch):
    """Has a PUBLIC dataset at an RSE that prefers XRootD, which fails."""
    with running(template_database, tmp_path, monkeypatch) as site:
        first, second = site.xrootd.protocol("SE"), site.dav.protocol("SE")
        first["domains"]["wan"]["read"], second["domains"]["wan"]["read"] = 1, 2
        site.add_rse("SE", first)
        with site.atlas.session() as session:
            add_protocol(get_rse_id("SE", session=session), second, session=session)
        storage.set_attribute(site.atlas, "OpenData", True, "SE")
        site.store("SE", "f", b"content")
        shutil.rmtree(site.xrootd.directory / "SE")
        site.atlas.attach(SCOPE, "d", [(SCOPE, "f")])
        site.atlas.set_open(SCOPE, "d", False)
        site.atlas.add_open_data(SCOPE, "d")
        site.atlas.set_open_data(SCOPE, "d", OpenDataDIDState.PUBLIC)
        site.atlas.work()
        tell_of_node()
        monkeypatch.setattr("rucio.core.replica_sorter.sort_geoip", lambda pfns, *_, **__: list(pfns))  # it prints
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
        monkeypatch.setattr("nsync.client.filesystem.spec._connected", {})  # those of other servers
        yield site


@pytest.mark.parametrize("who", ["reader", "user", "guest"])
def test_a_client_goes_on_to_the_next_protocol(site, tmp_path, monkeypatch, who):
    if who == "reader":
        monkeypatch.setenv("NSYNC_FROM", get_config()["client"]["rucio_host"])
    else:
        site.log_in(*((SESSION, "root") if who == "user" else (guest_token("cms", "atlas"), "guest-cms")))
    listed = CliRunner().invoke(files, [DATASET, "--scheme", "https"])
    assert listed.stdout == f"https://127.0.0.1:{site.dav.port}/SE/{SCOPE}/f\n"
    done = CliRunner().invoke(download, [DATASET, "--dir", str(tmp_path / "got"), "--json"])
    assert [(file["state"], file["rses"]) for file in json.loads(done.stdout)] == [("DONE", ["SE"])]
    assert site.xrootd.logins("SE"), "the preferred protocol is tried first"
    assert NsyncFileSystem(skip_instance_cache=True).cat_file(f"{SCOPE}:f") == b"content"


def test_a_query_lists_each_address(site):
    site.log_in(SESSION)
    (file,) = NsyncClient().list_replicas(SCOPE, "f")
    assert [pfn.partition(":")[0] for pfn in file["pfns"]] == ["root", "https"]


def test_the_client_of_the_last_release_goes_on_too(site, tmp_path):
    program = "import sys; sys.modules['XRootD'] = None; from nsync.cli.main import main; main()"
    server = get_config()["client"]["rucio_host"]
    released.python(released.LAST_RELEASE, program, "download", DATASET, "--from", server, "--dir", tmp_path / "got")
    assert (tmp_path / "got/d/f").read_bytes() == b"content"
