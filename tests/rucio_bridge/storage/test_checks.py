"""Checks what `status` and `doctor` say about storage."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest
from rucio.core import rse
from rucio.core.config import set as set_config

from nsync.instance import config
from nsync.instance.checks import Fault, Subject
from nsync.monitoring.checks import anonymous_read, storage
from nsync.rucio_bridge.storage.settings import StorageSettings
from tests.support.bridge.storage import add_rse, changing, copy, protocol, restart, set_attribute, subject_of
from tests.support.databases.instances import Instance, settle
from tests.support.scenarios.daemons import FTS, as_rucio


def said(check: Callable[[Subject], Iterable[Fault]], at: Instance) -> str:
    with as_rucio(at), subject_of(at) as subject:
        return "\n".join(one.text for one in check(subject))


def test_status_names_what_is_not_shared_and_no_secret_leaves(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "d")
    add_rse(atlas, protocol("https", hostname="me:SECRET@se.invalid"), name="PASSWORD")
    add_rse(atlas, protocol("https", impl="my.policy.Protocol"), name="OWN")
    add_rse(atlas, protocol("https"), name="BUCKET")
    set_attribute(atlas, "sign_url", "s3", "BUCKET")
    add_rse(atlas, protocol("srm"), protocol("root", None, lan=1, hostname="secret.invalid"))
    for name in ("PASSWORD", "OWN", "BUCKET", "SE"):
        copy(atlas, name=name)
    settle([atlas, cms])
    lines = said(storage.unshared_rses, atlas).splitlines()
    assert len(lines) == 3
    bucket, own, password = lines
    assert "RSE BUCKET is not shared: its URLs are signed" in bucket
    assert "only classes of rucio.rse.protocols" in own
    assert "no scheme and host" in password
    assert cms.query("SELECT rse FROM rses ORDER BY rse") == [("ATLAS_DISK",), ("ATLAS_SE",), ("DISK",)]
    assert "secret" not in repr((password, [bytes(raw) for (raw,) in cms.query("SELECT raw FROM nsync_op")])).lower()


def test_doctor_names_each_step_to_a_source(sqlite_pair: list[Instance]) -> None:
    atlas, cms = sqlite_pair
    assert said(storage.sourceless_rses, cms) == ""
    atlas.publish_dataset("atlas", "d")
    add_rse(atlas, protocol("davs", tpc=0))
    copy(atlas)
    atlas.edit("UPDATE rse_protocols SET third_party_copy_read = NULL WHERE scheme = 'file'")
    settle([atlas, cms])
    disk, other = said(storage.sourceless_rses, cms).splitlines()
    assert "ATLAS_DISK: no protocol allows third-party copies" in disk
    assert "set '[nsync] fts'" in other
    restart(cms, StorageSettings(FTS))
    assert "ATLAS_SE: no local RSE that has a distance from there has the attribute fts" in said(
        storage.sourceless_rses, cms
    )
    set_attribute(cms, "fts", FTS, "DISK")
    assert "ATLAS_SE: no local RSE accepts third-party copies by davs" in said(storage.sourceless_rses, cms)
    with changing(cms, "DISK") as its:
        rse.add_protocol(parameter=protocol("https", hostname="se.cms.invalid"), **its)
    assert "ATLAS_SE" not in said(storage.sourceless_rses, cms)


def test_doctor_finds_what_the_expression_in_the_table_misses(
    sqlite_pair: list[Instance], monkeypatch: pytest.MonkeyPatch
) -> None:
    atlas, cms = sqlite_pair
    atlas.publish_dataset("atlas", "d")
    settle([atlas, cms])
    assert said(storage.unlisted_rses, cms) == ""
    monkeypatch.setattr(config, "config_get", lambda *_, default=None, **__: default)  # rucio.cfg has none
    advised = "(portal=True)|nsync_origin=atlas"
    for expression, text in (("portal=True", f"set it to '{advised}'"), (advised, "")):
        with cms.session() as session:
            set_config("opendata", "rse_expression", expression, session=session)
        found = said(storage.unlisted_rses, cms)
        assert found.endswith(text)
        assert ("ATLAS_DISK" in found) == bool(text)


class Storage(BaseHTTPRequestHandler):
    """Answers by the first part of the path, and notes the headers that it gets."""

    headers_seen: list[str]

    def do_GET(self) -> None:
        self.headers_seen.extend(name.lower() for name in self.headers)
        places = {
            "moved": self.path.replace("moved", "open"),
            "away": f"http://localhost:{self.server.server_port}/open/",
        }
        folder = self.path.split("/")[1]
        self.send_response(302 if folder in places else 206 if folder == "open" else 403)
        self.send_header("Location", places.get(folder, ""))
        self.end_headers()

    def log_message(self, *_: Any) -> None:
        pass


@pytest.fixture
def port() -> Iterator[int]:
    Storage.headers_seen = []
    with ThreadingHTTPServer(("127.0.0.1", 0), Storage) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server.server_port
        server.shutdown()


def test_doctor_reads_without_credentials(
    sqlite_pair: list[Instance], port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    atlas = sqlite_pair[0]
    monkeypatch.setattr(anonymous_read, "TIMEOUT_S", 0.5)
    atlas.publish_dataset("atlas", "d")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        ports = {**dict.fromkeys(("open", "moved", "away", "closed"), port), "silent": silent.getsockname()[1]}
        for folder, its in ports.items():
            add_rse(atlas, protocol("http", hostname="127.0.0.1", port=its, prefix=folder), name=folder.upper())
            copy(atlas, name=folder.upper())
        atlas.work()
        away, closed, disk, silence = said(storage.closed_rses, atlas).splitlines()
    assert "redirects to 'localhost', which is not the requested host" in away
    assert f"CLOSED: http://127.0.0.1:{port}/closed/atlas/" in closed
    assert closed.endswith("answers 403")
    assert "not tried, since it has only file" in disk
    assert "SILENT" in silence
    assert "does not answer" in silence
    assert set(Storage.headers_seen) == {"host", "accept-encoding", "range", "user-agent", "connection"}
