"""Runs a SOCKS 5 proxy (RFC 1928, 1929) that connects to the loopback address only."""

from __future__ import annotations

import os
import select
import socket
import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest

_NO_LOGIN, _PASSWORD, _IPV4 = 0, 2, 1


class SocksProxy(socketserver.ThreadingTCPServer):
    """Notes the port and the login of each connection."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.connections: list[tuple[int, str]] = []


class _Handler(socketserver.BaseRequestHandler):
    server: SocksProxy

    def handle(self) -> None:
        login = self._log_in()
        address_type = self._read(4)[3]
        self._read(4 if address_type == _IPV4 else self._read(1)[0])
        port = int.from_bytes(self._read(2), "big")
        self.server.connections.append((port, login))
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)) as far:
            self.request.sendall(bytes([5, 0, 0, _IPV4]) + bytes(6))
            other = {self.request: far, far: self.request}
            while data := (side := select.select(list(other), [], [])[0][0]).recv(1 << 16):
                other[side].sendall(data)

    def _log_in(self) -> str:
        method = _PASSWORD if _PASSWORD in self._read(self._read(2)[1]) else _NO_LOGIN
        self.request.sendall(bytes([5, method]))
        if method == _NO_LOGIN:
            return ""
        user, password = self._read(self._read(2)[1]), self._read(self._read(1)[0])
        self.request.sendall(b"\1\0")
        return f"{user.decode()}:{password.decode()}"

    def _read(self, count: int) -> bytes:
        return bytes(self.request.recv(count, socket.MSG_WAITALL))


@contextmanager
def socks_proxy() -> Iterator[SocksProxy]:
    """Provides a running proxy."""
    with SocksProxy() as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.02,)).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()


def use_only(patch: pytest.MonkeyPatch, url: str) -> None:
    """Makes `url` the proxy of the environment for all hosts and protocols."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy") and not name.startswith("X509")]:
        patch.delenv(name)
    patch.setenv("ALL_PROXY", url)
