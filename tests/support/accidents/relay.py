"""Stands for the network between programs and their database: one address that can lead to another
server, or lose packets. It needs Linux, and no privilege."""

from __future__ import annotations

import ctypes
import socket
import struct
import threading
from contextlib import suppress
from typing import Optional

LOOPBACK = "127.0.0.1"
SO_ATTACH_FILTER = 26
_DROP_ALL = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
"""A socket filter of one instruction: return 0."""


class _Link:
    """One connection of a client, and the one to the server that continues it."""

    def __init__(self, client: socket.socket, server: socket.socket) -> None:
        self.client, self.server = client, server
        self.is_forgotten = False

    def forget(self) -> None:
        """Lets the kernel drop all that both ends send, without an acknowledgement or a reset."""
        self.is_forgotten = True
        for end in (self.client, self.server):
            with suppress(OSError):
                end.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(_DROP_ALL)))

    def shut_down(self) -> None:
        for end in (self.client, self.server):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


class Relay:
    """Forwards the connections to a port of this machine to `target`. While that is None, it closes
    them at once."""

    def __init__(self, target: tuple[str, int]) -> None:
        self.target: Optional[tuple[str, int]] = target
        self.forgotten = 0
        """How many connections it has forgotten."""
        self._last_words: Optional[bytes] = None
        self._links: set[_Link] = set()
        self._lock = threading.Lock()
        self._listener = socket.create_server((LOOPBACK, 0))
        self.port: int = self._listener.getsockname()[1]
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def url(self, database: str) -> str:
        return f"postgresql+psycopg://postgres@{LOOPBACK}:{self.port}/{database}?sslmode=disable&gssencmode=disable"

    def forget_all(self) -> None:
        """Acts as a firewall that has lost its state. New connections work."""
        with self._lock:
            for link in self._links:
                self._forget(link)

    def forget_after(self, words: bytes) -> None:
        """Forgets the next connection whose client sends `words`, when the server has got them."""
        self._last_words = words

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._threads[0].join()
        self._listener.close()
        with self._lock:
            for link in self._links:
                link.shut_down()
        for thread in self._threads:
            thread.join()
        for link in self._links:
            link.client.close()
            link.server.close()

    def _forget(self, link: _Link) -> None:
        if not link.is_forgotten:
            link.forget()
            self.forgotten += 1

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self._threads.append(threading.Thread(target=self._serve, args=(client,)))
                self._threads[-1].start()

    def _serve(self, client: socket.socket) -> None:
        server = socket.socket()
        link = _Link(client, server)
        with self._lock:
            self._links.add(link)
        with suppress(OSError):
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
            if (target := self.target) is not None:
                server.bind((LOOPBACK, 0))
                server.connect(target)
                answers = threading.Thread(target=self._carry, args=(link, server, client))
                answers.start()
                self._carry(link, client, server)
                answers.join()
        with self._lock:
            if not link.is_forgotten:  # else it stays open, since to close it would tell both ends
                self._links.remove(link)
                client.close()
                server.close()

    def _carry(self, link: _Link, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while (data := source.recv(1 << 16)) and not link.is_forgotten:
                with self._lock:
                    if source is link.client and self._last_words is not None and self._last_words in data:
                        self._last_words = None
                        self._forget(link)  # the filter drops only what arrives here
                sink.sendall(data)
        if not link.is_forgotten:
            link.shut_down()
