"""Imitates dCache, EOS and S3 over HTTP on the loopback address. None of the real ones is run here.

    with mock_storage("dcache") as storage:
        storage.put("/data/f", b"bytes")
        storage.lose_bytes("/data/f")
        storage.url("/data/f")

| kind   | HEAD                | a file without bytes       | a file with rot that it notices |
|--------|---------------------|----------------------------|---------------------------------|
| dcache | from the name space | 500, locality UNAVAILABLE  | 500                             |
| eos    | from the name space | 500                        | a whole read breaks at its end  |
| s3     | 403: signed for GET | 500                        | 500                             |
"""

from __future__ import annotations

import hashlib
import hmac
import threading
import zlib
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, quote, unquote, urlsplit

S3_ACCOUNT = {"access_key": "test", "secret_key": "test", "signature_version": "s3v4", "region": "us-east-1"}
"""The entry for Rucio's rse-accounts.cfg with which the mock of S3 is read."""


class MockStorage(ThreadingHTTPServer):
    """Keeps a name space apart from its disks. Files are named by their paths."""

    request_queue_size = 128

    def __init__(self, kind, tls=None):
        super().__init__(("127.0.0.1", 0), KINDS[kind])
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.kind, self.scheme = kind, "https" if tls else "http"
        self.written, self.disk = {}, {}
        self.noticed, self.on_tape = set(), set()
        self.recalled = []
        self.sent_bytes = 0

    def url(self, path):
        """Returns the address of a file as Rucio gives it, which for S3 is signed."""
        host = f"127.0.0.1:{self.server_port}"
        if self.kind != "s3":
            return f"{self.scheme}://{host}{path}"
        target = f"{quote(path)}?X-Amz-Credential=test%2F20260101%2Fus-east-1%2Fs3%2Faws4_request"
        return f"{self.scheme}://{host}{target}&X-Amz-Signature={_signature('GET', host, target)}"

    def put(self, path, data):
        self.written[path] = self.disk[path] = data
        self.noticed.discard(path)

    def delete(self, path):
        del self.written[path], self.disk[path]

    def lose_bytes(self, path):
        """Loses the disk of a file. Its name, size and checksum stay."""
        del self.disk[path]

    def rot(self, path, is_noticed=False):
        """Changes a byte on the disk. A storage that notices it sends an error."""
        data = self.disk[path]
        self.disk[path] = bytes([data[0] ^ 1]) + data[1:]
        if is_noticed:
            self.noticed.add(path)

    def move_to_tape(self, path):
        """Leaves a file of dCache only on tape. Opening it recalls it."""
        self.on_tape.add(path)


class _Door(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        path = unquote(urlsplit(self.path).path)
        if not self.is_allowed():
            self.reply(403)
        elif path not in self.server.written:
            self.reply(404)
        else:
            {"GET": self.get, "HEAD": self.head, "PROPFIND": self.propfind}[self.command](path)

    do_HEAD = do_PROPFIND = do_GET  # noqa: N815 - the library asks for these names

    def is_allowed(self):
        return True

    def head(self, path):
        written = self.server.written[path]
        self.reply(200, written, {"ETag": '"1"', "Digest": f"adler32={zlib.adler32(written):08x}"})

    def propfind(self, path):
        self.reply(207, b'<d:multistatus xmlns:d="DAV:"/>')

    def get(self, path):
        if path not in self.server.disk or path in self.server.noticed:
            self.reply(500, b"no usable replica exists\n")
        else:
            self.send_file(self.server.disk[path])

    def send_file(self, data):
        first, last = self.wanted_range(data)
        if "Range" not in self.headers:
            self.reply(200, data, {"ETag": '"1"'})
        elif first > last:
            self.reply(416)
        else:
            headers = {"ETag": '"1"', "Content-Range": f"bytes {first}-{last}/{len(data)}"}
            self.reply(206, data[first : last + 1], headers)

    def wanted_range(self, data):
        first, last = self.headers.get("Range", "0-").removeprefix("bytes=").split("-")
        return int(first), min(int(last or len(data)), len(data) - 1)

    def reply(self, status, body=b"", headers=None):
        self.send_response(status)
        for key, value in {"Content-Length": len(body), **(headers or {})}.items():
            self.send_header(key, value)
        self.end_headers()
        if self.command == "GET":
            self.server.sent_bytes += len(body)
        if self.command != "HEAD":
            self.wfile.write(body)

    def handle(self):
        with suppress(OSError):
            super().handle()

    def log_message(self, *_):
        pass


class _DCache(_Door):
    server_version = "dCache/10.2"

    def propfind(self, path):
        locality = "ONLINE" if path in self.server.disk else "UNAVAILABLE"
        if path in self.server.on_tape:
            locality = "NEARLINE"
        answer = (
            '<d:multistatus xmlns:d="DAV:" xmlns:ns1="http://srm.lbl.gov/StorageResourceManager"><d:response>'
            f"<d:propstat><d:prop><ns1:FileLocality>{locality}</ns1:FileLocality></d:prop></d:propstat>"
            "</d:response></d:multistatus>"
        )
        self.reply(207, answer.encode())

    def get(self, path):
        if path in self.server.on_tape:
            self.server.on_tape.remove(path)
            self.server.recalled.append(path)
        super().get(path)


class _Eos(_Door):
    def get(self, path):
        """Sums up a file only while it is read from its first byte to its last."""
        data = self.server.disk.get(path)
        if data is None:
            super().get(path)
        elif path in self.server.noticed and self.wanted_range(data) == (0, len(data) - 1):
            self.reply(200, data[: len(data) // 2], {"Content-Length": len(data)})
            self.close_connection = True
        else:
            self.send_file(data)


class _S3(_Door):
    def is_allowed(self):
        given = dict(parse_qsl(urlsplit(self.path).query)).get("X-Amz-Signature")
        return given == _signature(self.command, self.headers["Host"], self.path)


def _signature(method, host, target):
    """Returns the signature of a request by version 4 of AWS."""
    path, _, query = target.partition("?")
    values = dict(parse_qsl(query))
    signed = sorted(part for part in query.split("&") if not part.startswith("X-Amz-Signature="))
    request = "\n".join([method, path, "&".join(signed), f"host:{host}", "", "host", "UNSIGNED-PAYLOAD"])
    realm = values.get("X-Amz-Credential", "").partition("/")[2]
    lines = ["AWS4-HMAC-SHA256", values.get("X-Amz-Date", ""), realm, hashlib.sha256(request.encode()).hexdigest()]
    key = f"AWS4{S3_ACCOUNT['secret_key']}".encode()
    for part in (*realm.split("/"), "\n".join(lines)):
        key = hmac.digest(key, part.encode(), "sha256")
    return key.hex()


KINDS = {"dcache": _DCache, "eos": _Eos, "s3": _S3}


@contextmanager
def mock_storage(kind, tls=None):
    """Serves an empty storage of one of the KINDS until the context ends."""
    with MockStorage(kind, tls) as storage:
        thread = threading.Thread(target=storage.serve_forever, args=(0.005,))
        thread.start()
        try:
            yield storage
        finally:
            storage.shutdown()
            thread.join()
