"""Asks a Rucio server as a reader without an account does, for `nsync doctor`."""

from __future__ import annotations

import json
from http import HTTPStatus
from http.client import HTTPException
from typing import NamedTuple, Optional
from urllib.error import HTTPError, URLError
from urllib.request import ProxyHandler, build_opener

from nsync.transport.http.egress import EgressProxy

TIMEOUT_S = 4
"""Says how long the server may be silent. The answer needs one small query."""
ANSWER_BYTES_MAX = 16 << 20
"""Limits the list of instances. The largest charter makes a shorter one."""
REASON_CHARS_MAX = 200


class PublicAnswer(NamedTuple):
    """Holds the instance that answers readers at an address, or why none does."""

    instance: Optional[str] = None
    problem: str = ""
    is_off: bool = False
    """Tells whether nsync answered that `[nsync] public` is off."""


def ask(server: str, egress: EgressProxy) -> PublicAnswer:
    """Returns the answer of the Rucio server at `server`. It trusts the system's authorities."""
    proxy = egress.for_url(server)
    opener = build_opener(ProxyHandler({"https": proxy} if proxy else {}))
    try:
        with opener.open(f"{server}/nsync/public/instances", timeout=TIMEOUT_S) as response:
            listed = json.loads(response.read(ANSWER_BYTES_MAX))["instances"]
        (name,) = (str(one["name"]) for one in listed if one["me"])
    except HTTPError as error:
        with error:
            said = error.headers.get("ExceptionMessage", error.reason)
            is_off = error.code == HTTPStatus.FORBIDDEN and "ExceptionClass" in error.headers
            return PublicAnswer(None, f"HTTP {error.code}: {said[:REASON_CHARS_MAX]}", is_off)
    except (OSError, HTTPException) as error:
        reason = error.reason if isinstance(error, URLError) else error
        return PublicAnswer(None, f"it cannot be reached: {str(reason)[:REASON_CHARS_MAX]}")
    except (ValueError, LookupError, TypeError, RecursionError):
        return PublicAnswer(None, "its answer is not that of nsync")
    return PublicAnswer(name)
