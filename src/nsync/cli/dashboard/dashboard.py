"""`nsync dashboard`: serves a page with the state of this instance, its problems and its DIDs.

    GET /               the page, with script.js and style.css
    GET /state          the headline, the instances and the problems, as JSON; polled every 2 s
    GET /dids?part=...  one page of the DIDs with this in their name, or of all collections
    GET /did?name=DID   what is known about one DID

It is a process of its own and reads only the database, so it also works while the node is down.
While the database is down, the page says so.
"""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Mapping
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Callable
from urllib.parse import urlsplit

import click
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from nsync.cli import library, param_types
from nsync.cli.dashboard import answers
from nsync.cli.main import user_text
from nsync.cli.options import examples
from nsync.cli.output import fail
from nsync.errors import ConfigError

FILES = {"/": "index.html", "/script.js": "script.js", "/style.css": "style.css"}

HEADERS = {
    "Content-Security-Policy": "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}

Reader = Callable[[Mapping[str, str]], dict[str, Any]]

_LOADING = threading.Lock()


@click.command(epilog=examples("nsync dashboard", "nsync dashboard --listen 127.0.0.1:9000"))
@click.option(
    "--listen",
    type=param_types.ADDRESS,
    default="127.0.0.1:8480",
    show_default=True,
    help="Serve the page at this address.",
)
def dashboard(listen: tuple[str, int]) -> None:
    """Show the state of this instance and its peers in a browser, with each problem and who must
    act on it.

    The page also shows the public data by their number of copies, lists the datasets, and finds a
    DID by a part of its name, or by its DOI. It is read-only, and has no login: whoever reaches the
    address can read it. The command reads only the database, so it can run on any machine that
    reaches it. Ctrl-C stops it.

    Exit codes: 0 ended, 1 failed.
    """
    try:
        library.load(*answers.MODULES)
        library.listings.instance_name()  # so that a wrong configuration ends the command
    except ConfigError as error:
        if not hasattr(error.__cause__, "orig"):  # only an error of the database's driver may pass by itself
            raise
        click.echo(f"{error}\nThe page will show the state once the database answers", err=True)
    host, port = listen
    url = f"http://{f'[{host}]' if ':' in host else host}:{port}"
    try:
        web.run_app(_app(host), host=host, port=port, access_log=None, print=lambda _: click.echo(f"open {url}"))
    except OSError as error:
        fail(
            f"the dashboard cannot listen on {host}:{port}: {error.strerror}; choose another address or port with"
            " --listen"
        )


def _app(listen: str) -> web.Application:
    app = web.Application(middlewares=[_refuse_foreign_names(listen)])
    app.on_response_prepare.append(_add_headers)
    for path, name in FILES.items():
        app.router.add_get(path, partial(_send, Path(__file__).with_name(name)))
    readers = {"/state": answers.state, "/holdings": answers.holdings, "/dids": answers.dids, "/did": answers.did}
    for path, read in readers.items():
        app.router.add_get(path, partial(_answer, read))
    return app


async def _send(path: Path, _: web.Request) -> web.FileResponse:
    return web.FileResponse(path)


async def _answer(read: Reader, request: web.Request) -> web.Response:
    """Returns as JSON what `read` finds in the database, or why it finds nothing."""
    try:
        body, status = await asyncio.to_thread(_read, read, request.query)
    except Exception as error:
        text = user_text(error)
        if text is None:
            raise
        body, status = {"error": text}, 503
    return web.json_response(body, status=status, dumps=partial(json.dumps, default=str))


def _read(read: Reader, query: Mapping[str, str]) -> tuple[dict[str, Any], int]:
    with _LOADING:  # the database may have been down at the start
        library.load(*answers.MODULES)
    try:
        return read(query), 200
    except library.did_report.NoStatements as error:
        return {"error": str(error)}, 404


# ---- headers


def _refuse_foreign_names(listen: str) -> Middleware:
    """Refuses requests that name another host than `listen`. Otherwise a foreign page could let its
    own name lead to this address, and read the answers (DNS rebinding). It cannot do so with an IP
    address."""

    @web.middleware
    async def refuse(request: web.Request, handler: Handler) -> web.StreamResponse:
        name = _host_in(request.host)
        if name not in ("localhost", listen.lower()) and not _is_ip_address(name):
            raise web.HTTPMisdirectedRequest(text=f"open this page as {listen}, as localhost, or by an IP address")
        return await handler(request)

    return refuse


def _host_in(header: str) -> str:
    try:
        return urlsplit(f"//{header}").hostname or ""
    except ValueError:
        return ""


def _is_ip_address(name: str) -> bool:
    try:
        ip_address(name)
    except ValueError:
        return False
    return True


async def _add_headers(_: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(HEADERS)
