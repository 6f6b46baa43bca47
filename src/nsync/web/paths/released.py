"""Asks another instance about one DID, also if it runs release 0.2.0.

The path `/nsync/did` has the name in its query, where no server changes it. Release 0.2.0 has only
paths with the name in them, and misreads some names (web.paths.names). That must not look like an
answer about the DID.
"""

from __future__ import annotations

import re
from urllib.parse import quote, urlencode

from nsync.web.query.other_instances import Get, Heard, reply_in
from nsync.web.query.replies import did_in
from nsync.web.rights import DidName

MISREAD = "it runs nsync 0.2.0, which cannot be asked about this name; ask its operator to update"

_WORDS = r"(?:dids|files|meta|status|rules|parents|associated_rules|follow|guid|dids/history|dids/search)"
_ENDS_AS_A_PATH = re.compile(rf"(?:.*/)?{_WORDS}")
_PLAIN = re.compile(r"[\w.-]+")


async def ask_about(did: DidName, part: str, get: Get) -> Heard:
    """Returns what an instance says about a part of a DID, or with "" about the DID itself."""
    heard = await get(f"/nsync/did?{_query(**did._asdict(), part=part)}")
    if heard.status != 404 or heard.is_of_rucio:
        return heard
    if _PLAIN.fullmatch(did.name) and not _ENDS_AS_A_PATH.fullmatch(did.name):
        return await get(_path(did, part, did.name))
    found = await get(f"/nsync/dids?{_query(**did._asdict())}")
    listed = reply_in(found)
    if listed.problem is not None:
        return found
    if did not in map(did_in, listed.lines) and not listed.has_more:
        return Heard(404, headers={"ExceptionClass": "DataIdentifierNotFound"})
    if part or not _ENDS_AS_A_PATH.fullmatch(did.name):
        for name in _spellings(did.name, part):
            heard = await get(_path(did, part, name))
            if heard.status not in (308, 400, 404):
                return heard if _is_about(did, part, heard) else Heard(200, MISREAD)
    return Heard(200, MISREAD)


def _spellings(name: str, part: str) -> tuple[str, str]:
    """Returns the name for each kind of server, in the order in which to try them.

    With NoDecode, Apache and nsync each decode it. So does Rucio, unless it gets the name as JSON.
    Any other server finds no DID by this spelling. The second one is for them.
    """
    once = quote(name, safe="")
    twice = quote(once, safe="")
    return twice if part == "replicas" else quote(twice, safe=""), quote(name)


def _is_about(did: DidName, part: str, heard: Heard) -> bool:
    """Tells whether an answer can be about `did`. Only some parts name their DID."""
    return part not in ("", "meta") or all(did_in(line) == did for line in reply_in(heard).lines)


def _path(did: DidName, part: str, name: str) -> str:
    kind, after = ("replicas", "") if part == "replicas" else ("dids", f"/{part}" if part else "")
    return f"/nsync/{kind}/{quote(did.scope, safe='')}/{name}{after}?{_query()}"


def _query(**arguments: str) -> str:
    return urlencode({**arguments, "common_names": "true"})
