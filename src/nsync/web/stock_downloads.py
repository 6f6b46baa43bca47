"""Keeps Rucio's own client from sending a token in clear text, or to storage that the site does not
vouch for (R9.6).

Its download lists the replicas, asks for the settings of each RSE in that list, and gives a JWT to
the protocol that these name. Only WebDAV drops it, for an RSE with `sign_url`. So for a download
with a JWT, the list calls other storage `NAME~anonymous`, and has only the addresses that need no
token. The settings of that name have `sign_url`, and only the protocols of these addresses.

The list must carry the decision, because the client asks for the settings with a second login and
caches them. That request looks like one of any other program, also of nsync's client.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cache
from typing import Any

import flask
from rucio.core.rse import get_rse_attribute, get_rse_protocols

from nsync.web.auth.accounts import reading
from nsync.web.storage_credentials import is_vouched_for

ANONYMOUS = "~anonymous"
"""The end of the name under which a download knows an RSE that gets no token."""
_BY_DAVS = "~davs"
"""Precedes ANONYMOUS for an address that was `davs://`. The client first connects to the best
protocol with the scheme of an address, so two that have become `https` need two names."""

_WEB_SCHEMES = ("https", "davs")
_PLAIN_SCHEMES = ("http", "dav")
_WEBDAV = "rucio.rse.protocols.webdav.Default"
_WITHOUT_TOKEN = tuple(f"rucio.rse.protocols.{name}." for name in ("posix", "ssh", "rclone"))
"""The protocols that never send a token."""
_COMMANDS = ("rucio::download", "rucio::get", "rucio::upload")
"""How Rucio's commands name themselves. With `--pfn` or `--metalink`, and to upload, they ask for
no list."""

_Json = dict[str, Any]


def enter() -> None:
    """Notes what a request asks for, and lets Rucio see the true name of an RSE. It must run before
    a guest's token is replaced."""
    request, named = flask.request, flask.request.view_args or {}
    # This is how Rucio's client tells a JWT. A token of Rucio's own can have two dots too.
    flask.g.nsync_has_jwt = request.headers.get("X-Rucio-Auth-Token", "").count(".") == 2
    if request.method == "GET" and named.get("rse", "").endswith(ANONYMOUS):
        name = named["rse"].removesuffix(ANONYMOUS)
        named["rse"] = name.removesuffix(_BY_DAVS)
        flask.g.nsync_anonymous_scheme = "davs" if name.endswith(_BY_DAVS) else "https"


def leave(response: flask.Response) -> flask.Response:
    """Changes the settings of an RSE for a client that must send no token there, or none in
    clear text."""
    request = flask.request
    if (request.method, str(request.url_rule), response.status_code) != ("GET", "/rses/<rse>", 200):
        return response
    settings: Any = response.get_json()
    sends_token = flask.g.get("nsync_has_jwt") and request.headers.get("X-Rucio-Script", "").endswith(_COMMANDS)
    scheme = flask.g.get("nsync_anonymous_scheme")
    if scheme or (sends_token and not is_vouched_for(settings["id"])):
        protocols = _without_token(settings["protocols"], scheme or "https")
        response.set_data(flask.json.dumps({**settings, "protocols": protocols, "sign_url": "anonymous"}))
    elif sends_token:
        protocols = [protocol for protocol in settings["protocols"] if protocol["scheme"] not in _PLAIN_SCHEMES]
        response.set_data(flask.json.dumps({**settings, "protocols": protocols}))
    return response


def list_safe_replicas(list_replicas: Callable[..., Iterator[_Json]], arguments: dict[str, Any]) -> Iterator[_Json]:
    """Lists replicas. A download with a JWT gets only addresses at which its token is safe."""
    files = list_replicas(**arguments)
    # Of the clients and commands of Rucio 38 to 42, only the download asks for both.
    is_download = arguments.get("resolve_parents") and "metalink" in flask.request.headers.get("Accept", "")
    return _for_download(files) if is_download and flask.g.get("nsync_has_jwt") else files


def _for_download(files: Iterator[_Json]) -> Iterator[_Json]:
    schemes_at, is_tape = cache(_schemes_without_token), cache(_is_tape)
    for file in files:
        safe = _safe_addresses(file["pfns"], schemes_at)
        if all(is_tape(details["rse_id"]) for details in safe.values()):  # the client has nothing to read
            safe |= _withheld({pfn: details for pfn, details in file["pfns"].items() if pfn not in safe}, is_tape)
        yield {**file, "pfns": safe}


def _safe_addresses(pfns: Mapping[str, _Json], schemes_at: Callable[[str], set[str]]) -> dict[str, _Json]:
    safe = {}
    for pfn, details in pfns.items():
        scheme, _, rest = pfn.partition("://")
        if scheme in _PLAIN_SCHEMES:
            continue
        if is_vouched_for(details["rse_id"]):
            safe[pfn] = details
        elif scheme in schemes_at(details["rse_id"]):
            address = f"https://{rest}" if scheme in _WEB_SCHEMES else pfn
            name = details["rse"] + (_BY_DAVS if scheme == "davs" else "")
            safe[address] = {**details, "rse": name + ANONYMOUS}
    return safe


def _withheld(pfns: Mapping[str, _Json], is_tape: Callable[[str], bool]) -> dict[str, _Json]:
    """Returns addresses that no protocol reads, and that say why. The client prints them, fails for
    this file, and goes on with the others. The host stays, since Rucio sorts by it."""
    withheld = {}
    for pfn, details in pfns.items():
        why = "it would expose your token; use 'nsync download'"
        if is_tape(details["rse_id"]):
            why = "it is on tape; ask for a copy on disk"
        address = f"withheld://{pfn.partition('://')[2]} ({why})"
        withheld[address] = {**details, "rse": details["rse"] + ANONYMOUS, "client_extract": False}
    return withheld


def _is_tape(rse_id: str) -> bool:
    with reading() as session:
        return bool(get_rse_attribute(rse_id, "istape", session=session))


def _schemes_without_token(rse_id: str) -> set[str]:
    """Returns the schemes by which Rucio's client can read an RSE without its token. A tape has
    none: the client avoids tapes by their names."""
    if _is_tape(rse_id):
        return set()
    with reading() as session:
        protocols = get_rse_protocols(rse_id, session=session)["protocols"]
    return {*_WEB_SCHEMES, *(protocol["scheme"] for protocol in protocols if _sends_no_token(protocol))}


def _sends_no_token(protocol: _Json) -> bool:
    return bool(protocol["impl"].startswith(_WITHOUT_TOKEN))


def _without_token(protocols: list[_Json], web_scheme: str) -> list[_Json]:
    """Returns the protocols that send no token. For those of `web_scheme`, Rucio's WebDAV takes the
    place of gfal2, and it reads only addresses that begin with https."""
    at_web = [protocol for protocol in protocols if protocol["scheme"] == web_scheme]
    as_webdav = [{**protocol, "scheme": "https", "impl": _WEBDAV} for protocol in at_web]
    return [*as_webdav, *filter(_sends_no_token, protocols)]
