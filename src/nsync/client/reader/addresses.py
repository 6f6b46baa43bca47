"""Reads the address of a member's Rucio server in the forms that people paste."""

from __future__ import annotations

import re
from urllib.parse import urlsplit

from nsync.client.reader.errors import WrongRequest

VARIABLE = "NSYNC_FROM"

_ROUTES = re.compile(r"/nsync/public(/.*)?$")
_HOST = re.compile(r"(\[[0-9a-f:.]+\]|[\w-]{1,63}(\.[\w-]{1,63})*\.?)(:[0-9]{1,5})?")


def base_url(text: str) -> str:
    """Returns SCHEME://HOST[:PORT][/PATH] of a server, also for a link to one of its public pages.
    Without a scheme, it is https."""
    bare = text.strip().removeprefix("<").removesuffix(">")
    wrong = WrongRequest(f"{bare[:200]!r} is not an address of a Rucio server; write https://HOST[:PORT]")
    try:
        parts = urlsplit(bare if "://" in bare else f"https://{bare}")
        is_wrong = parts.port == 0 or not bare.isprintable() or " " in parts.path
    except ValueError:
        raise wrong from None
    if "@" in parts.netloc:
        raise WrongRequest("the address contains a user name; leave it out, since open data are read without a login")
    if is_wrong or parts.scheme not in ("http", "https") or not _HOST.fullmatch(parts.netloc.lower()):
        raise wrong
    return f"{parts.scheme}://{parts.netloc.lower()}{_ROUTES.sub('', parts.path).rstrip('/')}"


def base_urls(text: str) -> list[str]:
    """Returns the addresses in a list with commas. A link's query can have commas of its own."""
    each = re.split(r",\s*(?=<?https?://)" if "?" in text else ",", text)
    return list(
        dict.fromkeys(base_url(address) for address in [address for address in each if address.strip()] or [text])
    )
