"""Lets urllib3 send a file to a storage that may answer before it has read it.

The door of dCache, EOS or XRootD redirects or refuses a PUT by its headers, and then reads no more.
urllib3 would go on sending, and never see the answer.
"""

from __future__ import annotations

import socket
import ssl
from contextlib import suppress
from http.client import HTTPConnection, HTTPResponse
from typing import IO, Any, NamedTuple

BLOCK_BYTES = 1 << 18
"""The size of one write. The default of 8 KiB is slow."""
UNASKED_BYTES_MAX = 1 << 20
"""Limits a file that is sent without asking first. Asking costs a round trip."""
CONTINUE_S = 1
"""Limits the wait for a server that ignores the question, as in curl."""


class SentFile(NamedTuple):
    """Is the only item in the body of a request."""

    file: IO[bytes]
    size: int
    wait_s: float
    """Limits the wait for the server to take one block."""

    def headers(self) -> dict[str, str]:
        """Returns the headers that announce the file (RFC 9110, 10.1.1)."""
        asking = {"Expect": "100-continue"} if self.size > UNASKED_BYTES_MAX else {}
        return {"Content-Length": str(self.size), **asking}


def enable(manager: Any) -> Any:
    """Makes the connections of a pool manager take a `SentFile`, and returns the manager."""

    def extended(pool: Any) -> type:
        connection = type(pool.ConnectionCls.__name__, (_Sending, pool.ConnectionCls), {})
        return type(pool.__name__, (pool,), {"ConnectionCls": connection})

    pools = manager.pool_classes_by_scheme
    manager.pool_classes_by_scheme = {scheme: extended(pool) for scheme, pool in pools.items()}
    return manager


class _Sending(HTTPConnection):
    _begun_answer: Any = None
    _is_cut = False

    def send(self, data: Any) -> None:
        if not isinstance(data, SentFile):
            super().send(data)
            return
        self._is_cut = True
        is_wanted = "Expect" not in data.headers() or self._may_continue()
        self.sock.settimeout(data.wait_s)
        if is_wanted:
            with suppress(ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError):  # an answer may have come before
                self._send_blocks(data)
                self._is_cut = False

    def _may_continue(self) -> bool:
        """Waits for the server's first words, and leaves them for `getresponse`."""
        self.sock.settimeout(CONTINUE_S)
        answer = self.sock.makefile("rb")
        try:
            status = answer.peek()[len("HTTP/1.1 ") :]
        except socket.timeout:
            answer.close()
            return True
        self._begun_answer = answer
        return bool(status.startswith(b"100"))

    def _send_blocks(self, data: SentFile) -> None:
        for offset in range(0, data.size, BLOCK_BYTES):
            count = min(BLOCK_BYTES, data.size - offset)
            if len(block := data.file.read(count)) < count:
                raise ValueError(f"{data.file.name} has become shorter")
            self.sock.sendall(block)

    def response_class(self, *arguments: Any, **options: Any) -> HTTPResponse:  # type: ignore[override]
        response = HTTPResponse(*arguments, **options)
        if self._begun_answer:
            response.fp.close()
            response.fp, self._begun_answer = self._begun_answer, None
        return response

    def getresponse(self) -> Any:
        response = super().getresponse()
        if self._is_cut and self.sock:  # the server would take the next request for the rest of the file
            self.sock.close()
            self.sock = None
        self._is_cut = False
        return response
