"""Serves the files of one instance over HTTPS: `storage PORT DIRECTORY CERTIFICATE KEY [ADDRESS]`.

It answers the requests that Rucio's WebDAV plugin sends, and `Want-Digest` with a checksum of the
bytes as they are now. Everybody who reaches it can read and write, so it listens on the loopback
address unless it is given another.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import logging
import re
import ssl
import sys
import zlib
from pathlib import Path
from urllib.parse import unquote, urlsplit
from xml.sax.saxutils import escape

from aiohttp import web

from nsync.common.files import replacing
from nsync.testbed.layout import LOOPBACK

CHUNK_BYTES = 1 << 20

_PROPERTIES = (
    '<?xml version="1.0" encoding="utf-8"?>\n<multistatus xmlns="DAV:"><response><href>{href}</href><propstat><prop>'
    "<getcontentlength>{size}</getcontentlength></prop><status>HTTP/1.1 200 OK</status></propstat></response>"
    "</multistatus>"
)


class Storage:
    """Holds files below a directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory.resolve()

    def application(self) -> web.Application:
        application = web.Application()
        application.router.add_get("/ping", _pong)
        for method, handler in {
            "GET": self._get,
            "HEAD": self._get,
            "PUT": self._put,
            "MOVE": self._move,
            "MKCOL": self._make_directory,
            "DELETE": self._delete,
            "PROPFIND": self._properties,
        }.items():
            application.router.add_route(method, "/{path:.*}", handler)
        return application

    def _path_of(self, url: str) -> Path:
        """Returns the file of `url`. Names with a leading slash give `//`, which counts as one."""
        parts = [part for part in unquote(urlsplit(url).path).split("/") if part]
        if {".", ".."} & set(parts):
            raise web.HTTPForbidden(text="a path may not contain . or ..")
        return self._directory.joinpath(*parts)

    def _file(self, request: web.Request) -> Path:
        path = self._path_of(request.raw_path)
        if not path.is_file():
            raise web.HTTPNotFound
        return path

    async def _get(self, request: web.Request) -> web.StreamResponse:
        if self._path_of(request.raw_path).is_dir():  # the plugin asks for the directory of an RSE first
            return web.Response()
        path = self._file(request)
        algorithm = re.search(r"adler32|md5", request.headers.get("Want-Digest", "").lower())
        headers = {"Digest": await asyncio.to_thread(_digest, path, algorithm[0])} if algorithm else {}
        return web.FileResponse(path, chunk_size=CHUNK_BYTES, headers=headers)

    async def _put(self, request: web.Request) -> web.Response:
        """Stores a file as a whole: until its last byte is here, nobody sees it."""
        path = self._path_of(request.raw_path)
        path.parent.mkdir(parents=True, exist_ok=True)
        with replacing(path) as file:
            async for chunk in request.content.iter_chunked(CHUNK_BYTES):
                await asyncio.to_thread(file.write, chunk)
        return web.Response(status=201)

    async def _move(self, request: web.Request) -> web.Response:
        _rename(self._file(request), self._path_of(request.headers["Destination"]))
        return web.Response(status=201)

    async def _make_directory(self, request: web.Request) -> web.Response:
        self._path_of(request.raw_path).mkdir(parents=True, exist_ok=True)
        return web.Response(status=201)

    async def _delete(self, request: web.Request) -> web.Response:
        self._file(request).unlink()
        return web.Response(status=204)

    async def _properties(self, request: web.Request) -> web.Response:
        path = self._file(request)
        href = f"/{path.relative_to(self._directory)}"
        text = _PROPERTIES.format(href=escape(href), size=path.stat().st_size)
        return web.Response(status=207, text=text, content_type="application/xml")


async def _pong(_request: web.Request) -> web.Response:
    return web.Response()


def _digest(path: Path, algorithm: str) -> str:
    """Returns a checksum as RFC 3230 writes it: adler32 in hex, and md5 in base64."""
    adler32, md5 = 1, hashlib.md5(usedforsecurity=False)
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            if algorithm == "md5":
                md5.update(chunk)
            else:
                adler32 = zlib.adler32(chunk, adler32)
    return f"md5={base64.b64encode(md5.digest()).decode()}" if algorithm == "md5" else f"adler32={adler32:08x}"


def _rename(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    source.replace(target)


def main(port: str, directory: str, certificate: str, key: str, address: str = LOOPBACK) -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")  # each request, for 'nsync testbed logs'
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    web.run_app(
        Storage(Path(directory)).application(),
        host=address,
        port=int(port),
        ssl_context=tls,
        print=None,
        access_log_format="%r %s %{Range}i",
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
