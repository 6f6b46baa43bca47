"""Provides members with public routes and storages that can be made to fail, on the loopback
address. tests/system/users/test_streaming.py does the same with real servers."""

from __future__ import annotations

import json
import ssl
import threading
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import datetime, timezone
from fnmatch import fnmatchcase
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, NamedTuple, Optional
from urllib.parse import parse_qsl, unquote

import pytest

from nsync.transport.http import tls as own_tls

Json = dict[str, Any]


class Said(NamedTuple):
    """Describes an answer."""

    status: int = 200
    body: Any = b""
    headers: Mapping[str, str] = {}
    cut_at: Optional[int] = None
    """Holds after how many bytes of the body the connection breaks."""


def refusal(status: int, kind: str, text: str) -> Said:
    return Said(status, {"ExceptionClass": kind, "ExceptionMessage": f"General words.\nDetails: {text}"})


NOT_FOUND = refusal(404, "DataIdentifierNotFound", "no such data")
FAILURES = {
    "stalled": refusal(408, "RucioException", "the query takes too long"),
    "slow": refusal(400, "InvalidObject", "the result is too large for one response"),
    "broken": refusal(400, "DatabaseException", "the connection is closed"),
    "refused": Said(403, b"<html>Forbidden</html>"),
    "failed": Said(500),
    "unrouted": Said(404, b"404 page not found"),
    "page": Said(body=b"<html>Please log in</html>", headers={"Content-Type": "text/html"}),
    "empty": Said(),
}
"""Holds what a server of any release, or a proxy in front of it, answers when it fails."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    server: MadeUpServer

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        route, asked = unquote(path).removeprefix("/nsync/public/"), dict(parse_qsl(query))
        self.server.requests.append((route, asked))
        self.server.headers.append(dict(self.headers))
        said = self.server.fault(route, asked) or self.server.answer(route, asked, self.headers.get("Range"))
        body = said.body if isinstance(said.body, bytes) else json.dumps(said.body).encode()
        self.send_response(said.status)
        for key, value in {"Content-Length": str(len(body)), **said.headers}.items():
            self.send_header(key, value)
        self.end_headers()
        self.server.sent_bytes += len(body[: said.cut_at])
        self.wfile.write(body[: said.cut_at])
        self.close_connection = said.cut_at is not None

    def handle(self) -> None:
        with suppress(OSError):
            super().handle()

    def log_message(self, *args: Any) -> None:
        """Keeps the output of a test clean."""


class MadeUpServer(ThreadingHTTPServer):
    """Is the Rucio server of a member, and its storage."""

    def __init__(self, name: str, members: list[MadeUpServer], certificate: Optional[Path] = None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        if certificate is not None:
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            tls.load_cert_chain(certificate)
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.name, self.members = name, members
        self.url = f"http{'s' * bool(certificate)}://127.0.0.1:{self.server_port}"
        self.records: dict[str, Json] = {}
        self.files: dict[str, list[Json]] = {}
        self.stored: dict[str, bytes] = {}
        self.requests: list[tuple[str, Json]] = []
        self.headers: list[dict[str, str]] = []
        self.behind: set[str] = set()
        """Holds the members whose changes it says that it lacks."""
        self.cut_off = False
        """Says whether it cannot reach atlas."""
        self.sent_bytes, self.page = 0, 2
        self.fault: Callable[[str, Json], Optional[Said]] = lambda route, asked: None
        self._thread = threading.Thread(target=self.serve_forever, args=(0.005,))
        self._thread.start()

    def stop(self) -> None:
        """Refuses new connections, and breaks the kept ones."""
        self.fault = lambda route, asked: Said(body=b"none", cut_at=0)
        self.shutdown()
        self._thread.join()
        self.server_close()

    def asked(self, *routes: str) -> int:
        return sum(route in routes for route, _ in self.requests)

    def answer(self, route: str, asked: Json, wanted: Optional[str] = None) -> Said:
        did = f"{asked.get('scope')}:{asked.get('name')}"
        if route == "instances":
            listed = [{"name": m.name, "rucio": m.url, "me": m is self} for m in self.members]
            listed = [{**one, "cut_off": self.cut_off and one["name"] == "atlas"} for one in listed]
            behind = self.behind & {"atlas"} if "scope" in asked else self.behind
            return Said(body={route: [{**one, "changes_pending": one["name"] in behind} for one in listed]})
        if route == "records":
            return self._page(route, [one for one in self.records.values() if _matches(one, asked)], asked)
        if route == "lookup":  # as for a record that is too large for one answer
            return Said(body={})
        if route == "small_records":  # as if the first record took too long
            return Said(body={"read": 0, "records": []})
        if route == "record":
            return Said(body=self.records[did]) if did in self.records else NOT_FOUND
        if route in ("files", "content"):
            kind = {"did_type": "FILE"} if route == "content" else {}
            return (
                self._page(route, [{**file, **kind} for file in self.files[did]], asked)
                if did in self.files
                else NOT_FOUND
            )
        if (data := self.stored.get(route)) is None:
            return Said(404)
        if wanted is None or "," in wanted:  # as S3, it takes one range
            return Said(body=data)
        first, last = wanted.removeprefix("bytes=").split("-")
        part = data[int(first) : int(last) + 1 if last else None]
        told = {"Content-Range": f"bytes {first}-{int(first) + len(part) - 1}/{len(data)}"}
        return Said(206, part, told) if part else Said(416)

    def _page(self, key: str, items: list[Json], asked: Json) -> Said:
        end = (start := int(asked.get("after", 0))) + self.page
        return Said(body={key: items[start:end], "next": str(end) if end < len(items) else None})


def _matches(record: Json, asked: Json) -> bool:
    exact = all(str(record[key]).upper() == asked[key].upper() for key in {"scope", "doi", "record_id"} & set(asked))
    return exact and not record["within"] and fnmatchcase(record["name"], asked.get("name", "*"))


class MadeUpFederation(NamedTuple):
    """Holds three members. atlas is the home of all data, and atlas and cms store them."""

    atlas: MadeUpServer
    cms: MadeUpServer
    ska: MadeUpServer

    def publish(self, did: str, contents: Mapping[str, bytes], **told: Any) -> dict[str, Json]:
        """Adds a dataset with files of its scope. Returns each file by its name, to be changed."""
        scope, name = did.split(":", 1)
        files = {one: self._file(scope, one, data) for one, data in sorted(contents.items())}
        self._add(scope, name, list(files.values()), {"did_type": "DATASET", **told})
        for file in files.values():
            within = {"within": [{"scope": scope, "name": name}], "state": told.get("state", "PUBLIC")}
            self._add(scope, file["name"], [file], {"did_type": "FILE", **within})
        return files

    def _file(self, scope: str, name: str, data: bytes) -> Json:
        replicas = []
        for member in (self.atlas, self.cms):
            member.stored[f"/data/{name}"] = data
            pfn = f"{member.url.replace('http', 'dav')}/data/{name}"
            replicas.append({"rse": f"{member.name.upper()}_DISK", "instance": member.name, "pfn": pfn})
        sums = {"adler32": f"{zlib.adler32(data):08x}", "md5": None}
        return {"scope": scope, "name": name, "bytes": len(data), **sums, "replicas": replicas, "problem": None}

    def _add(self, scope: str, name: str, files: list[Json], told: Json) -> None:
        record = {
            **dict.fromkeys(("title", "doi", "record_id", "incomplete")),
            **{"scope": scope, "name": name, "state": "PUBLIC", "home": "atlas", "document": {}, "metadata": {}},
            **{"length": len(files), "bytes": sum(one["bytes"] for one in files)},
            **{"copies": [], "within": [], "suspended": [], **told},
        }
        for member in self:
            member.records[f"{scope}:{name}"], member.files[f"{scope}:{name}"] = record, files


@contextmanager
def made_up() -> Iterator[MadeUpFederation]:
    members: list[MadeUpServer] = []
    members += [MadeUpServer(name, members) for name in MadeUpFederation._fields]
    federation = MadeUpFederation(*members)
    try:
        yield federation
    finally:
        for member in federation:
            member.stop()


@pytest.fixture
def members(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[MadeUpFederation]:
    """Provides a federation, for a reader with an empty home."""
    home = str(tmp_path_factory.mktemp("home"))
    monkeypatch.setenv("HOME", home)
    monkeypatch.setenv("USERPROFILE", home)  # for Windows
    monkeypatch.setattr("nsync.client.reader.backlog.CATCH_UP_S", 0)
    for name in ("XDG_CACHE_HOME", "NSYNC_FROM"):
        monkeypatch.delenv(name, raising=False)
    with made_up() as federation:
        yield federation


def new_certificate(directory: Path) -> Path:
    """Returns a file with a key, and a certificate for 127.0.0.1 that it has signed."""
    own_tls.complete_certificate(directory, datetime.now(timezone.utc), "127.0.0.1")
    (both := directory / "both.pem").write_text(
        "".join((directory / name).read_text() for name in ("tls.key", "tls.pem"))
    )
    return both


@pytest.fixture
def trusted(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[MadeUpServer]:
    """Provides a storage whose certificate can be verified."""
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate := new_certificate(tmp_path_factory.mktemp("tls"))))
    server = MadeUpServer("trusted", [], certificate)
    yield server
    server.stop()


def drop_checksum(file: Json, data: bytes, storage: MadeUpServer) -> None:
    """Leaves a file no checksum, and gives it a last replica at `storage`."""
    storage.stored[f"/data/{file['name']}"], file["adler32"] = data, None
    file["replicas"].append({"rse": "TRUSTED", "instance": "ska", "pfn": f"{storage.url}/data/{file['name']}"})
