"""Tests that a file reaches its storage through a door that answers before it has read it."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from nsync.client.storage import AccessRefused, StorageClient, sending


class Door(BaseHTTPRequestHandler):
    """Stores at /pool and /silent. Elsewhere it answers by the headers alone."""

    protocol_version = "HTTP/1.1"
    server: Any

    def handle_expect_100(self) -> bool:
        return super().handle_expect_100() if self.path in ("/pool", "/hasty") else True

    def do_PUT(self) -> None:
        if self.path in ("/pool", "/silent"):
            self.server.stored.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(201)
        else:
            self.send_response(403 if self.path == "/closed" else 307)
            self.send_header("Location", "/pool")
            if self.path == "/hasty" or "Expect" not in self.headers:
                self.send_header("Connection", "close")
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *arguments: Any) -> None:
        """Keeps the output of a test clean."""


@pytest.fixture
def door() -> Iterator[Any]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Door) as server:
        server.stored = []
        threading.Thread(target=server.serve_forever, args=(0.005,)).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize("size", [0, 1000, sending.UNASKED_BYTES_MAX, 20_000_000])
def test_a_file_arrives_whenever_the_door_answers(door: Any, tmp_path: Path, size: int) -> None:
    (file := tmp_path / "f").write_bytes(data := (bytes(range(251)) * (size // 251 + 1))[:size])
    with StorageClient() as storage:

        def put(path: str) -> int:
            return storage.request(
                {"rse": "DISK", "pfn": f"dav://127.0.0.1:{door.server_port}{path}"}, "PUT", body=file
            ).status

        with pytest.raises(AccessRefused):
            put("/closed")
        assert [put(path) for path in ("/pool", "/redirecting", "/hasty", "/silent")] == [201] * 4
    assert [stored == data for stored in door.stored] == [True] * 4
