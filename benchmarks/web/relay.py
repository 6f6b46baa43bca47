"""Makes a port on this machine seem far away. It delays all bytes, and limits no rate.

It does not delay the handshake of TCP, loses nothing, and has no slow start.
"""

from __future__ import annotations

import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from queue import SimpleQueue
from typing import NamedTuple, Union

LOOPBACK = "127.0.0.1"
ROUND_TRIP_S = 0.15


class Relay(NamedTuple):
    """Holds a running relay."""

    port: int
    process: subprocess.Popen[bytes]

    def round_trips(self) -> int:
        """Returns how often a client has sent something after an answer, or at first."""
        assert self.process.stdin is not None and self.process.stdout is not None
        self.process.stdin.write(b"\n")
        self.process.stdin.flush()
        return int(self.process.stdout.readline())


@contextmanager
def relay(target: Union[int, str], round_trip_s: float, port: int = 0) -> Iterator[Relay]:
    """Provides a port that leads to `target`, a port or the path of a socket. The relay has its own
    process, so that it does not wait for the interpreter of what is measured."""
    command = [sys.executable, __file__, str(target), str(round_trip_s), str(port)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            yield Relay(int(process.stdout.readline()), process)
        finally:
            process.kill()


@contextmanager
def far_port(port: int) -> Iterator[int]:
    """Provides a port that leads to `port` in ROUND_TRIP_S."""
    with relay(port, ROUND_TRIP_S) as running:
        yield running.port


class _Conversation:
    """Counts the round trips of one connection."""

    def __init__(self) -> None:
        self.round_trips = 0
        self._is_answered = True

    def note(self, is_from_client: bool) -> None:
        if is_from_client and self._is_answered:
            self.round_trips += 1
        self._is_answered = not is_from_client


def _serve(target: str, round_trip_s: float, port: int) -> None:
    conversations: list[_Conversation] = []
    threading.Thread(target=_report, args=(conversations,), daemon=True).start()
    with socket.create_server((LOOPBACK, port), backlog=256) as listening:
        print(listening.getsockname()[1], flush=True)
        while True:
            client, _ = listening.accept()
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            try:
                server = _connect(target)
            except OSError:
                client.close()
                continue
            conversations.append(_Conversation())
            for source, destination in ((client, server), (server, client)):
                under_way: SimpleQueue[tuple[float, bytes]] = SimpleQueue()
                note = partial(conversations[-1].note, source is client)
                threading.Thread(target=_receive, args=(source, under_way, round_trip_s / 2, note)).start()
                threading.Thread(target=_deliver, args=(under_way, destination)).start()


def _report(conversations: list[_Conversation]) -> None:
    for _ in sys.stdin:
        print(sum(conversation.round_trips for conversation in conversations), flush=True)


def _connect(target: str) -> socket.socket:
    if target.isdigit():
        server = socket.create_connection((LOOPBACK, int(target)))
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    else:
        server = socket.socket(socket.AF_UNIX)
        server.connect(target)
    return server


def _receive(
    source: socket.socket, under_way: SimpleQueue[tuple[float, bytes]], delay_s: float, note: Callable[[], None]
) -> None:
    with suppress(OSError):
        while data := source.recv(1 << 20):
            note()
            under_way.put((time.monotonic() + delay_s, data))
    under_way.put((0, b""))


def _deliver(under_way: SimpleQueue[tuple[float, bytes]], target: socket.socket) -> None:
    with suppress(OSError):
        for due_s, data in iter(under_way.get, (0, b"")):
            time.sleep(max(0, due_s - time.monotonic()))
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)


if __name__ == "__main__":
    _serve(sys.argv[1], float(sys.argv[2]), int(sys.argv[3]))
