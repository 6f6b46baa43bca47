"""Stands between an import and its source, on the loopback address, and spoils answers.

| mishap          | what the import gets                                                        |
|-----------------|-----------------------------------------------------------------------------|
| `torn`          | some bytes, and then the connection is closed                               |
| `torn-at-line`  | some whole lines, and then the connection is closed                         |
| `short`         | some bytes, as a complete answer                                            |
| `short-at-line` | some whole lines, as a complete answer, as when a server fails in a stream  |
| `empty`         | the status 200 and nothing else                                             |
| `401`, `5xx`    | this status                                                                 |
| `hang-up`       | no byte, and the connection is closed                                       |
| `slow`          | all of it, in pieces and with pauses                                        |
| `silent`        | no byte, until it gives up                                                  |
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from socketserver import ThreadingMixIn
from typing import Any, NamedTuple, Optional
from urllib.parse import urlsplit

CUTS = ("torn", "torn-at-line", "short", "short-at-line")
STATUSES = ("401", "500", "502", "503", "504")
MISHAPS = (*CUTS, *STATUSES, "empty", "hang-up", "slow", "silent")

_OWN_HEADERS = {"connection", "content-length", "transfer-encoding"}


class Mishap(NamedTuple):
    """Says what happens to an answer. `share` of its bytes or lines pass a cut, and never all."""

    kind: str
    share: float = 0.5


class FlakyProxy(ThreadingMixIn, HTTPServer):
    """Forwards one request at a time. While somebody holds `turn`, the source is not asked."""

    def __init__(self, upstream: str) -> None:
        super().__init__(("127.0.0.1", 0), _Forwarder)
        self.upstream, self.url = urlsplit(upstream).netloc, f"http://127.0.0.1:{self.server_port}"
        self.turn = threading.RLock()
        self.decide: Callable[[str], Optional[Mishap]] = lambda _: None
        """Gets the path of each request before the source does."""

    @contextmanager
    def running(self) -> Iterator[FlakyProxy]:
        thread = threading.Thread(target=self.serve_forever, args=(0.02,))
        thread.start()
        with self:
            try:
                yield self
            finally:
                self.shutdown()
                thread.join()


class _Forwarder(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    server: FlakyProxy

    def log_message(self, *_: Any) -> None:  # type: ignore[override]
        pass

    def handle(self) -> None:
        with suppress(ConnectionError):  # the import was killed, or has given up
            super().handle()

    def do_GET(self) -> None:
        asked = self.rfile.read(length := int(self.headers.get("Content-Length", 0)))
        if len(asked) < length:
            raise ConnectionResetError
        with self.server.turn, closing(HTTPConnection(self.server.upstream)) as source:
            kind, share = self.server.decide(urlsplit(self.path).path) or Mishap("")
            source.request(self.command, self.path, asked or None, dict(self.headers))
            with source.getresponse() as answer:
                status, headers, body = answer.status, answer.getheaders(), answer.read()
        if kind in ("hang-up", "silent"):
            self.close_connection = True
            self.rfile.read(1 if kind == "silent" else 0)
        elif kind in STATUSES:
            self._send(int(kind), [("Content-Type", "text/html")], b"<html>Try again later</html>", kind)
        elif kind == "empty":
            self._send(200, [], b"", kind)
        elif kind in CUTS:
            units = body.splitlines(keepends=True) if kind.endswith("at-line") else [bytes([one]) for one in body]
            self._send(status, headers, b"".join(units[: int(share * len(units))]), kind)
        else:
            self._send(status, headers, body, kind)

    def do_POST(self) -> None:
        self.do_GET()

    def _send(self, status: int, headers: list[tuple[str, str]], body: bytes, kind: str) -> None:
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in _OWN_HEADERS:
                self.send_header(name, value)
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        size = len(body) // (3 if kind == "slow" else 1) + 1
        for piece in (body[start : start + size] for start in range(0, len(body), size)):
            time.sleep(0.03 if kind == "slow" else 0)
            self.wfile.write(b"%x\r\n%s\r\n" % (len(piece), piece))
        if kind.startswith("torn"):
            self.close_connection = True
        else:
            self.wfile.write(b"0\r\n\r\n")
