"""`nsync dashboard`: shows in a browser what the commands `status`, `peer list`, `conflict list`,
`did status` and `log` say.

    GET /              the page, with script.js and style.css
    GET /state         what the page shows, as JSON. The page asks every 2 s.
    GET /did?name=DID  what is known about one DID, as JSON

It is a process of its own and reads only the database, so it also tells when the node does not run.
"""

from __future__ import annotations

import asyncio
import json
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Callable
from urllib.parse import urlsplit

import click
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware
from sqlalchemy.orm import Session

from nsync.cli.conflict import open_decisions
from nsync.cli.inputs import forms
from nsync.cli.main import user_text
from nsync.cli.output import TextTable, fail, public_settings
from nsync.cli.peer import COLUMNS, LocalInstance, peer_row
from nsync.cli.provenance import did_page
from nsync.cli.status import homes_table, status_json
from nsync.clocks import wall_ms
from nsync.store.sql.transactions import reading

FILES = {"/": "index.html", "/script.js": "script.js", "/style.css": "style.css"}

HEADERS = {
    "Content-Security-Policy": "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}

PEER_COLUMNS = 4
"""The first columns of 'nsync peer list': the name, the last answer, the round trip and the
clock."""

DECISIONS_MAX = 20
"""How many conflicts, and how many parked facts, the page shows one by one."""


@click.command()
@click.option("--listen", type=forms.ADDRESS, default="127.0.0.1:8480", show_default=True)
def dashboard(listen: tuple[str, int]) -> None:
    """Show in a browser how this instance and its peers are, and what needs a decision.

    The page changes nothing, and has no login: whoever reaches the address can read it. The command
    reads only the database, so it can run on any machine that reaches it. Ctrl-C ends it. Exit
    codes: 0 ended, 1 failed.
    """
    public_settings()  # so that a wrong configuration ends the command
    host, port = listen
    url = f"http://{f'[{host}]' if ':' in host else host}:{port}"
    try:
        web.run_app(_app(host), host=host, port=port, access_log=None, print=lambda _: click.echo(f"open {url}"))
    except OSError as error:
        fail(f"nothing can listen on {host}:{port}: {error.strerror}; choose another address or port with --listen")


def _app(listen: str) -> web.Application:
    app = web.Application(middlewares=[_refuse_foreign_names(listen)])
    app.on_response_prepare.append(_add_headers)
    for path, name in FILES.items():
        app.router.add_get(path, partial(_send, Path(__file__).with_name(name)))
    app.router.add_get("/state", partial(_answer, lambda _: _read_state()))
    app.router.add_get("/did", partial(_answer, lambda request: did_page(request.query.get("name", "").strip())))
    return app


async def _send(path: Path, _: web.Request) -> web.FileResponse:
    return web.FileResponse(path)


async def _answer(read: Callable[[web.Request], dict[str, Any]], request: web.Request) -> web.Response:
    """Returns as JSON what `read` finds in the database, or why it finds nothing. It runs in a
    thread."""
    try:
        found, status = await asyncio.to_thread(read, request), 200
    except click.ClickException as error:
        found, status = {"error": error.message}, 404
    except Exception as error:
        text = user_text(error)
        if text is None:
            raise
        found, status = {"error": text}, 503
    return web.json_response(found, status=status, dumps=partial(json.dumps, default=str))


def _read_state() -> dict[str, Any]:
    settings, now_ms = public_settings(), wall_ms()
    from nsync.node.checks.outputs import checked_report
    from nsync.node.checks.subject import Subject
    from nsync.rucio_bridge.host.engine import get_engine

    local = LocalInstance(settings, get_engine())
    with reading(local.engine) as connection, Session(connection) as session:
        report = checked_report(Subject(connection, now_ms, settings))
        decisions = list(open_decisions(session, DECISIONS_MAX))
    peers = [peer_row(record, now_ms)[:PEER_COLUMNS] for record in local.records().values()]
    me = settings.me.name
    homes = {name: home._replace(peers={me: home.here, **home.peers}) for name, home in report.homes.items()}
    names = next((list(home.peers) for home in homes.values()), [me])  # they are the same for all homes
    return {
        "status": status_json(settings, report),
        "exit_code": report.summary.exit_code,
        "homes": homes_table(homes, names)._asdict(),
        "peers": TextTable(COLUMNS[:PEER_COLUMNS], peers)._asdict(),
        "decisions": decisions,
    }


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
