"""Speaks enough of XRootD's protocol (XProtocol.hh) to show with what its real clients log in."""

from __future__ import annotations

import socketserver
import ssl
import struct
import subprocess
import threading
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Optional

from tests.support.plugins import left_out

AUTH, QUERY, CLOSE, PROTOCOL, LOGIN, MKDIR, MV = 3000, 3001, 3003, 3006, 3007, 3008, 3009
OPEN, PING, READ, RM, STAT, WRITE, END = 3010, 3011, 3013, 3014, 3017, 3019, 3023
OK, ERROR, REDIRECT = 0, 4003, 4004
NOT_FOUND, NOT_SUPPORTED, LOGIN_FAILED = 3011, 3013, 3030
IS_SERVER, LOGIN_BY_TLS = 0x1, 0xC4000000
FOR_WRITING = 0x2 | 0x8 | 0x20


def _error(code: int, text: str) -> tuple[int, bytes]:
    return ERROR, struct.pack(">I", code) + text.encode() + b"\0"


class XrootdDoor(socketserver.ThreadingTCPServer):
    """Offers the logins `ztn` and `unix`, with TLS if it has a certificate. Files are in memory."""

    daemon_threads = True

    def __init__(self, certificate: Optional[Path]) -> None:
        super().__init__(("127.0.0.1", 0), _Session)
        self.port, self.tls = self.server_address[1], None
        if certificate:
            self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            self.tls.load_cert_chain(certificate)
        self.files: dict[str, bytes] = {}
        self.logins: list[str] = []
        """The token of each login. An empty text is a login without one."""
        self.accepts: Callable[[str], bool] = lambda token: True
        self.redirect: Optional[str] = None
        """The address to which each opening is redirected."""


class _Session(socketserver.BaseRequestHandler):
    server: XrootdDoor
    path = ""

    def handle(self) -> None:
        with suppress(OSError, EOFError):
            self._take(20)
            self.request.sendall(struct.pack(">HHIII", 0, 0, 8, 0x500, IS_SERVER))
            while True:
                stream, verb, arguments, length = struct.unpack(">2sH16sI", self._take(24))
                status, answer = self._answer(verb, arguments, self._take(length))
                self.request.sendall(stream + struct.pack(">HI", status, len(answer)) + answer)
                if verb == PROTOCOL and self.server.tls:
                    self.request = self.server.tls.wrap_socket(self.request, server_side=True)

    def finish(self) -> None:
        self.request.close()

    def _take(self, count: int) -> bytes:
        taken = b""
        while len(taken) < count:
            if not (more := self.request.recv(count - len(taken))):
                raise EOFError
            taken += more
        return taken

    def _answer(self, verb: int, arguments: bytes, body: bytes) -> tuple[int, bytes]:
        if verb == PROTOCOL:
            return OK, struct.pack(">II", 0x500, IS_SERVER | (LOGIN_BY_TLS if self.server.tls else 0))
        if verb == LOGIN:
            return OK, bytes(16) + b"&P=ztn,0:4096:&P=unix\0"
        if verb == AUTH:
            token = body[10:].partition(b"\0")[0].decode() if body.startswith(b"ztn") else ""
            self.server.logins.append(token)
            return (OK, b"") if self.server.accepts(token) else _error(LOGIN_FAILED, "the login is not valid")
        if verb == OPEN and self.server.redirect:
            return REDIRECT, struct.pack(">i", -1) + self.server.redirect.encode()
        if verb in (CLOSE, PING, END, MKDIR):
            return OK, b""
        if verb == QUERY and not body.startswith(b"/"):
            return OK, b"door\n"
        if verb in (OPEN, STAT, QUERY, MV, RM, READ, WRITE):
            return self._about_file(verb, arguments, body)
        return _error(NOT_SUPPORTED, "not supported")

    def _about_file(self, verb: int, arguments: bytes, body: bytes) -> tuple[int, bytes]:
        files, paths = self.server.files, []
        if body and verb not in (READ, WRITE):
            paths = ["/" + path.partition("?")[0].strip("/\0") for path in body.decode().split(" ")]
        path = paths[0] if paths else self.path
        if verb == OPEN:
            self.path = path
            if struct.unpack(">HH12x", arguments)[1] & FOR_WRITING:
                files[path] = b""
        if path not in files:
            return _error(NOT_FOUND, "no such file")
        data, answer = files[path], b""
        if verb in (OPEN, STAT):
            answer = bytes(12 if verb == OPEN else 0) + b"1 %d 16 1700000000\0" % len(data)
        elif verb == QUERY:
            answer = b"adler32 %08x\0" % zlib.adler32(data)
        elif verb == READ:
            offset, count = struct.unpack(">4xqi", arguments)
            answer = data[offset : offset + count]
        elif verb == WRITE:
            files[path] += body
        elif verb == MV:
            files[paths[1]] = files.pop(path)
        elif verb == RM:
            del files[path]
        return OK, answer


@contextmanager
def xrootd_door(certificate: Optional[Path] = None) -> Iterator[XrootdDoor]:
    """Serves until the context ends. `certificate` holds its key too."""
    with XrootdDoor(certificate) as door:
        threading.Thread(target=door.serve_forever, args=(0.005,)).start()
        try:
            yield door
        finally:
            door.shutdown()


def trusted_folder(folder: Path, certificate: Path) -> Path:
    """Makes a folder for X509_CERT_DIR, as nsync's error advises."""
    openssl = left_out.program("openssl", "openssl")
    folder.mkdir(mode=0o755)
    subprocess.run([openssl, "x509", "-in", certificate, "-out", folder / "ca.pem"], check=True)
    subprocess.run([openssl, "rehash", folder], check=True)
    return folder
