"""Tests what an import says about Rucio's client, against that client's protocol for WebDAV."""

from __future__ import annotations

import logging
from contextlib import suppress

import pytest
from rucio.common.exception import SourceNotFound
from rucio.rse.protocols.webdav import Default

from nsync.importing.records import rucio_download
from nsync.instance.dialogue import Dialogue
from nsync.records import addresses
from tests.support.web.recording_storage import webdav


@pytest.mark.filterwarnings("ignore:Unverified HTTPS request")
def test_the_note_excepts_the_names_that_rucios_client_cannot_fetch(tmp_path, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "nsync")
    with webdav(tmp_path / "dav") as dav:
        monkeypatch.setenv("X509_USER_PROXY", str(dav.proxy))
        client = Default({**dav.protocol("WEB"), "auth_token": None}, {"deterministic": False, "sign_url": None})
        client.connect()
        (protocol,) = addresses.protocols_at([addresses.parse(client.path2pfn("a"))._replace(path="WEB/")])
        rucio_download.report("WEB", [protocol], "", Dialogue())
        (note,) = (line for line in caplog.messages if "'rucio download' can use" in line)
        for part in ("-", "#", "?", "%41"):
            (dav.directory / "WEB" / f"a{part}b").write_text(part)
            with suppress(SourceNotFound):
                client.get(addresses.pfn_of(protocol, f"a{part}b"), str(tmp_path / part))
            assert (tmp_path / part).exists() != (f"'{part}'" in note), part
        client.close()
