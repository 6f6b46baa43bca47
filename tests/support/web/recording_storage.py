"""Provides storages that note which credentials they get from Rucio's protocol classes.

WebDAV is the testbed's server, on the loopback address. For XRootD, two shell scripts stand in for
`xrdfs` and `xrdcp`. They open no connection.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple, Optional

from aiohttp import web

from nsync.testbed import federation, layout
from nsync.testbed.programs.storage import Storage

STRICT = "STRICT"
"""The RSE whose WebDAV makes no missing folders, as RFC 4918 has it."""
ON = {"read": 0, "write": 0, "delete": 0}
OFF = dict.fromkeys(ON)
NO_COPY = {"third_party_copy_read": None, "third_party_copy_write": None}


def protocol(scheme: str, port: int, prefix: str, impl: str, **more: Any) -> dict[str, Any]:
    """Returns a protocol for Rucio's `add_protocol`. By default it does everything over the WAN."""
    place = {"scheme": scheme, "hostname": "127.0.0.1", "port": port, "prefix": prefix}
    domains = {"lan": dict(OFF), "wan": {**ON, **NO_COPY}}
    return {**place, "impl": f"rucio.rse.protocols.{impl}.Default", "domains": domains, **more}


class WebDav(NamedTuple):
    """Describes a running WebDAV server."""

    directory: Path
    port: int
    proxy: Path
    """A certificate with its key, for X509_USER_PROXY."""
    requests: list[tuple[str, str, str]]
    """The method, the path, and the header Authorization of each request."""
    redirects: dict[str, str]
    """The address to which a path is redirected."""
    with_proxy: set[str]
    """The paths of the requests that came with the certificate of `client`."""
    refuses: list[Callable[[str], bool]]
    """Functions that tell by its query whether a request is refused."""

    def protocol(self, rse: str, **more: Any) -> dict[str, Any]:
        (self.directory / rse).mkdir(exist_ok=True)
        return protocol("https", self.port, f"/{rse}/", "webdav", **more)

    def tokens(self, rse: str) -> set[str]:
        """Returns the tokens of the requests to an RSE. An empty text is a request without one."""
        return {said.removeprefix("Bearer ") for _, path, said in self.requests if path.startswith(f"/{rse}")}


@contextmanager
def webdav(
    directory: Path, client: Optional[Path] = None, certificate: Optional[Path] = None, has_tls: bool = True
) -> Iterator[WebDav]:
    """Serves the files in `directory` until the context ends, with `certificate` or a new one.
    `client` is the only certificate that a client may show."""
    (owner,) = layout.plan(directory, 1).instances
    federation.files(owner).directory.mkdir(parents=True, exist_ok=True)
    federation.make_certificates(owner)
    proxy, tls = federation.client_certificate(owner), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate or proxy)
    if client:
        tls.load_verify_locations(client)
        tls.verify_mode = ssl.CERT_OPTIONAL
    with_proxy: set[str] = set()
    requests: list[tuple[str, str, str]] = []
    redirects: dict[str, str] = {}
    refuses: list[Callable[[str], bool]] = []
    transports: set[Any] = set()

    @web.middleware
    async def note(request: web.Request, handler: Any) -> Any:
        transports.add(request.transport)
        requests.append((request.method, request.path, request.headers.get("Authorization", "")))
        if request.get_extra_info("peercert"):
            with_proxy.add(request.path)
        if any(is_refused(request.query_string) for is_refused in refuses):
            raise web.HTTPForbidden
        if request.path in redirects:
            raise web.HTTPTemporaryRedirect(redirects[request.path])
        is_making = request.method in ("PUT", "MKCOL") and request.path.startswith(f"/{STRICT}/")
        if is_making and not (directory / request.path[1:]).parent.is_dir():
            await request.read()
            raise web.HTTPConflict
        return await handler(request)

    application, loop = Storage(directory).application(), asyncio.new_event_loop()
    application.middlewares.append(note)
    runner = web.AppRunner(application, shutdown_timeout=0.1)
    loop.run_until_complete(runner.setup())
    loop.run_until_complete(web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls if has_tls else None).start())
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield WebDav(directory, runner.addresses[0][1], proxy, requests, redirects, with_proxy, refuses)
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        for transport in transports:  # one that a client keeps would wait for the end of TLS
            with suppress(AttributeError):  # Python 3.11.2 raises it if TLS was closed twice
                transport.abort()
        loop.run_until_complete(runner.cleanup())
        loop.run_until_complete(asyncio.sleep(0))
        loop.close()


_XROOTD = """#!/bin/sh
found=$BEARER_TOKEN
[ -z "$found" ] && [ -f "$BEARER_TOKEN_FILE" ] && found=$(cat "$BEARER_TOKEN_FILE")
case $XrdSecPROTOCOL in *ztn*) ;; *) found= ;; esac
echo "$XrdSecPROTOCOL|$found|$*" >> {log}
here() {{ echo "$1" | sed 's,^root://[^/]*,,'; }}
case "$(basename "$0") $2 $3" in
    xrdcp*) mkdir -p "$(dirname "$(here "$3")")" && cp "$(here "$2")" "$(here "$3")" ;;
    "xrdfs stat "*) [ -f "$3" ] && echo "Size: $(wc -c < "$3")" ;;
    "xrdfs query checksum")
        {python} -IS -c 'import sys, zlib; print("adler32 %08x" % zlib.adler32(sys.stdin.buffer.read()))' < "$4" ;;
    "xrdfs mv "*) mv "$3" "$4" ;;
esac
"""


class XRootD:
    """Holds the stand-ins for XRootD's commands. They note how they are told to log in, and the
    token that XRootD would then find in their environment."""

    def __init__(self, directory: Path) -> None:
        self.directory, self._log = directory, directory / "log"
        (directory / "bin").mkdir(parents=True)
        self._log.touch()
        for name in ("xrdfs", "xrdcp"):
            (directory / "bin" / name).write_text(_XROOTD.format(log=self._log, python=sys.executable))
            (directory / "bin" / name).chmod(0o755)
        self.path = f"{directory / 'bin'}{os.pathsep}{os.environ['PATH']}"
        self._ports: dict[str, int] = {}

    def protocol(self, rse: str) -> dict[str, Any]:
        port = self._ports.setdefault(rse, 1094 + len(self._ports))
        return protocol("root", port, f"/{self.directory}/{rse}/", "xrootd")

    def logins(self, rse: str) -> set[tuple[str, str]]:
        """Returns how the commands for an RSE were told to log in, each with the token."""
        calls = [line.split("|") for line in self._log.read_text().splitlines()]
        return {(way, token) for way, token, arguments in calls if f"127.0.0.1:{self._ports[rse]}" in arguments}
