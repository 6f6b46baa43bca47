"""Makes a port on this machine seem far away. It delays all bytes, and limits no rate."""

from __future__ import annotations

import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from queue import SimpleQueue

LOOPBACK = "127.0.0.1"
ROUND_TRIP_S = 0.15


@contextmanager
def far_port(port: int) -> Iterator[int]:
    """Provides a port that leads to `port`. The relay has its own process, so that it does not wait
    for the interpreter of what is measured."""
    with subprocess.Popen([sys.executable, __file__, str(port)], stdout=subprocess.PIPE) as relay:
        try:
            yield int(relay.stdout.readline())
        finally:
            relay.kill()


def _serve(port: int) -> None:
    with socket.create_server((LOOPBACK, 0), backlog=256) as listening:
        print(listening.getsockname()[1], flush=True)
        while True:
            client, _ = listening.accept()
            server = socket.create_connection((LOOPBACK, port))
            for source, target in ((client, server), (server, client)):
                target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                under_way: SimpleQueue[tuple[float, bytes]] = SimpleQueue()
                threading.Thread(target=_receive, args=(source, under_way)).start()
                threading.Thread(target=_deliver, args=(under_way, target)).start()


def _receive(source: socket.socket, under_way: SimpleQueue[tuple[float, bytes]]) -> None:
    with suppress(OSError):
        while data := source.recv(1 << 20):
            under_way.put((time.monotonic() + ROUND_TRIP_S / 2, data))
    under_way.put((0, b""))


def _deliver(under_way: SimpleQueue[tuple[float, bytes]], target: socket.socket) -> None:
    with suppress(OSError):
        for due_s, data in iter(under_way.get, (0, b"")):
            time.sleep(max(0, due_s - time.monotonic()))
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)


if __name__ == "__main__":
    _serve(int(sys.argv[1]))
