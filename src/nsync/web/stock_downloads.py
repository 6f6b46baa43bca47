"""Keeps Rucio's own client from sending a token to storage that the site does not vouch for (R9.6).

Its download lists the replicas, asks for the settings of each RSE in that list, and gives a JWT to
the protocol that these name. Only WebDAV drops it, for an RSE with `sign_url`. So for a download
with a JWT, the list calls such an RSE `NAME~anonymous`, and has only the addresses that need no
token. The settings of that name have `sign_url`, and only the protocols of these addresses.

The list must carry the decision, because the client asks for the settings with a second login and
caches them. That request looks like one of any other program, also of nsync's client.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cache
from itertools import islice
from typing import Any, Optional

import flask
from rucio.core.rse import get_rse_attribute, get_rse_protocols
from rucio.gateway import replica

from nsync.web import rucio_calls
from nsync.web.guests.accounts import reading
from nsync.web.storage_credentials import is_vouched_for

ANONYMOUS = "~anonymous"
"""The end of the name under which a download knows an RSE that gets no token."""
FILES_AHEAD = 10_000
"""Limits the files in memory. A later file cannot refuse the list any more, and has no address."""

_WEB_SCHEMES = ("https", "davs")
_WEBDAV = "rucio.rse.protocols.webdav.Default"
_WITHOUT_TOKEN = tuple(f"rucio.rse.protocols.{name}." for name in ("posix", "ssh", "rclone"))
"""The protocols that never send a token."""
_COMMANDS = ("rucio::download", "rucio::get", "rucio::upload")
"""How Rucio's commands name themselves. With `--pfn` or `--metalink`, and to upload, they ask for
no list."""
_NEEDED = replica.list_replicas
"""With a Rucio that lacks it, nsync is not loaded."""

_Json = dict[str, Any]


def guard() -> None:
    """Puts the filter before Rucio's list of replicas."""
    rucio_calls.wrap(replica, "list_replicas", _list_replicas)


def enter() -> None:
    """Notes what a request asks for, and lets Rucio see the true name of an RSE. It must run before
    a guest's token is replaced."""
    request, named = flask.request, flask.request.view_args or {}
    # This is how Rucio's client tells a JWT. A token of Rucio's own can have two dots too.
    flask.g.nsync_has_jwt = request.headers.get("X-Rucio-Auth-Token", "").count(".") == 2
    if request.method == "GET" and named.get("rse", "").endswith(ANONYMOUS):
        named["rse"] = named["rse"].removesuffix(ANONYMOUS)
        flask.g.nsync_is_anonymous = True


def leave(response: flask.Response) -> flask.Response:
    """Changes the settings of an RSE for a client that must send no token there."""
    request = flask.request
    if (request.method, str(request.url_rule), response.status_code) != ("GET", "/rses/<rse>", 200):
        return response
    settings: Any = response.get_json()
    sends_token = flask.g.get("nsync_has_jwt") and request.headers.get("X-Rucio-Script", "").endswith(_COMMANDS)
    if flask.g.get("nsync_is_anonymous") or (sends_token and not is_vouched_for(settings["id"])):
        protocols = list(filter(None, map(_without_token, settings["protocols"])))
        response.set_data(flask.json.dumps({**settings, "protocols": protocols, "sign_url": "anonymous"}))
    return response


def _list_replicas(list_replicas: Callable[..., Iterator[_Json]], arguments: dict[str, Any]) -> Iterator[_Json]:
    files = list_replicas(**arguments)
    # Of the clients and commands of Rucio 38 to 41, only the download asks for both.
    is_download = arguments.get("resolve_parents") and "metalink" in flask.request.headers.get("Accept", "")
    return _for_download(files) if is_download and flask.g.get("nsync_has_jwt") else files


def _for_download(files: Iterator[_Json]) -> Iterator[_Json]:
    """Yields the files with their safe addresses. Refuses if a file loses its last one."""
    schemes_at = cache(_schemes_without_token)
    ahead = []
    for file in islice(files, FILES_AHEAD):
        ahead.append({**file, "pfns": _safe_addresses(file["pfns"], schemes_at)})
        if file["pfns"] and not ahead[-1]["pfns"]:
            rses = ", ".join(sorted({details["rse"] for details in file["pfns"].values()}))
            raise rucio_calls.refusal(
                f"Rucio's client would send your token to {rses}, for which this site does not vouch;"
                " use 'nsync download'"
            )
    yield from ahead
    for file in files:
        yield {**file, "pfns": _safe_addresses(file["pfns"], schemes_at)}


def _safe_addresses(pfns: Mapping[str, _Json], schemes_at: Callable[[str], set[str]]) -> dict[str, _Json]:
    safe = {}
    for pfn, details in pfns.items():
        scheme, _, rest = pfn.partition("://")
        if is_vouched_for(details["rse_id"]):
            safe[pfn] = details
        elif scheme in schemes_at(details["rse_id"]):
            address = f"https://{rest}" if scheme in _WEB_SCHEMES else pfn
            safe[address] = {**details, "rse": details["rse"] + ANONYMOUS}
    return safe


def _schemes_without_token(rse_id: str) -> set[str]:
    """Returns the schemes by which Rucio's client can read an RSE without its token. A tape has
    none: the client avoids tapes by their names."""
    with reading() as session:
        if get_rse_attribute(rse_id, "istape", session=session):
            return set()
        protocols = get_rse_protocols(rse_id, session=session)["protocols"]
    return {protocol["scheme"] for protocol in protocols if _without_token(protocol)}


def _without_token(protocol: _Json) -> Optional[_Json]:
    """Returns a protocol in a form that sends no token; None if there is none. Rucio's WebDAV takes
    the place of gfal2, and reads only addresses that begin with https."""
    if protocol["scheme"] in _WEB_SCHEMES:
        return {**protocol, "scheme": "https", "impl": _WEBDAV}
    return protocol if protocol["impl"].startswith(_WITHOUT_TOKEN) else None
