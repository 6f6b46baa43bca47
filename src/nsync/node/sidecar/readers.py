"""Serves the readers' routes on a port of their own.

They are the blueprint that Rucio's server loads elsewhere, in an application that has no other
route. It runs in the node's process, so nothing is left after a kill. The node's `Listener` takes
the connections, and a thread gets only whole requests. So a slow reader holds none.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import flask
from aiohttp import web
from rucio.common.exception import RucioException
from werkzeug.test import create_environ, run_wsgi_app

from nsync.errors import ConfigError
from nsync.instance import server_limits
from nsync.instance.config import READERS_LISTEN, ReadersPort
from nsync.transport.http.listener import Listener
from nsync.web.error_responses import refusal
from nsync.web.limits import turns
from nsync.web.public import routes

LOG = logging.getLogger(__name__)

CONNECTIONS_MAX = 256
"""Limits the connections of readers to half of the file descriptors that the peers leave."""
LINE_BYTES_MAX = 8190
"""Limits a URL and each header as Apache does, so that the same requests are answered."""

_ONLY_PUBLIC = "this instance is a sidecar without accounts; it answers only readers, at /nsync/public/"


def application() -> flask.Flask:
    """Returns the WSGI application with the public routes."""
    made = flask.Flask(__name__, static_folder=None)
    made.register_blueprint(routes.blueprint(), url_prefix="/nsync/public")
    made.teardown_request(turns.end)
    made.add_url_rule("/", "front", lambda: flask.redirect("nsync/public/"))
    made.register_error_handler(404, lambda _: refusal(404, RucioException(_ONLY_PUBLIC)))
    return made


@asynccontextmanager
async def serving(where: ReadersPort, is_proxied: bool) -> AsyncIterator[None]:
    """Answers readers until the end of the block. Raises ConfigError."""
    turns.shares.cache_clear()  # the limits may have been reloaded
    threads = ThreadPoolExecutor(server_limits.read().server_threads, "nsync-readers")
    wsgi, app = application(), web.Application()

    async def answer(request: web.Request) -> web.Response:
        call = partial(run_wsgi_app, wsgi, _environ(request, is_proxied), buffered=True)
        body, status, headers = await asyncio.get_running_loop().run_in_executor(threads, call)
        return web.Response(body=b"".join(body), status=int(status[:3]), headers=list(headers))

    app.router.add_get(r"/{path:[\s\S]*}", answer)
    listener = Listener(app, connections_max=CONNECTIONS_MAX, behind_proxy=is_proxied, line_bytes_max=LINE_BYTES_MAX)
    try:
        try:
            await listener.start(where.host, where.port, where.tls)
        except OSError as error:
            raise ConfigError(
                f"[nsync] {READERS_LISTEN} = {where.host}:{where.port}: {error.strerror}; is a node running here"
                " already?"
            ) from error
        LOG.info("readers are answered on %s:%d", where.host, where.port)
        yield
    finally:
        await listener.stop()
        threads.shutdown(wait=False, cancel_futures=True)


def _environ(request: web.Request, is_proxied: bool) -> dict[str, Any]:
    """Returns a request in the form of WSGI. Only a proxy may say whose request it is."""
    environ = create_environ(base_url=f"{request.scheme}://localhost", method=request.method)
    for name in request.headers:
        if "_" not in name and (is_proxied or name.lower() != "x-forwarded-for"):
            environ[f"HTTP_{name.upper().replace('-', '_')}"] = _latin(", ".join(request.headers.getall(name)))
    path, query = request.rel_url.path, request.rel_url.raw_query_string
    return {**environ, "PATH_INFO": _latin(path), "QUERY_STRING": _latin(query), "REMOTE_ADDR": request.remote}


def _latin(text: str) -> str:
    """Returns the bytes of a text as WSGI holds them."""
    return text.encode("utf-8", "surrogateescape").decode("latin-1")
