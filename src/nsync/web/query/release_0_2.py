"""Queries another instance about one DID, also if it runs release 0.2.0.

The path `/nsync/did` has the name in its query, where no server changes it. Release 0.2.0 has only
paths with the name in them, and misreads some names (web.did_paths). That must not look like an
answer about the DID.
"""

from __future__ import annotations

import re
from typing import Optional
from urllib.parse import quote, urlencode

from nsync.web.guests.rights import DidName
from nsync.web.query.other_instances import Get, Received, reply_in
from nsync.web.query.replies import did_in

MISREAD = "it runs nsync 0.2.0, which cannot be queried for this name; ask its operator to update"

_PATH_ENDINGS = r"(?:dids|files|meta|status|rules|parents|associated_rules|follow|guid|dids/history|dids/search)"
_ENDS_AS_A_PATH = re.compile(rf"(?:.*/)?{_PATH_ENDINGS}")
_PLAIN = re.compile(r"[\w.-]+", re.ASCII)


async def ask_about(did: DidName, part: str, get: Get) -> Received:
    """Returns what an instance says about a part of a DID, or with "" about the DID itself."""
    received = await get(f"/nsync/did?{_query(**did._asdict(), part=part)}")
    has_the_path = received.status != 404 or received.is_of_rucio
    if has_the_path:
        return received

    # It is release 0.2.0, which takes the end of a name such as "a/files" for a part of its path.
    ends_as_a_path = _ENDS_AS_A_PATH.fullmatch(did.name) is not None
    if _PLAIN.fullmatch(did.name) and not ends_as_a_path:
        return await get(_path(did, part, did.name))
    if part or not ends_as_a_path:
        answer = await _ask_with_tested_encoding(did, part, get)
        if answer is not None:
            return answer
    return await _absent_or_misread(did, get)


async def _ask_with_tested_encoding(did: DidName, part: str, get: Get) -> Optional[Received]:
    """Finds an encoding of the name that the server reads rightly, and asks with it. Returns None
    if there is none. The test is the part "meta", whose answer names its DID."""
    for times in (0, 3):
        metadata = await get(_path(did, "meta", _encoded(did.name, times)))
        if not _is_about(metadata, did):
            continue
        if part == "meta":
            return metadata
        name = _encoded(did.name, 2 if times and part == "replicas" else times)
        return await get(_path(did, part, name))
    return None


async def _absent_or_misread(did: DidName, get: Get) -> Received:
    """Tells by a search, which has the name in its query, whether a DID that no path has found
    exists."""
    hits = await get(f"/nsync/dids?{_query(**did._asdict())}")
    if hits.problem is not None:
        return hits
    if _is_about(hits, did) or hits.has_more:
        return Received(200, MISREAD)
    return Received(404, headers={"ExceptionClass": "DataIdentifierNotFound"})


def _encoded(name: str, times: int) -> str:
    """Returns a name for a path, with its slashes encoded so many `times`.

    With NoDecode, the web server and nsync each decode a name. So does Rucio, unless it gets the
    name as JSON, as for replicas. Any other server needs bare slashes.
    """
    for _ in range(times):
        name = quote(name, safe="")
    return name if times else quote(name)


def _is_about(received: Received, did: DidName) -> bool:
    return did in map(did_in, reply_in(received).lines)


def _path(did: DidName, part: str, name: str) -> str:
    kind, after = ("replicas", "") if part == "replicas" else ("dids", f"/{part}" if part else "")
    return f"/nsync/{kind}/{quote(did.scope, safe='')}/{name}{after}?{_query()}"


def _query(**arguments: str) -> str:
    return urlencode({**arguments, "common_names": "true"})
